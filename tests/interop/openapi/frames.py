"""Exchanges every type of WebSocket frame with the relay, and validates each frame against the description."""

import json
import socket
import uuid
from contextlib import ExitStack
from urllib.parse import urlsplit

from jsonschema import Draft202012Validator
from listeners import ADMIN, LOOSE_ATTRIBUTES, MAIN, TIMEOUT_S, activity_event, bearer
from websockets.sync.client import connect

DOCUMENT = MAIN.description()
SCHEMAS = DOCUMENT["components"]["schemas"]


def validator(reference):
    schema = {**reference, "components": DOCUMENT["components"]}
    return Draft202012Validator(schema, format_checker=Draft202012Validator.FORMAT_CHECKER)


def schema_name(reference):
    return reference["$ref"].rsplit("/", 1)[1]


class FrameDirection:
    """The frames that one side of one WebSocket route may send."""

    def __init__(self, path, sender):
        union = DOCUMENT["paths"][path]["get"]["x-websocket-frames"][sender]
        self.validators = {schema_name(choice): validator(choice) for choice in SCHEMAS[schema_name(union)]["oneOf"]}
        self.unseen = set(self.validators)

    def check(self, frame):
        """Returns the name of the one schema that the frame matches."""
        names = [name for name, schema in self.validators.items() if schema.is_valid(frame)]
        assert len(names) == 1, f"{frame} matches {names}"
        undescribed = frame.keys() - SCHEMAS[names[0]]["properties"].keys()
        assert not undescribed, f"{names[0]} lacks {undescribed}"
        self.unseen.discard(names[0])
        return names[0]


DIRECTIONS = {
    (path, sender): FrameDirection(path, sender)
    for path in ("/socket", "/devices/socket")
    for sender in ("client", "relay")
}
OPEN_SOCKETS = ExitStack()


class Client:
    """A WebSocket that validates what it sends and receives."""

    def __init__(self, path, token):
        self.path = path
        url = urlsplit(MAIN.url)
        # A small receive buffer makes this client a slow consumer as soon as it stops reading.
        tcp = socket.socket()
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        tcp.connect((url.hostname, url.port))
        options = {"additional_headers": bearer(token), "max_queue": 1, "compression": None, "close_timeout": 0.1}
        self.socket = OPEN_SOCKETS.enter_context(connect(f"ws://{url.netloc}{path}", sock=tcp, **options))

    def send(self, frame):
        DIRECTIONS[self.path, "client"].check(frame)
        self.socket.send(json.dumps(frame))

    def expect(self, name):
        """Reads up to the next frame that matches the named schema, and returns that frame."""
        while True:
            frame = json.loads(self.socket.recv(TIMEOUT_S))
            if DIRECTIONS[self.path, "relay"].check(frame) == name:
                return frame

    def ask(self, frame, reply):
        self.send(frame)
        return self.expect(reply)


def activity_client(**hello):
    client = Client("/socket", MAIN.token)
    client.ask({"type": "hello", "versions": ["0.1"], **hello}, "RelayHelloFrame")
    return client


def exchange_activity_frames():
    capabilities = {"control": {"accepts": ["control.cancel"]}, "emits": ["run.started"]}
    agent = activity_client(role="both", identity={"agent": "coder", "instance": "1"}, capabilities=capabilities)
    agent.send(activity_event("s1", 7))
    agent.ask({"type": "ping", "t": 1}, "PongFrame")
    assert agent.ask({"type": "roster", "id": "r"}, "RosterFrame")["entries"]
    agent.ask({"type": "subscribe", "id": 1, "cursor": "not a cursor"}, "ErrorFrame")
    agent.ask({"type": "subscribe", "id": 2, "from": [{"session": "s1", "seq": 3}]}, "ReplayExhaustedFrame")
    agent.expect("DeliveredEvent")
    MAIN.request("POST", "/events", activity_event("s1", 8, **LOOSE_ATTRIBUTES))
    assert agent.expect("DeliveredEvent")["seq"] == 8
    agent.ask({"type": "unsubscribe", "id": 2}, "UnsubscribedFrame")
    Client("/socket", MAIN.token).ask({"type": "hello", "versions": ["9.9"]}, "ErrorFrame")

    cursor = MAIN.request("GET", "/history")["cursor"]
    MAIN.request("POST", "/events", activity_event("erased", 1))
    MAIN.request("DELETE", "/history?session=erased")
    agent.ask({"type": "subscribe", "id": 3, "cursor": cursor, "filter": {"type": "run.*"}}, "GapFrame")
    agent.expect("CursorFrame")
    agent.ask({"type": "unsubscribe", "id": 3}, "UnsubscribedFrame")

    join = {"type": "subscribe", "id": 4, "cursor": "last-1", "prefix": "s", "filter": {"session": "s1"}}
    assert agent.ask(join, "DeliveredEvent")["seq"] == 8
    agent.ask({"type": "unsubscribe", "id": 4}, "UnsubscribedFrame")


