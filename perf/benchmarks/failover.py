"""Measure the session transport on PostgreSQL: throughput and takeover pauses.

Throughput: aep-load posts tracked events in batches of 50. The baseline is
pgbench, which writes the same rows into the relay's tables, 50 events to a
durable commit. It uses one prepared statement, which builds the rows on the
server. The two alternate, each time in a new schema.

Pauses: two relays with default settings run behind the HAProxy recipe of
docs/guide/proxies.md. A client posts a tracked event every 10 ms while the active
relay gets a signal. The pause is the longest time between two 202 responses.

Needs psql, pgbench and haproxy, and the right to create schemas in the database.
The exit status is 1 if a pause exceeds its limit or a task is lost. The
throughput is only reported beside its target.
"""

import argparse
import json
import os
import re
import signal
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from harness.figures import summary
from harness.servers import Process, await_ready, free_port, output, running

MANUAL = Path(__file__).resolve().parents[2] / "docs/guide/proxies.md"
SEARCH_PATH = {"PATH": os.environ["PATH"]}
BATCH = 50
THROUGHPUT_RATIO_MIN = 0.5
PAUSE_MAX_S = {signal.SIGTERM: 3.0, signal.SIGKILL: 15.0}

# Each workload's aep-load arguments, and whether its events are acknowledged.
WORKLOADS = {
    "accepted, 1 publisher": (["--streams", "0", "--publishers", "1"], False),
    "accepted, delivered and acknowledged, 4 publishers": (["--publishers", "4"], True),
}

# One statement, so one round trip and one commit.
BARE_WRITE = rf"""
\set last :last + {BATCH}
WITH batch AS (
    SELECT n, convert_to('01234567-0-' || n, 'UTF8') AS id FROM generate_series(:last::bigint - {BATCH - 1}, :last) n
), events AS (
    INSERT INTO delivery_event (store, session, sequence, event_id, mode, arrived_at_ms, replayable, posted)
    SELECT 1, 1, n, id, 'at_least_once', n, 0, convert_to(repeat('x', 300), 'UTF8') FROM batch
), pending AS (
    INSERT INTO delivery_pending (store, session, sequence, subscription, event_id, previous_sequence, attempts)
    SELECT 1, 1, n, 1, id, n - 1, 0 FROM batch
) SETTLE
INSERT INTO delivery_recent_events (store, accepted_at_ms, fingerprints)
VALUES (1, :last, convert_to(repeat('0123456789abcdef', {BATCH}), 'UTF8'));
"""
BARE_SETTLE = "".join(
    f""", settled_{table} AS (
    DELETE FROM delivery_{table} WHERE store = 1 AND session = 1
    AND sequence BETWEEN :last::bigint - {2 * BATCH - 1} AND :last::bigint - {BATCH}
)"""
    for table in ("event", "pending")
)


@contextmanager
def schema(database: str) -> Iterator[str]:
    """Create a temporary schema. Yield a URL that selects it and durable commits."""
    name = f"aep_bench_{uuid.uuid4().hex}"
    output("psql", "-X", database, "-c", f"CREATE SCHEMA {name}")
    try:
        yield f"{database}{'&' if '?' in database else '?'}options=-csearch_path%3D{name}%20-csynchronous_commit%3Don"
    finally:
        output("psql", "-X", database, "-c", f"DROP SCHEMA {name} CASCADE")


def request(port: int, target: str, body: str | None = None) -> tuple[int, bytes]:
    """Return the status and the body. The status is 0 if the connection fails."""
    connection = HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request("POST" if body else "GET", target, body, {"Content-Type": "application/x-ndjson"})
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, HTTPException):
        return 0, b""
    finally:
        connection.close()


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.01)


def start_relay(stack: ExitStack, binary: Path, url: str, port: int, status: int) -> Process:
    """Start a relay, and wait until /healthz/active has this status."""
    settings = {
        "AEP_PORT": str(port),
        "AEP_LOG": "error",
        "AEP_SESSIONS": "on",
        "AEP_SESSION_DATABASE_URL": url,
        "AEP_SESSION_MAX_PENDING": "1000000",
    }
    relay = stack.enter_context(running(binary, env=SEARCH_PATH | settings))
    await_ready("the relay", relay, lambda: request(port, "/healthz/active")[0] == status)
    return relay


def relay_rate(binary: Path, load: Path, database: str, workload: list[str], seconds: int, prepared: bool) -> float:
    with schema(database) as url, ExitStack() as stack:
        port = free_port()
        start_relay(stack, binary, f"{url}&prepared_statements={str(prepared).lower()}", port, 200)
        common = ["--tracked", "1", "--batch", str(BATCH), "--duration", f"{seconds}s", "--threads", "1", "--json"]
        report = output(load, "sessions", "--target", f"http://127.0.0.1:{port}", *common, *workload)
        return float(json.loads(report)["figures"]["events_per_s"])


def bare_rate(binary: Path, database: str, settles: bool, seconds: int) -> float:
    with schema(database) as url:
        with ExitStack() as stack:
            # The relay creates the tables.
            start_relay(stack, binary, url, free_port(), 200)
        script = BARE_WRITE.replace("SETTLE", BARE_SETTLE if settles else "")
        # Like the relay, avoid the sequential scans that the planner chooses for new tables.
        url += "%20-cenable_seqscan%3Doff"
        report = output("pgbench", "-nMprepared", "-Dlast=0", f"-T{seconds}", "-f-", url, stdin=script)
        return BATCH * float(report.partition("tps = ")[2].split()[0])


