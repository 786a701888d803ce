#!/usr/bin/env python3
"""Streams one answer to a conversation's readers, and prints finished or cancelled.

Usage: AEP_URL=http://127.0.0.1:8787 AEP_TOKEN=sesame python3 answer.py CONVERSATION QUESTION

It needs Python 3.11 and the SDK: pip install --pre agenteventprotocol-sdk
"""

import asyncio
import os
import socket
import sys
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

from aep_sdk.aio import Duplex, open_duplex
from aep_sdk.control import ControlTarget
from aep_sdk.emit import Emitter
from aep_sdk.errors import TransportError

Message = dict[str, Any]

RELAY = os.environ.get("AEP_URL", "http://127.0.0.1:8787")
AGENT = "assistant"
ACCEPTS = ["control.cancel"]
JOIN_SECONDS = 0.1  # Deltas within this time share one event.
HEARTBEAT_SECONDS = 5  # Readers report a turn that is silent for 20 seconds.
CONFIRM_SECONDS = 60  # Give up if the relay has not confirmed a finished turn after this long.


async def model(question: str) -> AsyncIterator[str]:
    """Repeat the question word by word. Replace this with your model's stream."""
    for word in f"You asked: {question}".split():
        yield f"{word} "
        await asyncio.sleep(0.02)


