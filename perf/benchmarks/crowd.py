"""Measure a crowd that joins a live session: beside a Bun server, and with `last-50` against `cursor=now`.

`aep-load crowd` makes the load and verifies every event. The server has one CPU and the generator has the other. Every
run has a new server, and the order of the runs rotates between rounds. A ratio is calculated within each round.

rush   Anonymous viewers join with `last-50` within a few seconds, while others are already watching. The CPU time covers
       the joins and the live events of the whole run. The other server is perf/peers/bun-crowd.mjs.
joins  Anonymous viewers join a session that is almost silent, so that the CPU time is that of their joins. The exit
       status is 1 if a join with `last-50` costs more than 1.5 times one with `cursor=now`.

Needs Linux, two CPUs, a release build, and Bun for `rush`.

    perf/compare crowd target/release
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from harness.figures import Figures, summary
from harness.servers import ENVIRONMENT, Server, await_ready, free_port, is_listening, relay_server, running

PEER = Path(__file__).resolve().parent.parent / "peers/bun-crowd.mjs"
SERVER_CPU, GENERATOR_CPU = 0, 1
BINDINGS = {"ws": "WebSocket", "sse": "SSE"}
LAST = 50
JOIN_RATIO_MAX = 1.5
TOKEN = "crowd"
# All viewers have one address here, so the default read rate per address would pace them. Anonymous clients get half of
# the connections, whose default follows the limit on open files.
CONFIG = """
anonymous-read-rate = "1GiB"
max-connections = 100000

[auth.anonymous]
read = [{ filter = { session = "public/*" } }]
"""


@contextmanager
def started(name: str, binaries: Path) -> Iterator[Server]:
    """Run the server `bun`, `memory` or `history`. The last two are the relay."""
    os.sched_setaffinity(0, {SERVER_CPU})
    if name == "bun":
        port = free_port()
        with running("bun", PEER, port) as process:
            await_ready("Bun", process, lambda: is_listening(port))
            yield Server(f"http://127.0.0.1:{port}", process)
        return

    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "relay.toml")
        config.write_text(CONFIG)
        store = ["--history", f"--data-dir={directory}/data"] if name == "history" else []
        flags = ["--cores=1", f"--config={config}", *store]
        with relay_server(binaries / "aep-relay", *flags, env=ENVIRONMENT | {"AEP_TOKEN": TOKEN}) as relay:
            yield relay


def measure(options: argparse.Namespace, name: str, binding: str, flags: Sequence[str]) -> Figures:
    """Run one crowd against a new server, and return aep-load's figures."""
    with started(name, options.binaries) as server:
        os.sched_setaffinity(0, {GENERATOR_CPU})
        command = [str(options.binaries / "aep-load"), "crowd", f"--target={server.url}", f"--pid={server.pid}"]
        command += ["--json", "--anonymous", "--session-prefix=public/", f"--binding={binding}", *flags]
        environment = ENVIRONMENT | {"AEP_TOKEN": TOKEN}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode != 0:
        sys.exit(f"the run against {name} failed: {done.stderr}{done.stdout}")
    figures: Figures = json.loads(done.stdout)["figures"]
    return figures


def interleaved(rounds: int, runs: Sequence[Callable[[], Figures]]) -> list[list[Figures]]:
    """Return each run's figures of every round."""
    results: list[list[Figures]] = [[] for _ in runs]
    for first, step in itertools.product(range(rounds), range(len(runs))):
        index = (first + step) % len(runs)
        results[index].append(runs[index]())
    return results


def ratios(rounds: list[Figures], base: list[Figures], key: str) -> list[float]:
    return [figures[key] / other[key] for figures, other in zip(rounds, base, strict=True)]


def column(rounds: list[Figures], key: str, divisor: float = 1, digits: int = 1) -> str:
    return summary([figures[key] / divisor for figures in rounds], digits)


