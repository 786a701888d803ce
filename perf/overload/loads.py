"""The overloads. Each prepares its clients, waits for the others at `Run.start`, and then checks its own events."""

import asyncio
import gzip
import json
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from urllib.parse import urlencode

from overload.client import Client, Connection, activity_event, padded_session_event
from overload.relay import Relay

MB = 1_000_000
# The shortest stall of the disk, and how long clients keep retrying. It exceeds the default AEP_BODY_TIME.
STALL_S = 35


@dataclass
class Run:
    relay: Relay
    start: asyncio.Barrier
    # If the disk stalls, the relay may refuse uploads.
    has_stall: bool
    # The stall does not end while a load holds this lock.
    prolong_stall: asyncio.Lock = field(default_factory=asyncio.Lock)
    notes: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    @property
    def client(self) -> Client:
        return self.relay.client

    def expect_none(self, count: int, what: str) -> None:
        if count:
            self.failures.append(f"{count} {what}")

    async def expect_events(self, path: str, confirmed: set[str]) -> None:
        async with self.client.get(path) as stream:
            self.expect_none(len(await stream.read_events(confirmed)), f"confirmed events are missing from {path}")


Load = Callable[[Run], Awaitable[None]]


def stream_path(session: str, capture: str, live: int) -> str:
    return "/stream?" + urlencode({"filter": json.dumps({"session": session}), "capture": capture, "live": live})


async def post_burst(run: Run, session: str, size: int) -> set[str]:
    """Send 300 POSTs at once, and return the ids of the confirmed events."""
    posts = (run.client.post("/events", activity_event(session, seq, size)) for seq in range(300))
    confirmed = {f"{session}-{seq}" for seq, is_confirmed in enumerate(await asyncio.gather(*posts)) if is_confirmed}

    run.notes.append(f"{len(confirmed)} of 300 POSTs confirmed")
    if not run.has_stall:
        run.expect_none(300 - len(confirmed), "POSTs of a burst were refused")
    return confirmed


async def burst_to_history(run: Run) -> None:
    await run.start.wait()
    confirmed = await post_burst(run, "stored", 4 * MB)
    await run.expect_events(stream_path("stored", "none", live=0), confirmed)


async def burst_to_slow_viewer(run: Run, size: int) -> None:
    async def read_slowly(viewer: Connection) -> None:
        with suppress(ConnectionError):
            while data := await viewer.read():
                await asyncio.sleep(len(data) / (5 * MB))

    # Memory cannot keep these events, so a second viewer checks them. Without their data, all fit in its queue.
    async with (
        run.client.get(stream_path("viewed", "full", live=1)) as slow,
        run.client.get(stream_path("viewed", "none", live=1)) as witness,
    ):
        await run.start.wait()
        reading = asyncio.create_task(read_slowly(slow))
        confirmed = await post_burst(run, "viewed", size)
        reading.cancel()
        run.expect_none(len(await witness.read_events(confirmed)), "confirmed events did not reach a viewer")


async def stall_disk(run: Run) -> None:
    await run.start.wait()
    with run.relay.stalled_disk():
        await asyncio.sleep(STALL_S)
        await run.prolong_stall.acquire()


async def retry_each_second(run: Run, post: Callable[[int], Awaitable[bool]]) -> None:
    """Let 40 clients repeat their POSTs, with a timeout of one second during the stall, until they are confirmed."""

    async def retry(number: int) -> None:
        for _ in range(STALL_S):
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await post(number)
                    await asyncio.sleep(1)
        while not await post(number):
            await asyncio.sleep(1)

    await run.start.wait()
    await asyncio.gather(*map(retry, range(40)))


async def activity_retries(run: Run) -> None:
    await retry_each_second(run, lambda number: run.client.post("/events", activity_event("retried", number, MB)))
    await run.expect_events(stream_path("retried", "none", live=0), {f"retried-{number}" for number in range(40)})


async def session_retries(run: Run) -> None:
    def post(number: int) -> Awaitable[bool]:
        return run.client.post("/aep/events", padded_session_event(f"retried-{number}", "task.submitted", MB))

    await run.client.subscribe("worker", "task.submitted", "at_least_once")
    await retry_each_second(run, post)
    await run.expect_events("/aep/events?session_id=worker", {f"retried-{number}" for number in range(40)})


