"""Measures what it costs to write and read the replay buffers with realistic events, beside an earlier build.

Each build has one core. The builds take turns, and a ratio is calculated within each round. The parts are:
  publish   CPU time per event, in POSTs of 100 events to 500 sessions whose buffers are full
  replay    CPU time per event to replay those sessions one by one
  resume    CPU time per event for one consumer that resumes all of them from a cursor
  snapshot  the time to stop with --buffer-bytes full and --snapshot, and to start again

The script fails if a replay, a resume or a loaded snapshot lacks an event. `perf/compare buffer-memory --help`
describes the kinds of events. It needs Linux.

    perf/compare buffer-costs TRACE target/release/aep-relay --before OLD_BINARY
"""

import argparse
import itertools
import json
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

from harness.event_stores import RelayStore, event_lines, fill, relay_store
from harness.figures import summary
from harness.servers import ServerError
from harness.session_events import KINDS, Session, SessionFactory, interleaved

PARTS = ("publish", "replay", "resume", "snapshot")
# The events that each session keeps, and that it gets in each round.
KEPT = 200
NEW_PER_ROUND = 100
SNAPSHOT_SESSION_LENGTH = 500
PAGE_SESSIONS = 1000


def slices(sessions: list[Session], start: int, stop: int) -> list[Session]:
    return [Session(session.name, session.events[start:stop]) for session in sessions]


def cpu_us(relay: RelayStore, work: Callable[[], object]) -> float:
    before = relay.server.cpu_ns()
    work()
    return (relay.server.cpu_ns() - before) / 1000


def measure_round(relay: RelayStore, new: list[Session], kept: list[Session], parts: list[str]) -> dict[str, float]:
    """Publish `new`, after which the relay has `kept`. Return the CPU microseconds per event of each part."""
    relay.reconnect()
    cursor = json.loads(relay.request("/history?limit=0"))["cursor"]

    def replay() -> None:
        if not relay.has_exactly(kept):
            raise ServerError("a replay did not return exactly the kept events")

    def resume() -> None:
        received = event_lines(relay.request(f"/stream?live=0&capture=full&cursor={quote(cursor)}"))
        if sorted(received) != sorted(event for _, event in interleaved(new)):
            raise ServerError("a resume did not return exactly the missed events")

    costs = {"publish": cpu_us(relay, lambda: fill(relay, interleaved(new))) / NEW_PER_ROUND}
    if "replay" in parts:
        costs["replay"] = cpu_us(relay, replay) / KEPT
    if "resume" in parts:
        costs["resume"] = cpu_us(relay, resume) / NEW_PER_ROUND
    return {part: cost / len(new) for part, cost in costs.items()}


def report_cpu_time(kind: str, factory: SessionFactory, builds: dict[str, Path], options: argparse.Namespace) -> None:
    sessions = factory.sessions(kind, options.sessions, KEPT + NEW_PER_ROUND * options.rounds)
    rounds: dict[str, list[dict[str, float]]] = {name: [] for name in builds}

    with ExitStack() as stack:
        relays = []
        for name, binary in builds.items():
            relay = stack.enter_context(relay_store(binary, f"--buffer={KEPT}", "--buffer-bytes=2GiB"))
            fill(relay, interleaved(slices(sessions, 0, KEPT)))
            relays.append((name, relay))

        for number in range(1, options.rounds + 1):
            end = KEPT + NEW_PER_ROUND * number
            new, kept = slices(sessions, end - NEW_PER_ROUND, end), slices(sessions, end - KEPT, end)
            relays.reverse()
            for name, relay in relays:
                rounds[name].append(measure_round(relay, new, kept, options.only))

    for part in (part for part in rounds["relay"][0] if part in options.only):
        costs = {name: [figures[part] for figures in rounds[name]] for name in builds}
        line = f"{part}, {kind}: CPU us per event: " + ", ".join(f"{name} {summary(costs[name], 2)}" for name in builds)
        if options.before:
            line += f"; ratio {summary([new / old for new, old in zip(*costs.values(), strict=True)], 2)}"
        print(line, flush=True)


def copies(session: Session) -> Iterator[list[tuple[str, bytes]]]:
    """Yield a session's events under ever new names. Sessions share no compression, so the copies gain nothing."""
    for number in itertools.count():
        name = f"{number:08x}{session.name[8:]}"
        yield [(name, event.replace(session.name.encode(), name.encode())) for event in session.events]


def event_counts(relay: RelayStore) -> dict[str, int]:
    counts: dict[str, int] = {}
    before: str | None = ""
    while before is not None:
        page = json.loads(relay.request(f"/history?limit={PAGE_SESSIONS}&before={quote(before)}"))
        counts |= {session["session"]: session["events"] for session in page["sessions"]}
        before = page["next"]
    return counts


def measure_snapshot(binary: Path, session: Session, buffer_bytes: str) -> str:
    with tempfile.TemporaryDirectory() as directory:
        snapshot = Path(directory, "snapshot")
        flags = [f"--buffer-bytes={buffer_bytes}", "--max-sessions=1000000", f"--snapshot={snapshot}"]

        with relay_store(binary, *flags) as relay:
            # The buffers are full once the relay has evicted a session.
            for published, events in enumerate(copies(session), 1):
                relay.append(events)
                if json.loads(relay.request("/healthz"))["sessions"] < published:
                    break
            saved = event_counts(relay)
            relay.reconnect()
            began = time.monotonic()
            relay.server.shut_down()
            stop_s = time.monotonic() - began

        megabytes = snapshot.stat().st_size / 1e6
        began = time.monotonic()
        with relay_store(binary, *flags) as relay:
            start_s = time.monotonic() - began
            peak_mib = relay.server.memory_mib("VmHWM")
            loaded = event_counts(relay)

    if loaded != saved:
        raise ServerError(f"{binary} saved {sum(saved.values()):,} events, but loaded {sum(loaded.values()):,}")
    return (
        f"{sum(saved.values()):,} events in {megabytes:,.0f} MB, stop {stop_s:.1f} s, start {start_s:.1f} s, "
        f"peak while loading {peak_mib:,.0f} MiB"
    )


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path, help="a JSONL file of recorded events")
    parser.add_argument("binary", type=Path)
    parser.add_argument("--before", type=Path, metavar="BINARY", help="also measure this earlier build of the relay")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="default: all parts")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=["trace"], help="default: trace")
    parser.add_argument("--sessions", type=int, default=500, help="default: 500")
    parser.add_argument("--rounds", type=int, default=7, help="default: 7; a snapshot is measured once")
    parser.add_argument("--buffer-bytes", default="1GiB", help="the relay's setting for the snapshot (default: 1GiB)")
    options = parser.parse_args()
    if min(options.sessions, options.rounds) < 1:
        parser.error("--sessions and --rounds must be at least 1")
    return options


def main() -> None:
    options = parse_options()
    builds = {"relay": options.binary} | ({"relay before": options.before} if options.before else {})
    factory = SessionFactory(options.trace)

    for kind in options.kinds:
        if set(options.only) != {"snapshot"}:
            report_cpu_time(kind, factory, builds, options)
        if "snapshot" in options.only:
            [session] = factory.sessions(kind, 1, SNAPSHOT_SESSION_LENGTH)
            for name, binary in builds.items():
                print(f"snapshot, {kind}, {name}: {measure_snapshot(binary, session, options.buffer_bytes)}", flush=True)
