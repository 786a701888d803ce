#!/usr/bin/env python3
"""Prints every event of a relay, and resumes after a disconnect or a crash.

Usage: AEP_URL=http://127.0.0.1:8787 AEP_TOKEN=sesame python3 follow.py CURSOR_FILE

The first run starts with the oldest event that the relay has. Later runs continue
from the cursor in CURSOR_FILE.
"""

import json
import os
import random
import sys
import time
from collections.abc import Iterable, Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode, urlsplit
from urllib.request import Request, urlopen

Event = dict[str, Any]
Message = dict[str, str]  # The fields of an SSE message: id, event and data.

RELAY = os.environ.get("AEP_URL", "http://127.0.0.1:8787").rstrip("/")
HEADERS: dict[str, str] = {}
if token := os.environ.get("AEP_TOKEN"):
    HEADERS["Authorization"] = f"Bearer {token}"
SILENCE_SECONDS = 45  # The relay sends a heartbeat every 15 seconds.


def handle(event: Event) -> None:
    """Process an event. It may arrive twice, with the same `source` and `id`."""
    print(json.dumps(event), flush=True)


def parse(lines: Iterable[bytes]) -> Iterator[Message]:
    """Yield the complete messages of an SSE stream, however long they are."""
    message: Message = {}
    for line in lines:
        if line == b"\n":
            yield message
            message = {}
        elif line.endswith(b"\n"):  # A disconnect can cut a line inside a character.
            name, _, value = line[:-1].decode().partition(": ")
            message[name] = f"{message[name]}\n{value}" if name in message else value


def follow(cursor: str) -> Iterator[Message]:
    """Yield the messages after the cursor, and reconnect whenever the stream ends."""
    while True:
        # Only a 0.11.0 relay needs `cursor_events`. Later relays ignore it.
        query = urlencode({"cursor": cursor, "cursor_events": 1})
        request = Request(f"{RELAY}/stream?{query}", headers=HEADERS)
        try:
            with urlopen(request, timeout=SILENCE_SECONDS) as stream:
                if stream.headers.get_content_type() != "text/event-stream":
                    raise ConnectionError(f"{RELAY} sent no event stream; check AEP_URL and any proxy")
                for message in parse(stream):
                    yield message
                    cursor = message.get("id", cursor)
        except (OSError, HTTPException) as error:
            if isinstance(error, HTTPError) and error.code in (400, 401, 403, 404):
                sys.exit(f"the relay or a proxy refused the stream: {error}: {error.read(500)!r}")
            print(f"retrying: {error}", file=sys.stderr)
        time.sleep(random.uniform(0.5, 1.5))


def save(cursor: str, file: Path) -> None:
    """Replace the file in one step, so that a crash cannot leave half a cursor."""
    temporary = file.with_name(f"{file.name}.new")
    temporary.write_text(cursor)
    temporary.replace(file)


def is_http_url(text: str) -> bool:
    """Check the URL, because `urlopen` reports a malformed one as a network error."""
    try:
        url = urlsplit(text)
        return url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:  # For example, the port is not a number.
        return False


def main(file: Path) -> None:
    if not is_http_url(RELAY):
        sys.exit(f"AEP_URL must be http://HOST:PORT or https://HOST:PORT, not {RELAY!r}")
    saved = file.read_text().strip() if file.exists() else ""
    for message in follow(saved or "start"):
        if message.get("event") in ("gap", "dropped"):
            print(f"some events are missing: {message['data']}", file=sys.stderr)
        elif "data" in message and "event" not in message:
            handle(json.loads(message["data"]))
        # Save only after handling, so that a crash repeats an event and loses none.
        if "id" in message:
            save(message["id"], file)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
