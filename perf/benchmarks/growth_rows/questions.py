"""The row that lists a history's few open questions. Its size is the number of stored sessions without one."""

import json

from benchmarks.growth_rows.many_users import BATCH_EVENTS, event, start_relay
from benchmarks.growth_rows.sessions import ndjson
from benchmarks.growth_rows.trial import Trial, require
from harness.timed_websocket import Json

OPEN_QUESTIONS = 10
REQUESTS = 2000


def question(session: str) -> Json:
    return event(session) | {"type": "attention.requested", "data": {"kind": "permission"}}


def list_open_questions(trial: Trial, closed: int) -> None:
    """Measure requests for the open questions, which are older than `closed` others that have timed out."""
    start_relay(trial, "--history", f"--data-dir={trial.directory}/data")
    trial.request("/events", ndjson([question(f"waiting{index}") for index in range(OPEN_QUESTIONS)]))

    for first in range(0, closed, BATCH_EVENTS):
        questions = [question(f"closed{index}") for index in range(first, first + BATCH_EVENTS)]
        timeouts = [event(one["session"], 1) | {"type": "attention.timeout", "subject": one["id"]} for one in questions]
        trial.request("/events", ndjson(questions + timeouts))

    with trial.measuring(REQUESTS):
        for _ in range(REQUESTS):
            listed = len(json.loads(trial.request("/questions"))["questions"])
            require(listed == OPEN_QUESTIONS, f"the relay listed {listed} of {OPEN_QUESTIONS} questions")
