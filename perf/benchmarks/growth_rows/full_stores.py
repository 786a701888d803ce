"""The rows whose size is how often a store of the activity relay has been overwritten.

Users take turns at random in chats of their own. A turn is one POST with the JWT of the user's principal. It has a user
message, an answer of 2 kB, and the start and the end of a run. Deltas add ten times those bytes in a live session.
"""

import json
import random
import re
import time
from collections import Counter
from dataclasses import dataclass, field

from benchmarks.growth_rows.trial import Trial, require
from harness import jwt
from harness.async_http import bearer

USERS = 20_000
TURNS_PER_CHAT = 5
DELTAS_PER_TURN = 120
STORE_BYTES = 64 << 20
FILL_STEP_BYTES = STORE_BYTES // 8
# The replay buffers charge each event at least an eighth of its size.
CAPACITY_BYTES_MAX = 8 * STORE_BYTES
# The share of the store's size that is measured. A store that is still filling has room for that.
MEASURED_SHARE = 0.4


@dataclass
class Chats:
    trial: Trial
    principals: int
    has_deltas: bool
    users: random.Random = field(default_factory=lambda: random.Random(1))
    turns: Counter[int] = field(default_factory=Counter)
    last_seq: Counter[str] = field(default_factory=Counter)
    tokens: dict[int, str] = field(default_factory=dict)

    def event(self, session: str, kind: str, text_bytes: int, severity: str = "info") -> str:
        self.last_seq[session] += 1
        seq = self.last_seq[session]
        return (
            f'{{"aep":"0.1","id":"{session}:{seq}","type":"{kind}","time":"2026-01-01T12:00:00Z",'
            f'"source":"aep://bench/agent/chat","agent":"chat","session":"{session}","seq":{seq},'
            f'"severity":"{severity}","data":{{"text":"{"x" * text_bytes}"}}}}'
        )

    def next_turn(self, user: int) -> list[str]:
        chat = f"user-{user}/chat-{self.turns[user] // TURNS_PER_CHAT}"
        self.turns[user] += 1
        deltas = DELTAS_PER_TURN if self.has_deltas else 0
        return [
            self.event(chat, "message.user.submitted", 200),
            self.event(chat, "run.started", 0),
            *(self.event(f"{chat}~live", "stream.delta", 17, "debug") for _ in range(deltas)),
            self.event(chat, "message.agent.replied", 2000),
            self.event(chat, "run.finished", 0),
        ]

    def publish(self, total_bytes: float) -> tuple[int, float]:
        """Publish turns until they have `total_bytes`. Return their events, and the longest wait for a response."""
        events, longest_wait_ms = 0, 0.0
        while total_bytes > 0:
            user = self.users.randrange(USERS)
            principal = user % self.principals
            if principal not in self.tokens:
                self.tokens[principal] = jwt.sign(f"principal-{principal}", aep={"publish": True, "inspect": True})
            self.trial.headers |= bearer(self.tokens[principal])
            turn = self.next_turn(user)
            body = "\n".join(turn)

            began = time.monotonic()
            accepted = json.loads(self.trial.request("/events", body))["accepted"]
            longest_wait_ms = max(longest_wait_ms, 1000 * (time.monotonic() - began))

            require(accepted == len(turn), f"the relay accepted {accepted} of {len(turn)} events")
            events += len(turn)
            total_bytes -= len(body)
        return events, longest_wait_ms


def measure_turns(chats: Chats, overwrites: int, loss_metric: str) -> None:
    """Measure turns after the store has been filled and overwritten, or while it fills if `overwrites` is 0."""
    trial = chats.trial

    def has_lost() -> bool:
        return re.search(rf"^{loss_metric} [1-9]", trial.request("/metrics"), re.MULTILINE) is not None

    chats.publish(1)
    if overwrites:
        # A store that compresses holds more than its size.
        capacity = 0
        while not has_lost():
            require(capacity < CAPACITY_BYTES_MAX, "the store does not become full")
            chats.publish(FILL_STEP_BYTES)
            capacity += FILL_STEP_BYTES
        chats.publish((1 + overwrites) * max(capacity, STORE_BYTES) - capacity)

    with trial.measuring(0):
        trial.items, trial.longest_wait_ms = chats.publish(MEASURED_SHARE * STORE_BYTES)

    require(overwrites or not has_lost(), "the store is full")


def fill_history(trial: Trial, overwrites: int, principals: int, has_deltas: bool) -> None:
    trial.start_relay(f"--config={jwt.write_config(trial.directory)}", "--history", f"--history-bytes={STORE_BYTES}")
    chats = Chats(trial, principals, has_deltas)
    measure_turns(chats, overwrites, 'aep_relay_history_events_removed_total{reason="size"}')


def fill_buffers(trial: Trial, overwrites: int) -> None:
    config = jwt.write_config(trial.directory)
    trial.start_relay(f"--config={config}", f"--buffer-bytes={STORE_BYTES}", f"--max-sessions={10 * USERS}")
    measure_turns(Chats(trial, USERS, has_deltas=True), overwrites, 'aep_relay_sessions_evicted_total{cause="bytes"}')
