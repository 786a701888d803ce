"""Measure what an event costs on one relay without a map, on one cell, and on four cells with the same load each.

`aep-load answers` streams the same number of answers to each cell, with a JWT subject for each user. Evenly spaced
events would mostly measure how many of them share a commit and a wake-up, which depends on what else the machine is
doing. So each cell gets one delta of each of its answers in a single burst, ten times a second, and the cells take
turns.

A cell is one relay with a history or, with --cluster, one relay with its own NATS server. The CPU time is the sum over
all these processes. The map has 10,000 keys. Each round starts fresh processes for every layout, in rotating order, and
the ratios are calculated within each round. HAProxy's CPU time is shown separately. It is without TLS, and includes the
start and the end of the load.

Needs Linux, HAProxy and a release build. The defaults take about two minutes. The exit status is 1 if four cells cost
more than 1.2 times as much per event as one.

    perf/compare cells
"""

import argparse
import json
import shutil
import statistics
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness import jwt
from harness.figures import Figures, summary
from harness.servers import Server, await_ready, free_port, is_listening, nats_server, output, relay_server, running

MAP_KEYS = 10_000
RATIO_MAX = 1.2
HAPROXY_CONFIG = """\
global
    nbthread 1
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s
frontend cells
    bind 127.0.0.1:{port}
    acl names_key path_beg /k/
    http-request set-var(txn.key) path,field(3,/) if names_key
    http-request set-header aep-key %[var(txn.key)] if names_key
    http-request replace-path ^/k/[^/]*(.*) \\1 if names_key
    use_backend %[var(txn.key),map({map},cell0)]
    default_backend cell0
"""


@dataclass(frozen=True)
class Layout:
    title: str
    cells: int
    # The title of the layout that this one is compared with.
    baseline: str
    has_map: bool = True
    has_proxy: bool = False


LAYOUTS = [
    Layout("One relay without a map", 1, "One relay without a map", has_map=False),
    Layout("One cell", 1, "One relay without a map"),
    Layout("Four cells", 4, "One cell"),
    Layout("One cell behind HAProxy", 1, "One cell", has_proxy=True),
    Layout("Four cells behind HAProxy", 4, "One cell behind HAProxy", has_proxy=True),
]


@contextmanager
def haproxy(directory: Path, cell_map: Path, relays: list[Server]) -> Iterator[Server]:
    port = free_port()
    backends = [f"backend cell{index}\n    server relay 127.0.0.1:{relay.port}\n" for index, relay in enumerate(relays)]
    config = directory / "haproxy.cfg"
    config.write_text(HAPROXY_CONFIG.format(port=port, map=cell_map) + "".join(backends))

    with running(shutil.which("haproxy") or "/usr/sbin/haproxy", "-db", "-f", config) as process:
        await_ready("HAProxy", process, lambda: is_listening(port))
        yield Server(f"http://127.0.0.1:{port}", process)


def measure(layout: Layout, options: argparse.Namespace) -> Figures:
    """Return the CPU µs per event of the cells, and of the proxy if there is one."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        config = jwt.write_config(directory)
        cell_map = directory / "cells.map"
        cell_map.write_text("/ cell0\n" + "".join(f"key{key} cell{key % layout.cells}\n" for key in range(MAP_KEYS)))

        relays, stores = [], []
        for index in range(layout.cells):
            flags = ["--cores=1", f"--config={config}"]
            flags += [f"--cell=cell{index}", f"--cell-map={cell_map}"] if layout.has_map else []
            if options.cluster:
                stores.append(stack.enter_context(nats_server()))
                flags.append(f"--cluster-url={stores[-1].url}")
            else:
                flags += ["--history", f"--data-dir={directory / str(index)}"]
            relays.append(stack.enter_context(relay_server(options.binaries / "aep-relay", *flags)))

        proxy = stack.enter_context(haproxy(directory, cell_map, relays)) if layout.has_proxy else None
        proxy_before = proxy.total_cpu_ns() if proxy else 0
        report = output(
            options.binaries / "aep-load",
            "answers",
            f"--answers={options.answers * layout.cells}",
            f"--keys={','.join(f'key{index}' for index in range(layout.cells))}",
            *([f"--target={proxy.url}", "--proxy"] if proxy else [f"--target={','.join(it.url for it in relays)}"]),
            *(f"--pid={server.pid}" for server in relays + stores),
            f"--jwt-secret-file={directory / 'jwt.secret'}",
            f"--duration={options.seconds}s",
            *("--jwt-issuer=bench", "--jwt-audience=relay", "--bursts", "--warmup=500ms", "--threads=1", "--json"),
        )
        figures = json.loads(report)["figures"]
        costs = {"cells": figures["server_cpu_us_per_event"]}
        return costs | ({"proxy": (proxy.total_cpu_ns() - proxy_before) / 1000 / figures["expected"]} if proxy else {})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, default=Path("target/release"), help="directory of the built programs")
    parser.add_argument("--answers", type=int, default=100, help="running answers per cell")
    parser.add_argument("--seconds", type=int, default=3, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=5, help="how often each layout is measured")
    parser.add_argument("--cluster", action="store_true", help="give each cell a NATS server instead of a history")
    options = parser.parse_args()
    if min(options.answers, options.seconds, options.rounds) < 1:
        parser.error("--answers, --seconds and --rounds must be at least 1")

    results: dict[str, list[Figures]] = {layout.title: [] for layout in LAYOUTS}
    for number in range(options.rounds):
        first = number % len(LAYOUTS)
        for layout in LAYOUTS[first:] + LAYOUTS[:first]:
            results[layout.title].append(measure(layout, options))

    print(f"{options.answers} answers per cell. Median and range of {options.rounds} rounds\n")
    print("| Layout | CPU µs per event | Compared with | Ratio | HAProxy, CPU µs per event |")
    print("|---|---:|---|---:|---:|")
    is_met = True
    for layout in LAYOUTS:
        runs, baselines = results[layout.title], results[layout.baseline]
        ratios = [run["cells"] / baseline["cells"] for run, baseline in zip(runs, baselines, strict=True)]
        comparison = f"{layout.baseline} | {summary(ratios, 2)}" if runs is not baselines else "|"
        proxy = summary([run["proxy"] for run in runs], 1) if layout.has_proxy else ""
        print(f"| {layout.title} | {summary([run['cells'] for run in runs], 1)} | {comparison} | {proxy} |")
        is_met &= layout.cells == 1 or statistics.median(ratios) <= RATIO_MAX
    if not is_met:
        sys.exit(f"four cells cost more than {RATIO_MAX} times as much per event as one")
