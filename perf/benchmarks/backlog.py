"""Measure how the cost of a tracked task grows with the backlog (Linux only).

For each size, a fresh relay on one core collects that many tasks for an absent
worker. The worker then reads all of them, which is the worst case for memory,
and acknowledges them. Tasks have UUIDs as ids.

CPU per task is the relay's user and system time. Memory per pending delivery is
the difference in anonymous resident memory between the smallest and the largest
backlog, so fixed costs cancel. Use at least 50,000 tasks, to fill the caches.

With --against, it instead compares the CPU per task of two builds with the
smaller backlog, in alternating runs.

The exit status is 1 if a target is missed.
"""

import argparse
import json
import statistics
import sys
import tempfile
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

from harness.servers import Server, relay_server

BATCH = 500
CPU_GROWTH_MAX = 1.5
CPU_RATIO_MAX = 1.2
PENDING_BYTES_MAX = 200


@dataclass
class Result:
    tasks: int
    fill_us: float
    drain_us: float
    waiting_bytes: int
    in_flight_bytes: int


def event(kind: str, payload: dict[str, str]) -> str:
    envelope: dict[str, object] = {
        "aep_version": "0.1",
        "id": str(uuid.uuid4()),
        "type": kind,
        "source": "bench:backlog",
        "created_at": "2026-01-01T00:00:00Z",
        "payload": payload,
    }
    if kind == "task.submitted":
        # The first ack comes only after the whole backlog has been read.
        envelope["delivery"] = {"retry": {"ack_timeout_ms": 3_600_000}}
    return json.dumps(envelope)


def post(address: str, session: str, events: Iterable[str]) -> None:
    connection = HTTPConnection(address, timeout=60)
    body = "\n".join([event("session.opened", {}), *events])
    headers = {"Content-Type": "application/x-ndjson"}
    connection.request("POST", f"/aep/events?session_id={session}", body, headers)
    outcome = json.load(connection.getresponse())
    connection.close()
    if outcome.get("rejected") != 0:
        sys.exit(f"the relay refused a batch: {outcome}")


def memory(relay: Server) -> int:
    return int(relay.memory_mib("RssAnon") * (1 << 20))


def measure(relay: Server, tasks: int) -> Result:
    address = relay.url.removeprefix("http://")
    tracked = {"types": "task.*", "delivery_mode": "at_least_once"}
    post(address, "worker", [event("subscription.requested", tracked)])
    started = 1e6 * relay.cpu_seconds()
    for start in range(0, tasks, BATCH):
        batch = range(start, min(start + BATCH, tasks))
        post(address, "boss", (event("task.submitted", {"do": str(n)}) for n in batch))
    filled = 1e6 * relay.cpu_seconds()
    waiting = memory(relay)

    worker = HTTPConnection(address, timeout=60)
    worker.request("GET", "/aep/events?session_id=worker")
    stream = worker.getresponse()
    ids: list[str] = []
    while len(ids) < tasks:
        line = stream.readline()
        if line in (b"", b": heartbeat\n"):
            sys.exit(f"the stream stopped after {len(ids)} of {tasks} tasks")
        if line == b"event: task.submitted\n":
            ids.append(json.loads(stream.readline().removeprefix(b"data: "))["id"])
    in_flight = memory(relay)
    for start in range(0, tasks, BATCH):
        acks = ({"acknowledged_event_id": one} for one in ids[start : start + BATCH])
        post(address, "worker", (event("event.acknowledged", ack) for ack in acks))
    drained = 1e6 * relay.cpu_seconds()

    worker.close()
    worker.request("GET", "/aep/api/stats")
    stats = json.load(worker.getresponse())
    if (stats["acknowledged"], stats["pending"], stats["deadLettered"]) != (tasks, 0, 0):
        sys.exit(f"the backlog was not drained: {stats}")
    fill, drain = (filled - started) / tasks, (drained - filled) / tasks
    return Result(tasks, fill, drain, waiting, in_flight)


def run(binary: Path, tasks: int, dedup_bytes: int | None = None) -> Result:
    with tempfile.TemporaryDirectory(prefix="aep-backlog-") as directory:
        settings = {
            "AEP_CORES": "1",
            "AEP_SESSIONS": "on",
            "AEP_DATA_DIR": directory,
            "AEP_SESSION_MAX_PENDING": str(tasks),
            "AEP_SESSION_BYTES": str((256 << 20) + 256 * tasks),
        }
        if dedup_bytes is not None:
            settings["AEP_SESSION_DEDUP_BYTES"] = str(dedup_bytes)
        with relay_server(binary.resolve(), env=settings) as relay:
            return measure(relay, tasks)


def compare(binary: Path, baseline: Path, tasks: int, rounds: int) -> bool:
    """Print the CPU per task of both builds. Return whether the target is met."""
    ratios = []
    for _ in range(rounds):
        old, new = (run(build, tasks) for build in (baseline, binary))
        ratios.append((new.fill_us + new.drain_us) / (old.fill_us + old.drain_us))
        print(f"fill {old.fill_us:.1f} -> {new.fill_us:.1f} us, drain {old.drain_us:.1f} -> {new.drain_us:.1f} us")
    ratio = statistics.median(ratios)
    print(f"CPU per task, median of {rounds}: {ratio:.2f} x the baseline (limit {CPU_RATIO_MAX})")
    return ratio <= CPU_RATIO_MAX


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="a release build of aep-relay")
    parser.add_argument("--tasks", type=int, nargs=2, default=[100_000, 1_000_000], help="the two backlog sizes")
    parser.add_argument("--against", type=Path, metavar="BINARY", help="an older build to compare with")
    parser.add_argument("--rounds", type=int, default=5, help="pairs of runs for --against")
    arguments = parser.parse_args()
    if not 1000 <= arguments.tasks[0] < arguments.tasks[1]:
        parser.error("--tasks needs two ascending sizes of at least 1000")
    if arguments.against:
        sys.exit(not compare(arguments.binary, arguments.against, arguments.tasks[0], arguments.rounds))
    # Both sizes fill the deduplication memory. It cancels only if it is bounded.
    dedup_bytes = 128 * arguments.tasks[0]
    small, large = (run(arguments.binary, tasks, dedup_bytes) for tasks in arguments.tasks)
    for one in (small, large):
        print(f"{one.tasks} tasks: CPU per task {one.fill_us:.1f} us to fill, {one.drain_us:.1f} us to drain")
    growth = max(large.fill_us / small.fill_us, large.drain_us / small.drain_us)
    added = large.tasks - small.tasks
    waiting = (large.waiting_bytes - small.waiting_bytes) / added
    in_flight = (large.in_flight_bytes - small.in_flight_bytes) / added
    print(f"growth of CPU per task: {growth:.2f} x (limit {CPU_GROWTH_MAX})")
    print(f"bytes per pending delivery: {waiting:.0f} waiting, {in_flight:.0f} in flight (limit {PENDING_BYTES_MAX})")
    sys.exit(growth > CPU_GROWTH_MAX or max(waiting, in_flight) > PENDING_BYTES_MAX)
