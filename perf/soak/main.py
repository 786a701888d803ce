"""Soaks a relay that has every feature on, and checks its resident and kernel memory.

Sessions, filters, tokens and peers keep changing. Every two minutes, a wave of consumers stalls or vanishes without a
FIN. The exit status is 1 if the memory exceeds 1.25 times --memory or does not level off, if a healthy client misses
anything, or if a feature gets no traffic. A run of under eight minutes is too short to show whether memory levels off.

Needs Linux, root, iproute2, openssl and the packages in .ci/requirements.txt. All traffic stays in two private network
namespaces, so several soaks can run at once.

    perf/compare soak target/release/aep-relay --duration 2400
"""

import argparse
import asyncio
import csv
import os
import re
import shutil
import sys
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack
from dataclasses import asdict, fields
from functools import partial
from pathlib import Path

from harness.servers import Server, nats_server
from soak import activity, report, services
from soak.absent import absent_wave
from soak.client import BINDINGS
from soak.load import Load
from soak.network import PEERS_ADDRESS, RELAY_ADDRESS, private_network
from soak.relay import Deployment

MIB = 1 << 20
SAMPLE_SECONDS = 2
CONCURRENT_SESSIONS = 30
SESSION_SECONDS = 7
# The relay gives up on an absent consumer after 90 s, so a wave's connections are gone when the next wave arrives.
WAVE_SECONDS = 120
STALL_SECONDS = 60
# The counts that the scenarios raise after they have verified a response.
COUNTS = (
    *(f"{binding} events" for binding in BINDINGS),
    "short sessions",
    "replays from storage",
    "commands",
    "claims taken from vanished agents",
    "expired JWTs",
    "tokens revoked by a reload",
    "stalled consumers",
    "vanished consumers",
    "acknowledged tasks",
    "device calls",
    "device updates",
    "admin requests",
)
METRICS = ("tls_handshakes", "compression_output_bytes", "sessions_evicted")
HISTORY_METRICS = ("history_events", "history_pages")
CLUSTER_METRICS = ("cluster_records", "cluster_cold_reads")


async def run_scenarios(load: Load, wave: int) -> None:
    """Runs every scenario until the soak stops."""
    async with asyncio.TaskGroup() as tasks:
        for index in range(CONCURRENT_SESSIONS):
            delay = index * SESSION_SECONDS / CONCURRENT_SESSIONS
            tasks.create_task(load.repeat(partial(activity.short_session, load), SESSION_SECONDS, delay))
        for scenario, period in (
            (activity.read_history, 15),
            (activity.command_after_network_change, 15),
            (activity.expire_jwt, 20),
            (activity.rotate_token, 5),
            (services.tracked_tasks, 1),
            (services.device_pair, 4),
            (services.operator, 5),
        ):
            tasks.create_task(load.repeat(partial(scenario, load), period))
        tasks.create_task(load.repeat(partial(absent_wave, load, wave, STALL_SECONDS), WAVE_SECONDS))


async def sample_memory(load: Load, relay: Server, samples: list[report.Sample]) -> None:
    began = time.monotonic()
    while True:
        sockets = await asyncio.to_thread(load.network.socket_usage)
        kernel = (sockets.total_bytes / MIB, sockets.closed_bytes / MIB, sockets.vanished)
        # The high-water mark includes any peak between two samples.
        resident = relay.memory_mib("VmHWM")
        Path(f"/proc/{relay.pid}/clear_refs").write_text("5")
        samples.append(report.Sample(time.monotonic() - began, resident, *kernel))
        await asyncio.sleep(SAMPLE_SECONDS)


async def soak(load: Load, relay: Server, options: argparse.Namespace, samples: list[report.Sample]) -> dict[str, int]:
    """Applies the load and appends to `samples`. Returns the amount of each kind of traffic."""
    asyncio.get_running_loop().call_later(options.duration, load.stopping.set)
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        dashboards = await activity.open_dashboards(load, stack)
        endless = [tasks.create_task(dashboard.read()) for dashboard in dashboards]
        endless.append(tasks.create_task(sample_memory(load, relay, samples)))
        await run_scenarios(load, options.wave)
        for dashboard in dashboards:
            await dashboard.await_sessions(load.counts["short sessions"])
        for task in endless:
            task.cancel()
    counts = {name: load.counts[name] for name in COUNTS}
    counts["sockets of vanished peers at one time"] = max(sample.vanished_sockets for sample in samples)
    metrics = (await load.admin.call("GET", "/metrics", 200)).decode()
    for name in METRICS + (CLUSTER_METRICS if options.cluster else HISTORY_METRICS):
        counts[name] = sum(map(int, re.findall(rf"^aep_relay_{name}_total\S* (\d+)$", metrics, re.MULTILINE)))
    return counts


