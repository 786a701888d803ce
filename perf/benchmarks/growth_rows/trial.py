"""One run of a row at one size: its relay, and what the measured work cost."""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path

from harness.servers import TIMEOUT_S, Server, relay_server

ITERATION_BUCKET = re.compile(r'^aep_relay_turn_seconds_bucket\{le="(.+)"\} (\d+)$', re.MULTILINE)
# The relay is idle once it uses less than IDLE_CPU_NS within IDLE_INTERVAL_S.
IDLE_INTERVAL_S = 0.02
IDLE_CPU_NS = 200_000


class WorkNotDone(Exception):
    """The relay did not do the work that a row measures."""


def require(condition: object, failure: str) -> None:
    if not condition:
        raise WorkNotDone(failure)


@dataclass
class Trial:
    binary: Path
    directory: Path
    # Stops the relay and closes its clients when the trial ends.
    stack: ExitStack
    headers: dict[str, str] = field(default_factory=lambda: {"Content-Type": "application/x-ndjson"})
    cpu_ns: int = 0
    items: int = 0
    longest_iteration_ms: float = 0
    # The longest time that a publisher waited for a response, in the rows that measure it.
    longest_wait_ms: float = 0
    relay: Server = field(init=False)
    connection: HTTPConnection = field(init=False)

    @property
    def cpu_us_per_item(self) -> float:
        return self.cpu_ns / self.items / 1000

    def start_relay(self, *flags: str) -> None:
        self.relay = self.stack.enter_context(relay_server(self.binary, "--cores=1", *flags, cwd=self.directory))
        self.connection = HTTPConnection("127.0.0.1", self.relay.port, timeout=TIMEOUT_S)
        self.stack.enter_context(closing(self.connection))

    def request(self, target: str, body: str = "") -> str:
        """Send a GET, or a POST if there is a body. Return the response, which must be a success."""
        self.connection.request("POST" if body else "GET", target, body.encode() or None, self.headers)
        response = self.connection.getresponse()
        text = response.read().decode()
        require(response.status < 300, f"{target} got status {response.status}: {text}")
        return text

    @contextmanager
    def measuring(self, items: int) -> Iterator[None]:
        """Add the cost of the block to the trial, including work that the relay finishes after the block."""
        self.await_idle_relay()
        iterations_before = self.iterations_by_bucket()
        cpu_before = self.relay.total_cpu_ns()

        yield

        self.await_idle_relay()
        self.cpu_ns += self.relay.total_cpu_ns() - cpu_before
        self.items += items

        # The buckets are cumulative, so the first that has all new iterations holds the longest.
        added = {bound: count - iterations_before[bound] for bound, count in self.iterations_by_bucket().items()}
        longest_ms = min(bound for bound, count in added.items() if count == max(added.values()))
        self.longest_iteration_ms = max(self.longest_iteration_ms, longest_ms)

    def await_idle_relay(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            before = self.relay.total_cpu_ns()
            time.sleep(IDLE_INTERVAL_S)
            if self.relay.total_cpu_ns() - before < IDLE_CPU_NS:
                return
        raise WorkNotDone(f"the relay was still busy after {TIMEOUT_S} s")

    def iterations_by_bucket(self) -> dict[float, int]:
        """Return the number of event-loop iterations that took at most each number of milliseconds."""
        buckets = ITERATION_BUCKET.findall(self.request("/metrics"))
        require(buckets, "/metrics has no aep_relay_turn_seconds")
        return {1000 * float(seconds): int(count) for seconds, count in buckets}
