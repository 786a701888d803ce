"""Measures shared compression, the write delay and heartbeats against their targets.

Each row runs aep-load against a new one-core relay with and without the feature, alternately, and prints the ratio of
the medians. The script exits with status 1 if a target is missed. Linux only. One round of all rows takes about three
minutes and needs 20,000 file descriptors.

    perf/compare compression target/release/aep-relay target/release/aep-load TRACE.jsonl [--only ROW...]
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from harness.figures import Figures
from harness.servers import certificate, relay_server

TIMEOUT = 180
BYTES = "wire_per_delivery_bytes"
CPU = "server_cpu_us_per_delivery"
P99 = "latency_p99_us"
COMPRESSION = {"AEP_COMPRESSION": "on"}
# The default number of compressors and the fixed memory of one core, as in the relay's memory budget.
COMPRESSOR_BUDGET = 32 * (704 << 10) + (2 << 20)


@dataclass
class Run:
    """The relay's settings and aep-load's arguments for one side of a comparison."""

    arguments: str
    settings: dict[str, str] = field(default_factory=dict)


@dataclass
class Check:
    """A figure that is compared as a ratio, or as a difference if it has a unit. No target means only a report."""

    figure: str
    target: float | None
    unit: str = ""


@dataclass
class Row:
    name: str
    without: Run
    with_feature: Run
    checks: list[Check]


def rows(options: argparse.Namespace, tls: dict[str, str]) -> Iterator[Row]:
    def scaled(count: int) -> int:
        return max(2, round(count * float(options.scale)))

    def compressed(name: str, arguments: str, checks: list[Check], settings: dict[str, str] | None = None) -> Row:
        base = settings or {}
        return Row(name, Run(arguments, base), Run(f"{arguments} --compress", base | COMPRESSION), checks)

    for binding in ("sse", "ws"):
        fanout = f"fanout --trace {{trace}} --binding {binding} --warmup 0s"
        many = f"{fanout} --consumers {scaled(1000)}"
        singly = f"{many} --batch 1 --window 1 --events 1500 --duration 1m"
        batches = f"{many} --batch 50 --window 50 --events 8000 --duration 1m"
        paced = f"{many} --batch 1 --rate 200 --duration 4s"
        distinct = f"{fanout} --consumers {scaled(10_000)} --distinct-filters --batch 1 --window 1 --events 40"
        distinct += " --duration 1m"
        idle = f"connect --binding {binding} --consumers {scaled(10_000)}"
        yield compressed(f"singly-{binding}", singly, [Check(BYTES, 0.20), Check(CPU, 1.05)])
        yield compressed(f"joins-{binding}", f"{paced} --joins 10", [Check(BYTES, 0.25)])
        yield compressed(f"batches-{binding}", batches, [Check(BYTES, None), Check(CPU, 0.8)])
        yield compressed(f"tls-batches-{binding}", batches, [Check(BYTES, None), Check(CPU, 0.8)], tls)
        yield compressed(f"memory-{binding}", idle, [Check("memory_per_connection_bytes", 128, "bytes")])
        memory = Check("peak_memory_bytes", COMPRESSOR_BUDGET + 128 * scaled(10_000), "bytes")
        yield compressed(f"filters-{binding}", distinct, [memory, Check(BYTES, None), Check(CPU, None)])
        delayed = Run(paced, {"AEP_WRITE_DELAY": "50ms"})
        yield Row(f"delay-{binding}", Run(paced), delayed, [Check(CPU, 0.25), Check(P99, 60_000, "us")])
    # First heartbeats come in the second half of the interval, so the run with the longer interval ends before them.
    quiet = f"fanout --trace {{trace}} --consumers 10 --quiet {scaled(18_000)} --batch 1 --rate 200 --duration 7s"
    without = Run(f"{quiet} --warmup 1s", {"AEP_HEARTBEAT": "25"})
    yield Row("heartbeats", without, Run(f"{quiet} --warmup 7500ms"), [Check(P99, 2)])


def pinned(index: int) -> Callable[[], None]:
    """Returns a function that keeps the relay (0) or the load generator (1) off the other's CPU."""
    cpus = sorted(os.sched_getaffinity(0))
    return lambda: os.sched_setaffinity(0, (cpus[:1], cpus[1:] or cpus)[index])


def measure(options: argparse.Namespace, run: Run) -> Figures:
    settings = {"AEP_CORES": "1"} | run.settings
    with relay_server(options.relay, env=settings, preexec_fn=pinned(0)) as relay:
        arguments = [argument.format(trace=options.trace) for argument in run.arguments.split()]
        command = [options.load, *arguments, "--target", relay.url, "--pid", str(relay.pid), "--json"]
        trust = {"AEP_TLS_CA": settings["AEP_TLS_CERT"]} if "AEP_TLS_CERT" in settings else {}
        done = subprocess.run(command, env=trust, capture_output=True, timeout=TIMEOUT, preexec_fn=pinned(1))
        if done.returncode:
            sys.exit(f"{' '.join(command)} failed:\n{done.stdout.decode()}{done.stderr.decode()}")
        figures: Figures = json.loads(done.stdout)["figures"]
        if "--compress" in arguments and not figures["compressed_connections"]:
            sys.exit("the relay declined compression")
        return figures | {"peak_memory_bytes": relay.memory_mib("VmHWM") * (1 << 20)}


def compare(options: argparse.Namespace, row: Row) -> bool:
    """Prints a row's results, and returns whether it meets its targets."""
    rounds = [(measure(options, row.without), measure(options, row.with_feature)) for _ in range(options.rounds)]
    is_met = True
    for check in row.checks:
        before, after = (statistics.median(pair[side][check.figure] for pair in rounds) for side in (0, 1))
        value = after - before if check.unit else after / before
        result = f"{value:+.0f} {check.unit}" if check.unit else f"{value:.3f} x"
        is_missed = check.target is not None and value > check.target
        verdict = "" if check.target is None else f"{'MISSES' if is_missed else 'meets'} {check.target}"
        print(f"{row.name:16} {check.figure:28} {before:12.2f} -> {after:12.2f}  {result:>16}  {verdict}", flush=True)
        is_met &= not is_missed
    return is_met


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("relay", help="the aep-relay binary")
    parser.add_argument("load", help="the aep-load binary")
    parser.add_argument("trace", help="a JSONL file of events")
    parser.add_argument("--only", nargs="+", default=[""], metavar="ROW", help="run rows whose names contain these")
    parser.add_argument("--rounds", type=int, default=1, help="runs of each side")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of consumers")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        chosen = [row for row in rows(options, certificate(directory)) if any(part in row.name for part in options.only)]
        if not chosen:
            parser.error("--only matches no row")
        results = [compare(options, row) for row in chosen]
    return 0 if all(results) else 1
