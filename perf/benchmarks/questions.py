"""Measure what it costs to find the open questions among many sessions.

The input has 5,000 sessions of a dozen events. Each asks a question. 50 of them, evenly spread from the oldest to the
newest, then wait. The others close theirs, with five kinds of closing event in turn.

The first table gives the open questions that GET /questions lists and the bytes of its pages, on each store. A relay
with a history and one in a cluster are asked again after a crash. The last row is for the watch page in Chromium, whose
traffic passes a proxy that counts every byte from the relay, including the page itself.

The second table compares the relay's CPU time on two stored histories. The smaller is the input. The larger has nine
times as many closed sessions before it. Every measurement uses a new process, both histories take turns in each round,
and the table gives the medians. The start lasts until the first response of the route. The page counts until it shows
all questions that its token may read, and the relay is idle again.

Needs Linux, Chromium, nats-server and a release build.

    perf/compare questions target/release/aep-relay
"""

import argparse
import json
import selectors
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain
from pathlib import Path
from urllib.parse import urlencode

from benchmarks.history import STORE_BYTES, connect
from benchmarks.replay import TIMEOUT, cpu_ms, pair, print_rows, wait_until_idle
from harness.browser import Browser, chromium
from harness.figures import Figures, medians
from harness.replay_data import TOKEN, members, publish
from harness.servers import Server, nats_server, relay_server

GROWTH = 10
TOOL_CALLS = 4
ROUTE_REQUESTS = 50
# The input is recent, because the page shows no cards for sessions that have long been silent.
FIRST_TIME = datetime.now(UTC) - timedelta(minutes=10)
SESSION_INTERVAL = timedelta(milliseconds=100)
# This token reads only the oldest waiting session, which a search from the newest would find last.
NARROW_TOKEN = "one-session"
CLOSING_TYPES = ["attention.answered", "attention.resolved", "attention.timeout", "run.cancelled", "session.ended"]
OPTIONS = [{"id": "allow", "label": "Allow"}, {"id": "deny", "label": "Deny"}]


def session_name(number: int) -> str:
    return f"session-{number}"


def session_events(number: int, is_waiting: bool) -> Iterator[str]:
    name = session_name(number)
    call = {"tool": {"name": "Bash"}, "args": {"command": f"cargo test --package crate-{number}"}}
    prompt = f"Allow Bash: git push origin fix-{number} " + "x" * 120
    question = {"kind": "permission", "prompt": prompt, "options": OPTIONS}
    bodies = [members(type="session.started"), members(type="run.started", run="r")]
    for kind in ["tool.requested", "tool.completed"] * TOOL_CALLS:
        bodies.append(members(type=kind, run="r", capture="full", data=call))
    bodies.append(members(type="attention.requested", run="r", subject="Bash", capture="full", data=question))
    if not is_waiting:
        closing = CLOSING_TYPES[number % len(CLOSING_TYPES)]
        bodies.append(members(type=closing, run="r", subject=f"{name}-{len(bodies) - 1}"))
    began = (FIRST_TIME + number * SESSION_INTERVAL).isoformat(timespec="seconds")
    common = f'"time":"{began}","source":"aep://laptop/agent/coder","agent":"coder","session":"{name}"'
    return (f'{{"aep":"0.1","id":"{name}-{seq}",{common},"seq":{seq},{body}' for seq, body in enumerate(bodies))


def list_questions(relay: Server) -> tuple[list[str], int]:
    """Read all pages of the route. Return the questions' sessions and the bytes of the bodies."""
    sessions: list[str] = []
    size = 0
    parameters = {"access_token": TOKEN}
    deadline = time.monotonic() + TIMEOUT
    with connect(relay) as connection:
        while True:
            connection.request("GET", f"/questions?{urlencode(parameters)}")
            response = connection.getresponse()
            body = response.read()
            # A relay that has just started in a cluster may still be reading the stream.
            if response.status == 503 and time.monotonic() < deadline:
                time.sleep(0.1)
                continue
            if response.status != 200:
                sys.exit(f"/questions answered {response.status}: {body!r}")
            page = json.loads(body)
            sessions += [item["event"]["session"] for item in page["questions"]]
            size += len(body)
            if not page["next"]:
                return sessions, size
            parameters["before"] = page["next"]


class CountingProxy:
    """Forwards connections to a relay while it is entered, and counts the bytes that the relay sends."""

    def __init__(self, relay: Server) -> None:
        self.target = ("127.0.0.1", relay.port)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.received = 0
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self.forward)

    def __enter__(self) -> "CountingProxy":
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        self.thread.join()

    def forward(self) -> None:
        with ExitStack() as sockets, self.listener, selectors.DefaultSelector() as selector:
            selector.register(self.listener, selectors.EVENT_READ)
            while not self.stopped.is_set():
                for key, _ in selector.select(0.05):
                    if key.fileobj is self.listener:
                        browser = sockets.enter_context(self.listener.accept()[0])
                        relay = sockets.enter_context(socket.create_connection(self.target))
                        selector.register(browser, selectors.EVENT_READ, (browser, relay, False))
                        selector.register(relay, selectors.EVENT_READ, (relay, browser, True))
                    elif not self.copy(*key.data):
                        selector.unregister(key.fileobj)

    def copy(self, source: socket.socket, destination: socket.socket, is_counted: bool) -> bool:
        """Forward one read, and return whether the connection is still open."""
        try:
            chunk = source.recv(1 << 16)
            destination.sendall(chunk)
        except ConnectionError:
            return False
        if is_counted:
            self.received += len(chunk)
        return bool(chunk)


