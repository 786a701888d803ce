"""Measure how a burst of retries delays other clients of the session transport (Linux only).

One aep-load publishes 10,000 tracked events and acknowledges none, which causes 20,000 retries and 10,000 dead
letters. A second aep-load measures the p99 time from a POST to a stream in another session.

As a control, the same burst is also sent to a separate relay process. Any delay in the control comes from sharing
the machine's CPUs. On a machine with fewer than four CPUs, use --realtime to remove that delay.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness.servers import ENVIRONMENT, relay_server, running

BURST = "sessions --tracked 1 --events 10000 --rate 10000 --batch 100 --size 400 --ack-loss 1"
OBSERVER = "sessions --subscribers 0 --streams 10 --rate 1000 --duration 1500ms --json"
# Each case names the relay that gets the burst. The observer always uses relay 0.
CASES: dict[str, int | None] = {"no burst": None, "burst": 0, "burst on another relay": 1}


@contextmanager
def relay(binaries: Path, realtime: bool) -> Iterator[str]:
    """Run a relay with one core and yield its URL."""
    with tempfile.TemporaryDirectory(prefix="aep-retries-") as data:
        with relay_server(binaries / "aep-relay", "--cores=1", "--sessions", "--data-dir", data) as server:
            if realtime:
                os.sched_setscheduler(core_thread(server.pid), os.SCHED_FIFO, os.sched_param(1))
            yield server.url


def core_thread(pid: int) -> int:
    """Return the id of a relay's event loop thread, which sets its name shortly after it starts."""
    for _ in range(500):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            if (thread / "comm").read_text() == "core-0\n":
                return int(thread.name)
        time.sleep(0.01)
    raise RuntimeError("the relay started no event loop thread")


def p99_us(binaries: Path, burst_on: int | None, realtime: bool) -> float:
    load = str(binaries / "aep-load")
    with ExitStack() as stack:
        urls = [stack.enter_context(relay(binaries, realtime and index == 0)) for index in range(2)]
        burst = None
        if burst_on is not None:
            command = [load, *BURST.split(), "--target", urls[burst_on]]
            burst = stack.enter_context(running(*command, stdout=subprocess.DEVNULL))
        time.sleep(0.5)
        command = ["chrt", "-f", "1"] * realtime + [load, *OBSERVER.split(), "--target", urls[0]]
        report = subprocess.check_output(command, env=ENVIRONMENT, timeout=60)
        if burst and burst.wait(60) != 0:
            raise RuntimeError("the aep-load process that causes the retries failed")
        return float(json.loads(report)["figures"]["latency_p99_us"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, default="target/release", help="directory with aep-relay and aep-load")
    parser.add_argument("--rounds", type=int, default=9, help="number of interleaved rounds")
    parser.add_argument("--realtime", action="store_true",
                        help="give the relay's event loop and the measuring client real-time priority (needs root)")
    options = parser.parse_args()
    rounds = [{name: p99_us(options.binaries, burst_on, options.realtime) for name, burst_on in CASES.items()}
              for _ in range(options.rounds)]
    for name in CASES:
        ratios = [one[name] / one["no burst"] for one in rounds]
        print(f"{name}: p99 {statistics.median(one[name] for one in rounds):.0f} µs, "
              f"{statistics.median(ratios):.1f} x ({min(ratios):.1f}-{max(ratios):.1f})")
