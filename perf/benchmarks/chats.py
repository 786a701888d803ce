"""Measure each feature of the chat library at a small size N, and at ten times that.

A stored turn has a user message of 100 characters and an answer of 1,410. A mock model answers at once. The relay has
one core and a history. Each feature runs in a new Node.js process, which takes the mean of five steps after three to
warm up. The CPU time is that of the whole process, including its garbage collector and its compiler.

A tab is the AI SDK's `Chat` with `RelayChatTransport`, in Node.js and without rendering. Another process answers it.
"The SDK's part" is the same `Chat` with a transport that returns the chunks from memory. The bytes are those of HTTP
responses.

The watch page is the relay's own, in Chromium. Its figures are the CPU time of the page's main thread in one step.

Needs Linux, Chromium, Node.js 22.7 or later, `npm ci` in src/web/library, and a release build.

    perf/compare chats target/release/aep-relay
    perf/compare chats target/release/aep-relay --only 'a turn' --libraries ../old/src/web/library src/web/library
"""

import argparse
import json
import statistics
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from itertools import pairwise
from pathlib import Path
from typing import Any

from harness.browser import TIMEOUT, Browser, chromium
from harness.figures import summary
from harness.servers import ENVIRONMENT, Server, relay_server

SCRIPT = Path(__file__).with_suffix(".mjs")
LIBRARY = Path(__file__).resolve().parents[2] / "src/web/library"
# Debian's Node.js may be too old, so the one that CI installs comes first.
CI_NODE = Path(__file__).resolve().parents[2] / "target/ci/node22/bin/node"
WITH_TOKEN = ENVIRONMENT | {"AEP_TOKEN": "the-token-of-the-chats-benchmark"}
HEADINGS = ["Feature", "N", "CPU ms at N", "At 10 N", "Ratio", "Relay's CPU ms at 10 N", "kB read at 10 N"]
WATCHED_TURNS = 200
WATCH_STEPS = ["opening N turns", "a turn", "showing all earlier messages", "a turn with N turns shown"]


def stored_relay(binary: Path, directory: str) -> AbstractContextManager[Server]:
    return relay_server(binary, "--cores=1", "--history", f"--data-dir={directory}", env=WITH_TOKEN)


def run_script(node: Path, *arguments: object) -> str:
    command = [str(part) for part in (node, "--no-warnings", SCRIPT, *arguments)]
    return subprocess.run(command, env=WITH_TOKEN, stdout=subprocess.PIPE, text=True, check=True).stdout


def measure(options: argparse.Namespace, library: Path, feature: str) -> Any:
    with tempfile.TemporaryDirectory() as directory, stored_relay(options.binary.resolve(), directory) as relay:
        return json.loads(run_script(options.node, library.resolve(), relay.url, relay.pid, feature))


def watch(node: Path, browser: Browser, relay: Server, turns: int) -> list[float]:
    """Return the milliseconds of each of `WATCH_STEPS`."""
    target = browser.call("Target.createTarget", url="about:blank")["targetId"]
    page = browser.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
    browser.call("Performance.enable", page, timeDomain="threadTicks")
    totals = [0.0]

    def end_step(condition: str) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not browser.call("Runtime.evaluate", page, expression=condition).get("result", {}).get("value"):
            if time.monotonic() > deadline:
                raise SystemExit(f"the watch page has not reached {condition}")
            time.sleep(0.1)
        time.sleep(0.3)
        metrics = browser.call("Performance.getMetrics", page)["metrics"]
        totals.append(1000 * next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration"))

    def add_turn() -> None:
        last_row = "document.querySelector('#passages > .agent:last-child')"
        browser.call("Runtime.evaluate", page, expression=f"void (window.previous = {last_row})")
        run_script(node, LIBRARY, relay.url, relay.pid, "turn", name)
        end_step(f"![null, window.previous].includes({last_row})")

    name = run_script(node, LIBRARY, relay.url, relay.pid, "store", turns).strip()
    browser.call("Page.navigate", page, url=f"{relay.url}/#token={WITH_TOKEN['AEP_TOKEN']}&session={name}")
    end_step("!!document.querySelector('#passages > .agent')")
    add_turn()
    end_step("((button) => button.hidden || void button.click())(document.getElementById('earlier'))")
    add_turn()
    browser.call("Target.closeTarget", targetId=target)
    return [after - before for before, after in pairwise(totals)]


def print_row(name: str, size: int, small: Sequence[float], large: Sequence[float], others: str = " | ") -> None:
    ratio = statistics.median(large) / statistics.median(small)
    times = f"{summary(list(small), 0)} | {summary(list(large), 0)}"
    print(f"| {name} | {size:,} | {times} | {ratio:.1f} | {others} |", flush=True)


def print_feature(options: argparse.Namespace, feature: str) -> None:
    rounds = [[measure(options, library, feature) for library in options.libraries] for _ in range(options.rounds)]
    for library, results in zip(options.libraries, zip(*rounds, strict=True), strict=True):
        name = f"{feature} ({library})" if len(options.libraries) > 1 else feature
        large, relay, kilobytes = zip(*(result["large"] for result in results), strict=True)
        others = f"{statistics.median(relay):.1f} | {statistics.median(kilobytes):,.0f}"
        print_row(name, results[0]["size"], [result["small"][0] for result in results], large, others)


def print_watch_page(options: argparse.Namespace) -> None:
    small, large = [], []
    with tempfile.TemporaryDirectory() as directory, stored_relay(options.binary.resolve(), directory) as relay:
        for _ in range(options.rounds):
            with chromium() as browser:
                small.append(watch(options.node, browser, relay, WATCHED_TURNS))
                large.append(watch(options.node, browser, relay, 10 * WATCHED_TURNS))
    for index, step in enumerate(WATCH_STEPS):
        print_row(f"Watch page: {step}", WATCHED_TURNS, [one[index] for one in small], [one[index] for one in large])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path, help="the relay")
    parser.add_argument("--libraries", type=Path, nargs="+", default=[LIBRARY], help="library folders to compare")
    parser.add_argument("--only", nargs="+", default=[""], help="select features by a part of their names")
    parser.add_argument("--rounds", type=int, default=3, help="how often each feature is measured")
    parser.add_argument("--node", default=CI_NODE if CI_NODE.exists() else "node", help="the Node.js program")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")

    print(f"Median and range\n\n| {' | '.join(HEADINGS)} |\n|---|{'---:|' * (len(HEADINGS) - 1)}")
    for feature in run_script(options.node).splitlines():
        if any(text in feature for text in options.only):
            print_feature(options, feature)
    if any(text in "Watch page" for text in options.only):
        print_watch_page(options)
