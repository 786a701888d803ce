"""Measure whether reads and removals get more expensive with a larger stored history, or with more cores.

Needs Linux, Chromium, a release build and about 1.5 GB on a real disk. Each pair is measured back to back on fresh
processes, and the medians are printed as Markdown. CPU times are the relay's.

    perf/compare replay TRACE.jsonl
"""

import argparse
import json
import selectors
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.history import STORE_BYTES, connect, get
from harness.browser import Browser, chromium
from harness.figures import Figures, medians
from harness.replay_data import BATCH_EVENTS, TOKEN, Fleet, publish, send, timestamp
from harness.servers import ENVIRONMENT, Server, relay_server, running

TARGET = 2
TIMEOUT = 120
MISSED_EVENTS = 1000
# The read filters of the scoped tokens, by token.
GRANTS = {"one-agent": 'agent = "codex"', "one-team": 'session = "pay-*"', "questions-only": 'type = "attention.*"'}


def cpu_ms(relay: Server) -> float:
    return relay.cpu_ns() / 1e6


def wait_until_idle(relay: Server) -> None:
    """Wait until the relay has finished its background work, and uses less than 5% of a CPU."""
    for _ in range(TIMEOUT * 5):
        before = cpu_ms(relay)
        time.sleep(0.2)
        if cpu_ms(relay) - before < 10:
            return
    sys.exit("the relay stays busy")


def pair(name: str, ours: float, baseline: float) -> Figures:
    return {name: ours, f"baseline {name}": baseline}


@dataclass
class Store:
    directory: Path
    events: int
    # Precedes the last `MISSED_EVENTS` events.
    cursor: str


