"""Measure the CPU time and the disk space of streamed answers on a relay with a history.

The npm package's `Publisher` streams one answer in each conversation, at 30 deltas of four characters a second. By
default, it joins the deltas of 100 ms in one `debug` event, and confirms its events with a ping about every 300 ms. Each
answer has its own WebSocket, and each conversation has one viewer that checks the text. The relay has one core and the
main token, and every round begins with an empty history.

The CPU time is that of all the relay's threads, from the first answer's request until every viewer has its whole answer.
It includes the publishers' connections, the questions and the stored answers, but not the viewers' connections.

The disk space is the growth of history.db between two clean stops, each of which completes the indexes and empties the
write-ahead log. It is scaled to an hour in which one conversation streams such answers without a pause. It includes the
deltas: they do not expire with their answer, but stay until AEP_HISTORY_AGE or AEP_HISTORY_BYTES removes them.

Needs Linux, Node.js 22.7 or later, and a release build.

    perf/compare conversations target/release/aep-relay
"""

import argparse
import subprocess
import sys
import tempfile
from contextlib import AbstractContextManager
from pathlib import Path

from harness.figures import summary
from harness.servers import ENVIRONMENT, Server, relay_server, running

DELTAS_PER_SECOND = 30
LOAD_SCRIPT = Path(__file__).with_suffix(".mjs")
# Debian's Node.js may be too old, so the one that CI installs comes first.
CI_NODE = Path(__file__).resolve().parents[2] / "target/ci/node22/bin/node"
WITH_TOKEN = ENVIRONMENT | {"AEP_TOKEN": "the-token-of-the-conversations-benchmark"}
# The heading of each figure, and its decimal places.
COLUMNS = {"Events per second": 0, "CPU µs per delta": 1, "CPU µs per event": 1, "MB per hour of a conversation": 1}


def stored_relay(binary: Path, directory: str) -> AbstractContextManager[Server]:
    return relay_server(binary, "--cores=1", "--history", f"--data-dir={directory}", env=WITH_TOKEN)


def stop_and_measure_file(relay: Server, directory: str) -> int:
    relay.shut_down()
    return Path(directory, "history.db").stat().st_size


def stream_answers(relay: Server, options: argparse.Namespace) -> tuple[int, int]:
    """Return the relay's CPU time in nanoseconds, and the number of events that carried the deltas."""
    arguments = [relay.url, options.conversations, options.seconds * DELTAS_PER_SECOND, DELTAS_PER_SECOND]
    if options.join_ms is not None:
        arguments.append(options.join_ms)

    with running(options.node, "--no-warnings", LOAD_SCRIPT, *arguments, env=WITH_TOKEN, stdin=subprocess.PIPE) as load:
        assert load.stdin and load.stdout
        if not load.stdout.readline():
            sys.exit("the viewers did not start; this benchmark needs Node.js 22.7 or later")
        before = relay.total_cpu_ns()
        print(file=load.stdin, flush=True)
        if not (events := load.stdout.readline()):
            sys.exit("not every viewer received its answer")
        return relay.total_cpu_ns() - before, int(events)


def measure(binary: Path, options: argparse.Namespace) -> list[float]:
    """Run one round, and return the figures of `COLUMNS`."""
    with tempfile.TemporaryDirectory() as directory:
        with stored_relay(binary, directory) as relay:
            empty_bytes = stop_and_measure_file(relay, directory)
        with stored_relay(binary, directory) as relay:
            cpu_ns, events = stream_answers(relay, options)
            growth = stop_and_measure_file(relay, directory) - empty_bytes

    streamed_seconds = options.conversations * options.seconds
    return [
        events / options.seconds,
        cpu_ns / 1000 / (streamed_seconds * DELTAS_PER_SECOND),
        cpu_ns / 1000 / events,
        growth / 1e6 * 3600 / streamed_seconds,
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, nargs="+", help="the relays to measure, which take turns in each round")
    parser.add_argument("--conversations", type=int, default=200, help="concurrent conversations")
    parser.add_argument("--seconds", type=int, default=10, help="length of each answer")
    parser.add_argument("--join-ms", type=int, help="the publisher's joinMs; with 0, each delta is an event")
    parser.add_argument("--rounds", type=int, default=3, help="how often each relay is measured")
    parser.add_argument("--node", default=CI_NODE if CI_NODE.exists() else "node", help="the Node.js program")
    options = parser.parse_args()
    if min(options.conversations, options.seconds, options.rounds) < 1:
        parser.error("--conversations, --seconds and --rounds must be at least 1")

    rounds = [[measure(binary.resolve(), options) for binary in options.binaries] for _ in range(options.rounds)]

    print(f"{options.conversations} conversations, {DELTAS_PER_SECOND} deltas a second each for {options.seconds} s")
    print("Median and range\n")
    print(f"| Relay | {' | '.join(COLUMNS)} |\n|---|{'---:|' * len(COLUMNS)}")
    for binary, results in zip(options.binaries, zip(*rounds, strict=True), strict=True):
        cells = [summary([row[index] for row in results], digits) for index, digits in enumerate(COLUMNS.values())]
        print(f"| {binary} | {' | '.join(cells)} |")
