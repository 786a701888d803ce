"""A client of the session transport, which posts events and reads many streams."""

import json
import re
import selectors
import socket
import time
import uuid
from typing import Any

from benchmarks.growth_rows.trial import Trial, require
from harness.servers import TIMEOUT_S

Event = dict[str, Any]
# No session may time out during a trial.
RELAY_FLAGS = ["--sessions", "--session-grace-time=3600", "--session-heartbeat=60"]
READ_BYTES = 1 << 18


def event(kind: str, payload: Event, **members: object) -> Event:
    return {
        "aep_version": "0.1",
        "id": str(uuid.uuid4()),
        "type": kind,
        "source": "bench:growth",
        "created_at": "2026-01-01T00:00:00Z",
        "payload": payload,
        **members,
    }


def ndjson(events: list[Event]) -> str:
    return "\n".join(map(json.dumps, events))


def post(trial: Trial, query: str, events: list[Event]) -> None:
    """Post events. Fail if the response lists any as rejected, unmatched or reporting on a lost lease."""
    outcome = json.loads(trial.request(f"/aep/events?{query}", ndjson(events)))
    expected = {"accepted": len(events), "rejected": 0, "errors": []}
    require(outcome == expected, f"the relay did not take every event: {outcome!s:.500}")


def open_session(trial: Trial, query: str, *subscriptions: Event) -> None:
    requests = [event("subscription.requested", subscription) for subscription in subscriptions]
    post(trial, query, [event("session.opened", {}), *requests])


class Streams:
    """Streams that collect the events of one type, and discard the others without parsing them."""

    def __init__(self, trial: Trial, kind: str) -> None:
        self.trial = trial
        self.kind = kind
        self.pattern = re.compile(re.escape(f"event: {kind}\ndata: ").encode() + rb"(.*)")
        self.selector = trial.stack.enter_context(selectors.DefaultSelector())
        # Each stream's socket, and the start of a message that has not arrived completely.
        self.sockets: dict[str, socket.socket] = {}
        self.incomplete: dict[str, bytes] = {}
        # The collected events that `take` has not returned, each with the name of its stream.
        self.received: list[tuple[str, Event]] = []

    def open(self, name: str, query: str) -> None:
        stream = socket.create_connection(("127.0.0.1", self.trial.relay.port), TIMEOUT_S)
        self.trial.stack.enter_context(stream)
        self.selector.register(stream, selectors.EVENT_READ, name)
        self.sockets[name] = stream

        # HTTP/1.0 avoids chunked encoding.
        stream.sendall(f"GET /aep/events?{query} HTTP/1.0\r\n\r\n".encode())
        self.incomplete[name] = stream.recv(len("HTTP/1.1 200"), socket.MSG_WAITALL)
        require(self.incomplete[name].endswith(b" 200"), f"the stream {name} was refused: {self.incomplete[name]!r}")

    def read(self, timeout_s: float = 0) -> bool:
        """Read once from each stream that has data. Return whether any had."""
        ready = self.selector.select(timeout_s)
        for key, _ in ready:
            name = key.data
            data = self.sockets[name].recv(READ_BYTES)
            require(data, f"the relay ended the stream {name}")

            messages, _, self.incomplete[name] = (self.incomplete[name] + data).rpartition(b"\n\n")
            self.received += [(name, json.loads(text)) for text in self.pattern.findall(messages)]
        return bool(ready)

    def drain(self) -> None:
        while self.read():
            pass

    def take(self, count: int) -> list[tuple[str, Event]]:
        """Wait for the next `count` events, and return each with the name of its stream."""
        deadline = time.monotonic() + TIMEOUT_S
        while len(self.received) < count:
            require(time.monotonic() < deadline, f"only {len(self.received)} of {count} {self.kind} events arrived")
            self.read(timeout_s=1)

        taken, self.received = self.received[:count], self.received[count:]
        return taken
