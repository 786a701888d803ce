"""Measure what streamed answers cost on a relay with a history, and on a cluster of one relay.

`aep-load answers` runs whole turns as the npm package does, with a JWT subject for each user, and checks every event.
Each run has a new relay with one core. The relay's threads, aep-load and NATS share all CPUs. Keep the load high: under
a light one, each event needs its own wake-up and commit, and costs several times as much.

One thread stores all events of a relay, so it limits the answers however many cores there are. The stored bytes are the
growth of history.db or of the NATS server's files. The figures of that thread and of NATS include the warm-up.

Needs Linux, nats-server and a release build.

    perf/compare answers
"""

import argparse
import json
import tempfile
from contextlib import ExitStack
from pathlib import Path

from harness import jwt
from harness.figures import Figures, summary
from harness.servers import Server, ServerError, nats_server, output, relay_server

# The heading of each figure, and its decimal places.
COLUMNS = {
    "Relay, CPU µs per event": 0,
    "Of that, in the thread that stores events": 0,
    "NATS, CPU µs per event": 0,
    "Answers per busy CPU": 0,
    "Answers that would saturate that thread": 0,
    "kB stored per second of an answer": 1,
    "kB sent per second of an answer": 1,
}


def thread_cpu_ns(relay: Server, name: str) -> int:
    for thread in Path(f"/proc/{relay.pid}/task").iterdir():
        if (thread / "comm").read_text().strip() == name:
            return int((thread / "schedstat").read_text().split()[0])
    raise ServerError(f"the relay has no thread named {name}")


def stored_bytes(directory: Path) -> int:
    """Return the size of a history without its write-ahead log, or of a NATS server's message blocks."""
    return sum(path.stat().st_size for pattern in ("history.db", "*.blk") for path in directory.rglob(pattern))


def run_load(relay: Server, answers: int, secret: Path, options: argparse.Namespace) -> Figures:
    report = output(
        options.binaries / "aep-load",
        "answers",
        *(f"--answers={answers}", f"--duration={options.seconds}s", "--warmup=2s", "--threads=1"),
        *(f"--jwt-secret-file={secret}", "--jwt-issuer=bench", "--jwt-audience=relay"),
        *(f"--target={relay.url}", f"--pid={relay.pid}", "--json"),
    )
    figures: Figures = json.loads(report)["figures"]
    return figures


def measure(store: str, answers: int, options: argparse.Namespace) -> list[float]:
    """Run one load, and return the figures of `COLUMNS`. `store` is also the name of the thread that stores events."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nats = stack.enter_context(nats_server("-sd", str(directory))) if store == "cluster" else None
        flags = ["--cores=1", f"--config={jwt.write_config(directory)}", f"--data-dir={directory / 'data'}"]
        flags.append(f"--cluster-url={nats.url}" if nats else "--history")
        relay = stack.enter_context(relay_server(options.binaries / "aep-relay", *flags))

        def totals() -> list[int]:
            return [thread_cpu_ns(relay, store), nats.total_cpu_ns() if nats else 0, stored_bytes(directory)]

        before = totals()
        figures = run_load(relay, answers, directory / "jwt.secret", options)
        # Each event has one viewer, so the expected deliveries are the events of the whole run.
        thread_ns, nats_ns, size = ((new - old) / figures["expected"] for old, new in zip(before, totals(), strict=True))

    events_per_answer_second = figures["events_per_s"] / figures["running_answers"]
    return [
        figures["server_cpu_us_per_event"],
        thread_ns / 1000,
        nats_ns / 1000,
        figures["answers_per_server_cpu"],
        1e9 / (thread_ns * events_per_answer_second),
        size * events_per_answer_second / 1000,
        figures["wire_per_delivery_bytes"] * events_per_answer_second / 1000,
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, default=Path("target/release"), help="directory of the built programs")
    parser.add_argument("--history", type=int, default=1500, metavar="ANSWERS", help="with a history (default: 1500)")
    parser.add_argument("--cluster", type=int, default=800, metavar="ANSWERS", help="in a cluster (default: 800)")
    parser.add_argument("--seconds", type=int, default=10, help="length of each measurement (default: 10)")
    parser.add_argument("--rounds", type=int, default=3, help="how often each store is measured (default: 3)")
    options = parser.parse_args()
    if min(options.history, options.cluster, options.seconds, options.rounds) < 1:
        parser.error("every count must be at least 1")

    loads = [("history", options.history), ("cluster", options.cluster)]
    rounds = [[measure(store, answers, options) for store, answers in loads] for _ in range(options.rounds)]

    headings = [f"{store.capitalize()}, {answers:,} answers" for store, answers in loads]
    print(f"| Median and range | {' | '.join(headings)} |\n|---|---:|---:|")
    for index, (name, digits) in enumerate(COLUMNS.items()):
        columns = [[figures[index] for figures in runs] for runs in zip(*rounds, strict=True)]
        print(f"| {name} | {' | '.join(summary(values, digits) if any(values) else '' for values in columns)} |")
