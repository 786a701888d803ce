"""Publishes a run with the SDK's default capture label, and prints each event. Arguments: URL, token."""

import json
import sys
from typing import NoReturn

from aep_sdk import Emitter, http_sink


def fail(error: object) -> NoReturn:
    raise SystemExit(f"refused: {error}")


url, token = sys.argv[1:]
session = Emitter("coder", "host", http_sink(url, token, fail)).session("s")
tool = {"name": "shell", "call_id": "c1"}
for event in [
    session.emit("run.started", {"trigger": "user", "prompt": "private"}, run="r"),
    session.emit("tool.requested", {"tool": tool, "args": {"command": "private"}}, run="r"),
    session.emit("tool.completed", {"tool": tool, "status": "success", "result": "private"}, run="r"),
    session.emit("message.agent.replied", {"role": "assistant", "text": "private"}, run="r"),
]:
    print(json.dumps(event))
