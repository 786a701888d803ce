#!/usr/bin/env python3
"""An agent that asks for permission to use a tool, and prints allow, deny or cancelled.

Usage: AEP_URL=http://127.0.0.1:8787 AEP_TOKEN=sesame python3 ask.py SESSION TOOL

It needs the SDK: pip install --pre agenteventprotocol-sdk
"""

import os
import socket
import sys
import threading
import time
from contextlib import suppress
from typing import Any

from aep_sdk.control import ControlTarget, Duplex, open_duplex
from aep_sdk.emit import Emitter
from aep_sdk.errors import TransportError

Message = dict[str, Any]

RELAY = os.environ.get("AEP_URL", "http://127.0.0.1:8787")
AGENT = "asker"
ACCEPTS = ["control.attention.respond", "control.cancel"]
OPTIONS = [{"id": "allow", "label": "Allow"}, {"id": "deny", "label": "Deny"}]
QUIET_SECONDS = 20  # Ping after this long without a message, and wait as long for the pong.


class Connection:
    """A WebSocket that reconnects, and then repeats the open question and the unconfirmed events."""

    def __init__(self, instance: str) -> None:
        self.hello = {
            "type": "hello",
            "versions": ["0.1"],
            "role": "emitter",
            # After a reconnect, commands reach this agent only if both names are unchanged.
            "identity": {"agent": AGENT, "instance": instance},
            "capabilities": {"control": {"accepts": ACCEPTS}},
        }
        self.unconfirmed: dict[str, Message] = {}
        self.question: Message | None = None
        self.duplex = self.connect()

    def connect(self) -> Duplex:
        while True:
            try:
                duplex = open_duplex(RELAY, token=os.environ.get("AEP_TOKEN"))
                duplex.send_json(self.hello)
                return duplex
            except (OSError, TransportError) as error:
                if isinstance(error, TransportError) and error.status in (401, 403, 404):
                    sys.exit(f"check AEP_URL, AEP_TOKEN and any proxy: {error}")
                print(f"retrying: {error}", file=sys.stderr)
                time.sleep(1)

    def publish(self, event: Message) -> None:
        self.unconfirmed[event["id"]] = event
        with suppress(OSError):  # `receive` notices the disconnect.
            self.duplex.send_json(event)
            self.ping(event["id"])  # The pong confirms it.

    def ping(self, tag: str = "") -> None:
        with suppress(OSError):
            self.duplex.send_json({"type": "ping", "t": tag})

    def read(self) -> Message | None:
        """Return the next message, or None if the connection has ended or gone silent."""
        # A NAT can forget a connection without closing it, and the SDK has no read timeout.
        timers = [threading.Timer(QUIET_SECONDS, self.ping), threading.Timer(2 * QUIET_SECONDS, self.duplex.close)]
        try:
            for timer in timers:
                timer.daemon = True
                timer.start()
            return self.duplex.recv_json()
        finally:
            for timer in timers:
                timer.cancel()

    def receive(self) -> Message:
        while (message := self.read()) is None:
            self.duplex.close()
            time.sleep(0.5)
            self.duplex = self.connect()
            if self.question:  # A relay without --history loses it in a restart.
                self.unconfirmed[self.question["id"]] = self.question
            for event in list(self.unconfirmed.values()):
                self.publish(event)
        if message["type"] == "pong":
            self.unconfirmed.pop(message["t"], None)
        elif message["type"] == "closing":
            print(f"retrying: {message}", file=sys.stderr)
        elif message["type"] == "error":
            sys.exit(f"the relay refused a message: {message}")
        return message

    def close(self) -> None:
        """Wait until the relay has every event, and disconnect."""
        last = next(reversed(self.unconfirmed), None)  # Its pong also confirms the earlier ones.
        while last in self.unconfirmed:
            self.receive()
        self.duplex.close()


def chosen_option(command: Message, question: Message) -> str | None:
    """Return the option that a command chooses, if it is a valid answer to the question."""
    match command:
        case {"subject": subject, "data": {"answer": {"option": "allow" | "deny" as option}}}:
            return str(option) if subject == question["id"] else None
    return None


def main(name: str, tool: str) -> None:
    connection = Connection(instance=name)
    # A higher epoch closes any question that an earlier process left open in this session.
    epoch = time.time_ns() // 1_000_000
    session = Emitter(AGENT, socket.gethostname(), connection.publish, epoch=epoch).session(name)
    session.emit("run.started", {"trigger": "user"}, run="r1")
    request = {"kind": "permission", "prompt": f"Use {tool}?", "options": OPTIONS, "respond_via": ["control"]}
    question = session.emit("attention.requested", request, run="r1", subject=tool, severity="notice")
    connection.question = question
    about_question = {"run": "r1", "subject": question["id"]}

    target = ControlTarget(session, ACCEPTS)  # Acknowledges each command that it accepts.
    accepted: list[Message] = []
    with suppress(KeyboardInterrupt):  # Ctrl-C cancels the run, which closes the question.
        while not accepted:
            command = connection.receive()
            if command["type"] == "control.attention.respond" and not chosen_option(command, question):
                session.emit("control.rejected", {"reason": "invalid"}, cause=command["id"])
            elif command["type"] in ACCEPTS:
                target.handle(command, accepted.append)
    connection.question = None

    if not accepted or accepted[0]["type"] == "control.cancel":
        outcome = "cancelled"
        session.emit("attention.resolved", {"resolution": "dismissed"}, **about_question)
        session.emit("run.cancelled", {"by": "control" if accepted else "user"}, run="r1")
    else:
        outcome = accepted[0]["data"]["answer"]["option"]
        session.emit("attention.answered", {"answer": {"option": outcome}, "via": "control"}, **about_question)
        session.emit("attention.resolved", {"resolution": "answered"}, **about_question)
        session.emit("run.finished", run="r1")
    session.emit("session.ended", {"reason": "normal"})
    connection.close()
    print(outcome)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2])