def print_rush(options: argparse.Namespace) -> None:
    seconds = options.join_within
    flags = [f"--viewers={options.viewers}", f"--join-within={seconds}s", f"--duration={seconds + 1}s"]
    flags += [f"--consumers={options.watching}", f"--last={LAST}", f"--rate={options.rate}"]
    print(f"{options.viewers:,} viewers join within {seconds} s. {options.watching:,} are already watching", end=" ")
    print(f"{options.rate:g} events per second.\n")
    print("| Transport | Server | CPU time, s | Ratio to Bun | p99 of those watching, ms | p99 until live, ms |")
    print("|---|---|---:|---:|---:|---:|")
    for binding in options.bindings:
        runs = [partial(measure, options, name, binding, flags) for name in ("memory", "bun")]
        relay, bun = interleaved(options.rounds, runs)
        for name, rounds in [("aep-relay", relay), ("Bun", bun)]:
            ratio = summary(ratios(relay, bun, "server_cpu_s"), 2) if rounds is relay else ""
            latencies = [column(rounds, key, 1000) for key in ("latency_p99_us", "join_p99_us")]
            cells = [BINDINGS[binding], name, column(rounds, "server_cpu_s", digits=2), ratio, *latencies]
            print(f"| {' | '.join(cells)} |", flush=True)
    print()


def print_joins(options: argparse.Namespace) -> float:
    """Print the cost of a join, and return the highest median ratio of `last-50` to `cursor=now`."""
    flags = [f"--viewers={options.joins}", "--join-within=1s", "--duration=1s", "--consumers=1", "--rate=0.1"]
    key = "server_cpu_us_per_join"
    worst = 0.0
    print(f"{options.joins:,} viewers join within 1 s.\n")
    print(f"| Transport | Store | CPU µs per join, `cursor=now` | CPU µs per join, `last-{LAST}` | Ratio |")
    print("|---|---|---:|---:|---:|")
    for binding, store in itertools.product(options.bindings, ("memory", "history")):
        runs = [partial(measure, options, store, binding, [*flags, f"--last={last}"]) for last in (0, LAST)]
        now, newest = interleaved(options.rounds, runs)
        costs = ratios(newest, now, key)
        cells = [BINDINGS[binding], store.capitalize(), column(now, key), column(newest, key), summary(costs, 2)]
        print(f"| {' | '.join(cells)} |", flush=True)
        worst = max(worst, statistics.median(costs))
    print(f"\nworst ratio: {worst:.2f} (target: at most {JOIN_RATIO_MAX})")
    return worst


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="the directory of aep-relay and aep-load")
    parser.add_argument("--only", choices=["rush", "joins"], help="run only this measurement")
    parser.add_argument("--bindings", nargs="+", choices=list(BINDINGS), default=list(BINDINGS), help="the transports")
    parser.add_argument("--rounds", type=int, default=5, help="how often each run is measured")
    parser.add_argument("--viewers", type=int, default=10_000, help="the viewers who join in `rush`")
    parser.add_argument("--join-within", type=int, default=5, help="the seconds in which they join")
    parser.add_argument("--watching", type=int, default=100, help="the viewers who are already watching in `rush`")
    parser.add_argument("--rate", type=float, default=5, help="the events per second in `rush`")
    parser.add_argument("--joins", type=int, default=2000, help="the viewers who join in `joins`")
    options = parser.parse_args()
    if min(options.rounds, options.viewers, options.join_within, options.watching, options.joins) < 1:
        parser.error("every count must be at least 1")
    if not {SERVER_CPU, GENERATOR_CPU} <= os.sched_getaffinity(0):
        parser.error(f"the CPUs {SERVER_CPU} and {GENERATOR_CPU} must be available")
    options.binaries = options.binaries.resolve()

    if options.only != "joins":
        print_rush(options)
    return int(options.only != "rush" and print_joins(options) > JOIN_RATIO_MAX)