def run(options: argparse.Namespace, directory: Path, samples: list[report.Sample]) -> dict[str, int]:
    """Starts the servers, soaks the relay and stops them. Returns the amount of each kind of traffic."""
    deployment = Deployment(directory, options.memory, options.wave)
    command, hosts = [str(options.binary.resolve()), *options.relay_option], [RELAY_ADDRESS]
    with ExitStack() as stack:
        network = stack.enter_context(private_network())
        if options.cluster:
            nats = stack.enter_context(nats_server("-a", PEERS_ADDRESS))
            command += [f"--cluster-url={nats.url}", "--cluster-bytes=32MiB"]
            command += [
                f"--cluster-publish-bytes={options.memory // 32}",
                f"--cluster-cold-bytes={options.memory // 8}",
            ]
            stack.enter_context(deployment.relay(command, PEERS_ADDRESS))
            hosts.append(PEERS_ADDRESS)
        else:
            command += ["--history", "--history-bytes=32MiB", "--snapshot=snapshot"]
        relay = stack.enter_context(deployment.relay(network.enter + command, RELAY_ADDRESS))
        counts = asyncio.run(soak(Load(deployment, network, hosts), relay, options, samples))
    if not options.cluster:
        counts["snapshot bytes"] = (directory / RELAY_ADDRESS / "snapshot").stat().st_size
    return counts


def size(text: str) -> int:
    match = re.fullmatch(r"([1-9]\d*)([MG])iB", text)
    if not match:
        raise argparse.ArgumentTypeError("expected a size such as 256MiB or 1GiB")
    return int(match[1]) * MIB * (1024 if match[2] == "G" else 1)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path, help="a release build of aep-relay")
    parser.add_argument("--duration", type=float, default=1200, help="seconds of load (default: 1200)")
    parser.add_argument("--memory", type=size, default="256MiB", help="the relay's memory budget (default: 256MiB)")
    parser.add_argument(
        "--wave", type=int, default=1500, help="consumers that stall or vanish together (default: 1500)"
    )
    parser.add_argument(
        "--cluster", action="store_true", help="use NATS and a second relay, not history and a snapshot"
    )
    parser.add_argument("--samples", type=Path, help="write every sample to this CSV file")
    parser.add_argument(
        "--relay-option", action="append", default=[], metavar="FLAG", help="a flag for the relay, after ="
    )
    options = parser.parse_args()
    if options.duration < 20 or not 10 <= options.wave <= 10_000:
        parser.error("--duration must be at least 20, and --wave from 10 to 10000")
    return options


def write_samples(path: Path, samples: list[report.Sample]) -> None:
    with path.open("w") as file:
        writer = csv.DictWriter(file, [field.name for field in fields(report.Sample)])
        writer.writeheader()
        writer.writerows(map(asdict, samples))


def main() -> None:
    options = parse_options()
    directory = Path(tempfile.mkdtemp(prefix="aep-soak-"))
    print(f"The relay's log and data are in {directory}, which is kept if the soak fails.\n", flush=True)
    samples: list[report.Sample] = []
    try:
        counts = run(options, directory, samples)
    finally:
        report.print_memory(samples)
        if options.samples:
            write_samples(options.samples, samples)
    print("\nTraffic: " + ", ".join(f"{count:,} {name}" for name, count in counts.items()))
    print(f"CPU use of the soak and its servers: {sum(os.times()[:4]) / samples[-1].seconds:.0%} of one CPU")
    failures = report.traffic_failures(counts) + report.promise_failures(samples, options.memory / MIB)
    if options.duration >= 4 * WAVE_SECONDS:
        failures += report.growth_failures(samples, options.memory / MIB)
    else:
        print("The run is too short to show whether memory levels off.")
    if failures:
        sys.exit("\n".join(f"FAILED: {failure}" for failure in failures))
    shutil.rmtree(directory)
    print("The soak passed.")
