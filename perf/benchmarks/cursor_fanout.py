"""Measures the CPU cost of fan-out with cursors, relative to fan-out without them.

For SSE and WebSocket, and for single events and batches, the script alternates `aep-load fanout` runs against a
baseline relay without cursors and a relay with `--cursor`. It exits with status 1 if a ratio exceeds the target.
Linux only.

    perf/compare cursor-fanout target/release/aep-load target/release/aep-relay [BASELINE_RELAY]
"""

import argparse
import json
import statistics
import subprocess
import sys
from pathlib import Path

from harness.servers import relay_server

TARGET = 1.05


def measure(load: Path, relay: Path, options: list[str]) -> float:
    """Runs one load against a new relay. Returns the relay's CPU microseconds per delivery."""
    with relay_server(relay.resolve(), "--cores=1", env={}) as server:
        command = [str(load.resolve()), "fanout", "--target", server.url, "--pid", str(server.pid), "--json", *options]
        report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=120).stdout)
    if not report["sound"]:
        sys.exit(f"the run was not sound: {report}")
    return float(report["figures"]["server_cpu_us_per_delivery"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("load", type=Path)
    parser.add_argument("relay", type=Path)
    parser.add_argument("baseline", type=Path, nargs="?", help="the relay to compare with (default: the same)")
    parser.add_argument("--consumers", type=int, default=1000)
    parser.add_argument("--requests", type=int, default=200, help="POST requests per run")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()

    worst = 0.0
    for binding in ("sse", "ws"):
        for batch in (1, 20):
            options = [f"--binding={binding}", f"--consumers={args.consumers}", f"--window={batch}", f"--batch={batch}"]
            options += [f"--events={args.requests * batch}", "--duration=1m"]
            runs = [(args.baseline or args.relay, options), (args.relay, [*options, "--cursor"])]
            rounds = [[measure(args.load, *run) for run in runs] for _ in range(args.rounds)]
            plain, cursors = (statistics.median(costs) for costs in zip(*rounds, strict=True))
            print(f"{binding}, batches of {batch}: {plain:.3f} us, with cursors {cursors:.3f} us", end=", ")
            print(f"ratio {cursors / plain:.3f}", flush=True)
            worst = max(worst, cursors / plain)
    print(f"worst ratio: {worst:.3f} (target: at most {TARGET})")
    sys.exit(worst > TARGET)
