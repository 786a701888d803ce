"""The rows whose size is the number of an activity relay's users: their claims, keys in a map, or conversations."""

import json
import resource
import signal
import time

from benchmarks.growth_rows.sessions import ndjson
from benchmarks.growth_rows.trial import Trial, require
from harness import jwt
from harness.async_http import bearer
from harness.servers import TIMEOUT_S
from harness.timed_websocket import Json, WebSocket

CLAIMS_PER_CONNECTION = 10
REQUESTS = 200
ERASURES = 10
BATCH_EVENTS = 100
RELOAD_POLL_S = 0.01
ADMIN_TOKEN = jwt.sign("admin", aep={"publish": True, "read": True, "erase": True, "inspect": True})


def event(session: str, seq: int = 0) -> Json:
    envelope = {"aep": "0.1", "type": "progress.step", "time": "2026-01-01T00:00:00Z", "source": "bench", "agent": "a"}
    return envelope | {"id": f"{session}-{seq}", "session": session, "seq": seq}


def start_relay(trial: Trial, *flags: str) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    trial.start_relay(f"--config={jwt.write_config(trial.directory)}", "--max-sessions=100000", *flags)
    trial.headers |= bearer(ADMIN_TOKEN)


def connect(trial: Trial, user: str, grants: Json) -> WebSocket:
    client = WebSocket(trial.relay.url, "/socket", jwt.sign(user, aep=grants))
    trial.stack.enter_context(client.socket)
    client.send({"type": "hello", "versions": ["0.1"], "role": "both", "identity": {"agent": user}})
    client.expect("hello")
    return client


def claim_sessions(trial: Trial, user: str, count: int) -> None:
    """Open a WebSocket that claims `count` of a user's sessions."""
    client = connect(trial, user, {"publish": [{"session": f"{user}/*"}]})
    for index in range(count):
        client.send(event(f"{user}/{index}"))
    client.send({"type": "ping", "t": 0})
    client.expect("pong")


def request_rosters(trial: Trial, others: int, grant: dict[str, str]) -> None:
    start_relay(trial)
    for index in range(others // CLAIMS_PER_CONNECTION):
        claim_sessions(trial, f"user{index}", CLAIMS_PER_CONNECTION)
    claim_sessions(trial, "me", 1)

    viewer = connect(trial, "viewer", {"read": [{"filter": grant}]})
    with trial.measuring(REQUESTS):
        for _ in range(REQUESTS):
            viewer.send({"type": "roster", "id": "r"})
            while (reply := viewer.receive()) is None:
                pass
            require([entry["session"] for entry in reply["entries"]] == ["me/0"], f"unexpected roster: {reply}")


def write_cell_map(trial: Trial, keys: int, last_line: str = "") -> None:
    new_map = trial.directory / "cells.new"
    new_map.write_text("/ east\n" + "".join(f"user{index} west\n" for index in range(keys)) + last_line)
    new_map.rename(trial.directory / "cells.map")


def start_cell(trial: Trial, keys: int) -> None:
    write_cell_map(trial, keys)
    start_relay(trial, "--history", f"--data-dir={trial.directory}/data", "--cell=west", "--cell-map=cells.map")


def publish_to_cell(trial: Trial, keys: int) -> None:
    start_cell(trial, keys)
    sessions = [f"user{index}/chat" for index in range(0, keys, keys // BATCH_EVENTS)]
    with trial.measuring(REQUESTS * BATCH_EVENTS):
        for seq in range(REQUESTS):
            trial.request("/events", ndjson([event(session, seq) for session in sessions]))


def look_up_keys(trial: Trial, keys: int) -> None:
    start_cell(trial, keys)
    with trial.measuring(REQUESTS):
        for index in range(0, keys, keys // REQUESTS):
            require(json.loads(trial.request(f"/cells?key=user{index}"))["owner"] == "west", "a key is not in the map")


def reload_cell_map(trial: Trial, keys: int) -> None:
    """Measure a reload that adds one key, until the relay has checked all its connections."""
    start_cell(trial, keys)
    for index in range(keys // CLAIMS_PER_CONNECTION):
        claim_sessions(trial, f"user{index}", CLAIMS_PER_CONNECTION)

    with trial.measuring(keys):
        write_cell_map(trial, keys, "new west\n")
        trial.relay.process.send_signal(signal.SIGHUP)
        deadline = time.monotonic() + TIMEOUT_S
        while (found := json.loads(trial.request("/cells?key=new")))["owner"] != "west" or not found["settled"]:
            require(time.monotonic() < deadline, "the new map is not in force")
            time.sleep(RELOAD_POLL_S)


def erase_conversations(trial: Trial, count: int) -> None:
    """Measure erasures per stored conversation, because each erasure rebuilds the history's table of names."""
    start_relay(trial, "--history", f"--data-dir={trial.directory}/data")
    for first in range(0, count, BATCH_EVENTS):
        chats = [f"user{index}/chat" for index in range(first, first + BATCH_EVENTS)]
        events = [event(name, seq) for chat in chats for name in (chat, f"{chat}~live") for seq in range(3)]
        trial.request("/events", ndjson(events))

    with trial.measuring(ERASURES * count):
        for index in range(0, count, count // ERASURES):
            trial.connection.request("DELETE", f"/history?session=user{index}/chat", headers=trial.headers)
            reply = json.loads(trial.connection.getresponse().read())
            require(reply.get("erased"), f"unexpected response to an erasure: {reply}")

    require(not json.loads(trial.request("/history?session=user0/chat~live"))["events"], "a live session remains")
