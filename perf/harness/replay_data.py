"""Builds the stored histories that replay.py reads, from a trace of real sessions."""

import http.client
import itertools
import json
import random
import sys
import uuid
from collections import defaultdict
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

TOKEN = "benchmark"
CONCURRENT_SESSIONS = 20
BATCH_EVENTS = 1000
# The shares of sessions that belong to the agent `codex` and the team `pay-`, that have a failed run, and that end.
AGENT_SHARE, TEAM_SHARE, FAILED_SHARE, ENDED_SHARE = 0.1, 0.1, 0.1, 0.8
FIRST_SECOND = 1_770_000_000
GENERATED = {"aep", "id", "time", "source", "agent", "session", "seq"}


def timestamp(event_number: int) -> str:
    return datetime.fromtimestamp(FIRST_SECOND + event_number, UTC).isoformat()


def send(connection: http.client.HTTPConnection, method: str, target: str, body: str = "") -> None:
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/x-ndjson"}
    connection.request(method, target, body.encode() or None, headers)
    response = connection.getresponse()
    text = response.read()
    if response.status >= 300:
        sys.exit(f"{method} {target} answered {response.status}: {text!r}")


def publish(connection: http.client.HTTPConnection, events: Iterator[str], count: int) -> None:
    for sent in range(0, count, BATCH_EVENTS):
        send(connection, "POST", "/events", "\n".join(itertools.islice(events, min(BATCH_EVENTS, count - sent))))


def members(**event: Any) -> str:
    """Return the JSON of an event's attributes, without the generated ones and the opening brace."""
    return json.dumps({name: event[name] for name in event if name not in GENERATED}, separators=(",", ":"))[1:]


class Fleet:
    """Repeats the trace's sessions under new names, and adds their starts, ends, failures and answered questions."""

    def __init__(self, trace: Path, question_share: float) -> None:
        sessions = defaultdict(list)
        for event in map(json.loads, trace.read_text().splitlines()):
            sessions[event["session"]].append(members(**event))
        self.recorded = list(sessions.values())
        self.question_share = question_share
        self.random = random.Random(1)
        self.count = 0

    def number(self, session: str, agent: str, bodies: Iterable[str]) -> Iterator[str]:
        common = f'"source":"aep://laptop/agent/{agent}/session/{session}","agent":"{agent}","session":"{session}"'
        for seq, body in enumerate(bodies):
            self.count += 1
            yield f'{{"aep":"0.1","id":"{seq:026}","time":"{timestamp(self.count)}",{common},"seq":{seq},{body}'

    def endless_session(self, name: str) -> Iterator[str]:
        return self.number(name, "claude-code", itertools.cycle(itertools.chain(*self.recorded)))

    def session(self) -> Iterator[str]:
        chance = self.random.random
        name = ("pay-" if chance() < TEAM_SHARE else "") + str(uuid.UUID(int=self.random.getrandbits(128)))
        started = members(type="session.started", capture="redacted", data={"cwd": f"/src/{name[-6:]}"})
        bodies = [started, *self.random.choice(self.recorded)]
        if chance() < self.question_share:
            seq = self.random.randrange(1, len(bodies))
            bodies.insert(seq, members(type="attention.requested", data={"kind": "permission"}))
            bodies.insert(seq + 1, members(type="attention.resolved", subject=f"{seq:026}"))
        if chance() < FAILED_SHARE:
            bodies.append(members(type="run.failed", run="r", data={"reason": "error"}))
        if chance() < ENDED_SHARE:
            bodies.append(members(type="session.ended"))
        return self.number(name, "codex" if chance() < AGENT_SHARE else "claude-code", bodies)

    def events(self) -> Iterator[str]:
        """Yield the interleaved events of concurrent sessions, without end."""
        lanes = [itertools.chain.from_iterable(iter(self.session, None)) for _ in range(CONCURRENT_SESSIONS)]
        while True:
            yield next(self.random.choice(lanes))
