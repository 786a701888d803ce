"""Measure whether an event costs more with ten times the workers, subscriptions or tokens, or in a full store (Linux).

Each row runs at a usual size and at ten times that size, or with a store that is filling and one that is full. Each run
has a new relay with one core, and fails unless the expected events arrive. Several binaries take turns within each
round. Values are medians of the rounds.

The rows busy, busy-queues, erase and history-* keep the relay's data in TMPDIR. The others keep it in /dev/shm, so that
they wait for no disk. Workers open their streams with worker_events=own, which a relay without that parameter ignores.

CPU time is that of all the relay's threads, per item. The longest event-loop iteration is that of either size. It is
the upper bound of a bucket of aep_relay_turn_seconds, and includes any time in which another process had the CPU.

The exit status is 1 if a binary's CPU time per item more than doubles, or triples for a full history, if its longest
iteration exceeds 20 ms, or if a publisher to a full history or full buffers waits for more than 250 ms.

    perf/compare growth target/release/aep-relay
    perf/compare growth target/release/aep-relay OLDER_RELAY --only busy progress
"""

import argparse
import statistics
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.growth_rows import (
    backlog,
    dead_letters,
    full_stores,
    many_users,
    questions,
    streams,
    subscriptions,
    tokens,
    workers,
)
from benchmarks.growth_rows.trial import Trial, WorkNotDone
from harness.figures import summary

GROWTH = 10
OVERWRITES = 3
ITERATION_MS_MAX = 20
WAIT_MS_MAX = 250
TMPFS = "/dev/shm"


@dataclass
class Row:
    run: Callable[[Trial, int], None]
    usual_size: int
    item: str
    description: str
    is_on_disk: bool = False
    # The second size, unless it is GROWTH times the usual one.
    full_size: int | None = None
    ratio_max: float = 2.0


def history_row(principals: int, has_deltas: bool) -> Row:
    run = partial(full_stores.fill_history, principals=principals, has_deltas=has_deltas)
    description = f"overwrites of a history, {'with' if has_deltas else 'without'} deltas; principals: {principals:,}"
    return Row(run, 0, "event", description, is_on_disk=True, full_size=OVERWRITES, ratio_max=3.0)


def roster_row(grant: dict[str, str], kind: str) -> Row:
    run = partial(many_users.request_rosters, grant=grant)
    return Row(run, 2000, "roster", f"claims of other users, for a token that names {kind}")


def grant_row(granted: str, kind: str) -> Row:
    run = partial(streams.publish_beside_grants, granted=granted)
    return Row(run, 1000, "event", f"consumers, each with a token that names {kind}")


ROWS = {
    "busy": Row(workers.post_to_busy_fleet, 50, "task", "busy workers, a queue for every 10", is_on_disk=True),
    "busy-tmpfs": Row(workers.post_to_busy_fleet, 50, "task", "busy workers, a queue for every 10, without a disk"),
    "busy-queues": Row(workers.post_to_many_queues, 100, "task", "busy workers, a queue for every 4", is_on_disk=True),
    "progress": Row(workers.report_progress, 30, "report", "workers that report progress"),
    "freeze": Row(workers.freeze_fleet, 100, "worker", "workers that freeze at once"),
    "fleet": Row(workers.complete_tasks, 100, "task", "workers that take tasks, report progress and post results"),
    "backlog": Row(backlog.fill_and_drain, 10_000, "task", "tasks that wait for an absent worker"),
    "tenants": Row(subscriptions.publish_beside_tenants, 500, "event", "subscriptions of other tenants"),
    "targets": Row(subscriptions.publish_beside_targets, 500, "event", "subscriptions to other targets of one topic"),
    "replay": Row(subscriptions.replay, 400, "subscription", "subscriptions that replay on one WebSocket"),
    "unsubscribe": Row(subscriptions.unsubscribe, 400, "subscription", "subscriptions that end on one WebSocket"),
    "resume": Row(streams.resume_from_cursor, 500, "resume", "buffered sessions, for a cursor that missed ten events"),
    "grant-session": grant_row("chat", "a session"),
    "grant-prefix": grant_row("*", "a prefix"),
    "dead-letters": Row(dead_letters.post_to_full_store, 2000, "task", "tenants that fill the dead letters"),
    "roster-session": roster_row({"session": "me/0"}, "a session"),
    "roster-prefix": roster_row({"session": "me/*"}, "a prefix"),
    "roster-agent": roster_row({"agent": "me"}, "an agent"),
    "cell-publish": Row(many_users.publish_to_cell, 2000, "event", "keys in the map of cells"),
    "cell-lookup": Row(many_users.look_up_keys, 2000, "request", "keys in the map of cells"),
    "cell-reload": Row(many_users.reload_cell_map, 2000, "key", "keys in the map, a WebSocket for every 10"),
    "erase": Row(many_users.erase_conversations, 2000, "conversation", "stored conversations", is_on_disk=True),
    "questions": Row(questions.list_open_questions, 2000, "request", "stored sessions without an open question"),
    "check-config": Row(tokens.check_config, 800, "token", "named tokens in check-config"),
    "start": Row(tokens.start, 800, "token", "named tokens at a start"),
    "reload": Row(tokens.reload, 800, "token", "named tokens at a reload"),
    **{f"history-{count}": history_row(count, has_deltas=False) for count in (1, 25, 20_000)},
    **{f"history-{count}-deltas": history_row(count, has_deltas=True) for count in (1, 25, 20_000)},
    "buffers": Row(full_stores.fill_buffers, 0, "event", "overwrites of the replay buffers", full_size=OVERWRITES),
}


