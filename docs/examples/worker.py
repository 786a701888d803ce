#!/usr/bin/env python3
"""A worker for tracked events. Start several copies to share one queue.

Usage: AEP_URL=http://127.0.0.1:8787 AEP_TOKEN=sesame python3 worker.py

The worker runs one task at a time and renews its lease while the task runs.
It prints a task's exception and pauses before it asks for a retry.
On SIGTERM, it finishes the running task and exits.
"""

import io
import json
import os
import signal
import sys
import threading
import time
import traceback
import uuid
from contextlib import suppress
from datetime import datetime, timezone
from http.client import HTTPException
from queue import Empty, SimpleQueue
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

Event = dict[str, Any]

RELAY = os.environ.get("AEP_URL", "http://127.0.0.1:8787")
URL = f"{RELAY}/aep/events?session_id=worker"
WORKER_ID = str(uuid.uuid4())  # Each process needs its own.
HEADERS = {"Content-Type": "application/x-ndjson"}
if token := os.environ.get("AEP_TOKEN"):
    HEADERS["Authorization"] = f"Bearer {token}"
# A copy of this worker that handles other types needs its own session_id in URL.
SUBSCRIPTION = {
    "queue": "tasks",  # With a name, the filter can change and the backlog stays.
    "types": "task.submitted",
    "delivery_mode": "at_least_once",
    "distribution": "shared",
    "prefetch": 1,
    "ack_timeout_ms": 30_000,
}
NETWORK_ERRORS = (OSError, HTTPException)
HEARTBEAT_MS = 5000
SILENCE_SECONDS = 15  # A connection that makes no progress for this long is dead.
# The pause after a failure doubles from the first to the last, until a task succeeds.
FIRST_PAUSE_SECONDS = 0.5
LAST_PAUSE_SECONDS = 30.0

# Tasks for the main thread. None makes it stop, and a string is a fatal error.
inbox: SimpleQueue[Event | str | None] = SimpleQueue()
stopping = threading.Event()
has_connected = threading.Event()
# The sequences of the tasks that are running or in the inbox.
held: list[int] = []
# The last pause, or 0 after a success.
pause_seconds = 0.0


class LeaseLost(Exception):
    """The relay no longer waits for this worker to finish the task."""


class Rejected(Exception):
    """The relay rejected an event, and would reject it again."""


def handle(task: Event) -> None:
    """Do the work. A task may arrive twice, so this must be safe to repeat.

    Publish results with post(), and call check_lease() between long steps.
    """
    print("working on:", task["payload"]["do"], flush=True)


def check_lease(task: Event) -> None:
    """Abandon the task if another worker may be running it."""
    if task["delivery"].get("lost"):
        raise LeaseLost


def envelope(kind: str, payload: Event, **members: str) -> Event:
    return {
        "aep_version": "0.1",
        "id": str(uuid.uuid4()),
        "type": kind,
        "source": "agent:worker",
        "created_at": datetime.now(timezone.utc).isoformat(),
        "payload": payload,
        **members,
    }


def send(*events: Event) -> Event:
    """Post events once. The leading session.opened reopens a timed-out session."""
    batch = [envelope("session.opened", {})]
    # Drain before an ack, so that no new task takes its place. Only an answer or a
    # renewal names an attempt, and so tells the relay that the task has started.
    if stopping.is_set() and all("attempt" in one["payload"] for one in events):
        drain = {"worker_id": WORKER_ID, "draining": True}
        batch.append(envelope("session.heartbeat", drain))
    body = "\n".join(json.dumps(event) for event in [*batch, *events]).encode()
    # The timeout applies to each block of a file, but to the whole of a bytes object.
    headers = {**HEADERS, "Content-Length": str(len(body))}
    request = Request(URL, io.BytesIO(body), headers)
    # Up to 4 MiB can still be in the kernel's buffer. Allow 32 KiB/s for that.
    timeout = SILENCE_SECONDS + min(len(body), 4 << 20) / (32 << 10)
    with urlopen(request, timeout=timeout) as response:
        reply = response.read()
    # A proxy or a sign-in page can answer 200 too.
    if not (reply.startswith(b"{") and b'"accepted"' in reply):
        raise ConnectionError(f"status {response.status} did not come from a relay")
    outcome: Event = json.loads(reply)
    for failure in outcome["errors"]:
        failure["event_index"] -= len(batch)  # Make it an index into `events`.
    return outcome


def post(*events: Event) -> None:
    """Post events until the relay has accepted all of them."""
    while True:
        try:
            errors = send(*events)["errors"]
        except NETWORK_ERRORS as error:  # The relay may be restarting.
            # Above 64 MiB, the relay closes the connection before its 413 is read.
            is_huge = len(json.dumps(events)) > 64 << 20
            if is_huge or (isinstance(error, HTTPError) and error.code == 413):
                raise Rejected("the events are too large for the server") from error
            check(error)
            time.sleep(0.25)
            continue
        if any(not failure["error"]["retryable"] for failure in errors):
            raise Rejected(f"the relay rejected an event: {errors}")
        refused = {failure["event_index"] for failure in errors}
        events = tuple(one for index, one in enumerate(events) if index in refused)
        if not events:
            return
        print(f"retrying: {errors[-1]['error']['message']}", file=sys.stderr)
        time.sleep(1)  # A queue is full.


