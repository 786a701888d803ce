"""Measure how long `aep-relay move` takes for a key of 100,000 events, in 20 sessions and in 20,000.

Both cells are new for each row. While the key moves, `aep-load fanout` publishes to other keys of each cell, and checks
that its consumers miss nothing. A cell is one relay with a history, or one relay with its own NATS server.

Needs Linux, nats-server and a release build. The exit status is 1 if a move takes more than 15 s.

    perf/compare move
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from typing import Any

from harness import jwt
from harness.servers import ENVIRONMENT, Server, await_ready, nats_server, relay_server, running

SECONDS_MAX = 15
BATCH_EVENTS = 5000
TOKEN = jwt.sign("mover", aep={"publish": True, "read": True, "command": True, "erase": True})
STORES = [("history", "history"), ("history", "cluster"), ("cluster", "history")]


def request(cell: Server, target: str, body: bytes | None = None) -> Any:
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/x-ndjson"}
    with urllib.request.urlopen(urllib.request.Request(cell.url + target, body, headers), timeout=60) as response:
        return json.load(response)


@contextmanager
def start_cell(binaries: Path, name: str, store: str) -> Iterator[tuple[Server, Path]]:
    """Yield a relay and its map. Each cell is the default in its own map, so that it accepts the load's sessions."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aep-move-")))
        cell_map = directory / "cells.map"
        cell_map.write_text(f"/ {name}\nacme west\n")
        flags: list[object] = ["--cell", name, "--cell-map", cell_map, "--config", jwt.write_config(directory)]
        if store == "history":
            flags += ["--history", "--history-age=1d", "--data-dir", directory / "data"]
        else:
            flags += ["--cluster-url", stack.enter_context(nats_server()).url, "--cluster-bytes=1GiB"]
        yield stack.enter_context(relay_server(binaries / "aep-relay", *flags)), cell_map


def publish_key(cell: Server, events: int, sessions: int) -> None:
    """Publish events of about 400 bytes, to each session in turn."""
    common = {"aep": "0.1", "type": "progress.status", "time": "2026-03-01T12:00:00Z", "source": "urn:bench",
              "agent": "bench", "data": {"text": "x" * 200}}
    for first in range(0, events, BATCH_EVENTS):
        lines = (json.dumps(common | {"id": f"e{at}", "session": f"acme/{at % sessions}", "seq": at // sessions})
                 for at in range(first, min(first + BATCH_EVENTS, events)))
        request(cell, "/events", "\n".join(lines).encode())


def mark_key(cell: Server, cell_map: Path) -> None:
    cell_map.write_text(cell_map.read_text().replace("acme west", "acme west moving-to east by jwt:mover"))
    cell.process.send_signal(signal.SIGHUP)
    await_ready("the marked cell", cell.process, lambda: "moving_to" in request(cell, "/cells?key=acme"))


def measure(options: argparse.Namespace, stores: tuple[str, str], sessions: int) -> tuple[float, float]:
    """Return the command's seconds, and its peak memory in MiB."""
    environment = ENVIRONMENT | {"AEP_TOKEN": TOKEN}
    with ExitStack() as stack:
        cells = [stack.enter_context(start_cell(options.binaries, name, store))
                 for name, store in zip(["west", "east"], stores, strict=True)]
        west, east = (cell for cell, _ in cells)
        publish_key(west, options.events, sessions)
        for cell, cell_map in cells:
            mark_key(cell, cell_map)

        load = [options.binaries / "aep-load", "fanout", "--consumers=10", "--publish=ws", f"--rate={options.rate}",
                f"--duration={SECONDS_MAX + 2}s"]
        loads = [stack.enter_context(running(*load, "--target", cell.url, env=environment, stderr=subprocess.STDOUT))
                 for cell in [west, east] if options.rate]
        time.sleep(2 if loads else 0)

        began = time.monotonic()
        command = [options.binaries / "aep-relay", "move", "acme", "--from", west.url, "--to", east.url]
        mover = stack.enter_context(running(*command, env=environment))
        peak_mib = 0.0
        while not os.waitid(os.P_PID, mover.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            try:
                peak_mib = Server("", mover).memory_mib("VmHWM")
            except IndexError:
                break  # The process has just ended.
            time.sleep(0.02)
        seconds = time.monotonic() - began

        for process in [mover, *loads]:
            printed = process.communicate()[0]
            if process.returncode:
                sys.exit(f"{printed}the move or the load beside it has failed")
        return seconds, peak_mib


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, default="target/release", help="directory with aep-relay and aep-load")
    parser.add_argument("--events", type=int, default=100_000, help="events of the key")
    parser.add_argument("--sessions", type=int, nargs="+", default=[20, 20_000], help="sessions of the key, by row")
    parser.add_argument("--rate", type=int, default=2000, help="other events per second in each cell; 0 for none")
    options = parser.parse_args()

    slowest = 0.0
    print("| From | To | Sessions | Seconds | The command's MiB |\n|---|---|---:|---:|---:|")
    for stores, sessions in product(STORES, options.sessions):
        seconds, peak_mib = measure(options, stores, sessions)
        slowest = max(slowest, seconds)
        print(f"| {stores[0]} | {stores[1]} | {sessions:,} | {seconds:.1f} | {peak_mib:.0f} |", flush=True)
    return int(slowest > SECONDS_MAX)
