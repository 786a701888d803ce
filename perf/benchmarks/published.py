"""Repeat every measurement that the manual and the pages in perf/ cite, with one build. Writes published.md and two charts.

perf/README.md lists the programs that this needs, and the figures that each measurement gives.

Each measurement first waits for an idle machine. If the machine stays busy before the first one, nothing is measured.
A later one runs anyway, and its section is marked. A measurement that fails does not stop the others. In all these
cases, the exit status is 1.

Each section is saved when its measurement ends. A run with --only replaces those sections and keeps the others, so it
can resume an interrupted run. A run without --only starts a new report.

    perf/compare published --trace TRACE.jsonl --database postgres://USER@127.0.0.1/DATABASE
"""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.latency import COMPARE, PERF, SERVERS
from benchmarks.published_report import Report, Section
from harness.idle_machine import IDLE_CPUS_MAX, await_idle_machine
from harness.servers import stop

# The arguments of perf/compare for each measurement. `placeholders` gives the values of the capitalised words.
MEASUREMENTS = {
    "latency": "latency --no-build --output OUTPUT",
    "1000-consumers": "--only single,batch --consumers 1000 --peers bare,relay,reference,nchan,nats,bun --duration 1s",
    **{
        f"large-{name}": "--only large-16k,large-900k --peers relay,relay-sendfile,bun --base bun "
                         f"--duration 1s --congestion-control {name}"
        for name in ("cubic", "bbr")
    },
    "fleet": "--only fleet-sse,fleet-ws --peers relay,bun,nats --base relay",
    "everyday": "--only everyday-ws --peers relay-16,relay-16-history,bun --base bun --tail-duration 4s",
    "dashboards": "--only dashboards-50,dashboards-200 --peers relay-16,relay-64,bun --tail-duration 4s",
    "headroom": "--only headroom --peers relay --tail-duration 3s",
    "full-buffers": "--only full-everyday,full-long --peers relay,bun,bun-keeping --tail-duration 6s",
    "buffer-memory": "buffer-memory TRACE RELAY",
    "buffer-costs": "buffer-costs TRACE RELAY --kinds trace deltas --only publish replay resume --rounds 3",
    "quiet": "--only quiet-events --peers relay,bun --tail-duration 4s",
    "crowd": "crowd BINARIES",
    "http": "--only post-max-1000 --peers relay,relay-history,relay-cluster",
    "compression": "--only bandwidth-ws --peers relay,relay-compress,bun-shared,bun-dedicated "
                   "--trace TRACE --trace-events 400",
    "tls": "--only tls-single,tls-batch,tls-idle --peers relay,relay-tls,bun-tls,nginx-tls --duration 1s",
    "history": "history TRACE --binaries BINARIES --seconds 2 --events 1000000",
    "commits": "commits RELAY",
    "answers": "answers --binaries BINARIES",
    "chats": "chats RELAY --rounds 1",
    "cells": "cells --binaries BINARIES",
    "move": "move --binaries BINARIES",
    "streams": "streams RELAY --rounds 1",
    "cluster": "cluster --binaries BINARIES --sizing --rounds 3",
    "cluster-start": "cluster-start --binaries BINARIES --events 3000000 --rounds 1",
    "sessions": "--only sessions-accept,sessions-settle --peers sessions --duration 1s",
    "failover": "failover RELAY LOAD DATABASE --rounds 3 --seconds 2",
    "devices": "--only devices-calls,devices-updates,devices-idle --peers devices --duration 1s --tail-duration 4s",
    "hooks": "hooks RELAY --runs 300 --length 1000",
    "distance": "distance RELAY --database DATABASE",
    "largest-fleet": "growth RELAY --only fleet",
    "growth": "growth RELAY --only erase history-20000-deltas buffers --rounds 1",
    "overload": "overload RELAY --only together together-stalled",
}
# Added to each measurement that compares servers.
COMPARISON_FLAGS = " --repeats {rounds} --require --no-build"
ROUNDS = 3
# In these comparisons, the servers differ less than the rounds do.
MORE_ROUNDS = {"dashboards": 5, "large-cubic": 5, "large-bbr": 5}
# The longest wait after one that has timed out. Full waits would add hours on a machine that stays busy.
REPEATED_WAIT_S = 20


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


def command_template(name: str) -> str:
    flags = COMPARISON_FLAGS.format(rounds=MORE_ROUNDS.get(name, ROUNDS))
    return MEASUREMENTS[name] + (flags if MEASUREMENTS[name].startswith("--") else "")


def missing_options(name: str, options: argparse.Namespace) -> list[str]:
    words = MEASUREMENTS[name].split()
    return [f"--{word.lower()}" for word, value in placeholders(options).items() if value is None and word in words]


def measure(name: str, options: argparse.Namespace) -> tuple[str, int]:
    """Run one measurement, and return its output as Markdown and its exit status."""
    values = placeholders(options)
    arguments = [str(values.get(word, word)) for word in command_template(name).split()]
    if MEASUREMENTS[name].startswith("--"):
        return run_comparison(arguments, options.output / name)

    text, status = run_compare(arguments)
    relative_text = text.replace(f"{PERF.parent}/", "")
    return f"```text\n{relative_text.strip()}\n```\n", status


def measure_all(names: list[str], report: Report, options: argparse.Namespace) -> None:
    busy_cpus = 0.0
    for number, name in enumerate(names, 1):
        has_stayed_busy = busy_cpus > IDLE_CPUS_MAX
        busy_cpus = await_idle_machine(min(options.wait, REPEATED_WAIT_S) if has_stayed_busy else options.wait)
        if number == 1 and options.wait and busy_cpus > IDLE_CPUS_MAX:
            sys.exit(f"nothing was measured, because {busy_cpus:.2f} CPUs are still busy after {options.wait} s; "
                     "stop the other programs, or pass --wait 0 to measure anyway")

        print(f"measuring {name}, {number} of {len(names)}", flush=True)
        setting = COMPARE["machine_now"](options, [*SERVERS, "nchan"])
        began = time.monotonic()
        text, status = measure(name, options)

        section = Section(command_template(name), text, status, time.monotonic() - began, busy_cpus, setting)
        report.add(name, section)
        print(section.markdown(name, setting), end="\n\n", flush=True)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=COMPARE["Help"])
    parser.add_argument("--trace", type=Path, help="a JSONL file of events, for buffer-*, compression and history")
    parser.add_argument("--database", help="a PostgreSQL URL, for failover and distance")
    parser.add_argument("--only", nargs="+", choices=list(MEASUREMENTS), metavar="NAME",
                        help=f"run only these measurements, and keep the other sections: {', '.join(MEASUREMENTS)}")
    parser.add_argument("--wait", type=int, default=300, metavar="SECONDS",
                        help="the longest wait for an idle machine before each measurement; 0 measures at once")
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

    report = Report(options.output, list(MEASUREMENTS))
    if options.only:
        report.load()

    names = []
    for name in options.only or MEASUREMENTS:
        if missing := missing_options(name, options):
            print(f"skipped: {name} needs {' and '.join(missing)}", file=sys.stderr)
        else:
            names.append(name)

    try:
        measure_all(names, report, options)
    finally:
        if report.sections:
            print(f"results: {report.page}")
        if report.sections and report.unfinished():
            print(f"some are missing or marked; repeat this command with --only {' '.join(report.unfinished())}")
    return int(any(report.sections[name].problems() for name in names))
