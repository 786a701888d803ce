"""Measure p99 latency against load for aep-relay and other servers. Writes latency.json and latency.svg.

Each server is started and pinned as in perf/compare, and gets rising rates until its p99 exceeds 1 s, a run
fails or the load generator cannot keep up. A round measures every server, in an order that rotates between rounds.
A point is the median over the rounds.
"""

import argparse
import json
import math
import runpy
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from harness.idle_machine import busy_cpus
from harness.servers import ENVIRONMENT

PERF = Path(__file__).resolve().parents[1]
COMPARE = runpy.run_path(str(PERF / "benchmarks/compare"))
SERVERS = ["relay", "reference", "nats", "bun"]
# A server's line ends at the first rate with a higher p99.
P99_MAX_US = 1_000_000
# From this share of its CPU, aep-load warns that its latencies may be its own.
GENERATOR_SHARE_MAX = 0.9


@dataclass(frozen=True)
class Workload:
    title: str
    arguments: str
    rates: tuple[int, ...]


@dataclass(frozen=True)
class Result:
    """One run. The p99 is infinite if the server did not carry the rate."""

    p99_us: float = math.inf
    generator_limited: bool = False


WORKLOADS = [
    Workload("Broadcast: one publisher to 1,000 consumers", "--consumers 1000 --publishers 1",
             (25, 50, 100, 200, 400, 800, 1600, 3200)),
    Workload("Fleet: 5,000 sessions with one consumer each",
             "--consumers 5000 --sessions 5000 --filter one --publishers 200",
             (250, 1000, 4000, 16_000, 32_000, 64_000)),
]


def measure(server: str, url: str, workload: Workload, rate: int, options: argparse.Namespace) -> Result:
    """Run aep-load once."""
    # The reference relay would silently drop events of a lower severity.
    arguments = (f"fanout {workload.arguments} --rate {rate} --duration {options.duration} --warmup 500ms --threads 1 "
                 f"--binding ws --publish ws --severity notice --json --kind {COMPARE['KINDS'][server]} --target {url}")
    command = ["taskset", "-c", options.generator_cpu, str(COMPARE["RELEASE"] / "aep-load"), *arguments.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, env=ENVIRONMENT, check=False)
    if done.returncode != 0:
        reason = done.stderr.strip() or f"exit status {done.returncode}"
        print(f"{server} does not carry {rate} events/s: {reason}", file=sys.stderr)
        return Result()

    report = json.loads(done.stdout)
    figures = report["figures"]
    is_busy = max(figures["generator_share"], figures["generator_busiest_thread_share"]) >= GENERATOR_SHARE_MAX
    return Result(figures["latency_p99_us"], is_busy or report["bottleneck"] == "generator")


def climb(server: str, workload: Workload, options: argparse.Namespace) -> dict[int, Result]:
    """Measure a new server at each of the workload's rates, until it or the generator falls behind."""
    scenario = COMPARE["Scenario"]("latency", workload.title, [], settings={"AEP_MAX_SESSIONS": "5000"})
    results = {}
    with COMPARE["server"](server, scenario, options) as (url, _, _):
        for rate in workload.rates:
            results[rate] = measure(server, url, workload, rate, options)
            print(f"{workload.title}, {server}, {rate} events/s: p99 {results[rate].p99_us / 1000:.1f} ms", flush=True)
            if results[rate].p99_us > P99_MAX_US or results[rate].generator_limited:
                break
    return results


def points(server: str, workload: Workload, rounds: list[dict[int, Result]]) -> list[dict[str, object]]:
    """Return a server's points, while most rounds have a result, up to the first that the generator limited."""
    found: list[dict[str, object]] = []
    for rate in workload.rates:
        results = [results.get(rate, Result()) for results in rounds]
        median = statistics.median(result.p99_us for result in results)
        if math.isinf(median):
            break

        is_limited = any(result.generator_limited for result in results)
        found.append({
            "server": server, "rate": rate, "p99_us": round(median),
            "generator_limited": is_limited,
            "rounds_p99_us": [None if math.isinf(result.p99_us) else round(result.p99_us) for result in results],
        })
        if is_limited:
            break
    return found


def curve(workload: Workload, options: argparse.Namespace) -> dict[str, object]:
    """Measure all servers in all rounds."""
    rounds: dict[str, list[dict[int, Result]]] = {server: [] for server in SERVERS}
    for round_number in range(options.rounds):
        shift = round_number % len(SERVERS)
        for server in SERVERS[shift:] + SERVERS[:shift]:
            rounds[server].append(climb(server, workload, options))
    all_points = [point for server in SERVERS for point in points(server, workload, rounds[server])]
    return {"title": workload.title, "points": all_points}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=COMPARE["Help"])
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds")
    parser.add_argument("--duration", default="2s", help="length of each measurement")
    parser.add_argument("--server-cpu", default="0", help="CPU to pin the servers to")
    parser.add_argument("--generator-cpu", default="1", help="CPU to pin aep-load to")
    parser.add_argument("--no-build", action="store_true", help="use the existing release binaries")
    parser.add_argument("--output", type=Path, default=PERF / "results", help="directory for the results")
    options = parser.parse_args()
    for server in SERVERS:
        if needed := COMPARE["missing"](server):
            sys.exit(f"{server} needs {needed}")
    COMPARE["build"](options, "--bins")
    machine = COMPARE["machine_now"](options, SERVERS) | {"busy CPUs before": f"{busy_cpus():.2f}"}
    document = {"arguments": sys.argv[1:], "machine": machine, "curves": [curve(one, options) for one in WORKLOADS]}
    options.output.mkdir(parents=True, exist_ok=True)
    results, chart = options.output / "latency.json", options.output / "latency.svg"
    results.write_text(json.dumps(document, indent=1) + "\n")
    subprocess.run([COMPARE["RELEASE"] / "aep-chart", results, chart], check=True)
    print(f"written: {results}, {chart}")
