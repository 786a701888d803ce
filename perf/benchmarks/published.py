"""Repeat the main measurements of perf/README.md with one build. Writes published.md and two charts.

That page lists the programs that this needs. A measurement that fails does not stop the others, but the exit status
is then 1.

    perf/compare published --trace TRACE.jsonl --database postgres://USER@127.0.0.1/DATABASE
"""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.latency import COMPARE, PERF, SERVERS
from harness.servers import stop

# The arguments of perf/compare for each measurement. `placeholders` gives the values of the capitalised words.
MEASUREMENTS = {
    "latency": "latency --no-build --output OUTPUT",
    "1000-consumers": "--only single,batch --consumers 1000 --peers bare,relay,reference,nchan,nats,bun --duration 1s",
    **{
        f"large-{name}": "--only large-16k,large-100k,large-900k --peers relay,relay-sendfile,bun --base bun "
                         f"--duration 1s --congestion-control {name}"
        for name in ("cubic", "bbr")
    },
    "fleet": "--only fleet-sse,fleet-ws,fleet-busy,fleet-evicting --peers relay,bun,nats --base relay",
    "everyday": "--only everyday-ws --peers relay,relay-16,relay-16-history,bun --base bun --tail-duration 4s",
    "dashboards": "--only dashboards-50,dashboards-200 --peers relay-16,relay-64,bun --tail-duration 4s",
    "full-buffers": "--only full --peers relay,bun,bun-keeping --tail-duration 6s",
    "buffer-memory": "buffer-memory TRACE RELAY",
    "capacity": "--only capacity-fleet --peers relay,bun --duration 1s",
    "quiet": "--only quiet-events --peers relay,bun --tail-duration 4s",
    "crowd": "crowd BINARIES",
    "http": "--only post-max --peers relay,relay-history,relay-cluster",
    "compression": "--only bandwidth-ws --peers relay,relay-compress,bun-shared,bun-dedicated "
                   "--trace TRACE --trace-events 400",
    "tls": "--only tls-single,tls-batch,tls-idle --peers relay,relay-tls,bun-tls,nginx-tls --duration 1s",
    "history": "history TRACE --binaries BINARIES --seconds 2 --events 1000000",
    "commits": "commits RELAY",
    "conversations": "conversations RELAY",
    "cells": "cells --binaries BINARIES",
    "streams": "streams RELAY --rounds 1",
    "cluster": "cluster --binaries BINARIES --sizing --rounds 3",
    "cluster-start": "cluster-start --binaries BINARIES --events 3000000 --rounds 1",
    "sessions": "--only sessions-accept,sessions-settle --peers sessions --duration 1s",
    "failover": "failover RELAY LOAD DATABASE --rounds 3 --seconds 2",
    "devices": "--only devices-calls,devices-updates,devices-idle --peers devices --duration 1s --tail-duration 4s",
    "hooks": "hooks RELAY --runs 300 --length 1000",
}
# Added to each measurement that compares servers.
COMPARISON_FLAGS = " --repeats {rounds} --require --no-build"
ROUNDS = 3
# In these comparisons, the servers differ less than the rounds do.
MORE_ROUNDS = {"dashboards": 5, "capacity": 5, "large-cubic": 5, "large-bbr": 5}


def placeholders(options: argparse.Namespace) -> dict[str, object]:
    """Return the value of each placeholder, or None if its option is missing."""
    release = COMPARE["RELEASE"]
    return {
        "BINARIES": release,
        "RELAY": release / "aep-relay",
        "LOAD": release / "aep-load",
        "OUTPUT": options.output,
        "TRACE": options.trace,
        "DATABASE": options.database,
    }


def run_compare(arguments: list[str]) -> tuple[str, int]:
    """Run perf/compare, and return its output and exit status."""
    # Only SIGTERM from here interrupts it, because a second signal would keep it from stopping its servers.
    command = [sys.executable, str(PERF / "compare"), *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        try:
            return process.communicate()[0], process.returncode
        finally:
            stop(process)


def run_comparison(arguments: list[str], directory: Path) -> tuple[str, int]:
    """Compare servers, and return the tables and the exit status. `directory` gets the figures of every round."""
    progress, status = run_compare([*arguments, "--output", str(directory)])
    if status != 0:
        return f"```text\n{progress}```\n", status

    _, *tables = (directory / "compare.md").read_text().split("\n## ")
    return "\n".join(f"### {table}" for table in tables), status


def measure(name: str, options: argparse.Namespace) -> tuple[str, int]:
    """Run one measurement, and return its section of the report and its exit status."""
    is_comparison = MEASUREMENTS[name].startswith("--")
    flags = COMPARISON_FLAGS.format(rounds=MORE_ROUNDS.get(name, ROUNDS))
    template = MEASUREMENTS[name] + (flags if is_comparison else "")
    heading = f"## {name}\n\n`perf/compare {template}`\n\n"

    values = placeholders(options)
    for word in template.split():
        if values.get(word, word) is None:
            return f"{heading}Skipped, because --{word.lower()} was not given.\n", 0

    arguments = [str(values.get(word, word)) for word in template.split()]
    if is_comparison:
        text, status = run_comparison(arguments, options.output / name)
    else:
        text, status = run_compare(arguments)
        text = f"```text\n{text.strip()}\n```\n"

    failure = f"**Failed with exit status {status}.**\n\n" if status != 0 else ""
    return heading + failure + text, status


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=COMPARE["Help"])
    parser.add_argument("--trace", type=Path, help="a JSONL file of events, for buffer-memory, compression and history")
    parser.add_argument("--database", help="a PostgreSQL URL, for failover")
    parser.add_argument("--only", nargs="+", choices=list(MEASUREMENTS), help="run only these measurements")
    parser.add_argument("--no-build", action="store_true", help="use the existing release binaries")
    parser.add_argument("--output", type=Path, default=Path("target/results"), help="directory for the results")
    parser.set_defaults(server_cpu="0", generator_cpu="1")

    options = parser.parse_args()
    if os.environ.get("RELAY_BINARY"):
        parser.error("only some measurements obey RELAY_BINARY; copy that build to target/release, and pass --no-build")
    return options


def main() -> int:
    options = parse_options()
    COMPARE["build"](options, "--bins")

    began = time.monotonic()
    machine = COMPARE["machine_now"](options, [*SERVERS, "nchan"])
    options.output.mkdir(parents=True, exist_ok=True)
    path = options.output / "published.md"
    failed = []

    with path.open("w") as report:
        print("# Results of `perf/compare published`\n", file=report)
        print("".join(f"- {name}: {value}\n" for name, value in machine.items()), file=report)

        for name in options.only or MEASUREMENTS:
            print(f"measuring {name}, after {time.monotonic() - began:.0f} s", flush=True)
            section, status = measure(name, options)
            print(section)
            print(section, file=report, flush=True)
            if status != 0:
                failed.append(name)

        print(f"The measurements took {(time.monotonic() - began) / 60:.0f} minutes.", file=report)

    print(f"written: {path}" + (f"; failed: {', '.join(failed)}" if failed else ""))
    return int(bool(failed))
