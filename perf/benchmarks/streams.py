"""Measures what a cursor stream costs on 2 and on 64 cores: counted memory, resident memory and CPU time.

For each filter, thousands of SSE streams open in bursts. They then miss some events while the relay restarts with a
snapshot, and resume in the same way. The first streams only warm the cores up, so the figures are those of a further
stream. The script exits with status 1 if the memory on 64 cores exceeds twice that on 2, or if a stream cannot come
back. CPU times are only reported, because they depend on how many CPUs the 64 threads share. Linux only.

    perf/compare streams target/release/aep-relay
"""

import argparse
import http.client
import json
import re
import resource
import selectors
import socket
import statistics
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

from harness.servers import Server, relay_server

TARGET = 2.0
TIMEOUT = 60
CORES = (2, 64)
WARM_UP = 2000
SESSIONS = 10_000
# The default number of streams that connect and then send their requests together.
BURST = 2000
# Each filter's name, the sessions that it lists, and the step between the sessions with a missed event.
FILTERS = (("unfiltered", 0, SESSIONS // 10), ("one session", 1, 1), ("ten sessions", 10, 10))


@dataclass
class Stream:
    socket: socket.socket
    received: bytes = b""

    def is_live(self) -> bool:
        return b'"live":true}\n' in self.received

    def event_count(self) -> int:
        return self.received.count(b"data:") - self.received.count(b"event: cursor")

    def cursor(self) -> str:
        return str(re.findall(r"id: (\S+)", self.received.decode())[-1])


def session(number: int) -> str:
    return f"{number % SESSIONS:036}"


class Relay:
    """A relay on a free loopback port, and the streams that are open on it."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.streams: list[Stream] = []

    def request(self, method: str, target: str, body: str = "") -> str:
        connection = http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=TIMEOUT)
        connection.request(method, target, body.encode() or None, {"Content-Type": "application/x-ndjson"})
        response = connection.getresponse()
        text = response.read().decode()
        connection.close()
        if response.status >= 300:
            sys.exit(f"{method} {target}: {response.status} {text}")
        return text

    def publish(self, seq: int, step: int) -> None:
        """Publishes an event to one in `step` sessions."""
        body = "".join(
            f'{{"aep":"0.1","id":"e{seq}","type":"progress.step","time":"2026-01-01T00:00:00Z","source":"bench",'
            f'"agent":"a","session":"{session(number)}","seq":{seq}}}\n'
            for number in range(0, SESSIONS, step)
        )
        self.request("POST", "/events", body)

    def usage(self) -> tuple[float, float, float]:
        """Returns the counted bytes, the resident bytes and the CPU microseconds."""
        counted = re.findall(r"^aep_relay_remembered_bytes\S* (\d+)", self.request("GET", "/metrics"), re.MULTILINE)
        resident = int(Path(f"/proc/{self.server.pid}/statm").read_text().split()[1]) * resource.getpagesize()
        return sum(map(int, counted)), resident, self.server.cpu_ns() / 1000

    def open(self, listed: int, cursors: list[str], burst: int) -> None:
        """Opens a stream for each cursor, `burst` at a time, and reads each until it is live or refused."""
        for first in range(0, len(cursors), burst):
            with selectors.DefaultSelector() as pending:
                requests: list[tuple[Stream, bytes]] = []
                for cursor in cursors[first : first + burst]:
                    names = [session(len(self.streams) + offset) for offset in range(listed)]
                    selection = quote(json.dumps({"session": names} if names else {}))
                    query = f"cursor={cursor}&cursor_events=1&filter={selection}"
                    stream = Stream(socket.create_connection(("127.0.0.1", self.server.port), TIMEOUT))
                    requests.append((stream, f"GET /stream?{query} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()))
                    pending.register(stream.socket, selectors.EVENT_READ, stream)
                    self.streams.append(stream)
                for stream, request in requests:
                    stream.socket.sendall(request)
                read_until_live(pending)

    def measure(self, listed: int, cursors: list[str], burst: int) -> list[float]:
        """Opens the streams. Returns the usage of each one after the warm-up."""
        self.open(listed, cursors[:WARM_UP], burst)
        before = self.usage()
        self.open(listed, cursors[WARM_UP:], burst)
        after = self.usage()
        if not all(stream.is_live() and b"event: gap" not in stream.received for stream in self.streams):
            sys.exit("a stream was refused or got a gap notice")
        return [(end - start) / (len(cursors) - WARM_UP) for start, end in zip(before, after, strict=True)]

    def restart_cursors(self, step: int) -> list[str]:
        """Closes the streams, publishes the events that they miss, and stops the relay. Returns their cursors."""
        cursors = [stream.cursor() for stream in self.streams if stream.is_live()]
        for stream in self.streams:
            stream.socket.close()
        self.publish(1, step)
        self.server.shut_down()
        return cursors


def read_until_live(pending: selectors.BaseSelector) -> None:
    """Reads from the pending streams until each is live or closed."""
    while pending.get_map():
        for key, _ in pending.select(TIMEOUT) or sys.exit("the streams make no progress"):
            chunk = key.data.socket.recv(1 << 16)
            key.data.received += chunk
            if not chunk or key.data.is_live():
                pending.unregister(key.fileobj)


@contextmanager
def running(binary: Path, cores: int, directory: str, *options: str) -> Iterator[Relay]:
    flags = [f"--cores={cores}", f"--max-sessions={SESSIONS}", f"--snapshot={directory}/snapshot", *options]
    with relay_server(binary.resolve(), *flags, env={}) as server:
        relay = Relay(server)
        try:
            yield relay
        finally:
            # Kill the relay first, so that it does not work through thousands of disconnects.
            server.process.kill()
            for stream in relay.streams:
                stream.socket.close()


def costs(binary: Path, cores: int, listed: int, step: int, streams: int, burst: int) -> list[float]:
    """Returns the three costs of a new stream, and then those of a resumed one."""
    # Earlier versions count so much on 64 cores that the default limit would refuse streams.
    limit = "--subscription-bytes=2GiB"
    with tempfile.TemporaryDirectory() as directory:
        with running(binary, cores, directory, limit) as relay:
            relay.publish(0, 1)
            new = relay.measure(listed, ["now"] * (WARM_UP + streams), burst)
            cursors = relay.restart_cursors(step)
        with running(binary, cores, directory, limit) as relay:
            resumed = relay.measure(listed, cursors, burst)
            if any(stream.event_count() != (1 if listed else 10) for stream in relay.streams):
                sys.exit("a stream did not get exactly the events that it missed")
    return new + resumed


def come_back(binary: Path, cores: int, streams: int) -> int:
    """Returns how many unfiltered streams come back after a restart, with little memory for subscriptions."""
    limit = "--subscription-bytes=16MiB"
    with tempfile.TemporaryDirectory() as directory:
        with running(binary, cores, directory, limit) as relay:
            relay.open(0, ["now"] * streams, BURST)
            cursors = relay.restart_cursors(SESSIONS // 10)
        with running(binary, cores, directory, limit) as relay:
            relay.open(0, cursors, BURST)
            return sum(stream.is_live() for stream in relay.streams)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--streams", type=int, default=SESSIONS - WARM_UP, help="measured streams per relay")
    parser.add_argument("--burst", type=int, default=BURST, help="streams that send their requests together")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    if WARM_UP + args.streams > SESSIONS:
        parser.error(f"--streams must be at most {SESSIONS - WARM_UP}, so that no two streams have the same filter")

    print("| Stream | Cost | 2 cores | 64 cores | Ratio |\n|---|---|---:|---:|---:|")
    memory_costs = ("Counted bytes", "Resident bytes")
    labels = [(start, cost) for start in ("new", "resumed") for cost in (*memory_costs, "CPU µs")]
    worst = 0.0
    for name, listed, step in FILTERS:
        # Alternating between the core counts spreads the machine's noise over both.
        rounds = [
            [costs(args.binary, cores, listed, step, args.streams, args.burst) for cores in CORES]
            for _ in range(args.rounds)
        ]
        for index, (start, cost) in enumerate(labels):
            few, many = (statistics.median(run[index] for run in runs) for runs in zip(*rounds, strict=True))
            print(f"| {name}, {start} | {cost} | {few:,.0f} | {many:,.0f} | {many / few:.2f} |", flush=True)
            if cost in memory_costs:
                worst = max(worst, many / few)
    back = [come_back(args.binary, cores, 1200) for cores in CORES]
    print(f"\nOf 1,200 streams with --subscription-bytes 16MiB, {back[0]} come back on 2 cores and {back[1]} on 64.")
    print(f"Worst memory ratio: {worst:.2f} (target: at most {TARGET})")
    sys.exit(worst > TARGET or min(back) < 1200)
