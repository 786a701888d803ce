"""A small HTTP client for loopback, cheap enough to run thousands of connections beside the relay."""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from typing import Any

from harness.servers import ServerError

LINE_BYTES_MAX = 1 << 20


@dataclass
class Response:
    """A response whose head has been read."""

    status: int
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


@asynccontextmanager
async def request(port: int, target: str, headers: Mapping[str, str], body: bytes = b"") -> AsyncIterator[Response]:
    """Send a GET, or a POST if there is a body. Close the connection when the block ends."""
    fields = {"Host": f"127.0.0.1:{port}", "Connection": "close", **headers}
    if body:
        fields["Content-Length"] = str(len(body))
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())

    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=LINE_BYTES_MAX)
    with closing(writer):
        writer.write(f"{'POST' if body else 'GET'} {target} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        head = await reader.readuntil(b"\r\n\r\n")
        yield Response(int(head.split()[1]), reader, writer)


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


async def post(port: int, target: str, headers: Mapping[str, str], body: str) -> Any:
    """Post JSON, or the type that `headers` name. Return the JSON of the response, which must be a success."""
    async with request(port, target, {"Content-Type": "application/json", **headers}, body.encode()) as response:
        text = (await response.reader.read()).decode()

    if response.status >= 300:
        raise ServerError(f"POST {target} failed with status {response.status}: {text}")
    return json.loads(text)