def measure_throughput(binary: Path, load: Path, database: str, rounds: int, seconds: int, prepared: bool) -> None:
    for name, (workload, settles) in WORKLOADS.items():
        relay, bare = [], []
        for _ in range(rounds):
            bare.append(bare_rate(binary, database, settles, seconds))
            relay.append(relay_rate(binary, load, database, workload, seconds, prepared))
        ratios = [ours / theirs for ours, theirs in zip(relay, bare, strict=True)]
        print(f"events/s {name}: relay {summary(relay, 0)}, pgbench {summary(bare, 0)}")
        print(f"  ratio {summary(ratios, 2)} (target: at least {THROUGHPUT_RATIO_MIN})", flush=True)


def haproxy_recipe(binary: Path, port: int, relay_ports: list[int]) -> str:
    site = output(binary, "generate", "haproxy")
    block = MANUAL.read_text().split("## Route to the active relay")[1].split("```haproxy\n")[1].split("```")[0]
    for edit in block.split('# Replace "')[1:]:
        old, new = edit.split('" with:\n')
        site = site.replace(old, new.strip())
    for number, relay_port in enumerate(relay_ports, 1):
        site = site.replace(f"10.0.0.{number}:8787", f"127.0.0.1:{relay_port}")
    return re.sub(r"bind :443 .*", f"bind 127.0.0.1:{port}", site)


def event(kind: str, payload: dict[str, str]) -> str:
    envelope = {"aep_version": "0.1", "id": str(uuid.uuid4()), "type": kind, "source": "bench:failover"}
    return json.dumps({**envelope, "created_at": "2026-01-01T00:00:00Z", "payload": payload})


def post(port: int, session: str, events: list[str]) -> None:
    """Post the events until the response is 202."""
    body = "\n".join([event("session.opened", {}), *events])

    def is_accepted() -> bool:
        status, outcome = request(port, f"/aep/events?session_id={session}", body)
        if status == 202 and json.loads(outcome)["rejected"]:
            sys.exit(f"the relay rejected events: {outcome!r}")
        return status == 202

    wait_until("a post is accepted", is_accepted)


def post_tasks(port: int, count: int) -> None:
    post(port, "boss", [event("task.submitted", {"do": "x" * 130}) for _ in range(count)])


def longest_pause(port: int, standby_port: int) -> tuple[float, int]:
    """Post until the standby has served 50 posts. Return the longest pause and the number of posts."""
    longest, posts, served, last = 0.0, 0, 0, time.monotonic()
    while served < 50:
        if posts > 5000:
            sys.exit("the standby did not take over")
        post_tasks(port, 1)
        longest, last = max(longest, time.monotonic() - last), time.monotonic()
        posts += 1
        served += request(standby_port, "/healthz/active")[0] == 200
        time.sleep(0.01)
    return longest, posts


def measure_pauses(binary: Path, database: str, rounds: int, pending: int) -> bool:
    with schema(database) as url, tempfile.NamedTemporaryFile("w") as site, ExitStack() as stack:
        ports = [free_port(), free_port()]
        relays = [start_relay(stack, binary, url, *role) for role in zip(ports, [200, 503], strict=True)]
        port = free_port()
        print(haproxy_recipe(binary, port, ports), file=site, flush=True)
        stack.enter_context(running("haproxy", "-q", "-db", "-f", site.name, env=SEARCH_PATH))
        post(port, "worker", [event("subscription.requested", {"types": "task.*", "delivery_mode": "at_least_once"})])
        for start in range(0, pending, 500):
            post_tasks(port, min(500, pending - start))
        is_met, expected = True, pending
        for stop, limit in PAUSE_MAX_S.items():
            pauses = []
            for _ in range(rounds):
                relays[0].send_signal(stop)
                pause, posts = longest_pause(port, ports[1])
                pauses.append(pause)
                expected += posts
                stats = json.loads(request(ports[1], "/aep/api/stats")[1])
                if stats["pending"] != expected:
                    sys.exit(f"expected {expected} pending tasks after the takeover: {stats}")
                relays[0].wait(30)
                relays = [relays[1], start_relay(stack, binary, url, ports[0], 503)]
                ports.reverse()
            print(f"pause after {stop.name} with {pending:,} pending tasks: {summary(pauses, 2)} s (limit {limit})")
            is_met &= max(pauses) <= limit
        return is_met


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path, help="a release build of aep-relay")
    parser.add_argument("load", type=Path, help="a release build of aep-load")
    parser.add_argument("database", help="a PostgreSQL URL")
    parser.add_argument("--only", choices=["throughput", "pauses"], help="run one of the two measurements")
    parser.add_argument("--rounds", type=int, default=5, help="pairs of throughput runs per workload")
    parser.add_argument("--seconds", type=int, default=3, help="length of each throughput run")
    parser.add_argument("--prepared", action="store_true", help="measure throughput with prepared_statements=true")
    parser.add_argument("--takeovers", type=int, default=3, help="takeovers per signal")
    parser.add_argument("--pending", type=int, default=100_000, help="pending tasks during the takeovers")
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.seconds, arguments.takeovers) < 1 or not 0 <= arguments.pending <= 500_000:
        parser.error("--rounds, --seconds and --takeovers must be positive, and --pending at most 500000")

    binary, load = arguments.binary.resolve(), arguments.load.resolve()
    if arguments.only != "pauses":
        measure_throughput(binary, load, arguments.database, arguments.rounds, arguments.seconds, arguments.prepared)
    if arguments.only != "throughput":
        sys.exit(not measure_pauses(binary, arguments.database, arguments.takeovers, arguments.pending))
