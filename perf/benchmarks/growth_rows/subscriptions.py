"""The rows whose size is the number of subscriptions."""

import json
from collections import Counter
from collections.abc import Callable

from benchmarks.growth_rows.sessions import RELAY_FLAGS, Event, Streams, event, open_session, post, require_subscriptions
from benchmarks.growth_rows.trial import Trial, require
from harness.timed_websocket import TEXT, Json, WebSocket, frame

BATCHES = 40
BATCH_EVENTS = 100
# The WebSocket rows use as many connections, one after another, as this number of subscriptions needs.
WEBSOCKET_SUBSCRIPTIONS = 4000


def publish_to_one_agent(trial: Trial, others: int, tenant: Callable[[int], str], wanted: Callable[[int], Event]) -> None:
    """Measure events for agent 0. Each agent has a session in its `tenant`, and subscribes to what is `wanted`."""
    trial.start_relay(*RELAY_FLAGS)
    for agent in range(others + 1):
        open_session(trial, f"session_id=agent-{agent}&tenant_id={tenant(agent)}", wanted(agent))
    require_subscriptions(trial, others + 1)

    producer = f"session_id=producer&tenant_id={tenant(0)}"
    open_session(trial, producer)
    receiver = Streams(trial, "task.submitted")
    receiver.open("agent-0", "session_id=agent-0")

    with trial.measuring(BATCHES * BATCH_EVENTS):
        for _ in range(BATCHES):
            batch = [event("task.submitted", {}, topic="jobs", target="agent-0") for _ in range(BATCH_EVENTS)]
            post(trial, producer, batch)
            receiver.take(BATCH_EVENTS)


def publish_beside_tenants(trial: Trial, others: int) -> None:
    publish_to_one_agent(trial, others, lambda agent: f"tenant-{agent}", lambda _: {"types": "task.submitted"})


def publish_beside_targets(trial: Trial, others: int) -> None:
    publish_to_one_agent(trial, others, lambda _: "shared", lambda agent: {"topic": "jobs", "target": f"agent-{agent}"})


def start_with_sessions(trial: Trial, count: int) -> None:
    """Start an activity relay with `count` sessions of two events each."""
    trial.start_relay(f"--max-sessions={count}")
    envelope = {"aep": "0.1", "type": "progress.step", "time": "2026-01-01T00:00:00Z", "source": "bench", "agent": "a"}
    for seq in range(2):
        events = [envelope | {"id": f"e{index}-{seq}", "session": f"s{index}", "seq": seq} for index in range(count)]
        trial.request("/events", "\n".join(map(json.dumps, events)))


def connect(trial: Trial) -> WebSocket:
    client = WebSocket(trial.relay.url, "/socket")
    trial.stack.enter_context(client.socket)
    client.send({"type": "hello", "versions": ["0.1"], "role": "consumer"})
    client.expect("hello")
    return client


def exchange(client: WebSocket, requests: list[Json], reply_types: list[str]) -> None:
    """Send all requests at once, and check that each gets one reply of each type."""
    client.socket.sendall(b"".join(frame(TEXT, json.dumps(request).encode()) for request in requests))

    missing = Counter(reply_types * len(requests))
    while missing.total():
        if reply := client.receive():
            require(missing[reply["type"]], f"unexpected reply: {reply}")
            missing[reply["type"]] -= 1


def subscribe_to_sessions(client: WebSocket, count: int) -> None:
    """Subscribe to each session separately, with a replay of its second event."""
    names = [f"s{index}" for index in range(count)]
    requests: list[Json] = [
        {"type": "subscribe", "id": name, "filter": {"session": name}, "from": [{"session": name, "epoch": 0, "seq": 0}]}
        for name in names
    ]
    exchange(client, requests, ["subscribed", "progress.step"])


def replay(trial: Trial, count: int) -> None:
    start_with_sessions(trial, count)
    for _ in range(WEBSOCKET_SUBSCRIPTIONS // count):
        client = connect(trial)
        with trial.measuring(count):
            subscribe_to_sessions(client, count)
        client.socket.close()


def unsubscribe(trial: Trial, count: int) -> None:
    start_with_sessions(trial, count)
    for _ in range(WEBSOCKET_SUBSCRIPTIONS // count):
        client = connect(trial)
        subscribe_to_sessions(client, count)
        with trial.measuring(count):
            exchange(client, [{"type": "unsubscribe", "id": f"s{index}"} for index in range(count)], ["unsubscribed"])

        subscribers = json.loads(trial.request("/healthz"))["subscribers"]
        require(subscribers == 0, f"{subscribers} subscribers remain")