@dataclass
class ReplayBench:
    binary: Path
    directory: Path
    fleet: Callable[[], Fleet]

    def write_config(self) -> None:
        for token in [TOKEN, *GRANTS]:
            (self.directory / token).write_text(token)
        entries = [
            f'[[auth.token]]\nname = "{token}"\nfile = "{self.directory / token}"\nread = [{{ filter = {{ {rule} }} }}]\n'
            for token, rule in GRANTS.items()
        ]
        (self.directory / "relay.toml").write_text("".join(entries))

    def relay(self, data: Path, *options: str, cores: int = 2) -> AbstractContextManager[Server]:
        """Run a relay with a history in `data`. It is killed afterwards."""
        access = [f"--config={self.directory / 'relay.toml'}", f"--token-file={self.directory / TOKEN}"]
        history = ["--history", f"--data-dir={data}", f"--history-bytes={STORE_BYTES}"]
        return relay_server(self.binary, f"--cores={cores}", *access, *history, *options)

    def store(self, mib: int) -> Store:
        """Return a history of `mib` MiB, and fill it unless an earlier run has."""
        data, description = self.directory / f"history-{mib}", self.directory / f"history-{mib}.json"
        if not description.exists():
            shutil.rmtree(data, ignore_errors=True)
            fleet = self.fleet()
            events = fleet.events()
            with self.relay(data) as relay, connect(relay) as connection:
                while (data / "history.db").stat().st_size < mib << 20:
                    publish(connection, events, BATCH_EVENTS)
                cursor = get(connection, limit=0, access_token=TOKEN)[0]["cursor"]
                publish(connection, events, MISSED_EVENTS)
                wait_until_idle(relay)
            description.write_text(json.dumps({"events": fleet.count, "cursor": cursor}))
        return Store(data, **json.loads(description.read_text()))

    def cost(self, store: Store, action: Callable[[Server], object], cores: int = 2) -> float:
        """Return the CPU milliseconds that `action` takes on a relay that has just started."""
        with self.relay(store.directory, cores=cores) as relay:
            wait_until_idle(relay)
            before = cpu_ms(relay)
            action(relay)
            return cpu_ms(relay) - before

    def client(self, relay: Server, *arguments: str) -> list[str]:
        return [str(self.binary), *arguments, f"--url={relay.url}", f"--token-file={self.directory / TOKEN}"]

    def start_notify(self, relay: Server) -> None:
        # No event is published meanwhile, so nothing is sent to the destination.
        command = self.client(relay, "notify", "--format=ntfy", f"--to={relay.url}/unused")
        with running(*command, stderr=subprocess.PIPE) as child:
            line = child.stderr.readline() if child.stderr else ""
        if "watching the relay" not in line:
            sys.exit(f"notify failed: {line}")

    def tail_last(self, relay: Server) -> None:
        command = self.client(relay, "tail", "--last=20", "--type=run.failed", "--no-follow")
        if not subprocess.check_output(command, env=ENVIRONMENT, timeout=TIMEOUT):
            sys.exit("tail printed nothing")

    def reads(self, large: Store, small: Store) -> Figures:
        listings = (self.cost(store, partial(list_until, store.events // 2)) for store in (large, small))
        figures = pair("Listing with `until`, CPU ms", *listings)
        for name, action in [("Starting `notify`", self.start_notify), ("`tail --last` by type", self.tail_last)]:
            figures |= pair(f"{name}, CPU ms", self.cost(large, action), self.cost(small, action))
        return figures

    def pages(self, large: Store, small: Store) -> Figures:
        figures: Figures = {}
        with chromium() as browser:
            for token in [TOKEN, *GRANTS]:
                costs = (self.cost(store, partial(open_page, browser, token)) for store in (large, small))
                figures |= pair(f"Opening the page with the {'main' if token == TOKEN else token} token, CPU ms", *costs)
        return figures

    def resumes(self, store: Store, consumers: int) -> Figures:
        costs = (self.cost(store, partial(resume, store.cursor, consumers), cores) for cores in (32, 2))
        return pair(f"Resuming {consumers} consumers after a crash, CPU ms", *costs)

    def longest_post(self, count: int, expires: bool, seconds: float) -> tuple[float, float]:
        """Publish while `count` events are removed, for at least `seconds`. Return the longest wait in ms and the time."""
        fleet = self.fleet()
        with tempfile.TemporaryDirectory(dir=self.directory) as data:
            with self.relay(Path(data)) as relay, connect(relay) as connection:
                if expires:
                    publish(connection, fleet.events(), count - 1)
                publish(connection, fleet.endless_session("removed"), 1 if expires else count)
                wait_until_idle(relay)
                # After a crash, the first POST would also wait for the recovery of the write-ahead log.
                relay.shut_down()
            age = f"--history-age={'2s' if expires else '1d'}"
            with self.relay(Path(data), age) as relay, connect(relay) as connection, ThreadPoolExecutor() as pool:
                events, longest, begun = fleet.endless_session("other"), 0.0, time.perf_counter()
                removal = pool.submit(remove, relay, expires)
                while not removal.done() or time.perf_counter() - begun < seconds:
                    sent = time.perf_counter()
                    publish(connection, events, 1)
                    longest = max(longest, time.perf_counter() - sent)
                    time.sleep(0.002)
                removal.result()
                return 1000 * longest, time.perf_counter() - begun

    def removals(self, count: int) -> Figures:
        figures: Figures = {}
        for name, expires in [("an erasure", False), ("expiry at startup", True)]:
            many, seconds = self.longest_post(count, expires, 0)
            # A maximum grows with the number of samples, so both runs take equally long.
            few, _ = self.longest_post(count // 100, expires, seconds)
            figures |= pair(f"The longest POST during {name}, ms", many, few)
        return figures


def open_page(browser: Browser, token: str, relay: Server) -> None:
    browser.load(f"{relay.url}/#token={token}", "#sessions[aria-busy=false] li")


def list_until(event_number: int, relay: Server) -> None:
    with connect(relay) as connection:
        if not get(connection, until=timestamp(event_number), access_token=TOKEN)[0]["sessions"]:
            sys.exit("no session is listed")


def resume(cursor: str, consumers: int, relay: Server) -> None:
    """Resume all consumers at once, and read until each is live and has received every missed event."""
    target = f"/stream?cursor={cursor}&cursor_events=1&access_token={TOKEN}"
    request = f"GET {target} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()
    address = ("127.0.0.1", relay.port)
    with ExitStack() as stack, selectors.DefaultSelector() as pending:
        for stream in [stack.enter_context(socket.create_connection(address, TIMEOUT)) for _ in range(consumers)]:
            stream.sendall(request)
            pending.register(stream, selectors.EVENT_READ, (stream, bytearray()))
        deadline = time.monotonic() + TIMEOUT
        while pending.get_map():
            if time.monotonic() > deadline:
                sys.exit(f"{len(pending.get_map())} consumers are not live after {TIMEOUT} s")
            for key, _ in pending.select(1):
                stream, received = key.data
                received += (chunk := stream.recv(1 << 20))
                if not chunk or b'"live":true}\n' in received[-1000:]:
                    pending.unregister(stream)
                    if received.count(b"data: ") - received.count(b"event: cursor") != MISSED_EVENTS:
                        sys.exit(f"a consumer did not get exactly its missed events: {received[-200:]!r}")


def remove(relay: Server, expires: bool) -> None:
    """Erase the session `removed`, or wait until it has expired."""
    with connect(relay) as connection:
        if not expires:
            send(connection, "DELETE", "/history?session=removed")
        deadline = time.monotonic() + TIMEOUT
        while get(connection, session="removed", limit=1, access_token=TOKEN)[0]["events"]:
            if time.monotonic() > deadline:
                sys.exit("the events were not removed")
            time.sleep(0.1)
    # The relay frees the space after the events have become unreadable.
    time.sleep(3)


def print_rows(comparison: str, figures: Figures) -> None:
    for name, ours in figures.items():
        if baseline := figures.get(f"baseline {name}"):
            verdict = f"{ours / baseline:.2f} | ≤ {TARGET} | {'yes' if ours <= TARGET * baseline else 'no'}"
            print(f"| {name} | {comparison} | {ours:,.1f} | {baseline:,.1f} | {verdict} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path, help="a JSONL file of events")
    parser.add_argument("--binary", type=Path, default=Path("target/release/aep-relay"), help="the relay to measure")
    parser.add_argument("--data", type=Path, help="a directory that keeps the filled histories for later runs")
    parser.add_argument("--only", nargs="+", choices=["reads", "pages", "resume", "removal"], help="what to measure")
    parser.add_argument("--rounds", type=int, default=3, help="how often each measurement is repeated")
    parser.add_argument("--large", type=int, default=1024, help="MiB of the large history")
    parser.add_argument("--small", type=int, default=100, help="MiB of the small history")
    parser.add_argument("--questions", type=float, default=0.25, help="share of sessions with a question, when filling")
    parser.add_argument("--consumers", type=int, default=500, help="consumers that resume together")
    parser.add_argument("--removed", type=int, default=150_000, help="events to remove; the baseline has a hundredth")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(arguments.data or temporary).resolve()
        directory.mkdir(parents=True, exist_ok=True)
        bench = ReplayBench(arguments.binary.resolve(), directory, partial(Fleet, arguments.trace, arguments.questions))
        bench.write_config()
        large, small, removed = arguments.large, arguments.small, arguments.removed
        sizes = f"{large:,} and {small:,} MiB"
        scenarios: dict[str, tuple[str, Callable[[], Figures]]] = {
            "reads": (sizes, lambda: bench.reads(bench.store(large), bench.store(small))),
            "pages": (sizes, lambda: bench.pages(bench.store(large), bench.store(small))),
            "resume": ("32 and 2 cores", lambda: bench.resumes(bench.store(small), arguments.consumers)),
            "removal": (f"{removed:,} and {removed // 100:,} events", lambda: bench.removals(removed)),
        }
        print("| Measure | Compared | Larger | Smaller | Ratio | Target | Met |\n|---|---|---:|---:|---:|---|---|")
        for comparison, measure in (scenarios[name] for name in arguments.only or scenarios):
            print_rows(comparison, medians(arguments.rounds, measure))
