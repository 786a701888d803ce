"""Overloads a relay with --memory 768MiB --cores 2, and fails if it exceeds 1.25 times that budget or loses an event.

Each scenario gets a new relay. Its peak resident memory is exact, and its socket buffers are sampled twice a second.
The benchmark needs `ss`, 20,000 file descriptors, 4 GB of disk space, and permission to use ptrace on its own children,
with which it stalls the database threads.
"""

import argparse
import asyncio
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from overload import loads
from overload.loads import MB, Load, Run
from overload.relay import BUDGET_MIB, Relay, measured_relay

LIMIT_MIB = 1.25 * BUDGET_MIB
TIMEOUT_S = 240

slow_viewer = partial(loads.burst_to_slow_viewer, size=4 * MB)
wide_fanout = partial(loads.session_fanout, kind="context.updated", sessions=5000, size=56_000, mode="best_effort")
large_fanout = partial(loads.session_fanout, kind="context.invalidated", sessions=1000, size=MB, mode="best_effort")
tracked_fanout = partial(loads.session_fanout, kind="task.output", sessions=1000, size=150_000, mode="at_least_once")

# Both stores leave a smaller budget for connections, so the wide fan-out has fewer sessions beside the others.
ON_A_HEALTHY_DISK: list[Load] = [
    loads.burst_to_history,
    slow_viewer,
    loads.throttled_publishers,
    partial(wide_fanout, sessions=1000),
    large_fanout,
    tracked_fanout,
    loads.large_replays,
]
ON_A_STALLED_DISK: list[Load] = [loads.stall_disk, loads.activity_retries, loads.session_retries, loads.abandoned_posts]

# Each scenario's flags, and the loads that run at the same time.
SCENARIOS: dict[str, tuple[str, Sequence[Load]]] = {
    "history-burst": ("--history", [loads.burst_to_history]),
    "slow-viewer": ("", [slow_viewer]),
    "slow-viewer-1mb": ("", [partial(slow_viewer, size=MB)]),
    "activity-retries": ("--history", [loads.stall_disk, loads.activity_retries]),
    "session-retries": ("--sessions", [loads.stall_disk, loads.session_retries]),
    "abandoned-posts": ("--history", [loads.stall_disk, loads.abandoned_posts]),
    "throttled": ("--sessions", [loads.throttled_publishers]),
    "wide-fanout": ("--sessions", [wide_fanout]),
    "large-fanout": ("--sessions", [large_fanout]),
    "tracked-fanout": ("--sessions", [tracked_fanout]),
    "replays": ("", [loads.large_replays]),
    "stored-replays": ("--history --buffer=1", [loads.large_replays]),
    "devices": ("--devices", [loads.idle_consumers]),
    "together": ("--history --sessions", ON_A_HEALTHY_DISK),
    "together-stalled": ("--history --sessions", ON_A_HEALTHY_DISK + ON_A_STALLED_DISK),
}


async def run_loads(relay: Relay, selected: Sequence[Load]) -> Run:
    run = Run(relay, asyncio.Barrier(len(selected)), has_stall=loads.stall_disk in selected)

    async def run_load(load: Load) -> None:
        name = getattr(load, "func", load).__name__
        try:
            await asyncio.wait_for(load(run), TIMEOUT_S)
        except (OSError, asyncio.BrokenBarrierError) as error:
            run.failures.append(f"{name}: {error!r}")
            await run.start.abort()

    await asyncio.gather(*map(run_load, selected))
    return run


def run_scenario(binary: Path, name: str) -> bool:
    """Print one row of results, and return whether the scenario passed."""
    flags, selected = SCENARIOS[name]
    began = time.monotonic()
    with measured_relay(binary, flags.split()) as relay:
        run = asyncio.run(run_loads(relay, selected))
        resident = relay.server.memory_mib("VmHWM")

    total = max(resident, relay.peak_with_sockets_mib)
    if total > LIMIT_MIB:
        run.failures.append(f"memory exceeded {LIMIT_MIB:.0f} MiB")

    remarks = "; ".join([*run.notes, *(f"FAILED: {failure}" for failure in run.failures)])
    print(f"| {name} | {resident:.0f} | {total:.0f} | {time.monotonic() - began:.0f} | {remarks} |", flush=True)
    return not run.failures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", nargs="+", type=Path, help="release builds, such as the glibc and the static one")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=SCENARIOS, help="the scenarios to run")
    options = parser.parse_args()

    results = []
    for binary in options.binaries:
        print(f"\n{binary}\n\n| Scenario | Resident MiB | With sockets | Seconds | |\n|---|---:|---:|---:|---|")
        results += [run_scenario(binary, name) for name in options.only]
    return 0 if all(results) else 1
