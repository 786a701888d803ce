"""Builds sessions whose events repeat each other as much as real ones do, for measuring a server's memory.

Every name, id and digest is new, because a literal copy of a trace would compress far better than real traffic.
"""

import base64
import itertools
import json
import random
import re
import string
import uuid
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

KINDS = ("trace", "deltas", "random", "repetitive")
# An id or a digest: at least 20 letters and digits, of which one is a digit.
TOKEN = re.compile(r"\b(?=\w*\d)(\w*_)?([0-9A-Za-z]{20,})\b", re.ASCII)
HEX = "0123456789abcdef"
ULID = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
# The characters at the start of a ULID that encode its time.
ULID_TIME_LENGTH = 10
GUIDES = Path(__file__).resolve().parents[2] / "docs/guide"
FIRST_SECOND = 1_770_000_000


@dataclass
class Session:
    name: str
    events: list[bytes]


def interleaved(sessions: list[Session]) -> Iterator[tuple[str, bytes]]:
    """Yield each event with its session's name, as from agents that all work at the same time."""
    names = [session.name for session in sessions]
    for events in zip(*(session.events for session in sessions), strict=True):
        yield from zip(names, events, strict=True)


def compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def timestamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


class RecordedSession:
    """A session of a trace, as a format string per event with fields for its name, `seq` and tokens."""

    def __init__(self, events: list[dict[str, Any]]) -> None:
        self.tokens: dict[str, int] = {}
        # Each format string, and the number of tokens that the events up to it use.
        self.templates: list[tuple[str, int]] = []
        for number, event in enumerate(events):
            # Every copy needs a new id, so a short one is replaced.
            unique_id = event["id"] if TOKEN.search(event["id"]) else f"{number:026}"
            text = compact(event | {"id": unique_id, "epoch": 0, "seq": "@SEQ@"}).replace("{", "{{").replace("}", "}}")
            text = text.replace('"@SEQ@"', "{seq}").replace(event["session"], "{name}")
            self.templates.append((TOKEN.sub(self.field, text), len(self.tokens)))

    def field(self, match: re.Match[str]) -> str:
        return f"{match[1] or ''}{{{self.tokens.setdefault(match[2], len(self.tokens))}}}"


class SessionFactory:
    """Makes the same sessions in every run."""

    def __init__(self, trace: Path) -> None:
        by_name = defaultdict(list)
        for event in map(json.loads, trace.read_text().splitlines()):
            if "session" in event:
                by_name[event["session"]].append(event)
        self.recorded = [RecordedSession(events) for events in by_name.values()]
        text = " ".join(path.read_text() for path in sorted(GUIDES.glob("*.md")))
        self.words: list[str] = re.findall(r"(?<= )[A-Za-z]+[.,]? ", text)
        self.random = random.Random(1)

    def sessions(self, kind: str, count: int, length: int) -> list[Session]:
        """Return `count` sessions of `length` events of one of the `KINDS`."""
        make = {"trace": self.trace, "deltas": self.deltas, "random": self.noise, "repetitive": self.repetitive}[kind]
        suffix = "~live" if kind == "deltas" else ""
        names = [f"{uuid.UUID(int=self.random.getrandbits(128))}{suffix}" for _ in range(count)]
        return [Session(name, [event.encode() for event in itertools.islice(make(name), length)]) for name in names]

    def similar_token(self, token: str) -> str:
        if not token.strip(HEX):
            return f"{self.random.getrandbits(4 * len(token)):0{len(token)}x}"
        if not token.strip(ULID):
            return token[:ULID_TIME_LENGTH] + "".join(self.random.choices(ULID, k=len(token) - ULID_TIME_LENGTH))
        return "".join(self.random.choices(string.ascii_letters + string.digits, k=len(token)))

    def trace(self, name: str) -> Iterator[str]:
        """Yield recorded sessions one after another. A token that repeats within one of them still repeats."""
        seq = itertools.count()
        while True:
            recorded = self.random.choice(self.recorded)
            originals = list(recorded.tokens)
            tokens: list[str] = []
            for template, needed in recorded.templates:
                tokens += map(self.similar_token, originals[len(tokens):needed])
                yield template.format(*tokens, name=name, seq=next(seq))

    def deltas(self, name: str) -> Iterator[str]:
        """Yield the deltas of answers as the JavaScript library sends them, each with a few words of the guides."""
        seconds = FIRST_SECOND + self.random.uniform(0, 1e6)
        while True:
            run, epoch = self.random.randbytes(10).hex(), int(seconds * 1e6)
            word = self.random.randrange(len(self.words) // 2)
            for seq in range(self.random.randint(100, 600)):
                seconds += self.random.uniform(0.1, 0.12)
                start, word = word, word + self.random.randint(1, 4)
                yield (
                    f'{{"aep":"0.1","time":"{timestamp(seconds)}","source":"aep://assistant","agent":"assistant",'
                    f'"data":{{"text":"{"".join(self.words[start:word])}"}},"id":"{run}-l{seq}","session":"{name}",'
                    f'"epoch":{epoch},"seq":{seq},"run":"{run}","capture":"full","type":"stream.delta",'
                    f'"subject":"{run}-s0","severity":"debug"}}'
                )

    def noise(self, name: str) -> Iterator[str]:
        """Yield events of about 2 kB whose payloads LZ4 cannot compress."""
        for seq in itertools.count():
            yield self.event_with_text(name, seq, base64.b64encode(self.random.randbytes(1350)).decode())

    def repetitive(self, name: str) -> Iterator[str]:
        """Yield events of about 2 kB that compress as well as any can."""
        for seq in itertools.count():
            yield self.event_with_text(name, seq, "a" * 1800)

    def event_with_text(self, name: str, seq: int, text: str) -> str:
        return (
            f'{{"aep":"0.1","id":"{self.random.randbytes(13).hex()}","type":"x.bench.text","source":"bench","agent":"a",'
            f'"time":"{timestamp(FIRST_SECOND + seq)}","session":"{name}","seq":{seq},"data":{{"text":"{text}"}}}}'
        )