def run_trial(binary: Path, row: Row, size: int) -> Trial:
    parent = None if row.is_on_disk else TMPFS
    with tempfile.TemporaryDirectory(prefix="aep-growth-", dir=parent) as directory, ExitStack() as stack:
        trial = Trial(binary.resolve(), Path(directory), stack)
        row.run(trial, size)
    return trial


def report(binary: Path, row: Row, rounds: list[tuple[Trial, Trial]]) -> bool:
    """Print one binary's results for a row. Return whether they meet the targets."""
    usual_us = statistics.median(usual.cpu_us_per_item for usual, _ in rounds)
    grown_us = statistics.median(grown.cpu_us_per_item for _, grown in rounds)
    ratios = [grown.cpu_us_per_item / usual.cpu_us_per_item for usual, grown in rounds]
    figures = f"{usual_us:,.1f} -> {grown_us:,.1f} µs of CPU per {row.item}, ratio {summary(ratios, 2)}"
    meets_targets = statistics.median(ratios) <= row.ratio_max

    longest_ms = [max(usual.longest_iteration_ms, grown.longest_iteration_ms) for usual, grown in rounds]
    # check-config and a start end before there is an iteration to measure.
    if any(longest_ms):
        figures += f", longest iteration at most {summary(longest_ms, 1)} ms"
        meets_targets &= statistics.median(longest_ms) <= ITERATION_MS_MAX

    waits_ms = [grown.longest_wait_ms for _, grown in rounds]
    if any(waits_ms):
        figures += f", longest wait {summary(waits_ms, 0)} ms"
        meets_targets &= statistics.median(waits_ms) <= WAIT_MS_MAX

    print(f"  {binary}: {figures}{'' if meets_targets else ', MISSES A TARGET'}", flush=True)
    return meets_targets


def compare(binaries: list[Path], name: str, round_count: int) -> bool:
    """Measure a row with each binary, and print the results. Return whether all of them meet the targets."""
    row = ROWS[name]
    grown_size = row.full_size or GROWTH * row.usual_size
    print(f"{name}: {row.usual_size:,} -> {grown_size:,} {row.description}", flush=True)

    # Alternating between the sizes and the binaries spreads the machine's noise over all of them.
    results: list[list[tuple[Trial, Trial]]] = [[] for _ in binaries]
    for _ in range(round_count):
        for binary, rounds in zip(binaries, results, strict=True):
            try:
                rounds.append((run_trial(binary, row, row.usual_size), run_trial(binary, row, grown_size)))
            except (WorkNotDone, ConnectionError, TimeoutError) as error:
                sys.exit(f"{name} failed with {binary}: {error}")

    verdicts = [report(binary, row, rounds) for binary, rounds in zip(binaries, results, strict=True)]
    return all(verdicts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, nargs="+", metavar="BINARY", help="release builds of aep-relay")
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--rounds", type=int, default=3, help="number of interleaved rounds")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")

    verdicts = [compare(args.binaries, name, args.rounds) for name in args.only]
    sys.exit(not all(verdicts))
