"""The soak's healthy clients of the activity relay. Each one checks that it receives exactly what was published."""

import asyncio
import json
import random
from contextlib import AsyncExitStack

from soak.client import BINDINGS, TIMEOUT, Json, Response, WebSocket, expect, hello, receive_type, target
from soak.load import Load, event

AGENT = "coder"
EVENTS_PER_SESSION = 8
STEP_SECONDS = 0.8


class Dashboard:
    """A consumer that stays for the whole soak, and reads every short session."""

    def __init__(self, binding: str, source: Response | WebSocket) -> None:
        self.binding = binding
        self.source = source
        self.next_seqs: dict[str, int] = {}
        self.complete_sessions = 0

    async def read(self) -> None:
        while True:
            message = await self.source.receive()
            session = message.get("session", "")
            seq = self.next_seqs.pop(session, 0)
            expect(message.get("id"), f"{session}/{seq}", f"the next event of the {self.binding} dashboard")
            if seq == EVENTS_PER_SESSION - 1:
                self.complete_sessions += 1
            else:
                self.next_seqs[session] = seq + 1

    async def await_sessions(self, count: int) -> None:
        for _ in range(10 * TIMEOUT):
            if self.complete_sessions >= count:
                break
            await asyncio.sleep(0.1)
        expect(self.complete_sessions, count, f"the sessions that the {self.binding} dashboard received")


async def open_dashboards(load: Load, stack: AsyncExitStack) -> list[Dashboard]:
    selection = {"agent": AGENT, "type": "progress.*"}
    return [
        Dashboard(binding, await stack.enter_async_context(load.client.consumer(binding, selection)))
        for binding in BINDINGS
    ]


def random_filter(load: Load, session: str) -> Json:
    """Returns a filter that matches the session's events, and that no earlier consumer had."""
    others = [load.name("other") for _ in range(random.randrange(20))]
    filters: list[Json] = [
        {"session": session},
        {"session": [session, *others], "severity": {"gte": "debug"}},
        {"agent": [AGENT, load.name("agent"), *others], "type": "progress.*"},
    ]
    return random.choice(filters)


async def short_session(load: Load) -> None:
    """Runs a new session with a new agent, consumer, filter and JWT. The consumer's grant limits it to the session."""
    session = load.name("session")
    token = load.deployment.sign(
        session, {"publish": [{"session": session}], "read": [{"filter": {"session": session}}]}
    )
    binding = random.choices(BINDINGS, weights=(1, 5, 1, 3))[0]
    async with (
        load.client.with_token(token).consumer(binding, random_filter(load, session)) as consumer,
        random.choice(load.clients).with_token(token).agent(session, random.random() < 0.5) as agent,
    ):
        for seq in range(EVENTS_PER_SESSION):
            sent = event(AGENT, session, seq, "progress.step", random.choices((200, 2000, 40_000), (70, 28, 2))[0])
            await agent.send(sent)
            expect(await consumer.receive(), sent, f"an event for a {binding} consumer")
            load.counts[f"{binding} events"] += 1
            await load.pause(STEP_SECONDS)
    load.counts["short sessions"] += 1


async def read_history(load: Load) -> None:
    """Replays a session that is no longer in memory, and lists the sessions."""
    session = load.name("archive")
    sent = [event("archiver", session, seq, "progress.step", 4000) for seq in range(40)]
    await load.client.call("POST", "/events", 202, sent)
    # The relay keeps 500 sessions in memory.
    fillers = [event("archiver", load.name("filler"), 0, "progress.step", 100) for _ in range(600)]
    await load.client.call("POST", "/events", 202, fillers)
    path = target("/stream", filter={"session": session}, cursor="start")
    async with load.client.stream(path, True) as replay:
        for expected in sent:
            expect(await receive_type(replay, "progress.step"), expected, "a replayed event")
    page = json.loads(await load.client.call("GET", target("/history", limit=50), 200))
    expect(len(page["sessions"]), 50, "the number of listed sessions")
    load.counts["replays from storage"] += 1


async def command_after_network_change(load: Load) -> None:
    """Sends a command to an agent, lets the agent vanish, and sends another when it has reconnected."""
    session = load.name("question")
    old_client = await load.temporary(load.client)
    async with load.client.websocket("/socket", True) as page:
        await page.exchange(hello("consumer", "page"), "hello")

        async def send_command(agent: WebSocket) -> None:
            command = event(session, session, None, "control.cancel", 10) | {"id": load.name("command")}
            await page.send(command)
            await page.exchange({"type": "ping", "t": 0}, "pong")
            expect(await agent.receive(), command, "a command")
            load.counts["commands"] += 1

        async def claimants() -> list[object]:
            await page.send({"type": "roster", "id": "r"})
            return [entry["agent"] for entry in (await page.receive())["entries"] if entry["session"] == session]

        async with old_client.agent("old", False) as old:
            await old.send(event(session, session, 0, "progress.step", 200))
            await old.exchange({"type": "ping", "t": 0}, "pong")
            await send_command(old)
            await load.vanish(old_client)
        async with load.clients[-1].agent("new", True) as new:
            await new.send(event(session, session, 1, "progress.step", 200))
            while await claimants() != ["new"]:
                await asyncio.sleep(1)
            await send_command(new)
    load.counts["claims taken from vanished agents"] += 1


async def expire_jwt(load: Load) -> None:
    subject = load.name("guest")
    client = load.client.with_token(load.deployment.sign(subject, {"read": True}, lifetime=15))
    async with client.stream(target("/stream", filter={"session": subject}), True) as stream:
        expect(b": token-expired" in await stream.body(), True, "whether a stream ends because its JWT expires")
    load.counts["expired JWTs"] += 1


async def rotate_token(load: Load) -> None:
    """Reloads with a new scoped token and uses it. Then revokes it with another reload."""
    generation = next(load.numbers)
    client = load.client.with_token(load.deployment.configure(generation))
    await load.admin.call("POST", "/reload", 200, {})
    async with client.stream("/stream", True) as stream:
        sent = event("team", f"team-{generation}/session", 0, "progress.step", 200)
        await client.call("POST", "/events", 202, sent)
        expect(await stream.receive(), sent, "an event for a scoped token")
        load.deployment.configure(next(load.numbers))
        await load.admin.call("POST", "/reload", 200, {})
        expect(b": token-revoked" in await stream.body(), True, "whether a stream ends because its token is revoked")
    await client.call("POST", "/events", 401, sent)
    load.counts["tokens revoked by a reload"] += 1
