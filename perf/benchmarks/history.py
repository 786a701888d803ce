"""Measure the stored history against a relay on a local nats-server, a relay without history, and a smaller store.

Needs nats-server, `cargo build --release --features load`, and about 4 GB in the temporary directory, which should be
on a real disk. Each pair is measured back to back on fresh processes, and the medians are printed as Markdown.

    perf/compare history TRACE.jsonl
"""

import argparse
import http.client
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from benchmarks.cluster import BATCH, PUBLISHERS, Bench
from harness.figures import Figures, medians
from harness.servers import ENVIRONMENT, Server, nats_server

SINGLE_PUBLISHERS = 200
# Large enough that filling the store removes nothing.
STORE_BYTES = "8GiB"
PAGE_SESSIONS = 50
# A session in the small store has a tenth of the events. It must fill a page too, so that both stores do equal work.
PAGE_EVENTS = 20


def get(connection: http.client.HTTPConnection, **parameters: object) -> tuple[dict[str, Any], float]:
    """Return a page of /history, and the milliseconds until its last byte."""
    begun = time.perf_counter()
    connection.request("GET", f"/history?{urlencode(parameters)}")
    response = connection.getresponse()
    body = response.read()
    elapsed = 1000 * (time.perf_counter() - begun)
    if response.status != 200:
        sys.exit(f"/history answered {response.status}: {body!r}")
    return json.loads(body), elapsed


def connect(relay: Server) -> "closing[http.client.HTTPConnection]":
    return closing(http.client.HTTPConnection(relay.url.removeprefix("http://"), timeout=120))


@dataclass
class HistoryBench(Bench):
    trace: Path
    sessions: int

    @contextmanager
    def stored(self, directory: str | None = None, *options: str) -> Iterator[Server]:
        """Run a relay with a history in `directory`, or in a temporary one. It is killed afterwards."""
        with (
            tempfile.TemporaryDirectory() as temporary,
            self.relay(None, "--history", f"--data-dir={directory or temporary}", *options) as relay,
        ):
            yield relay

    def replay(self, scenario: str, relay: Server, *options: str) -> Figures:
        common = [f"--target={relay.url}", f"--pid={relay.pid}", f"--trace={self.trace}", f"--sessions={self.sessions}"]
        command = [str(self.binaries / "aep-load"), scenario, *common, "--json", "--patience=30s", *options]
        result = subprocess.run(command, capture_output=True, text=True, env=ENVIRONMENT, timeout=1800, check=False)
        if result.returncode:
            sys.exit(f"aep-load failed:\n{result.stdout}{result.stderr}")
        figures: Figures = json.loads(result.stdout)["figures"]
        return figures

    def publish_rates(self, publishers: int, batch: int) -> Figures:
        options = [f"--publishers={publishers}", f"--batch={batch}", f"--duration={self.seconds}s"]
        with nats_server() as nats, self.relay(nats) as relay:
            theirs = self.replay("ingest", relay, *options)
        with self.stored() as relay:
            ours = self.replay("ingest", relay, *options)
        return {f"nats_{batch}": theirs["events_per_s"], f"stored_{batch}": ours["events_per_s"]}

    def fanout_costs(self) -> Figures:
        options = [f"--consumers={self.consumers}", "--batch=1", "--rate=50", "--warmup=300ms"]
        figures = {}
        for name, server in [("cpu_off", self.relay(None)), ("cpu_on", self.stored())]:
            with server as relay:
                result = self.replay("fanout", relay, *options, f"--duration={self.seconds}s")
            figures[name] = result["server_cpu_us_per_event"] / self.consumers
        return figures

    def fill(self, directory: str, events: int) -> float:
        """Store `events` events and kill the relay. Return the bytes on disk divided by those of the events."""
        with self.stored(directory, f"--history-bytes={STORE_BYTES}") as relay:
            options = [f"--publishers={PUBLISHERS}", f"--batch={BATCH}", f"--events={events}", "--duration=1500s"]
            published = self.replay("ingest", relay, *options)["published"]
            disk_bytes = sum(path.stat().st_size for path in Path(directory).iterdir())
            with connect(relay) as connection:
                connection.request("GET", "/stream?live=0")
                lines = connection.getresponse()
                sizes = [len(line) - len(b"data: \n") for line in lines if line.startswith(b"data: ")]
        if len(sizes) != published:
            sys.exit(f"{published:.0f} events were published, but {len(sizes)} are stored")
        return disk_bytes / sum(sizes)

    def restart(self, directory: str, size: str) -> Figures:
        """Start on a filled store, and read the newest page of some sessions once each."""
        begun = time.perf_counter()
        with self.stored(directory, f"--history-bytes={STORE_BYTES}") as relay, connect(relay) as connection:
            get(connection, limit=0)
            startup = 1000 * (time.perf_counter() - begun)
            listed, _ = get(connection, limit=PAGE_SESSIONS)
            names = [entry["session"] for entry in listed["sessions"] if entry["events"] >= PAGE_EVENTS]
            if not names:
                sys.exit(f"no listed session of the {size} store has {PAGE_EVENTS} events; lower --sessions")
            page = statistics.median(get(connection, session=name, limit=PAGE_EVENTS)[1] for name in names)
            return {f"startup_{size}": startup, f"page_{size}": page, f"memory_{size}": relay.memory_mib("VmHWM")}


