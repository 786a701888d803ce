"""Measure a quiet session's latency while aep-load loads the same server. perf/compare runs this script.

About 20 times a second, an agent sends an event to its watcher, or the watcher sends a command to the agent.
Messages are sent at random intervals, whether or not the earlier ones have arrived. A latency ends at the kernel's
receive timestamp, so it excludes the time that this script then waits for the CPU, which it shares with aep-load.
"""

import argparse
import json
import random
import select
import statistics
import sys
import time
from collections import deque
from collections.abc import Callable
from urllib.parse import quote

from harness.timed_websocket import TIMEOUT_S, Json, WebSocket

SESSION = "quiet"
EVENT_TYPE = "tool.output"
INTERVAL_S = (0.025, 0.075)
# The share of aep-load's measurement that is skipped at each end, so that every sample is taken under full load.
MARGIN = 0.1


def envelope(kind: str, number: int) -> Json:
    return {
        "aep": "0.1",
        "id": f"{kind}-{number}",
        "type": kind,
        "time": "2026-01-01T00:00:00Z",
        "source": "aep://benchmark/quiet",
        "agent": "quiet",
        "session": SESSION,
    }


def event(number: int) -> Json:
    return envelope(EVENT_TYPE, number) | {"seq": number}


def command(number: int) -> Json:
    return envelope("control.cancel", number)


def connect_to_relay(url: str, role: str) -> WebSocket:
    connection = WebSocket(url, "/socket")
    connection.send({"type": "hello", "versions": ["0.1"], "role": role})
    connection.expect("hello")
    return connection


def connect_agent(url: str, kind: str) -> WebSocket:
    return WebSocket(url, "/publish") if kind == "bare" else connect_to_relay(url, "emitter")


def connect_watcher(url: str, kind: str, event_filter: Json) -> WebSocket:
    if kind == "bare":
        return WebSocket(url, f"/socket?filter={quote(json.dumps(event_filter))}")
    connection = connect_to_relay(url, "consumer")
    connection.send({"type": "subscribe", "id": "watcher", "filter": event_filter})
    connection.expect("subscribed")
    return connection


def wait_for_load(url: str, kind: str) -> None:
    """Wait for aep-load's first event, which it publishes after all its consumers have connected."""
    watcher = connect_watcher(url, kind, {})
    with watcher.socket:
        watcher.expect(EVENT_TYPE)


def sample(sender: WebSocket, receiver: WebSocket, build: Callable[[int], Json], duration: float) -> list[float]:
    """Send messages for `duration` seconds, and return their latencies in microseconds. All must arrive, in order."""
    latencies = []
    in_flight: deque[tuple[str, int]] = deque()
    due = time.monotonic()
    end = due + duration
    number = 1
    while due < end or in_flight:
        timeout = max(0, due - time.monotonic()) if due < end else TIMEOUT_S
        readable, _, _ = select.select([receiver.socket, sender.socket], [], [], timeout)
        if receiver.socket in readable:
            if (message := receiver.receive()) is None:
                continue
            if not in_flight or message.get("id") != in_flight[0][0]:
                raise ConnectionError(f"received an unexpected message: {message}")
            if receiver.received_at is None:
                raise OSError("the kernel gave no receive timestamp")
            _, sent_at = in_flight.popleft()
            latencies.append((receiver.received_at - sent_at) / 1000)
        elif readable:
            if refusal := sender.receive():
                raise ConnectionError(f"the server refused a message: {refusal}")
        elif due < end:
            number += 1
            message = build(number)
            in_flight.append((message["id"], sender.send(message)))
            due += random.uniform(*INTERVAL_S)
        else:
            raise TimeoutError(f"{len(in_flight)} messages did not arrive within {TIMEOUT_S} s")
    return latencies


def measure(options: argparse.Namespace) -> list[float]:
    """Return the latencies during aep-load's measurement."""
    agent = connect_agent(options.target, options.kind)
    event_filter: Json = {"session": [SESSION], "type": EVENT_TYPE}
    # Only the last watcher reads. The others' few events fit into their sockets.
    watchers = [connect_watcher(options.target, options.kind, event_filter) for _ in range(options.watchers)]
    watcher = watchers[-1]
    # The first event claims the session, so that the agent receives its commands.
    agent.send(event(1))
    watcher.expect(EVENT_TYPE)
    wait_for_load(options.target, options.kind)
    time.sleep(options.warmup + MARGIN * options.duration)
    duration = (1 - 2 * MARGIN) * options.duration
    if options.messages == "commands":
        return sample(watcher, agent, command, duration)
    return sample(agent, watcher, event, duration)


def seconds(text: str) -> float:
    """Parse a time such as 500ms, 2s or 1m."""
    for unit, factor in (("ms", 0.001), ("s", 1), ("m", 60)):
        if text.endswith(unit):
            return float(text.removesuffix(unit)) * factor
    raise ValueError(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("messages", choices=["events", "commands"], help="what to send; commands need AEP_TOKEN")
    parser.add_argument("--target", required=True, help="the server's http URL")
    parser.add_argument("--kind", choices=["aep", "bare"], default="aep", help="aep-load's --kind")
    parser.add_argument("--watchers", type=int, default=1, help="the number of the session's watchers")
    parser.add_argument("--warmup", type=seconds, required=True, help="aep-load's --warmup")
    parser.add_argument("--duration", type=seconds, required=True, help="aep-load's --duration")
    try:
        latencies = measure(parser.parse_args())
    except OSError as error:
        sys.exit(str(error))
    figures = {
        "quiet_p50_us": statistics.median(latencies),
        "quiet_max_us": max(latencies),
        "quiet_samples": len(latencies),
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
