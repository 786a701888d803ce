"""Measure what shared commits save on a relay with a history.

200 sessions have one WebSocket publisher and one WebSocket viewer each. Events of about 300 bytes are evenly spaced.
aep-load confirms every batch with a ping, which commits it at once, so this script has publishers that do not.
`debug` events then share commits, and `info` events do not. The relay's threads share one CPU, and this script has
another. The latency ends when the kernel receives the event for one of the viewers, and the others count their bytes.

With several binaries, the ratio is to the first one's CPU time in the same round.

    perf/compare commits OLDER_RELAY target/release/aep-relay
"""

import argparse
import itertools
import json
import os
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from harness.figures import summary
from harness.servers import Server, relay_server
from harness.timed_websocket import TEXT, WebSocket, frame

SESSIONS = 200
RATES = [3000, 20000]
SEVERITIES = ["debug", "info"]
# The viewers read after each has been sent this many events, which fit in a socket's receive buffer.
EVENTS_PER_READ = 10
SERVER_CPU, CLIENT_CPU = 0, 1


def connect(stack: ExitStack, relay: Server, role: str) -> WebSocket:
    client = WebSocket(relay.url, "/socket")
    stack.enter_context(client.socket)
    client.send({"type": "hello", "versions": ["0.1"], "role": role, "identity": {"agent": "benchmark"}})
    client.expect("hello")
    return client


def watch(stack: ExitStack, relay: Server, session: int) -> WebSocket:
    viewer = connect(stack, relay, "consumer")
    viewer.send({"type": "subscribe", "id": "1", "filter": {"session": f"s{session:03}"}})
    viewer.expect("subscribed")
    return viewer


def event_json(session: int, seq: int, severity: str) -> bytes:
    """Return an event whose length does not depend on its session."""
    event = {
        "aep": "0.1", "id": f"{session:03}-{seq}", "type": "tool.output", "time": "2027-01-01T00:00:00Z",
        "source": "aep://benchmark", "agent": "benchmark", "session": f"s{session:03}", "seq": seq,
        "severity": severity, "data": {"text": "x" * 90},
    }
    return json.dumps(event).encode()


def publish(publishers: list[WebSocket], viewers: list[WebSocket], severity: str, rate: int, seconds: int) -> float:
    """Send the events, and check that they all arrive. Return the first viewer's median latency in nanoseconds."""
    turns = rate * seconds // SESSIONS
    frames = [[frame(TEXT, event_json(session, seq, severity)) for session in range(SESSIONS)] for seq in range(turns)]
    received = [0] * SESSIONS
    latencies = []
    began = time.monotonic_ns()

    for seq, turn in enumerate(frames):
        sent_at = 0
        for session, data in enumerate(turn):
            while time.monotonic_ns() < began + (seq * SESSIONS + session) * 10**9 // rate:
                pass
            sent_at = sent_at or time.time_ns()
            publishers[session].socket.sendall(data)
            if session > 0 and seq > 0 and (seq + session) % EVENTS_PER_READ == 0:
                received[session] += len(viewers[session].socket.recv(1 << 16))

        viewers[0].expect("tool.output")
        if viewers[0].received_at:
            latencies.append(viewers[0].received_at - sent_at)

    # A server's frame has no mask.
    expected = sum(len(turn[0]) - 4 for turn in frames)
    for viewer, count in zip(viewers[1:], received[1:], strict=True):
        viewer.read(expected - count)
    return statistics.median(latencies)


def measure(binary: Path, severity: str, rate: int, seconds: int) -> tuple[float, float]:
    """Return the CPU time per event in microseconds, and the median latency in milliseconds."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        os.sched_setaffinity(0, {SERVER_CPU})
        relay = stack.enter_context(relay_server(binary, "--cores=1", "--history", f"--data-dir={directory}"))
        os.sched_setaffinity(0, {CLIENT_CPU})
        publishers = [connect(stack, relay, "emitter") for _ in range(SESSIONS)]
        viewers = [watch(stack, relay, session) for session in range(SESSIONS)]

        before = relay.total_cpu_ns()
        latency_ns = publish(publishers, viewers, severity, rate, seconds)
        return (relay.total_cpu_ns() - before) / 1000 / (rate * seconds), latency_ns / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, nargs="+", help="the relays to measure, which take turns in each round")
    parser.add_argument("--seconds", type=int, default=2, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=3, help="how often each relay is measured")
    options = parser.parse_args()
    if min(options.seconds, options.rounds) < 1:
        parser.error("--seconds and --rounds must be at least 1")

    print("| Severity | Events per second | Relay | CPU µs per event | Ratio | Median latency, ms |")
    print("|---|---:|---|---:|---:|---:|")
    for severity, rate in itertools.product(SEVERITIES, RATES):
        rounds = [
            [measure(binary.resolve(), severity, rate, options.seconds) for binary in options.binaries]
            for _ in range(options.rounds)
        ]
        for index, binary in enumerate(options.binaries):
            cpu = summary([row[index][0] for row in rounds], 1)
            ratio = summary([row[index][0] / row[0][0] for row in rounds], 2)
            latency = summary([row[index][1] for row in rounds], 2)
            print(f"| {severity} | {rate:,} | {binary} | {cpu} | {ratio} | {latency} |", flush=True)
