"""Measures how the cost of a cursor resume depends on the number of buffered sessions.

Two relays hold 500 and 5,000 sessions. In each round, a consumer misses ten events and resumes from its cursor many
times. The script compares the relays' CPU time per resume, and exits with status 1 if the ratio exceeds the target.
Linux only.

    perf/compare resume target/release/aep-relay
"""

import argparse
import http.client
import json
import statistics
import sys
from contextlib import ExitStack
from pathlib import Path

from harness.servers import relay_server

TARGET = 2.0
TIMEOUT = 30
MISSED = 10
EVENTS_PER_SESSION = 4


class Relay:
    """A relay on a free loopback port, filled with sessions."""

    def __init__(self, stack: ExitStack, binary: Path, cores: int, sessions: int) -> None:
        flags = [f"--cores={cores}", f"--max-sessions={sessions}"]
        self.server = stack.enter_context(relay_server(binary.resolve(), *flags, env={}))
        self.sessions = sessions
        self.published = 0
        for _ in range(sessions * EVENTS_PER_SESSION // 100):
            self.publish(100)
        if json.loads(self.request("GET", "/healthz"))["sessions"] != sessions:
            sys.exit(f"the relay does not hold {sessions} sessions")

    def request(self, method: str, target: str, body: str = "") -> bytes:
        connection = http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=TIMEOUT)
        connection.request(method, target, body.encode() or None, {"Content-Type": "application/x-ndjson"})
        response = connection.getresponse()
        if response.status >= 300:
            sys.exit(f"{method} {target}: {response.status} {response.read()!r}")
        received = response.read()
        connection.close()
        return received

    def publish(self, count: int) -> None:
        """Publishes one event to each of the next `count` sessions."""
        body = "".join(
            f'{{"aep":"0.1","id":"e{number}","type":"progress.step","time":"2026-01-01T00:00:00Z","source":"bench",'
            f'"agent":"a","session":"s{number % self.sessions}","seq":{number // self.sessions}}}\n'
            for number in range(self.published, self.published + count)
        )
        self.published += count
        self.request("POST", "/events", body)

    def resume(self, cursor: str) -> None:
        """Resumes a live stream, and reads it up to the end of the replay."""
        connection = http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=TIMEOUT)
        connection.request("GET", "/stream?cursor=now&cursor_events=1", headers={"Last-Event-ID": cursor})
        response, received = connection.getresponse(), b""
        while b'"live":true}\n' not in received:
            chunk = response.read1()
            if not chunk:
                sys.exit(f"a stream ended early: {received[-300:]!r}")
            received += chunk
        connection.close()
        if received.count(b"data:") - received.count(b"event: cursor") != MISSED or b"event: gap" in received:
            sys.exit(f"a resume did not get exactly the missed events: {received[:1000]!r}")

    def measure(self, resumes: int) -> float:
        """Returns the relay's CPU microseconds per resume."""
        cursor = json.loads(self.request("GET", "/history?limit=0"))["cursor"]
        self.publish(MISSED)
        before = self.server.cpu_ns()
        for _ in range(resumes):
            self.resume(cursor)
        return (self.server.cpu_ns() - before) / resumes / 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--cores", type=int, default=2)
    parser.add_argument("--resumes", type=int, default=1000, help="resumes per round")
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()

    with ExitStack() as stack:
        relays = [Relay(stack, args.binary, args.cores, sessions) for sessions in (500, 5000)]
        # Alternating between the relays spreads the machine's noise over both.
        rounds = [[relay.measure(args.resumes) for relay in relays] for _ in range(args.rounds)]

    few, many = (statistics.median(costs) for costs in zip(*rounds, strict=True))
    print(f"500 sessions: {few:.0f} us of CPU per resume")
    print(f"5,000 sessions: {many:.0f} us of CPU per resume")
    print(f"ratio: {many / few:.2f} (target: at most {TARGET})")
    sys.exit(many / few > TARGET)
