"""Starts either relay and talks to it over HTTP, SSE and WebSocket."""

import http.client
import json
import os
import pathlib
import socket
import struct
import subprocess
import time
import urllib.parse

ROOT = pathlib.Path(__file__).resolve().parents[2]
SDK = ROOT / "target/reference"
REFERENCE = ["node", str(SDK / "tests/fixtures/relay/server.cjs")]
TOKEN = "sesame%"
TIMEOUT = 20
ABSENT = ...


def without_absent(members):
    return {name: value for name, value in members.items() if value is not ABSENT}


def event(name, number=0, /, **changes):
    members = {"aep": "0.1", "id": f"e{number}", "type": "run.started", "time": "2026-01-01T00:00:00Z",
               "source": "aep://host/agent/a", "agent": "a", "session": name, "seq": number}
    return without_absent(members | changes)


def command(name, /, **changes):
    return event(name, **{"id": "c1", "type": "control.cancel", "seq": ABSENT} | changes)


def encode(value):
    return value if isinstance(value, bytes) else json.dumps(value).encode()


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timeout while waiting until {what}"
        time.sleep(0.005)


class Server:
    def __init__(self, program, settings):
        # The reference cannot report a port chosen by the system. Outgoing connections do not use this address.
        self.host = "127.0.0.2"
        with socket.create_server((self.host, 0)) as probe:
            self.port = probe.getsockname()[1]
        environment = {"PATH": os.environ["PATH"], "AEP_HOST": self.host, "AEP_PORT": str(self.port),
                       "AEP_TOKEN": TOKEN} | settings
        self.process = subprocess.Popen(program, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.clients = []
        assert self.process.stdout.readline(), f"{program} did not start"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.communicate()

    def disconnect_all(self):
        while self.clients:
            self.clients.pop().close()

    def begin(self, method, target, body=None, headers=None):
        connection = http.client.HTTPConnection(self.host, self.port, timeout=TIMEOUT)
        self.clients.append(connection)
        defaults = {"authorization": f"Bearer {TOKEN}", "aep-version": "0.1", "content-type": "application/json"}
        connection.request(method, target, body, without_absent(defaults | (headers or {})))
        return connection

    def request(self, method, target, body=None, headers=None):
        connection = self.begin(method, target, body, headers)
        response = connection.getresponse()
        seen = {"status": response.status}
        for name, value in response.getheaders():
            if name.lower().startswith(("access-control", "content-type", "cache-control")):
                seen[name.lower()] = dict.fromkeys(value.split(";")[0].split(", "), True)
        if "text/event-stream" in seen.get("content-type", {}):
            seen["stream"] = by_session(sse_messages(response))
        elif "application/json" in seen.get("content-type", {}):
            seen["body"] = json.loads(response.read())
        connection.close()
        return seen

    def post(self, body, headers=None):
        return self.request("POST", "/events", encode(body), headers)

    def post_lines(self, *lines):
        return self.post(b"\n".join(map(encode, lines)), {"content-type": "application/x-ndjson"})

    def replay(self, query, headers=None):
        return self.request("GET", stream_target({"live": "0"} | query), headers=headers)

    def count(self, name):
        return self.request("GET", "/healthz")["body"][name]

    def stream(self, query):
        """Opens a live stream. The reference sends no response before the first event, so it is not read here."""
        before = self.count("subscribers")
        connection = self.begin("GET", stream_target(query))
        wait_until("the stream is open", lambda: self.count("subscribers") > before)
        return connection

    def greeted(self, **changes):
        client = WebSocket(self)
        client.send(without_absent({"type": "hello", "versions": ["0.1"], "role": "both",
                                    "identity": {"agent": "a"}} | changes))
        client.hello = client.receive()
        return client


def stream_target(query):
    pairs = {name: value if isinstance(value, str) else json.dumps(value) for name, value in query.items()}
    return "/stream?" + urllib.parse.urlencode(pairs)


def sse_messages(response):
    message = {}
    for line in response:
        name, _, value = line.decode().removesuffix("\n").partition(": ")
        if name == "data":
            message |= json.loads(value)
        elif name:
            message[f"sse {name}"] = value
        elif value.startswith("replay-exhausted"):
            message = {"comment": value, "session": value.split(" ")[1]}
        elif value not in ("", "open", "ping"):
            message = {"comment": value}
        elif message:
            yield message
            message = {}


def by_session(messages):
    """Sorts by session and keeps the order within each, because sessions have no order among them."""
    return sorted(messages, key=lambda message: str(message.get("session", "")))


class WebSocket:
    def __init__(self, server, headers=None, target="/socket"):
        self.server = server
        self.socket = socket.create_connection((server.host, server.port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        server.clients.append(self)
        fields = {"host": "localhost", "connection": "Upgrade", "upgrade": "websocket", "sec-websocket-version": "13",
                  "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==", "authorization": f"Bearer {TOKEN}"} | (headers or {})
        lines = "".join(f"{name}: {value}\r\n" for name, value in without_absent(fields).items())
        self.socket.sendall(f"GET {target} HTTP/1.1\r\n{lines}\r\n".encode())
        status = int(self.input.readline().split()[1])
        self.handshake = [status, http.client.parse_headers(self.input)["sec-websocket-protocol"]]

    def close(self):
        self.input.close()
        self.socket.close()

    def send(self, message, opcode=1):
        payload = encode(message)
        length = bytes([128 + len(payload)]) if len(payload) < 126 else struct.pack("!BH", 254, len(payload))
        self.socket.sendall(bytes([128 + opcode]) + length + bytes(4) + payload)
        return self

    def receive(self):
        while True:
            first, length = self.input.read(2)
            if length >= 126:
                length = int.from_bytes(self.input.read(2 if length == 126 else 8), "big")
            payload = self.input.read(length)
            if first == 0x88:
                return {"close": int.from_bytes(payload[:2], "big")}
            if first == 0x81 and (message := json.loads(payload))["type"] != "ping":
                return message

    def ask(self, *messages):
        """Sends messages, and returns all that arrives until they have been processed and their replays have ended.

        A connection's replays run in order and follow earlier live events, so a last replay serves as a barrier.
        """
        self.server.barrier = getattr(self.server, "barrier", None) or self.server.post(event("barrier"))
        for message in messages:
            self.send(message)
        self.send({"type": "subscribe", "id": "barrier", "filter": {"session": "barrier"}, "from": "all"})
        received = []
        while (message := self.receive()) != {"type": "unsubscribed", "id": "barrier"}:
            if message.get("session") == "barrier":
                self.send({"type": "unsubscribe", "id": "barrier"})
            elif message.get("id") != "barrier":
                message.get("entries", []).sort(key=lambda entry: (entry["session"], str(entry.get("agent"))))
                received.append(message)
        return by_session(received)
