"""Publish with the SDK's WebSocket, which answers pings only while it reads. Pause until the relay notices the silence."""

import json
import os
import time
import urllib.request

from aep_sdk.control import open_duplex

url = os.environ["RELAY_URL"]


def listed():
    """Return whether the relay lists the publisher's claim, and the subscriber."""
    with urllib.request.urlopen(f"{url}/connections", timeout=10) as response:
        connections = response.read().decode()
    return ['"idle"' in connections, '"subscriber"' in connections]


subscriber = open_duplex(url)
subscriber.send_json({"type": "hello", "versions": ["0.1"], "identity": {"agent": "subscriber"}})
subscriber.send_json({"type": "subscribe", "id": "all"})
socket = open_duplex(url)
socket.send_json({"type": "hello", "versions": ["0.1"], "role": "emitter", "identity": {"agent": "coder"}})
first, *later = json.loads(os.environ["EVENTS"])
socket.send_json(first)
for expected in [True, False]:
    deadline = time.monotonic() + 120
    while listed() != [expected, expected]:
        assert time.monotonic() < deadline, listed()
        print("waiting", flush=True)
        time.sleep(0.5)
for event in later:
    socket.send_json(event)
socket.close()
