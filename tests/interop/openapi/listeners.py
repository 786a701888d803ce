"""The two listeners of the relay under test, which tests/interop/openapi.rs names in the environment."""

import os
from dataclasses import dataclass

import requests

TIMEOUT_S = 30
# Values that the specification forbids, but that the relay accepts and delivers by default.
LOOSE_ATTRIBUTES = {"epoch": "0", "run": None, "step": 3, "data": None}


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


@dataclass(frozen=True)
class Listener:
    url: str
    token: str

    def request(self, method, path, body=None, token=None):
        """Sends a request that must succeed, and returns its JSON body, if it has one."""
        headers = bearer(token or self.token)
        response = requests.request(method, self.url + path, json=body, headers=headers, timeout=TIMEOUT_S)
        assert response.ok, f"{method} {path}: {response.status_code} {response.text}"
        return response.json() if response.content else None

    def description(self):
        return self.request("GET", "/openapi.json")


MAIN = Listener(os.environ["RELAY_URL"], os.environ["RELAY_TOKEN"])
ADMIN = Listener(os.environ["ADMIN_URL"], os.environ["ADMIN_TOKEN"])


def activity_event(session, seq, **attributes):
    identity = {"aep": "0.1", "id": f"{session}-{seq}", "source": "test", "agent": "coder"}
    place = {"time": "2026-01-01T12:00:00Z", "session": session, "seq": seq}
    return {"type": "run.started", **identity, **place, **attributes}
