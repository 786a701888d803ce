"""Small clients that put sessions' events into the memory of a relay, Redis or JetStream, and read them back."""

import http.client
import itertools
import json
import socket
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote

from harness.servers import (
    TIMEOUT_S,
    Server,
    ServerError,
    await_ready,
    free_port,
    is_listening,
    nats_server,
    relay_server,
    running,
)
from harness.session_events import Session

# Small batches keep a server's network buffers out of its memory figure.
BATCH_EVENTS = 100

# Events, each with its session's name.
Batch = list[tuple[str, bytes]]


class Store(Protocol):
    server: Server

    def append(self, batch: Batch) -> None:
        """Store the events, and wait for the confirmation."""

    def has_exactly(self, sessions: list[Session]) -> bool:
        """Return whether every event of these sessions is kept."""


def fill(store: Store, events: Iterable[tuple[str, bytes]]) -> None:
    remaining = iter(events)
    while batch := list(itertools.islice(remaining, BATCH_EVENTS)):
        store.append(batch)


class RelayStore:
    """The replay buffers of a relay."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=TIMEOUT_S)

    def request(self, target: str, body: bytes | None = None) -> bytes:
        """Send a GET, or a POST if there is a body, and return the response's body."""
        self.connection.request("POST" if body else "GET", target, body, {"Content-Type": "application/x-ndjson"})
        response = self.connection.getresponse()
        received = response.read()
        if response.status >= 300:
            raise ServerError(f"{target} failed with status {response.status}: {received[:300]!r}")
        return received

    def reconnect(self) -> None:
        """Use a new connection for the next request, because the relay closes an idle one."""
        self.connection.close()

    def append(self, batch: Batch) -> None:
        self.request("/events", b"\n".join(event for _, event in batch))

    def replay(self, name: str) -> bytes:
        """Return the SSE stream of a session's buffered events."""
        return self.request(f"/stream?live=0&capture=full&filter={quote(json.dumps({'session': name}))}")

    def has_exactly(self, sessions: list[Session]) -> bool:
        return all(event_lines(self.replay(session.name)) == session.events for session in sessions)


def event_lines(stream: bytes) -> list[bytes]:
    """Return the events of an SSE stream, without the relay's own messages."""
    return [line.removeprefix(b"data: ") for line in stream.splitlines() if line.startswith(b'data: {"aep"')]


class RedisStore:
    """A Redis stream per session, with the event as the only field of each entry."""

    def __init__(self, server: Server, connection: socket.socket) -> None:
        self.server = server
        self.connection = connection
        self.replies = connection.makefile("rb")

    def call(self, commands: list[list[bytes]]) -> list[Any]:
        encoded = (
            b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words) for words in commands
        )
        self.connection.sendall(b"".join(encoded))
        return [self.read_reply() for _ in commands]

    def read_reply(self) -> Any:
        line = self.replies.readline()
        if line.startswith(b"*"):
            return [self.read_reply() for _ in range(int(line[1:]))]
        if line.startswith(b"$"):
            return self.replies.read(int(line[1:]) + 2)[:-2]
        raise ServerError(f"unexpected reply from Redis: {line!r}")

    def append(self, batch: Batch) -> None:
        self.call([[b"XADD", name.encode(), b"*", b"e", event] for name, event in batch])

    def events(self, name: str) -> list[bytes]:
        [entries] = self.call([[b"XRANGE", name.encode(), b"-", b"+"]])
        return [event for _, (_, event) in entries]

    def has_exactly(self, sessions: list[Session]) -> bool:
        return all(self.events(session.name) == session.events for session in sessions)


class JetStreamStore:
    """One JetStream stream in memory, with a subject per session."""

    def __init__(self, server: Server, connection: socket.socket) -> None:
        self.server = server
        self.connection = connection
        self.replies = connection.makefile("rb")
        connection.sendall(b'CONNECT {"verbose":false}\r\nSUB reply 1\r\n')
        self.call([("$JS.API.STREAM.CREATE.events", b'{"name":"events","subjects":["e.*"],"storage":"memory"}')])

    def call(self, messages: Batch) -> list[Any]:
        encoded = (b"PUB %s reply %d\r\n%s\r\n" % (subject.encode(), len(body), body) for subject, body in messages)
        self.connection.sendall(b"".join(encoded))
        return [self.read_reply() for _ in messages]

    def read_reply(self) -> Any:
        while not (line := self.replies.readline()).startswith(b"MSG "):
            if line.startswith(b"PING"):
                self.connection.sendall(b"PONG\r\n")
            elif not line.startswith(b"INFO "):
                raise ServerError(f"unexpected reply from NATS: {line!r}")

        reply = json.loads(self.replies.read(int(line.split()[-1]) + 2))
        if "error" in reply:
            raise ServerError(f"JetStream refused a request: {reply['error']}")
        return reply

    def append(self, batch: Batch) -> None:
        self.call([(f"e.{name}", event) for name, event in batch])

    def has_exactly(self, sessions: list[Session]) -> bool:
        """Compare the number of messages of each subject. The server has confirmed each message."""
        [info] = self.call([("$JS.API.STREAM.INFO.events", b'{"subjects_filter":"e.*"}')])
        return bool(info["state"]["subjects"] == {f"e.{session.name}": len(session.events) for session in sessions})


@contextmanager
def relay_store(binary: Path, *flags: object) -> Iterator[RelayStore]:
    with relay_server(binary.resolve(), "--cores=1", *flags) as server:
        store = RelayStore(server)
        with closing(store.connection):
            yield store


@contextmanager
def redis_store() -> Iterator[RedisStore]:
    port = free_port()
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory, "log")
        options = ["--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", directory, "--logfile", log]
        with running("redis-server", *options, stdout=subprocess.DEVNULL) as process:
            await_ready("redis-server", process, lambda: is_listening(port), log)
            with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
                yield RedisStore(Server(f"redis://127.0.0.1:{port}", process), connection)


@contextmanager
def jetstream_store() -> Iterator[JetStreamStore]:
    with nats_server() as server, socket.create_connection(("127.0.0.1", server.port), TIMEOUT_S) as connection:
        yield JetStreamStore(server, connection)
