"""The soak's clients of the session transport, the device relay and the admin listener."""

import json
import random
import uuid

from soak.client import Client, Json, expect, receive_type, target
from soak.load import Load

# Enough tasks per worker to fill the session logs and the database cache in the first quarter of a 20-minute run.
TASKS = 60
CALLS = 5
# The share of workers and devices that vanish instead of closing their connections.
VANISHING_SHARE = 0.25


def session_event(source: str, kind: str, payload: Json) -> Json:
    envelope = {"aep_version": "0.1", "id": str(uuid.uuid4()), "type": kind, "source": source}
    return {**envelope, "created_at": "2026-01-01T00:00:00Z", "payload": payload}


async def tracked_tasks(load: Load) -> None:
    """Delivers tasks to a new worker, which acknowledges them and then leaves or vanishes."""
    session = load.name("worker")
    source, path = f"agent:{session}", target("/aep/events", session_id=session)
    vanishes = random.random() < VANISHING_SHARE
    worker = await load.temporary(load.client) if vanishes else load.client

    async def post(events: list[Json]) -> None:
        outcome = json.loads(await load.client.call("POST", path, 202, events))
        expect(outcome["errors"], [], "the errors of a post to the session transport")

    def tasks() -> list[Json]:
        return [session_event(source, "task.submitted", {"do": random.randbytes(500).hex()}) for _ in range(TASKS)]

    subscription = {"types": "task.*", "source": source, "delivery_mode": "at_least_once"}
    await post(
        [session_event(source, "session.opened", {}), session_event(source, "subscription.requested", subscription)]
    )
    async with worker.stream(path, random.random() < 0.5) as stream:
        await post(sent := tasks())
        for task in sent:
            expect((await receive_type(stream, "task.submitted"))["id"], task["id"], "the next task")
        await post(
            [session_event(source, "event.acknowledged", {"acknowledged_event_id": task["id"]}) for task in sent]
        )
        load.counts["acknowledged tasks"] += TASKS
        if vanishes:
            await load.vanish(worker)
    await post(tasks() if vanishes else [session_event(source, "session.closed", {})])


async def add_device(user: Client, kind: str) -> Json:
    """Adds a device to the account, and returns its `register` frame."""
    device = str(uuid.uuid4())
    await user.call("POST", "/api/devices", 201, {"id": device, "type": kind, "name": kind})
    return {"type": "register", "deviceId": device, "relayProtocolVersion": "1.0", "clientType": kind}


async def device_pair(load: Load) -> None:
    """Connects the desktop and the phone of a new account. They exchange calls and an update, then leave or vanish."""
    account = load.name("account")
    await load.admin.call("POST", "/accounts", 201, {"name": account})
    issued = json.loads(await load.admin.call("POST", f"/accounts/{account}/tokens", 201, {}))
    user = load.client.with_token(issued["secret"])
    vanishes = random.random() < VANISHING_SHARE
    user = await load.temporary(user) if vanishes else user
    register_desktop, register_phone = await add_device(user, "desktop"), await add_device(user, "mobile")
    async with user.websocket("/devices/socket", False) as desktop, user.websocket("/devices/socket", False) as phone:
        await desktop.exchange(register_desktop, "registered")
        await phone.exchange(register_phone | {"targetDesktopDeviceId": register_desktop["deviceId"]}, "registered")
        for call in range(CALLS):
            await phone.send({"type": "rpc.request", "id": call, "method": "echo", "params": {}})
            request = await receive_type(desktop, "rpc.request")
            await desktop.send({"type": "rpc.response", "id": request["id"], "result": account})
            expect((await receive_type(phone, "rpc.response")).get("result"), account, "the result of a call")
            load.counts["device calls"] += 1
        interest = {"appSessionId": account, "active": True}
        await phone.send({"type": "event", "eventType": "chat:timeline-interest", "payload": interest})
        lease = (await receive_type(desktop, "chat:timeline-interest-updated"))["payload"]
        snapshot = {"text": random.randbytes(20_000).hex()}
        update = {"appSessionId": account, "threadId": None, "settlementEpoch": 0, "revision": 1, "snapshot": snapshot}
        update["authorizationGeneration"] = lease["authorizationGeneration"]
        await desktop.send({"type": "event", "eventType": "chat:timeline-updated", "payload": update})
        expect((await receive_type(phone, "chat:timeline-updated"))["payload"]["snapshot"], snapshot, "an update")
        load.counts["device updates"] += 1
        if vanishes:
            await load.vanish(user)
    if not vanishes:
        await load.admin.call("DELETE", f"/accounts/{account}", 204)


async def operator(load: Load) -> None:
    """Requests what the admin page shows."""
    for path in ("/state", "/metrics", "/connections?sort=queue", "/sessions", "/slow"):
        await load.admin.call("GET", path, 200)
        load.counts["admin requests"] += 1
    async with load.admin.stream("/live", False) as statistics:
        await statistics.chunk()
