"""Measures what idle consumers with scoped tokens add to the cost of publishing.

Every consumer subscribes to everything, with a JWT that grants one session of its own, or with --prefixes, one session
prefix of its own. The script publishes to one consumer's session and compares the relay's CPU time per event with that
of a relay that has only that consumer. It exits with status 1 if the ratio exceeds the target. Linux only.

    perf/compare grants target/release/aep-relay
    perf/compare grants target/release/aep-relay --prefixes
"""

import argparse
import http.client
import json
import socket
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from harness import jwt
from harness.servers import Server, relay_server

TARGET = 1.2
TIMEOUT = 30
PREFIX_RULE = "[[auth.jwt.rule]]\ngrants.read = [{ filter.session = '{sub}/*' }]\n"


def bearer(subject: str, grants: object) -> str:
    return "Bearer " + jwt.sign(subject, aep=grants)


def read_until(stream: socket.socket, marker: bytes) -> bytes:
    received = b""
    while marker not in received:
        chunk = stream.recv(1 << 16)
        if not chunk:
            sys.exit(f"a stream ended early: {received[-300:]!r}")
        received += chunk
    return received


class Relay:
    """A relay with its consumers."""

    def __init__(self, server: Server, stack: ExitStack, consumers: int, prefixes: bool) -> None:
        self.server = server
        # Subjects have many lengths, as e-mail addresses do, because the relay groups prefixes by length.
        names = [f"s{index}" + prefixes * ("@" + "x" * ((index + 15) % 30)) for index in range(consumers)]
        self.session = f"{names[0]}/nightly-run-0001" if prefixes else names[0]
        self.streams = [stack.enter_context(self.subscribe(name, prefixes)) for name in names]
        self.seq = 0

    def subscribe(self, session: str, prefixes: bool) -> socket.socket:
        stream = socket.create_connection(("127.0.0.1", self.server.port), TIMEOUT)
        token = bearer(session, {} if prefixes else {"read": [{"filter": {"session": session}}]})
        stream.sendall(f"GET /stream HTTP/1.0\r\nAuthorization: {token}\r\n\r\n".encode())
        read_until(stream, b": open\n\n")
        return stream

    def measure(self, requests: int, batch: int) -> float:
        """Publishes to the first consumer's session. Returns the relay's CPU nanoseconds per event."""
        publisher = http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=TIMEOUT)
        token = bearer("publisher", {"publish": [{"session": self.session}]})
        headers = {"Authorization": token, "Content-Type": "application/x-ndjson"}
        before = self.server.cpu_ns()
        for _ in range(requests):
            body = "".join(
                f'{{"aep":"0.1","id":"e{seq}","type":"progress.step","time":"2026-01-01T00:00:00Z",'
                f'"source":"bench","agent":"a","session":"{self.session}","seq":{seq}}}\n'
                for seq in range(self.seq, self.seq + batch)
            )
            self.seq += batch
            publisher.request("POST", "/events", body.encode(), headers)
            response = json.load(publisher.getresponse())
            if response != {"accepted": batch}:
                sys.exit(f"the relay refused a batch: {response}")
            if read_until(self.streams[0], f'"seq":{self.seq - 1}}}\n\n'.encode()).count(b"data:") != batch:
                sys.exit("the consumer did not receive each event once")
        publisher.close()
        return (self.server.cpu_ns() - before) / (requests * batch)

    def check_isolation(self) -> None:
        """Stops the relay, and checks that the other consumers stayed connected and received no event."""
        self.server.process.terminate()
        if any(b"data:" in read_until(stream, b": shutting-down") for stream in self.streams[1:]):
            sys.exit("a consumer received an event of another session")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--consumers", type=int, default=10_000)
    parser.add_argument("--prefixes", action="store_true", help="grant each consumer a prefix through a rule")
    parser.add_argument("--requests", type=int, default=2000, help="POST requests per round")
    parser.add_argument("--batch", type=int, default=50, help="events per request")
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()

    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        config = jwt.write_config(directory, args.prefixes * PREFIX_RULE)
        flags = [f"--config={config}", "--cores=1", f"--max-connections={args.consumers + 100}"]
        relays = []
        for count in (1, args.consumers):
            server = stack.enter_context(relay_server(args.binary.resolve(), *flags, env={}))
            relays.append(Relay(server, stack, count, args.prefixes))
        # Alternating between the relays spreads the machine's noise over both.
        rounds = [[relay.measure(args.requests, args.batch) for relay in relays] for _ in range(args.rounds)]
        relays[1].check_isolation()

    one, many = (statistics.median(costs) for costs in zip(*rounds, strict=True))
    print(f"1 consumer: {one:.0f} ns of CPU per event")
    print(f"{args.consumers} consumers: {many:.0f} ns of CPU per event")
    print(f"ratio: {many / one:.2f} (target: at most {TARGET})")
    sys.exit(many / one > TARGET)
