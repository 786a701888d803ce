"""Measure clients that are far from a relay, and a relay that is far from PostgreSQL or NATS. Print a Markdown table.

A proxy on loopback adds the delay. perf/stress.md describes each row. The benchmark needs openssl and
nats-server. With --database, it also needs psql and the right to create schemas. The exit status is 1 if a row cannot
be measured. A row that reaches its time limit reports how far it got.

    perf/compare distance target/release/aep-relay --database postgres://USER@127.0.0.1/DATABASE
    perf/compare distance target/release/aep-relay --only keys resumes --delay 0
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from harness.servers import ServerError

from benchmarks.distance_rows import clients, devices, resumes
from benchmarks.distance_rows.trial import Trial


@dataclass(frozen=True)
class Row:
    label: str
    measure: Callable[[Trial], str]
    count: int
    # None if the row has no link to delay.
    round_trip_ms: int | None
    limit_s: float = 30


def define_rows(options: argparse.Namespace) -> dict[str, Row]:
    def device_row(credentials: devices.Credentials, limit_s: float) -> Row:
        store = "PostgreSQL" if options.database else "SQLite"
        label = f"{options.devices:,} devices reconnect with {credentials.value}, on {store}"
        measure = partial(devices.measure, credentials=credentials, database=options.database)
        return Row(label, measure, options.devices, 30 if options.database else None, limit_s)

    def resume_row(sessions: str, own_mb: int = 0, other_mb: int = 0) -> Row:
        measure = partial(resumes.measure, own_mb=own_mb, other_mb=other_mb)
        return Row(f"{options.consumers:,} consumers resume from NATS: {sessions}", measure, options.consumers, 30)

    background = partial(clients.measure_tool_hooks, flags=["--send-in-background"])
    size = options.megabytes
    return {
        "connect": Row("A command connects over TLS and gets a response", clients.measure_commands, options.runs, 150),
        "questions": Row("A hook's questions that can be answered", clients.measure_questions, options.questions, 300),
        "hook": Row("An agent waits for a tool hook", clients.measure_tool_hooks, options.runs, 150),
        "background-hook": Row("An agent waits for a tool hook with `--send-in-background`", background, options.runs, 150),
        "keys": device_row(devices.Credentials.KEYS, 60),
        "known-jwts": device_row(devices.Credentials.KNOWN_JWTS, 90),
        "new-jwts": device_row(devices.Credentials.NEW_JWTS, 150),
        "resumes": resume_row("short sessions"),
        "scattered-resumes": resume_row(f"short sessions among {size} MB of other events", other_mb=size),
        "large-resumes": resume_row(f"{size} MB of sessions", own_mb=size),
    }


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--database", metavar="URL", help="PostgreSQL on 127.0.0.1 for the devices (default: SQLite)")
    parser.add_argument("--delay", type=int, metavar="MS", help="every row's round-trip time; 0 uses no proxy")
    parser.add_argument("--limit", type=positive, metavar="SECONDS", help="every row's time limit (default: 30 to 150)")
    for flag, default, meaning in (
        ("--runs", 11, "commands or tool hooks per row"),
        ("--questions", 30, "questions that hooks ask"),
        ("--devices", 2000, "devices that reconnect"),
        ("--consumers", 100, "consumers that resume"),
        ("--megabytes", 40, "size of the stream for scattered and large resumes"),
    ):
        parser.add_argument(flag, type=positive, default=default, metavar="COUNT", help=f"{meaning} (default: {default})")

    names = list(define_rows(parser.parse_args([])))
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="ROW", help=", ".join(names))
    parser.add_argument("binary", type=Path, help="the aep-relay to measure")

    options = parser.parse_args()
    if options.delay is not None and options.delay < 0:
        parser.error("--delay must not be negative")
    if options.database and urlsplit(options.database).hostname not in ("127.0.0.1", "localhost"):
        parser.error("--database must be on 127.0.0.1, because the benchmark adds the delay itself")
    return options


def main() -> int:
    options = parse_options()
    binary = options.binary.resolve(strict=True)
    rows = define_rows(options)
    status = 0

    print("| Workload | Round trip | Result |\n|---|---:|---|", flush=True)
    for name in options.only:
        row = rows[name]
        round_trip_ms = row.round_trip_ms or 0
        if row.round_trip_ms and options.delay is not None:
            round_trip_ms = options.delay

        with tempfile.TemporaryDirectory() as directory:
            try:
                result = row.measure(Trial(binary, Path(directory), round_trip_ms, row.count, options.limit or row.limit_s))
            except (ServerError, OSError, EOFError, subprocess.SubprocessError) as error:
                print(f"{name}: {error!r}", file=sys.stderr)
                result = "Failed"
                status = 1

        print(f"| {row.label} | {round_trip_ms} ms | {result} |", flush=True)
    return status
