"""Measure how long a cluster's relay takes to become ready, and how its start delays the consumers of a running relay.

Needs nats-server, 3 GB of disk and `cargo build --release --features load`. Each stream holds single events of 5,000
sessions. The relays have default settings. Every round measures every stream. The defaults take about five minutes.
"""

import argparse
import base64
import hashlib
import json
import os
import socket
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness.figures import Figures, summary
from harness.servers import Server, await_ready, free_port, nats_server, relay_server

from benchmarks.cluster import EVENT_BYTES, Bench

SESSIONS = 5000
# The consumers connect this long before the new relay starts.
LEAD_SECONDS = 0.5
ROWS = {
    "seconds": "Seconds until ready",
    "relay": "CPU seconds of the new relay",
    "nats": "CPU seconds of NATS",
    "peer": "CPU seconds of the running relay",
    "usual_ms": "p99 of its consumers without a start, ms",
    "starting_ms": "p99 during a start at idle CPU priority, ms",
}


def encode_record(number: int, session: int, seq: int) -> str:
    event = (
        f'{{"aep":"0.1","id":"e{number}","type":"tool.output","time":"2026-01-01T00:00:00Z","source":"aep://bench",'
        f'"agent":"bench","session":"s{session}","seq":{seq},"data":{{"text":"'
    )
    return f'aep-cluster 1 ff {number} {number}\n{event.ljust(EVENT_BYTES - 3, "x")}"}}}}\n'


def fill_stream(nats: Server, events: int) -> None:
    """Write records directly to NATS, which is several times faster than publishing single events to a relay."""
    digests = (hashlib.sha256(f"s{session}".encode()).digest()[:16] for session in range(SESSIONS))
    subjects = ["aep.aep.log.s." + base64.urlsafe_b64encode(digest).decode().rstrip("=") for digest in digests]

    with socket.create_connection(("127.0.0.1", nats.port), timeout=60) as connection:
        connection.sendall(b'CONNECT {"verbose":false}\r\nSUB stored 1\r\n')
        replies = (line for line in connection.makefile("rb") if line.startswith(b"{"))

        for seq in range(events // SESSIONS):
            messages = ["PONG\r\n"]
            for session, subject in enumerate(subjects):
                record = encode_record(seq * SESSIONS + session + 1, session, seq)
                reply = "stored " if session == SESSIONS - 1 else ""
                messages.append(f"PUB {subject} {reply}{len(record)}\r\n{record}\r\n")

            connection.sendall("".join(messages).encode())
            if json.loads(next(replies)).get("seq", 0) < (seq + 1) * SESSIONS:
                raise RuntimeError("NATS did not store every record")


@contextmanager
def ready_relay(binaries: Path, nats: Server) -> Iterator[tuple[Server, float]]:
    """Run a relay, and yield it with the seconds that it took to become ready."""
    admin = f"127.0.0.1:{free_port()}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def is_ready() -> bool:
        try:
            with opener.open(f"http://{admin}/readyz", timeout=5):
                return True
        except OSError:
            return False

    began = time.monotonic()
    with relay_server(binaries / "aep-relay", f"--cluster-url={nats.url}", f"--admin={admin}") as relay:
        await_ready("the relay", relay.process, is_ready, timeout=600)
        yield relay, time.monotonic() - began
        relay.shut_down()


def measure_start(binaries: Path, nats: Server, peer: Server) -> Figures:
    nats_before, peer_before = nats.cpu_seconds(), peer.cpu_seconds()
    with ready_relay(binaries, nats) as (relay, seconds):
        figures = {
            "seconds": seconds,
            "relay": relay.cpu_seconds(),
            "nats": nats.cpu_seconds() - nats_before,
            "peer": peer.cpu_seconds() - peer_before,
        }

    def p99_ms() -> float:
        load = Bench(binaries, round(seconds + LEAD_SECONDS, 1), 0).load("fanout", [peer], "--consumers=20", "--rate=200")
        return load["latency_p99_us"] / 1000

    def start_at_idle_priority() -> None:
        # A new relay normally has its own machine. The process inherits this thread's policy.
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        with ready_relay(binaries, nats):
            pass

    figures["usual_ms"] = p99_ms()
    with ThreadPoolExecutor(2) as pool:
        latency = pool.submit(p99_ms)
        time.sleep(LEAD_SECONDS)
        pool.submit(start_at_idle_priority).result()
        figures["starting_ms"] = latency.result()
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binaries", type=Path, default=Path("target/release"), help="directory of the built programs")
    parser.add_argument("--events", type=int, nargs="+", default=[1_000_000, 5_000_000], help="size of each stream")
    parser.add_argument("--rounds", type=int, default=3, help="how often each start is repeated")
    arguments = parser.parse_args()
    binaries = arguments.binaries.resolve()

    with ExitStack() as stack:
        clusters = []
        alone = []
        for events in arguments.events:
            nats = stack.enter_context(nats_server())
            # The first relay creates the stream.
            with ready_relay(binaries, nats):
                pass

            fill_stream(nats, events)
            peer, seconds = stack.enter_context(ready_relay(binaries, nats))
            clusters.append((nats, peer))
            alone.append(f"{seconds:.1f}")

        rounds = [[measure_start(binaries, *cluster) for cluster in clusters] for _ in range(arguments.rounds)]

    print(f"| Events in the stream | {' | '.join(f'{events:,}' for events in arguments.events)} |")
    print("|---|" + "---:|" * len(clusters))
    for key, name in ROWS.items():
        cells = [summary([run[key] for run in runs], 2) for runs in zip(*rounds, strict=True)]
        print(f"| {name} | {' | '.join(cells)} |")
    print(f"| Seconds until ready without a running relay, one run | {' | '.join(alone)} |")