def cause_dropped_and_closing_frames():
    consumer = activity_client(role="consumer")
    consumer.ask({"type": "subscribe", "id": "slow", "capture": "full"}, "SubscribedFrame")
    for seq in range(60):
        MAIN.request("POST", "/events", activity_event("large", seq, data={"text": "x" * 200_000}))
    consumer.expect("DroppedFrame")
    ADMIN.request("POST", "/disconnect", {"kind": "websocket"})
    assert consumer.expect("ClosingFrame")["delivered"]


def device_event(event_type, **payload):
    return {"type": "event", "eventType": event_type, "payload": payload}


def exchange_device_frames():
    ADMIN.request("POST", "/accounts", {"name": "ann"})
    token = ADMIN.request("POST", "/accounts/ann/tokens", {})["secret"]
    desktop_id, phone_id = str(uuid.uuid4()), str(uuid.uuid4())
    for device, kind in ((desktop_id, "desktop"), (phone_id, "mobile")):
        MAIN.request("POST", "/api/devices", {"id": device, "type": kind, "name": kind}, token)
    register = {"type": "register", "relayProtocolVersion": "1.0"}
    as_phone = {**register, "deviceId": phone_id, "clientType": "mobile", "targetDesktopDeviceId": desktop_id}
    call = {"type": "rpc.request", "id": 1, "method": "list", "params": {}}

    resume_token = Client("/devices/socket", token).ask(as_phone, "RegisteredFrame")["resumeToken"]
    phone = Client("/devices/socket", token)
    phone.ask({**as_phone, "resumeToken": resume_token}, "ResumedFrame")
    phone.ask({"type": "heartbeat"}, "DevicePongFrame")
    assert "error" in phone.ask(call, "RpcResponseFrame"), "the desktop is offline"
    # A device must register within ten seconds of connecting.
    desktop = Client("/devices/socket", token)
    desktop.ask({**register, "deviceId": desktop_id, "clientType": "desktop"}, "RegisteredFrame")
    phone.expect("DeviceStatusFrame")
    desktop.ask(call, "DeviceErrorFrame")

    phone.send(call)
    route = desktop.expect("RpcRequestFrame")["route"]
    desktop.send({"type": "rpc.response", "id": 1, "final": True, "result": {}, "route": route})
    phone.expect("RpcResponseFrame")

    phone.send(device_event("chat:timeline-interest", appSessionId="s1", active=True))
    generation = desktop.expect("InterestUpdatedFrame")["payload"]["authorizationGeneration"]
    update = {"appSessionId": "s1", "threadId": None, "settlementEpoch": 0, "revision": 1, "snapshot": {}}
    for event, received in (
        (device_event("chat:timeline-updated", authorizationGeneration=generation, **update), "PhoneUpdateFrame"),
        (device_event("device-visibility-updated", visible=True), "VisibilityFrame"),
        (device_event("project-directory-updated", projectDirectory="/work"), "ProjectDirectoryFrame"),
        (device_event("agent-notification-requested", sessionId="s1", title="Done", body=""), "NotificationFrame"),
        (device_event("theme-changed", theme="dark"), "CustomEventFrame"),
    ):
        desktop.send(event)
        phone.expect(received)
    MAIN.request("DELETE", f"/api/devices/{desktop_id}", token=token)
    phone.expect("DeviceUnlinkedFrame")


with OPEN_SOCKETS:
    exchange_activity_frames()
    exchange_device_frames()
    cause_dropped_and_closing_frames()
for (path, sender), direction in DIRECTIONS.items():
    assert not direction.unseen, f"the {sender} of {path} sent no {direction.unseen}"