def print_targets(figures: Figures, consumers: int, events: int) -> None:
    nats, fewer = "A relay on nats-server", f"{events // 10:,} stored events"
    print("| Measure | Alternative | With history | With the alternative | Ratio | Target | Met |")
    print("|---|---|---:|---:|---:|---|---|")
    for name, alternative, ours, baseline, relation, target in [
        (f"Single events per second, {SINGLE_PUBLISHERS} publishers", nats, "stored_1", "nats_1", "≥", 1),
        (f"Events per second in batches of {BATCH}", nats, f"stored_{BATCH}", f"nats_{BATCH}", "≥", 0.5),
        (f"CPU µs per delivery, {consumers:,} consumers", "No history", "cpu_on", "cpu_off", "≤", 1.05),
        (f"Startup in ms, {events:,} stored events", fewer, "startup_large", "startup_small", "≤", 2),
        (f"MiB of memory, {events:,} stored events", fewer, "memory_large", "memory_small", "≤", 2),
        (f"A session's newest {PAGE_EVENTS} events in ms, of {events:,}", fewer, "page_large", "page_small", "≤", 1.5),
        ("Bytes on disk per byte of events", "The events alone", "disk", "one", "≤", 1.5),
    ]:
        ratio = figures[ours] / figures[baseline]
        is_met = ratio <= target if relation == "≤" else ratio >= target
        values = " | ".join(f"{figures[key]:,.{0 if figures[key] >= 20 else 2}f}" for key in (ours, baseline))
        print(f"| {name} | {alternative} | {values} | {ratio:.2f} | {relation} {target} | {'yes' if is_met else 'no'} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path, help="a JSONL file of events")
    parser.add_argument("--binaries", type=Path, default=Path("target/release"), help="directory of the built programs")
    parser.add_argument("--seconds", type=float, default=4, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=3, help="how often each measurement is repeated")
    parser.add_argument("--consumers", type=int, default=1000, help="consumers in the fan-out scenario")
    parser.add_argument("--sessions", type=int, default=5000, help="sessions to scale the trace to")
    parser.add_argument("--events", type=int, default=5_000_000, help="events in the large store; the small has a tenth")
    arguments = parser.parse_args()
    bench = HistoryBench(
        arguments.binaries.resolve(), arguments.seconds, arguments.consumers, arguments.trace, arguments.sessions
    )
    figures = medians(
        arguments.rounds,
        lambda: bench.publish_rates(SINGLE_PUBLISHERS, 1) | bench.publish_rates(PUBLISHERS, BATCH) | bench.fanout_costs(),
    )
    with tempfile.TemporaryDirectory() as small, tempfile.TemporaryDirectory() as large:
        bench.fill(small, arguments.events // 10)
        figures |= {"disk": bench.fill(large, arguments.events), "one": 1}
        figures |= medians(arguments.rounds, lambda: bench.restart(small, "small") | bench.restart(large, "large"))
    print_targets(figures, arguments.consumers, arguments.events)
