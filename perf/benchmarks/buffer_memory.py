"""Measures the resident memory per kept event in the relay, in Redis Streams and in a JetStream stream in memory.

Each server starts empty and gets the same events, from all sessions in turn. The figure is the growth of its resident
memory, divided by the events. The script then checks that the server has kept every event, and fails otherwise.

Rows are named KIND-LENGTH, where LENGTH is the number of events per session. The kinds are:
  trace       the sessions of TRACE, repeated with new names, ids and digests
  deltas      the deltas of streamed answers, each with a few words of English
  random      events of 2 kB that do not compress
  repetitive  events of 2 kB that repeat one letter

It needs Linux, redis-server and nats-server.

    perf/compare buffer-memory TRACE target/release/aep-relay
"""

import argparse
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from harness.event_stores import Store, fill, jetstream_store, redis_store, relay_store
from harness.servers import ServerError
from harness.session_events import KINDS, Session, SessionFactory, interleaved

ROWS = ["trace-500", "deltas-500", "trace-50", "deltas-50", "trace-10"]
SESSIONS_MAX = 5000
MIB = 1 << 20

StoreStarter = Callable[[], AbstractContextManager[Store]]
PEERS: dict[str, StoreStarter] = {"redis": redis_store, "jetstream": jetstream_store}


def row(text: str) -> tuple[str, int]:
    kind, _, length = text.partition("-")
    if kind not in KINDS or not length.isdigit() or int(length) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not KIND-LENGTH, such as trace-500")
    return kind, int(length)


def bytes_per_event(name: str, start: StoreStarter, sessions: list[Session]) -> float:
    with start() as store:
        before = store.server.memory_mib("VmRSS")
        fill(store, interleaved(sessions))
        growth = store.server.memory_mib("VmRSS") - before
        if not store.has_exactly(sessions):
            raise ServerError(f"{name} did not keep every event")
    return growth * MIB / sum(len(session.events) for session in sessions)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path, help="a JSONL file of recorded events")
    parser.add_argument("binary", type=Path)
    parser.add_argument("--before", type=Path, metavar="BINARY", help="also measure this earlier build of the relay")
    parser.add_argument("--peers", nargs="*", choices=list(PEERS), default=list(PEERS), help="default: all")
    parser.add_argument("--rows", nargs="+", type=row, default=list(map(row, ROWS)), help=f"default: {' '.join(ROWS)}")
    parser.add_argument(
        "--events", type=int, default=250_000, help=f"events per row, in at most {SESSIONS_MAX} sessions (default: 250000)"
    )
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    builds = {"relay": options.binary} | ({"relay before": options.before} if options.before else {})
    stores: dict[str, StoreStarter] = {name: partial(relay_store, path, "--buffer-bytes=2GiB") for name, path in builds.items()}
    stores |= {name: PEERS[name] for name in options.peers}
    others = list(stores)[1:]
    factory = SessionFactory(options.trace)

    heads = ["Resident bytes per kept event", "Event", *stores, *(f"Ratio to {name}" for name in others)]
    print(f"| {' | '.join(heads)} |\n|---|{'---:|' * (len(heads) - 1)}")
    for kind, length in options.rows:
        sessions = factory.sessions(kind, min(max(options.events // length, 1), SESSIONS_MAX), length)
        size = sum(len(event) for session in sessions for event in session.events) / (len(sessions) * length)
        figures = {name: bytes_per_event(name, start, sessions) for name, start in stores.items()}

        cells = [f"{kind}, {len(sessions):,} sessions of {length}", *(f"{value:,.0f}" for value in [size, *figures.values()])]
        cells += [f"{figures['relay'] / figures[name]:.2f}" if figures[name] > 0 else "-" for name in others]
        print(f"| {' | '.join(cells)} |", flush=True)
