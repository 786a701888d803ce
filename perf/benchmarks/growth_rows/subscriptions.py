"""The rows whose size is the number of subscriptions."""

import asyncio
import json
from collections import Counter

from benchmarks.growth_rows.sessions import RELAY_FLAGS, Event, Streams, event, ndjson, open_session, post
from benchmarks.growth_rows.trial import Trial, require
from harness import async_http
from harness.timed_websocket import TEXT, Json, WebSocket, frame

CONCURRENT_POSTS = 50
BATCHES = 40
BATCH_EVENTS = 100
# The WebSocket rows use as many connections, one after another, as this number of subscriptions needs.
WEBSOCKET_SUBSCRIPTIONS = 4000
# A filter may have this many values, and this many such filters fit in a connection's memory limit.
LARGE_FILTER_SESSIONS = 1024
LARGE_FILTERS = 69


async def subscribe_agents(trial: Trial, agents: list[tuple[str, Event]]) -> None:
    """Open the agents' sessions concurrently, because each POST waits for a commit."""
    slots = asyncio.Semaphore(CONCURRENT_POSTS)

    async def subscribe(index: int, tenant: str, subscription: Event) -> None:
        target = f"/aep/events?session_id=agent-{index}&tenant_id={tenant}"
        body = ndjson([event("session.opened", {}), event("subscription.requested", subscription)])
        async with slots:
            await async_http.post(trial.relay.port, target, trial.headers, body)

    await asyncio.gather(*(subscribe(index, *agent) for index, agent in enumerate(agents)))


def require_subscriptions(trial: Trial, count: int) -> None:
    """Check the number of subscriptions, because a POST succeeds even if its subscription is rejected."""
    target = "/aep/api/subscriptions?limit=1000"
    page = json.loads(trial.request(target))
    found = len(page["subscriptions"])
    while page.get("next"):
        page = json.loads(trial.request(f"{target}&after={page['next']}"))
        found += len(page["subscriptions"])

    require(found == count, f"the relay has {found} of {count} subscriptions")


def publish_to_first_agent(trial: Trial, agents: list[tuple[str, Event]]) -> None:
    """Measure events that only the first agent receives. Each agent is a session with a tenant and a filter."""
    trial.start_relay(*RELAY_FLAGS)
    asyncio.run(subscribe_agents(trial, agents))
    require_subscriptions(trial, len(agents))

    first_tenant, _ = agents[0]
    producer = f"session_id=producer&tenant_id={first_tenant}"
    open_session(trial, producer)
    receiver = Streams(trial, "task.submitted")
    receiver.open("agent-0", "session_id=agent-0")

    with trial.measuring(BATCHES * BATCH_EVENTS):
        for _ in range(BATCHES):
            batch = [event("task.submitted", {}, topic="jobs", target="agent-0") for _ in range(BATCH_EVENTS)]
            post(trial, producer, batch)
            receiver.take(BATCH_EVENTS)


def publish_beside_tenants(trial: Trial, others: int) -> None:
    agents = [(f"tenant-{index}", {"types": "task.submitted"}) for index in range(others + 1)]
    publish_to_first_agent(trial, agents)


def publish_beside_targets(trial: Trial, others: int) -> None:
    agents = [("shared", {"topic": "jobs", "target": f"agent-{index}"}) for index in range(others + 1)]
    publish_to_first_agent(trial, agents)


def start_with_sessions(trial: Trial, count: int) -> None:
    """Start an activity relay with `count` sessions of two events each."""
    trial.start_relay(f"--max-sessions={count}")
    envelope = {"aep": "0.1", "type": "progress.step", "time": "2026-01-01T00:00:00Z", "source": "bench", "agent": "a"}
    for seq in range(2):
        events = [envelope | {"id": f"e{index}-{seq}", "session": f"s{index}", "seq": seq} for index in range(count)]
        trial.request("/events", ndjson(events))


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
    requests: list[Json] = []
    for index in range(count):
        session = f"s{index}"
        position = {"session": session, "epoch": 0, "seq": 0}
        requests.append({"type": "subscribe", "id": session, "filter": {"session": session}, "from": [position]})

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

        require_no_subscribers(trial)

    end_large_subscriptions(trial)


def end_large_subscriptions(trial: Trial) -> None:
    """End the largest subscriptions of a WebSocket by one request, and by closing it. Only the iterations count."""
    cpu_ns = trial.cpu_ns
    client = connect(trial)
    filters = [[f"s{group}-{index}" for index in range(LARGE_FILTER_SESSIONS)] for group in range(LARGE_FILTERS)]
    requests: list[Json] = [{"type": "subscribe", "id": "large", "filter": {"session": names}} for names in filters]

    exchange(client, requests, ["subscribed"])
    with trial.measuring(0):
        exchange(client, [{"type": "unsubscribe", "id": "large"}], ["unsubscribed"])
    require_no_subscribers(trial)

    exchange(client, requests, ["subscribed"])
    with trial.measuring(0):
        client.socket.close()
    require_no_subscribers(trial)
    trial.cpu_ns = cpu_ns


def require_no_subscribers(trial: Trial) -> None:
    subscribers = json.loads(trial.request("/healthz"))["subscribers"]
    require(subscribers == 0, f"{subscribers} subscribers remain")
