"""The soak's HTTP, SSE and WebSocket clients. A general HTTP library would take more CPU time than the relay does."""

import asyncio
import json
import ssl
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, Self
from urllib.parse import urlencode

from soak.network import PEERS_ADDRESS
from soak.relay import ADMIN_PORT, PORT
from websockets.asyncio.client import ClientConnection, connect

Json = dict[str, Any]
# The name in the certificate, whatever address the relay has.
TLS_NAME = "127.0.0.1"
TIMEOUT = 60


class SoakFailure(Exception):
    """The relay gave a wrong response."""


def expect(actual: object, expected: object, what: str) -> None:
    if actual != expected:
        raise SoakFailure(f"{what}: expected {expected!r:.300}, got {actual!r:.300}")


def target(path: str, **parameters: object) -> str:
    texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in parameters.items()}
    return f"{path}?{urlencode(texts)}"


def hello(role: str, agent: str) -> Json:
    return {"type": "hello", "versions": ["0.1"], "role": role, "identity": {"agent": agent, "instance": "soak"}}


def request_head(method: str, path: str, headers: dict[str, str]) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode()


class Response:
    def __init__(self, head: bytes, reader: asyncio.StreamReader) -> None:
        status_line, *lines = head.decode().lower().strip().split("\r\n")
        self.status = int(status_line.split()[1])
        self.headers = dict(line.split(": ", 1) for line in lines)
        self.reader = reader
        self.gzip = zlib.decompressobj(31) if self.headers.get("content-encoding") == "gzip" else None
        self.unparsed = b""

    async def chunk(self) -> bytes | None:
        """Returns the next decoded chunk, or None at the end of the body."""
        size = int(await self.reader.readuntil(b"\r\n"), 16)
        data = (await self.reader.readexactly(size + 2))[:-2]
        if not size:
            return None
        return self.gzip.decompress(data) if self.gzip else data

    async def body(self) -> bytes:
        if self.headers.get("transfer-encoding") != "chunked":
            data = await self.reader.readexactly(int(self.headers.get("content-length", 0)))
            return self.gzip.decompress(data) if self.gzip else data
        chunks = []
        while (chunk := await self.chunk()) is not None:
            chunks.append(chunk)
        return b"".join(chunks)

    async def receive(self) -> Json:
        """Returns the data of the next SSE message that has any."""
        while True:
            while b"\n\n" not in self.unparsed:
                if (chunk := await self.chunk()) is None:
                    raise SoakFailure("the relay ended a stream")
                self.unparsed += chunk
            message, self.unparsed = self.unparsed.split(b"\n\n", 1)
            if data := (b"\n" + message).partition(b"\ndata: ")[2]:
                return dict(json.loads(data))


@dataclass
class WebSocket:
    connection: ClientConnection

    async def send(self, message: Json) -> None:
        await self.connection.send(json.dumps(message))

    async def receive(self) -> Json:
        return dict(json.loads(await self.connection.recv()))

    async def exchange(self, message: Json, reply_type: str) -> None:
        await self.send(message)
        reply = await self.receive()
        expect(reply["type"], reply_type, f"the reply {reply}")


async def receive_type(source: Response | WebSocket, kind: str) -> Json:
    """Skips messages until one has this `type` or `eventType`."""
    while kind not in ((message := await source.receive()).get("type"), message.get("eventType")):
        if message.get("type") == "error":
            raise SoakFailure(f"expected {kind}, got {message}")
    return message


@dataclass(frozen=True)
class Client:
    host: str
    token: str
    tls: ssl.SSLContext | None
    port: int = PORT
    source: str = PEERS_ADDRESS

    def with_token(self, token: str) -> Self:
        return replace(self, token=token)

    def for_admin(self, token: str) -> Self:
        return replace(self, token=token, tls=None, port=ADMIN_PORT)

    def headers(self) -> dict[str, str]:
        return {"Host": f"{self.host}:{self.port}", "Authorization": f"Bearer {self.token}"}

    @asynccontextmanager
    async def open(self, method: str, path: str, headers: dict[str, str], body: bytes = b"") -> AsyncIterator[Response]:
        reader, writer = await asyncio.open_connection(
            self.host, self.port, ssl=self.tls, server_hostname=self.tls and TLS_NAME, local_addr=(self.source, 0)
        )
        try:
            writer.write(request_head(method, path, self.headers() | headers) + body)
            yield Response(await reader.readuntil(b"\r\n\r\n"), reader)
        finally:
            writer.transport.abort()

    async def call(self, method: str, path: str, status: int, body: Json | list[Json] | None = None) -> bytes:
        """Sends a request that must get `status`, and returns the response's body. A list is sent as NDJSON."""
        headers, data = {}, b""
        if body is not None:
            data = "\n".join(map(json.dumps, body if isinstance(body, list) else [body])).encode()
            kind = "application/x-ndjson" if isinstance(body, list) else "application/json"
            headers = {"Content-Type": kind, "Content-Length": str(len(data))}
        async with self.open(method, path, headers, data) as response:
            received = await response.body()
        expect(response.status, status, f"the status of {method} {path} ({received[:200]!r})")
        return received

    @asynccontextmanager
    async def stream(self, path: str, compress: bool) -> AsyncIterator[Response]:
        async with self.open("GET", path, {"Accept-Encoding": "gzip" if compress else "identity"}) as response:
            expect(response.status, 200, f"the status of GET {path}")
            expect(response.gzip is not None, compress, f"whether {path} is compressed")
            yield response

    @asynccontextmanager
    async def websocket(self, path: str, compress: bool) -> AsyncIterator[WebSocket]:
        connection = await connect(
            f"wss://{self.host}:{self.port}{path}",
            additional_headers={"Authorization": f"Bearer {self.token}"},
            compression="deflate" if compress else None,
            proxy=None,
            open_timeout=TIMEOUT,
            ping_interval=None,
            ssl=self.tls,
            server_hostname=TLS_NAME,
            local_addr=(self.source, 0),
        )
        try:
            expect(bool(connection.protocol.extensions), compress, f"whether {path} is compressed")
            yield WebSocket(connection)
        finally:
            connection.transport.abort()

    @asynccontextmanager
    async def agent(self, name: str, compress: bool) -> AsyncIterator[WebSocket]:
        async with self.websocket("/socket", compress) as socket:
            await socket.exchange(hello("emitter", name), "hello")
            yield socket

    @asynccontextmanager
    async def consumer(self, binding: str, selection: Json) -> AsyncIterator[Response | WebSocket]:
        """Subscribes to the events that match the filter `selection`, with one of the `BINDINGS`."""
        if "SSE" in binding:
            async with self.stream(target("/stream", filter=selection), binding == "gzip SSE") as stream:
                yield stream
            return
        async with self.websocket("/socket", binding == "deflate WebSocket") as socket:
            await socket.exchange(hello("consumer", "page"), "hello")
            await socket.exchange({"type": "subscribe", "id": "s", "filter": selection}, "subscribed")
            yield socket


BINDINGS = ("SSE", "gzip SSE", "WebSocket", "deflate WebSocket")
