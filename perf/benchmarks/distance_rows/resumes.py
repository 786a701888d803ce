"""Consumers resume sessions that only a distant NATS server still has."""

import asyncio
import json
import time
from urllib.parse import urlencode

from harness.async_http import post, request
from harness.distant_link import distant_port
from harness.servers import TIMEOUT_S, ServerError, nats_server, relay_server

from benchmarks.distance_rows.trial import Trial

EVENTS_PER_SESSION = 40
SHORT_EVENT_BYTES = 300
OTHER_EVENT_BYTES = 10_000
POST_BYTES = 500_000
# The relay's memory holds this many sessions.
BUFFERED_SESSIONS = 10


def event(session: str, seq: int, size: int) -> str:
    start = (
        f'{{"aep":"0.1","id":"{session}-{seq}","type":"tool.output","time":"2026-01-01T00:00:00Z",'
        f'"source":"aep://bench","agent":"bench","session":"{session}","seq":{seq},"data":{{"text":"'
    )
    return start.ljust(size - 3, "x") + '"}}'


async def publish(port: int, sessions: list[str], seq: int, size: int) -> None:
    """Publish one event of each session."""
    step = max(1, POST_BYTES // size)
    for start in range(0, len(sessions), step):
        body = "\n".join(event(session, seq, size) for session in sessions[start : start + step])
        await post(port, "/events", {"Content-Type": "application/x-ndjson"}, body)


async def fill_stream(port: int, sessions: list[str], own_mb: int, other_mb: int) -> None:
    """Publish the sessions in turns, so that each spans the whole stream, and then push them out of memory."""
    size = max(SHORT_EVENT_BYTES, own_mb * 10**6 // EVENTS_PER_SESSION // len(sessions))
    others = [f"other{number}" for number in range(other_mb * 10**6 // EVENTS_PER_SESSION // OTHER_EVENT_BYTES)]

    for seq in range(EVENTS_PER_SESSION):
        await publish(port, sessions, seq, size)
        await publish(port, others, seq, OTHER_EVENT_BYTES)
    await publish(port, [f"newer{number}" for number in range(10 * BUFFERED_SESSIONS)], 0, SHORT_EVENT_BYTES)


async def await_catch_up(port: int) -> None:
    """Wait until the relay serves a list, which it does only once it has read every stored event."""
    while True:
        async with request(port, "/history?limit=1", {}) as response:
            if response.status == 200:
                return
        await asyncio.sleep(0.1)


async def resume(port: int, session: str) -> None:
    """Resume after a session's first event, and check that all the others arrive in order."""
    position = json.dumps([{"session": session, "epoch": 0, "seq": 0}])
    async with request(port, "/stream?" + urlencode({"from": position, "live": 0}), {}) as response:
        lines = (await response.reader.read()).splitlines()

    received = [line for line in lines if line.startswith(b"id: ")]
    if received != [f"id: {session}:0:{seq}".encode() for seq in range(1, EVENTS_PER_SESSION)]:
        raise ServerError(f"the resume of {session} got status {response.status} and the wrong {len(received)} events")


async def resume_all(trial: Trial, port: int, sessions: list[str]) -> str:
    began = time.monotonic()
    tasks = [asyncio.create_task(resume(port, session)) for session in sessions]
    finished, _ = await asyncio.wait(tasks, timeout=trial.limit_s)

    await asyncio.gather(*finished)
    return trial.describe_crowd(len(finished), time.monotonic() - began)


def measure(trial: Trial, own_mb: int, other_mb: int) -> str:
    sessions = [f"s{number}" for number in range(trial.count)]
    flags = [f"--max-sessions={BUFFERED_SESSIONS}", f"--cluster-bytes={256 + 2 * (own_mb + other_mb)}MiB"]

    with nats_server() as nats, distant_port(nats.port, trial.round_trip_ms) as port:
        with relay_server(trial.binary, f"--cluster-url={nats.url}", *flags) as near:
            asyncio.run(asyncio.wait_for(fill_stream(near.port, sessions, own_mb, other_mb), TIMEOUT_S))
            near.shut_down()

        with relay_server(trial.binary, f"--cluster-url=nats://127.0.0.1:{port}", *flags) as relay:
            asyncio.run(asyncio.wait_for(await_catch_up(relay.port), TIMEOUT_S))
            return asyncio.run(resume_all(trial, relay.port, sessions))