def check(error: Exception) -> None:
    """Report a network error, and stop the worker if retrying cannot help."""
    if isinstance(error, HTTPError) and error.code in (400, 401, 403, 404, 410):
        sys.exit(f"the relay or a proxy refused: {error}: {error.read(500)!r}")
    print(f"retrying: {error}", file=sys.stderr)


def renew_lease(task: Event, done: threading.Event) -> None:
    """Report progress three times per ack timeout, until the task is done."""
    holder = {"worker_id": WORKER_ID, "attempt": task["delivery"]["attempt"]}
    while not done.wait(task["delivery"]["ack_timeout_ms"] / 3000):
        with suppress(*NETWORK_ERRORS):
            progress = envelope("task.progress", holder, causation_id=task["id"])
            # Reports go on after a loss, because the retry may wait in this inbox.
            if "lost_leases" in send(progress):
                task["delivery"]["lost"] = True


def pause(task: Event, seconds: float) -> None:
    """Keep a failed task, so that an outage does not use up every task's attempts."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        if stopping.is_set() or task["delivery"].get("lost"):
            return
        time.sleep(0.05)


def work(task: Event) -> bool:
    """Run a task, then acknowledge it or ask for a retry. Return its success."""
    global pause_seconds
    done = threading.Event()
    threading.Thread(target=renew_lease, args=(task, done), daemon=True).start()
    answer = {
        "acknowledged_event_id": task["id"],
        "sequence": task["delivery"]["sequence"],
        "attempt": task["delivery"]["attempt"],
    }
    try:
        handle(task)
    except LeaseLost:
        done.set()
        return False
    except Exception as failure:  # No task may stop the worker
        pause_seconds = max(2 * pause_seconds, FIRST_PAUSE_SECONDS)
        pause_seconds = min(pause_seconds, LAST_PAUSE_SECONDS)
        print(f"task {task['id']} failed; pausing {pause_seconds} s", file=sys.stderr)
        traceback.print_exc()
        pause(task, pause_seconds)  # The lease is renewed meanwhile.
        message = repr(failure)[:1000]  # It may quote a whole document.
        error = {"code": "internal_error", "message": message, "retryable": True}
        reply = envelope("event.rejected", {**answer, "error": error})
    else:
        pause_seconds = 0.0
        reply = envelope("event.acknowledged", answer)
    post(reply)
    done.set()
    return bool(reply["type"] == "event.acknowledged")


def is_narrower(other: Event) -> bool:
    """Return whether a filter gives this queue only some of this worker's types."""

    def types(subscription: Event) -> set[str]:
        value = subscription.get("types") or "*"
        return {value} if isinstance(value, str) else set(value)

    is_same_queue = "queue" in other and other["queue"] == SUBSCRIPTION.get("queue")
    return is_same_queue and types(other) < types(SUBSCRIPTION)


def listen() -> None:
    """Receive tasks until the stream ends or three heartbeats are missing."""
    url = f"{URL}&worker_id={WORKER_ID}&heartbeat_interval_ms={HEARTBEAT_MS}"
    url += "&worker_events=own"  # Skip other workers' reports.
    if has_connected.is_set():  # Tell the relay that this process has not restarted.
        url += "&resume=" + ",".join(map(str, held.copy()))
    with urlopen(Request(url, headers=HEADERS), timeout=SILENCE_SECONDS) as stream:
        if stream.headers.get_content_type() != "text/event-stream":
            raise ConnectionError("got no event stream; check AEP_URL and any proxy")
        has_connected.set()
        post(envelope("subscription.requested", SUBSCRIPTION))  # Safe to repeat.
        for line in stream:
            if not (line.startswith(b"data: ") and line.endswith(b"\n")):
                continue
            event = json.loads(line.removeprefix(b"data: "))
            if event["type"] == "subscription.rejected":
                if event["payload"]["filter"] == SUBSCRIPTION:
                    raise ConnectionError(event["payload"]["error"]["message"])
            elif event["type"] == "subscription.created":
                # An old worker that reconnects during a deploy restores its filter.
                if is_narrower(event["payload"]["filter"]):
                    post(envelope("subscription.requested", SUBSCRIPTION))
            elif "attempt" in event["delivery"]:
                held.append(event["delivery"]["sequence"])
                inbox.put(event)


def stay_connected() -> None:
    try:
        while not stopping.is_set():
            try:
                listen()
            except NETWORK_ERRORS as error:
                check(error)
            time.sleep(1)
    except BaseException as fatal:  # The main thread must not wait forever.
        inbox.put(str(fatal))


def stop(*_: object) -> None:
    stopping.set()
    inbox.put(None)


def read_inbox() -> Event | str | None:
    """Wait in short steps, because a signal does not always interrupt a wait."""
    while True:
        with suppress(Empty):
            return inbox.get(timeout=0.5)


def main() -> None:
    _ = urlsplit(URL).port  # Raises above 65535, where urlopen would use another port.
    signal.signal(signal.SIGTERM, stop)
    threading.Thread(target=stay_connected, daemon=True).start()
    finished = None
    while (task := read_inbox()) is not None and not stopping.is_set():
        if isinstance(task, str):
            sys.exit(task)
        # After a broken connection, the relay may resend the task that was running.
        if task["delivery"]["cursor"] != finished and work(task):
            finished = task["delivery"]["cursor"]
        held.remove(task["delivery"]["sequence"])
    with suppress(*NETWORK_ERRORS):
        send()  # Tasks that were not started go to other workers and use no attempt.


if __name__ == "__main__":
    main()
