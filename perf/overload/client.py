"""Minimal HTTP and WebSocket clients. They share their payloads, so that hundreds of large uploads need little memory."""

import asyncio
import json
import re
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

Parts = Sequence[bytes | memoryview]
PADDING = memoryview(b"a" * 4_000_000)
READ_BYTES = 1 << 20
# Every event id of the benchmark begins with "#", which occurs nowhere else.
EVENT_ID = re.compile(rb'#([\w-]+)"')
EVENT_ID_BYTES_MAX = 64


def activity_event(session: str, seq: int, size: int) -> Parts:
    """Return an event with the id `session`-`seq`. Its severity keeps the relay from dropping it for a slow viewer."""
    start = (
        f'{{"aep":"0.1","id":"#{session}-{seq}","type":"run.started","time":"2026-01-01T00:00:00Z","agent":"a",'
        f'"source":"aep://host/agent/a","session":"{session}","seq":{seq},"severity":"error","capture":"full",'
        '"data":{"text":"'
    )
    return [start.encode(), PADDING[:size], b'"}}']


def session_event(identifier: str, kind: str, payload: Parts) -> Parts:
    start = (
        f'{{"aep_version":"0.1","id":"{identifier}","type":"{kind}","source":"agent:a",'
        '"created_at":"2026-01-01T00:00:00Z","payload":'
    )
    return [start.encode(), *payload, b"}\n"]


def padded_session_event(identifier: str, kind: str, size: int) -> Parts:
    return session_event(f"#{identifier}", kind, [b'{"text":"', PADDING[:size], b'"}'])


@dataclass
class Connection:
    sock: socket.socket
    unread: bytes = b""

    async def send(self, parts: Parts) -> None:
        for part in parts:
            await asyncio.get_running_loop().sock_sendall(self.sock, part)

    async def send_message(self, parts: Parts) -> None:
        """Send one WebSocket text frame, with a mask of zeros."""
        length = sum(map(len, parts))
        if length < 126:
            head = bytes([0x81, 0x80 | length])
        elif length < 1 << 16:
            head = b"\x81\xfe" + length.to_bytes(2)
        else:
            head = b"\x81\xff" + length.to_bytes(8)
        await self.send([head + bytes(4), *parts])

    async def read(self, size: int = READ_BYTES) -> bytes:
        # A socket that always has data would otherwise starve the other clients.
        await asyncio.sleep(0)
        return await asyncio.get_running_loop().sock_recv(self.sock, size)

    async def read_until(self, end: bytes) -> bytes:
        while end not in self.unread:
            if not (data := await self.read(1 << 16)):
                raise ConnectionError(f"the relay closed the connection after {self.unread[-200:]!r}")
            self.unread += data
        before, self.unread = self.unread.split(end, 1)
        return before

    async def read_status(self) -> int:
        return int((await self.read_until(b"\r\n\r\n")).split()[1])

    async def read_events(self, wanted: set[str]) -> set[str]:
        """Read an SSE stream until all `wanted` events have arrived in full, or it ends. Return the missing ids."""
        missing = set(wanted)
        begun: list[str] = []
        data = self.unread
        while True:
            has_end = b"\n" in data
            ended, _, rest = data.rpartition(b"\n") if has_end else (b"", b"", data)
            begun += find_event_ids(ended)
            if has_end:
                missing.difference_update(begun)
                begun.clear()
            begun += find_event_ids(rest)

            try:
                if not missing or not (more := await self.read()):
                    return missing
            except ConnectionResetError:
                return missing
            data = rest[-EVENT_ID_BYTES_MAX:] + more


def find_event_ids(data: bytes) -> list[str]:
    """Return the ids in `data`. `find` skips padding much faster than a regular expression does."""
    found = []
    at = -1
    while (at := data.find(b"#", at + 1)) >= 0:
        match = EVENT_ID.match(data, at)
        # An SSE `id` line precedes the event, and has no closing quote.
        if match:
            found.append(match[1].decode())
    return found


@dataclass(frozen=True)
class Client:
    port: int
    token: str

    @asynccontextmanager
    async def open(self, request_line: str, *headers: str, body: Parts = ()) -> AsyncIterator[Connection]:
        lines = [request_line, "Host: relay", f"Authorization: Bearer {self.token}", *headers]
        if body:
            lines += ["Content-Type: application/x-ndjson", f"Content-Length: {sum(map(len, body))}"]

        with socket.socket() as sock:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Clients on this host share the kernel's limit on TCP memory with the relay.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
            await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", self.port))

            connection = Connection(sock)
            await connection.send(["\r\n".join([*lines, "", ""]).encode(), *body])
            yield connection

    async def post(self, path: str, body: Parts, *headers: str) -> bool:
        """Return whether the relay confirmed every event."""
        try:
            async with self.open(f"POST {path} HTTP/1.1", *headers, body=body) as connection:
                status = await connection.read_status()
                return status == 202 and b'"error"' not in await connection.read_until(b"}")
        except ConnectionError:
            return False

    @asynccontextmanager
    async def get(self, path: str) -> AsyncIterator[Connection]:
        """Open a response that must have status 200. HTTP/1.0 has no chunks to decode."""
        async with self.open(f"GET {path} HTTP/1.0") as connection:
            if (status := await connection.read_status()) != 200:
                raise ConnectionError(f"GET {path} got {status}")
            yield connection

    @asynccontextmanager
    async def agent(self, name: str) -> AsyncIterator[Connection]:
        upgrade = ["Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"]
        hello = {"type": "hello", "versions": ["0.1"], "role": "emitter", "identity": {"agent": "a", "instance": name}}

        async with self.open("GET /socket HTTP/1.1", *upgrade, f"Sec-WebSocket-Key: {'A' * 22}==") as connection:
            if (status := await connection.read_status()) != 101:
                raise ConnectionError(f"the WebSocket upgrade got {status}")
            await connection.send_message([json.dumps(hello).encode()])
            yield connection

    async def subscribe(self, session: str, kind: str, mode: str) -> None:
        """Open a session of the session transport, with one subscription."""
        subscription = json.dumps({"types": kind, "delivery_mode": mode}).encode()
        body = [
            *session_event("open", "session.opened", [b"{}"]),
            *session_event("subscribe", "subscription.requested", [subscription]),
        ]
        if not await self.post(f"/aep/events?session_id={session}", body):
            raise ConnectionError(f"the session {session} could not subscribe")