def open_page(browser: Browser, url: str, token: str, questions: int) -> None:
    """Open the page until it shows exactly this many questions and has loaded its list of sessions."""
    cards = f"#questions > .question:nth-child({questions}):last-child"
    browser.load(f"{url}/#token={token}", f"body:has({cards}) #sessions[aria-busy=false] li")


@dataclass
class QuestionsBench:
    binary: Path
    directory: Path
    sessions: int
    questions: int

    @property
    def waiting(self) -> set[int]:
        return {index * (self.sessions - 1) // (self.questions - 1) for index in range(self.questions)}

    def write_config(self) -> None:
        for token in [TOKEN, NARROW_TOKEN]:
            (self.directory / token).write_text(token)
        entry = f'[[auth.token]]\nname = "{NARROW_TOKEN}"\nfile = "{self.directory / NARROW_TOKEN}"\n'
        grant = f'read = [{{ filter = {{ session = "{session_name(0)}" }} }}]\n'
        (self.directory / "relay.toml").write_text(entry + grant)

    def relay(self, *options: str) -> AbstractContextManager[Server]:
        """Run a relay, which is killed afterwards."""
        access = [f"--config={self.directory / 'relay.toml'}", f"--token-file={self.directory / TOKEN}"]
        return relay_server(self.binary, "--cores=2", *access, *options)

    def history(self, growth: int) -> list[str]:
        return ["--history", f"--data-dir={self.directory / f'history-{growth}'}", f"--history-bytes={STORE_BYTES}"]

    def fill(self, relay: Server, growth: int = 1) -> None:
        waiting = self.waiting
        numbers = range((1 - growth) * self.sessions, self.sessions)
        events = list(chain.from_iterable(session_events(number, number in waiting) for number in numbers))
        with connect(relay) as connection:
            publish(connection, iter(events), len(events))
        wait_until_idle(relay)

    def print_found(self, name: str, relay: Server) -> None:
        sessions, size = list_questions(relay)
        found = {session_name(number) for number in self.waiting}.intersection(sessions)
        print(f"| {name} | {len(found)} of {self.questions} | {len(sessions) - len(found)} | {size:,} |", flush=True)

    def print_stores(self, browser: Browser) -> None:
        print("| Client | Found | Wrongly listed | Bytes |\n|---|---:|---:|---:|")
        with self.relay() as relay:
            self.fill(relay)
            self.print_found("The route, default settings", relay)
        with nats_server() as nats:
            cluster = [f"--cluster-url={nats.url}", "--cluster-bytes=2GiB"]
            for name, options in [("a cluster", cluster), ("`--history`", self.history(1))]:
                with self.relay(*options) as relay:
                    self.fill(relay)
                    self.print_found(f"The route, {name}", relay)
                with self.relay(*options) as relay:
                    self.print_found(f"The route, {name}, after a crash", relay)
        with self.relay(*self.history(1)) as relay, CountingProxy(relay) as proxy:
            open_page(browser, proxy.url, TOKEN, self.questions)
        print(f"| The page, `--history` | {self.questions} of {self.questions} | 0 | {proxy.received:,} |", flush=True)

    def prepare_histories(self) -> None:
        """Fill the larger history, and stop a relay on each gracefully, so that no start has to recover a log."""
        for growth in [GROWTH, 1]:
            with self.relay(*self.history(growth)) as relay:
                if growth > 1:
                    self.fill(relay, growth)
                relay.shut_down()

    def start_and_route(self, growth: int) -> Figures:
        with self.relay(*self.history(growth)) as relay:
            if len(list_questions(relay)[0]) != self.questions:
                sys.exit("the route does not list all questions")
            start = cpu_ms(relay)
            wait_until_idle(relay)
            before = cpu_ms(relay)
            for _ in range(ROUTE_REQUESTS):
                list_questions(relay)
            return {"The relay's start": start, f"{ROUTE_REQUESTS} requests to the route": cpu_ms(relay) - before}

    def page(self, browser: Browser, token: str, growth: int) -> Figures:
        with self.relay(*self.history(growth)) as relay:
            wait_until_idle(relay)
            before = cpu_ms(relay)
            open_page(browser, relay.url, token, self.questions if token == TOKEN else 1)
            wait_until_idle(relay)
            return {f"Opening the page with the {'main' if token == TOKEN else token} token": cpu_ms(relay) - before}

    def costs(self, browser: Browser) -> Figures:
        figures: Figures = {}
        measures: list[Callable[[int], Figures]] = [self.start_and_route]
        measures += [partial(self.page, browser, token) for token in [TOKEN, NARROW_TOKEN]]
        for measure in measures:
            large, small = measure(GROWTH), measure(1)
            for name in large:
                figures |= pair(f"{name}, CPU ms", large[name], small[name])
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path, help="the relay to measure")
    parser.add_argument("--sessions", type=int, default=5000, help="sessions in the input")
    parser.add_argument("--questions", type=int, default=50, help="sessions that wait for an answer")
    parser.add_argument("--rounds", type=int, default=5, help="how often each CPU time is measured")
    arguments = parser.parse_args()
    if not 2 <= arguments.questions <= arguments.sessions:
        parser.error("--questions must be between 2 and --sessions")
    with tempfile.TemporaryDirectory() as directory, chromium() as browser:
        bench = QuestionsBench(arguments.binary.resolve(), Path(directory), arguments.sessions, arguments.questions)
        bench.write_config()
        bench.print_stores(browser)
        bench.prepare_histories()
        figures = medians(arguments.rounds, partial(bench.costs, browser))
        print("\n| Measure | Compared | Larger | Smaller | Ratio | Target | Met |\n|---|---|---:|---:|---:|---|---|")
        print_rows(f"{GROWTH * arguments.sessions:,} and {arguments.sessions:,} sessions", figures)
