"""Compare a cluster with a lone relay and with bare JetStream, and measure a sizing table.

Needs nats-server and `cargo build --release --features load`. Each pair is measured back to back on fresh
processes, and the medians are printed as Markdown. The defaults take about five minutes.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path

from harness.figures import Figures, medians
from harness.servers import ENVIRONMENT, Server, nats_server, nats_servers, relay_server, running

EVENT_BYTES = 300
BATCH = 50
PUBLISHERS = 32
PUBLISH_MIB = 32
RECEIVE_MIB = 8
SIZING_RELAYS = (1, 3, 10)
SIZING_PUBLISHERS = 256


@dataclass
class Bench:
    binaries: Path
    seconds: float
    consumers: int

    def relay(self, nats: Server | None, *options: str) -> AbstractContextManager[Server]:
        cluster = ["--cluster-url", nats.url, "--cluster-bytes", "2GiB"] if nats else []
        return relay_server(self.binaries / "aep-relay", "--cores=1", *cluster, *options)

    def measure(self, program: str, *arguments: object) -> Figures:
        command = [str(word) for word in (self.binaries / program, *arguments, f"--duration={self.seconds}s")]
        result = subprocess.run(command, capture_output=True, text=True, env=ENVIRONMENT, timeout=120, check=False)
        if result.returncode:
            sys.exit(f"{program} failed:\n{result.stdout}{result.stderr}")
        report = json.loads(result.stdout)
        figures: Figures = report.get("figures", report)
        return figures

    def load(self, scenario: str, targets: list[Server], *options: str) -> Figures:
        """Run aep-load, measuring the CPU of the last target."""
        urls = ",".join(target.url for target in targets)
        common = [f"--target={urls}", f"--pid={targets[-1].pid}", f"--size={EVENT_BYTES}", "--json"]
        return self.measure("aep-load", scenario, *common, *options)

    def fanout(self, batch: int) -> Figures:
        pace = [f"--batch={batch}", f"--rate={50 if batch == 1 else 10 * batch}", "--warmup=300ms"]
        with self.relay(None) as relay:
            lone = self.load("fanout", [relay], f"--consumers={self.consumers}", *pace)
        with nats_server() as nats, self.relay(nats) as home, self.relay(nats) as far:
            # The publisher and one extra consumer use the first target. All other consumers use the far relay.
            remote = self.load("fanout", [home] + [far] * self.consumers, f"--consumers={self.consumers + 1}", *pace)
        return {
            f"lone_{batch}": lone["server_cpu_us_per_event"] / self.consumers,
            f"remote_{batch}": remote["server_cpu_us_per_event"] / self.consumers,
        }

    def publishing(self, servers: int, publishers: int, batch: int) -> tuple[float, float]:
        """Return the events per second that a bare client stores, and that a relay stores."""
        common = f"--publishers={publishers}"
        options = [common, f"--bytes={batch * EVENT_BYTES}", f"--replicas={servers}"] + ["--read-back"] * (batch > 1)
        with nats_servers(servers) as nats:
            # A relay finishes starting only when JetStream has elected a leader.
            with self.relay(nats):
                pass
            bare = self.measure("aep-jetstream", nats.url, *options)
        with nats_servers(servers) as nats, self.relay(nats) as relay:
            ours = self.load("ingest", [relay], common, f"--batch={batch}")
        return batch * bare["records_per_second"], ours["events_per_s"]

    def latency(self, servers: int) -> Figures:
        bare, ours = self.publishing(servers, 1, 1)
        return {f"bare_us_{servers}": 1e6 / bare, f"answer_us_{servers}": 1e6 / ours}

    def ingest(self, servers: int) -> Figures:
        bare, ours = self.publishing(servers, PUBLISHERS, BATCH)
        return {f"bare_rate_{servers}": bare, f"rate_{servers}": ours}

    def record_costs(self, relays: int) -> Figures:
        """Measure the CPU time per single event at saturation, in NATS and in the last of `relays` relays."""
        with nats_server() as nats, ExitStack() as stack:
            fleet = [stack.enter_context(self.relay(nats)) for _ in range(relays)]
            watched = {f"nats_{relays}": nats, f"reader_{relays}": fleet[-1]}
            before = {name: server.cpu_seconds() for name, server in watched.items()}
            events = self.load("ingest", fleet, f"--publishers={SIZING_PUBLISHERS}")["published"]
            costs = {name: 1e6 * (server.cpu_seconds() - before[name]) / events for name, server in watched.items()}
            return costs | {f"events_{relays}": events / self.seconds}

    def stall(self) -> float:
        """Return by how many MiB the relay grows while NATS is stopped and WebSocket publishers keep sending."""
        limits = [f"--cluster-publish-bytes={PUBLISH_MIB}MiB", f"--receive-bytes={RECEIVE_MIB}MiB", "--max-body=1MiB"]
        with nats_server() as nats, self.relay(nats, *limits) as relay:
            before = relay.memory_mib("VmRSS")
            os.kill(nats.pid, signal.SIGSTOP)
            options = ["--publish=ws", f"--publishers={PUBLISHERS}", "--batch=5000", "--patience=30s"]
            with running(self.binaries / "aep-load", "ingest", f"--target={relay.url}", *options) as load:
                time.sleep(8)
                if load.poll() is not None:
                    sys.exit("the publishers ended early")
                return relay.memory_mib("VmHWM") - before


def print_targets(figures: Figures, consumers: int, growth: float) -> None:
    budget = PUBLISH_MIB + RECEIVE_MIB
    figures = {**figures, "growth": growth, "budget": budget}
    print("The baseline for deliveries is a lone relay. For publishing, it is a direct JetStream client.\n")
    print("| Scenario | Cluster | Baseline | Ratio | Target | Met |\n|---|---|---|---|---|---|")
    for name, ours, baseline, relation, target in [
        (f"CPU µs per delivery, {consumers:,} consumers, single events", "remote_1", "lone_1", "≤", 1.05),
        (f"CPU µs per delivery, batches of {BATCH}", f"remote_{BATCH}", f"lone_{BATCH}", "≤", 1.3),
        ("Mean µs until the 202 response, one NATS server", "answer_us_1", "bare_us_1", "≤", 2),
        ("Mean µs until the 202 response, three NATS servers", "answer_us_3", "bare_us_3", "≤", 2),
        ("Batched events per second, one NATS server", "rate_1", "bare_rate_1", "≥", 0.7),
        ("Batched events per second, three NATS servers", "rate_3", "bare_rate_3", "≥", 0.7),
        ("MiB of memory growth with NATS stopped (baseline: the configured limits)", "growth", "budget", "≤", 1),
    ]:
        ratio = figures[ours] / figures[baseline]
        is_met = ratio <= target if relation == "≤" else ratio >= target
        values = " | ".join(f"{figures[key]:,.{0 if figures[key] >= 20 else 2}f}" for key in (ours, baseline))
        print(f"| {name} | {values} | {ratio:.2f} | {relation} {target} | {'yes' if is_met else 'no'} |")


def print_sizing(bench: Bench, rounds: int) -> None:
    figures = medians(rounds, lambda: dict(item for count in SIZING_RELAYS for item in bench.record_costs(count).items()))

    print(f"\n| Relays | {' | '.join(map(str, SIZING_RELAYS))} |\n|---|" + "---:|" * len(SIZING_RELAYS))
    for key, name in [
        ("nats", "NATS, CPU µs per event"),
        ("reader", "Each relay, CPU µs per event"),
        ("events", "Single events per second"),
    ]:
        cells = [format(figures[f"{key}_{count}"], ",.0f") for count in SIZING_RELAYS]
        print(f"| {name} | {' | '.join(cells)} |")


def measure_round(bench: Bench) -> Figures:
    figures = bench.fanout(1) | bench.fanout(BATCH)
    for servers in (1, 3):
        figures |= bench.latency(servers) | bench.ingest(servers)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binaries", type=Path, default=Path("target/release"), help="directory of the built programs")
    parser.add_argument("--seconds", type=float, default=3, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=4, help="how often each measurement is repeated")
    parser.add_argument("--consumers", type=int, default=1000, help="consumers in the fan-out scenarios")
    parser.add_argument("--sizing", action="store_true", help="measure only the sizing table")
    arguments = parser.parse_args()
    bench = Bench(arguments.binaries.resolve(), arguments.seconds, arguments.consumers)
    if not arguments.sizing:
        figures = medians(arguments.rounds, lambda: measure_round(bench))
        print_targets(figures, bench.consumers, bench.stall())
    print_sizing(bench, arguments.rounds)
