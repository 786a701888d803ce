#!/usr/bin/env python3
"""A worker for tracked events. Start several copies to share one queue.

Usage: AEP_URL=http://127.0.0.1:8787 AEP_TOKEN=sesame python3 worker.py
"""

import json
import os
import sys
import time
import uuid
from datetime import datetime, timezone
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

Event = dict[str, Any]

RELAY = os.environ.get("AEP_URL", "http://127.0.0.1:8787")
URL = f"{RELAY}/aep/events?session_id=worker"
HEADERS = {"Content-Type": "application/x-ndjson"}
if token := os.environ.get("AEP_TOKEN"):
    HEADERS["Authorization"] = f"Bearer {token}"
SUBSCRIPTION = {
    "types": "task.submitted",
    "delivery_mode": "at_least_once",
    "distribution": "shared",
    "max_in_flight": 16,
}


def handle(task: Event) -> None:
    """Do the work. A task may arrive twice, so this must be safe to repeat."""
    print("working on:", task["payload"]["do"], flush=True)


def envelope(kind: str, payload: Event) -> Event:
    return {
        "aep_version": "0.1",
        "id": str(uuid.uuid4()),
        "type": kind,
        "source": "agent:worker",
        "created_at": datetime.now(timezone.utc).isoformat(),
        "payload": payload,
    }


def post(kind: str, payload: Event) -> None:
    """Post one event. The leading session.opened reopens a timed-out session."""
    events = [envelope("session.opened", {}), envelope(kind, payload)]
    body = "\n".join(json.dumps(event) for event in events).encode()
    with urlopen(Request(URL, body, HEADERS), timeout=30) as response:
        if errors := json.load(response)["errors"]:
            sys.exit(f"the relay rejected {kind}: {errors}")


def work(task: Event) -> None:
    """Acknowledge a task after handling it, or ask for a retry."""
    answer = {"acknowledged_event_id": task["id"]}
    try:
        handle(task)
    except Exception as failure:  # No task may stop the worker
        error = {"code": "internal_error", "message": repr(failure), "retryable": True}
        post("event.rejected", {**answer, "error": error})
    else:
        post("event.acknowledged", answer)


def listen() -> None:
    """Handle tasks until the stream ends or three heartbeats are missing."""
    with urlopen(Request(URL, headers=HEADERS), timeout=45) as stream:
        post("subscription.requested", SUBSCRIPTION)  # Safe to repeat.
        for line in stream:
            if not (line.startswith(b"data: ") and line.endswith(b"\n")):
                continue
            event = json.loads(line.removeprefix(b"data: "))
            if event["type"] == "subscription.rejected":
                raise ConnectionError(event["payload"]["error"]["message"])
            if event["delivery"]["mode"] != "best_effort":
                work(event)


def main() -> None:
    while True:
        try:
            listen()
        except (OSError, HTTPException) as error:
            if isinstance(error, HTTPError) and error.code in (400, 401, 404, 410):
                sys.exit(f"the relay refused the worker: {error.read().decode()}")
            print(f"reconnecting: {error}", file=sys.stderr)
        time.sleep(1)


if __name__ == "__main__":
    main()
