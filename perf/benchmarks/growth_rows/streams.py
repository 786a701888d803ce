"""The rows in which one SSE consumer of the activity relay gets events, beside other sessions or other consumers."""

import json
import socket
from urllib.parse import quote

from benchmarks.growth_rows.many_users import event, start_relay
from benchmarks.growth_rows.sessions import ndjson
from benchmarks.growth_rows.trial import Trial, require
from harness import jwt
from harness.servers import TIMEOUT_S

RESUMES = 500
MISSED_EVENTS = 10
EVENTS_PER_SESSION = 4
BATCHES = 400
BATCH_EVENTS = 50
# The relay groups granted prefixes by length, so the users' names have this many lengths.
NAME_LENGTHS = 30


def open_stream(trial: Trial, target: str, authorization: str) -> socket.socket:
    stream = socket.create_connection(("127.0.0.1", trial.relay.port), TIMEOUT_S)
    trial.stack.enter_context(stream)
    # HTTP/1.0 avoids chunked encoding.
    stream.sendall(f"GET {target} HTTP/1.0\r\nAuthorization: {authorization}\r\n\r\n".encode())
    return stream


def count_events_until(stream: socket.socket, marker: str) -> int:
    """Read until `marker` has arrived. Return the number of events that were read."""
    received = b""
    while marker.encode() not in received:
        chunk = stream.recv(1 << 16)
        require(chunk, f"a stream ended early: {received[-300:]!r}")
        received += chunk
    return received.count(b'"aep":')


def resume_from_cursor(trial: Trial, sessions: int) -> None:
    """Measure an unfiltered consumer that has missed a few events, and resumes from the same cursor many times."""
    start_relay(trial)
    for seq in range(EVENTS_PER_SESSION):
        trial.request("/events", ndjson([event(f"s{index}", seq) for index in range(sessions)]))
    held = json.loads(trial.request("/healthz"))["sessions"]
    require(held == sessions, f"the relay holds {held} of {sessions} sessions")

    cursor = json.loads(trial.request("/history?limit=0"))["cursor"]
    trial.request("/events", ndjson([event(f"s{index}", EVENTS_PER_SESSION) for index in range(MISSED_EVENTS)]))

    target = f"/stream?cursor={quote(cursor)}&cursor_events=1"
    with trial.measuring(RESUMES):
        for _ in range(RESUMES):
            with open_stream(trial, target, trial.headers["Authorization"]) as stream:
                replayed = count_events_until(stream, '"live":true}')
            require(replayed == MISSED_EVENTS, f"a resume got {replayed} of {MISSED_EVENTS} events")


def publish_beside_grants(trial: Trial, users: int, granted: str) -> None:
    """Measure events for one user. Each user subscribes to everything, and may read only `USER/granted`."""
    start_relay(trial, f"--max-connections={users + 100}")
    names = [f"user{index}" + "x" * (index % NAME_LENGTHS) for index in range(users)]
    streams = []
    for name in names:
        token = jwt.sign(name, aep={"read": [{"filter": {"session": f"{name}/{granted}"}}]})
        streams.append(open_stream(trial, "/stream", f"Bearer {token}"))
        count_events_until(streams[-1], ": open\n\n")

    session = f"{names[0]}/chat"
    with trial.measuring(BATCHES * BATCH_EVENTS):
        for first in range(0, BATCHES * BATCH_EVENTS, BATCH_EVENTS):
            batch = [event(session, first + index) for index in range(BATCH_EVENTS)]
            trial.request("/events", ndjson(batch))
            received = count_events_until(streams[0], json.dumps(batch[-1]["id"]))
            require(received == BATCH_EVENTS, f"the user got {received} of {BATCH_EVENTS} events")

    trial.relay.process.terminate()
    leaked = sum(count_events_until(stream, ": shutting-down") for stream in streams[1:])
    require(leaked == 0, f"other users got {leaked} events")
