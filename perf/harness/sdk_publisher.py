"""Measure the rate of the Python SDK's `http_sink` while aep-load runs. perf/compare runs this script.

The sink opens a connection for each event, and waits for the response.
"""

import argparse
import json
import sys
import time

from aep_sdk.emit import Emitter, http_sink

from harness.quiet import EVENT_TYPE, MARGIN, seconds, wait_for_load


def events_per_second(options: argparse.Namespace) -> float:
    post = http_sink(options.target, on_error=lambda error: sys.exit(f"a POST failed: {error}"))
    session = Emitter("sdk", "benchmark", post, epoch=1).session("sdk")
    wait_for_load(options.target, options.kind)
    time.sleep(options.warmup + MARGIN * options.duration)

    count = 0
    start = time.monotonic()
    while (elapsed := time.monotonic() - start) < (1 - 2 * MARGIN) * options.duration:
        session.emit(EVENT_TYPE, {"number": count})
        count += 1

    return count / elapsed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", required=True, help="the relay's http URL")
    parser.add_argument("--kind", choices=["aep"], default="aep", help="aep-load's --kind")
    parser.add_argument("--warmup", type=seconds, required=True, help="aep-load's --warmup")
    parser.add_argument("--duration", type=seconds, required=True, help="aep-load's --duration")
    print(json.dumps({"sdk_events_per_s": events_per_second(parser.parse_args())}))


if __name__ == "__main__":
    main()