async def abandoned_posts(run: Run) -> None:
    """Abandon 16,000 small POSTs, and check that the relay still has a connection for a reader."""
    await run.start.wait()
    async with run.prolong_stall:
        for seq in range(16_000):
            with suppress(ConnectionError):
                async with run.client.open("POST /events HTTP/1.1", body=activity_event("abandoned", seq, 100)):
                    pass
            if seq % 100 == 0:
                await asyncio.sleep(0.1)

        async with run.client.get("/questions"):
            pass


async def throttled_publishers(run: Run) -> None:
    """Time large and gzipped POSTs to the session transport, beside 150 WebSockets above their token's rate."""

    async def publish(session: str, agent: Connection) -> None:
        with suppress(ConnectionError):
            for seq in range(10):
                await agent.send_message(activity_event(session, seq, MB))

    async def time_posts(number: int) -> float:
        began = time.monotonic()
        large = padded_session_event(f"large-{number}", "memory.fact.added", 100_000)
        gzipped = gzip.compress(b"".join(padded_session_event(f"gzipped-{number}", "memory.fact.added", 100)))
        results = [
            await run.client.post("/aep/events", large),
            await run.client.post("/aep/events", [gzipped], "Content-Encoding: gzip"),
        ]
        if not run.has_stall:
            run.expect_none(results.count(False), "POSTs beside throttled publishers were refused")
        return time.monotonic() - began

    async with AsyncExitStack() as stack:
        sessions = [f"throttled{number}" for number in range(150)]
        agents = {name: await stack.enter_async_context(run.relay.throttled_client.agent(name)) for name in sessions}
        await run.start.wait()
        publishers = [asyncio.create_task(publish(session, agent)) for session, agent in agents.items()]

        slowest = 0.0
        for number in range(10):
            await asyncio.sleep(1)
            slowest = max(slowest, await time_posts(number))
        run.notes.append(f"two session POSTs took up to {slowest:.2f} s")

        for publisher in publishers:
            publisher.cancel()
        await asyncio.wait(publishers)


async def session_fanout(run: Run, kind: str, sessions: int, size: int, mode: str) -> None:
    """Post one event that every session subscribes to, and read it from all their streams."""
    async with AsyncExitStack() as stack:
        streams = []
        for number in range(sessions):
            session = f"{kind}-{number}"
            await run.client.subscribe(session, kind, mode)
            streams.append(await stack.enter_async_context(run.client.get(f"/aep/events?session_id={session}")))
        await run.start.wait()

        identifier = f"shared-{size}"
        readers = [asyncio.create_task(stream.read_events({identifier})) for stream in streams]
        while not await run.client.post("/aep/events", padded_session_event(identifier, kind, size)):
            if not run.has_stall:
                raise ConnectionError(f"the event of {size} bytes was refused")
            await asyncio.sleep(1)
        run.expect_none(sum(map(len, await asyncio.gather(*readers))), f"streams missed the event of {size} bytes")


async def large_replays(run: Run) -> None:
    """Replay two events of 4 MB to 600 consumers. One that is disconnected as slow starts again."""
    for seq in range(2):
        if not await run.client.post("/events", activity_event("replayed", seq, 4 * MB)):
            raise ConnectionError("an event to replay was refused")

    async def replay() -> int:
        for reconnects in range(100):
            async with run.client.get(stream_path("replayed", "full", live=0)) as stream:
                if not await stream.read_events({"replayed-0", "replayed-1"}):
                    return reconnects
            await asyncio.sleep(1)
        raise ConnectionError("a replay never ended")

    await run.start.wait()
    reconnects = await asyncio.gather(*(replay() for _ in range(600)))
    run.notes.append(f"600 replays needed {sum(reconnects)} reconnects")


async def idle_consumers(run: Run) -> None:
    """Connect the 3,800 consumers that the budget must admit beside the device relay, and send them an event."""
    async with AsyncExitStack() as stack:
        path = stream_path("idle", "full", live=1)
        streams = [await stack.enter_async_context(run.client.get(path)) for _ in range(3800)]
        await run.start.wait()

        if not await run.client.post("/events", activity_event("idle", 0, 100)):
            raise ConnectionError("the event for the idle consumers was refused")
        missing = await asyncio.gather(*(stream.read_events({"idle-0"}) for stream in streams))
        run.expect_none(sum(map(len, missing)), "idle consumers missed their event")
