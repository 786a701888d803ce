"""Follows the relay with the named SSE library, and prints a line for each event and gap notice.

    follow.py launchdarkly-eventsource|httpx-sse URL
"""

import json
import sys
import time
from collections.abc import Iterator

import httpx
from httpx_sse import connect_sse
from ld_eventsource import SSEClient
from ld_eventsource.config import ErrorStrategy

Messages = Iterator[tuple[str, str]]


def with_launchdarkly(url: str) -> Messages:
    for message in SSEClient(url, error_strategy=ErrorStrategy.always_continue()).events:
        yield message.event, message.data


def with_httpx_sse(url: str) -> Messages:
    cursor = "now"
    with httpx.Client(timeout=60) as client:
        while True:
            try:
                with connect_sse(client, "GET", url, headers={"Last-Event-ID": cursor}) as source:
                    source.response.raise_for_status()
                    for message in source.iter_sse():
                        cursor = message.id or cursor
                        yield message.event, message.data
            except httpx.HTTPError:
                pass
            time.sleep(1)


def main(library: str, relay: str) -> None:
    follow = with_httpx_sse if library == "httpx-sse" else with_launchdarkly
    for name, text in follow(f"{relay}/stream?cursor=now"):
        # This fails on a message without data.
        data = json.loads(text)
        if name == "message":
            print(data["session"], data["seq"])
        elif name == "gap":
            print("Some events are missing")
        elif name == "cursor" and data.get("live"):
            print("live")


main(*sys.argv[1:])