class Turn:
    """One question and its answer. It has its own WebSocket, because closing that ends its claim on the session."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.run = uuid.uuid4().hex
        self.epoch = time.time_ns() // 1000  # This orders the turns, so keep the workers' clocks in step.
        self.events: list[Message] = []
        self.has_unsent = asyncio.Event()
        self.pieces: list[str] = []
        self.shown = 0  # The number of pieces that deltas have carried.
        self.has_unshown = asyncio.Event()
        self.has_ended = False
        self.stopped_by: asyncio.Future[str] = asyncio.Future()

        emitter = Emitter(AGENT, socket.gethostname(), self.publish, epoch=self.epoch, capture="full")
        self.stored = emitter.session(name)
        self.live = emitter.session(f"{name}~live")
        self.target = ControlTarget(self.stored, ACCEPTS)  # Acknowledges each command that it accepts.

    def publish(self, event: Message) -> None:
        self.events.append({**event, "run": self.run})
        self.has_unsent.set()

    def store_message(self, kind: str, text: str) -> None:
        message_id = uuid.uuid4().hex
        self.stored.emit(kind, {"message_id": message_id, "text": text}, subject=message_id)

    def stop(self, by: str) -> None:
        if not self.stopped_by.done():
            self.stopped_by.set_result(by)

    async def answer(self, question: str) -> str:
        """Publish the whole turn, and return how it ended."""
        self.stored.emit("run.started", {"trigger": "user"})
        self.store_message("message.user.submitted", question)
        self.live.emit("stream.started", {"kind": "message"}, subject=self.run)

        generating = asyncio.create_task(self.generate(question))
        showing = asyncio.create_task(self.show())
        self.stopped_by.add_done_callback(lambda _: generating.cancel())
        await asyncio.wait([generating])
        showing.cancel()

        self.publish_delta()
        error = None if generating.cancelled() else generating.exception()
        reason = "aborted" if self.stopped_by.done() else "error" if error else "completed"
        last = self.live.emit("stream.finished", {"reason": reason}, subject=self.run)
        end = {"live_events": last["seq"] + 1}  # The turn's end can overtake them, so readers wait for that many.
        self.store_message("message.agent.replied", "".join(self.pieces))
        self.has_ended = True
        if self.stopped_by.done():
            self.stored.emit("run.cancelled", {**end, "by": self.stopped_by.result()})
            return "cancelled"
        if error:
            self.stored.emit("run.failed", {**end, "reason": "error"})
            return f"failed: {error!r}"
        self.stored.emit("run.finished", end)
        return "finished"

    async def generate(self, question: str) -> None:
        async for piece in model(question):
            self.pieces.append(piece)
            self.has_unshown.set()

    def publish_delta(self) -> bool:
        """Publish the pieces that wait as one delta, and return whether there were any."""
        text = "".join(self.pieces[self.shown :])
        self.shown = len(self.pieces)
        self.has_unshown.clear()
        if text:
            self.live.emit("stream.delta", {"text": text}, subject=self.run, severity="debug")
        return bool(text)

    async def show(self) -> None:
        """Publish the first piece at once, later ones joined, and heartbeats while there are none."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_SECONDS):
                    await self.has_unshown.wait()
            if not self.publish_delta():
                self.live.emit("progress.status", severity="debug")
            await asyncio.sleep(JOIN_SECONDS)

    async def deliver(self) -> None:
        """Reconnect until the turn has ended and the relay has confirmed all of it."""
        while True:
            try:
                duplex = await open_duplex(RELAY, token=os.environ.get("AEP_TOKEN"))
                sending = asyncio.create_task(self.send(duplex))
                try:
                    return await self.receive(duplex)
                finally:
                    sending.cancel()
                    with suppress(TimeoutError):
                        await asyncio.wait_for(duplex.close(), 1)
            except (OSError, EOFError, TransportError) as error:
                if isinstance(error, TransportError) and error.status in (401, 403, 404):
                    raise RuntimeError(f"check AEP_URL, AEP_TOKEN and any proxy: {error}") from None
                print(f"retrying: {error!r}", file=sys.stderr)
                await asyncio.sleep(0.5)

    async def send(self, duplex: Duplex) -> None:
        """Send the turn from its start, because a relay may have restarted without it. Readers skip repeats."""
        identity = {"agent": AGENT, "instance": self.run}
        capabilities = {"control": {"accepts": ACCEPTS}}
        hello = {"versions": ["0.1"], "role": "both", "identity": identity, "capabilities": capabilities}
        starts = {"session": self.name, "type": "run.started"}
        later = [{"session": self.name, "epoch": self.epoch}]
        sent, pinged_at = 0, 0.0
        with suppress(OSError):  # `receive` notices the disconnect.
            await duplex.send_json({"type": "hello", **hello})
            await duplex.send_json({"type": "subscribe", "filter": starts, "from": later, "capture": "none"})
            while True:
                self.has_unsent.clear()
                for event in self.events[sent:]:
                    await duplex.send_json(event)
                    sent += 1
                # A ping makes the history commit at once, which deltas do not need.
                if time.monotonic() > pinged_at + 1 or self.events[sent - 1]["type"] != "stream.delta":
                    await duplex.send_json({"type": "ping", "t": sent})  # The pong confirms that many events.
                    pinged_at = time.monotonic()
                await self.has_unsent.wait()

    async def receive(self, duplex: Duplex) -> None:
        # Each heartbeat gets a pong, so a longer silence means that the connection is dead.
        while message := await asyncio.wait_for(duplex.recv_json(), 3 * HEARTBEAT_SECONDS):
            match message["type"]:
                case "pong" if self.has_ended and message["t"] == len(self.events):
                    return
                case "run.started" if message.get("epoch", 0) > self.epoch:
                    self.stop("policy")
                case "control.cancel" if message["session"] == self.name:
                    self.cancel(message)
                case "closing":
                    raise ConnectionError(f"the relay is closing the connection: {message}")
                case "error":
                    raise RuntimeError(f"the relay refused a message: {message}")
        raise ConnectionError("the connection has ended")

    def cancel(self, command: Message) -> None:
        is_late = self.has_ended and not self.stopped_by.done()
        # A late stop of the previous answer must not end this one.
        if is_late or command.get("run", self.run) != self.run:
            self.stored.emit("control.rejected", {"reason": "invalid"}, cause=command["id"])
        else:
            self.target.handle(command, lambda _: self.stop("control"))


async def main(name: str, question: str) -> None:
    turn = Turn(name)
    delivering = asyncio.create_task(turn.deliver())
    delivering.add_done_callback(lambda _: turn.stop("policy"))  # A refused turn needs no more text.
    outcome = await turn.answer(question)
    try:
        await asyncio.wait_for(delivering, CONFIRM_SECONDS)
    except TimeoutError:
        sys.exit("the relay has not confirmed the turn")
    except RuntimeError as error:
        sys.exit(str(error))
    if outcome.startswith("failed"):
        sys.exit(outcome)
    print(outcome)


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1].endswith("~live"):
        sys.exit(__doc__)
    asyncio.run(main(sys.argv[1], sys.argv[2]))
