"""A WebSocket client for short JSON messages, which reports when the kernel received them."""

import json
import os
import socket
import struct
import time
from typing import Any
from urllib.parse import urlsplit

Json = dict[str, Any]
# The socket module does not define this Linux option.
SO_TIMESTAMPNS = 35
TIMESPEC = struct.Struct("ll")
TIMEOUT_S = 60
# The first bytes of unfragmented frames.
TEXT, PING, PONG = 0x81, 0x89, 0x8A
MASKED = 0x80
LENGTH_16_BITS = 126


class WebSocket:
    """A blocking connection. Messages must be shorter than 64 KiB. Times are nanoseconds since the Unix epoch.

    Without `token`, it sends the token in AEP_TOKEN if that is set.
    """

    def __init__(self, url: str, path: str, token: str | None = None) -> None:
        server = urlsplit(url)
        self.socket = socket.create_connection((server.hostname, server.port or 80), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        # When the last byte that was read arrived, or None if the kernel did not record it.
        self.received_at: int | None = None
        self.upgrade(server.netloc, path, token or os.environ.get("AEP_TOKEN"))

    def upgrade(self, host: str, path: str, token: str | None) -> None:
        """Complete the opening handshake."""
        lines = [
            f"GET {path} HTTP/1.1",
            f"Host: {host}",
            "Connection: Upgrade",
            "Upgrade: websocket",
            "Sec-WebSocket-Version: 13",
            "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
        ]
        if token:
            lines.append(f"Authorization: Bearer {token}")
        self.socket.sendall("\r\n".join(lines).encode() + b"\r\n\r\n")
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += self.read(1)
        if not head.startswith(b"HTTP/1.1 101"):
            raise ConnectionError(f"the server refused the WebSocket: {head.decode().splitlines()[0]}")

    def read(self, count: int) -> bytes:
        """Read exactly `count` bytes, and update `received_at`."""
        data = b""
        while len(data) < count:
            part, ancillary, _, _ = self.socket.recvmsg(count - len(data), socket.CMSG_SPACE(TIMESPEC.size))
            if not part:
                raise ConnectionError("the server closed the connection")
            data += part
            self.received_at = None
            for _, _, timestamp in ancillary:
                seconds, nanoseconds = TIMESPEC.unpack(timestamp)
                self.received_at = seconds * 10**9 + nanoseconds
        return data

    def send(self, message: Json) -> int:
        """Send a message, and return the time just before the system call."""
        data = frame(TEXT, json.dumps(message).encode())
        sent_at = time.time_ns()
        self.socket.sendall(data)
        return sent_at

    def receive(self) -> Json | None:
        """Read one frame. Return its message, or None after answering a ping."""
        kind, length = self.read(2)
        if kind not in (TEXT, PING) or length > LENGTH_16_BITS:
            raise ConnectionError(f"the server sent an unexpected frame that starts with {kind:#x} {length:#x}")
        if length == LENGTH_16_BITS:
            length = int.from_bytes(self.read(2), "big")
        payload = self.read(length)
        if kind == PING:
            self.socket.sendall(frame(PONG, payload))
            return None
        message: Json = json.loads(payload)
        return message

    def expect(self, kind: str) -> None:
        """Read the next message, which must have this type."""
        while (message := self.receive()) is None:
            pass
        if message["type"] != kind:
            raise ConnectionError(f"expected {kind}, but the server sent {message}")


def frame(kind: int, payload: bytes) -> bytes:
    """Encode a client's frame. Its mask is zero, which leaves the payload unchanged."""
    if len(payload) < LENGTH_16_BITS:
        return struct.pack("!BB4x", kind, MASKED | len(payload)) + payload
    return struct.pack("!BBH4x", kind, MASKED | LENGTH_16_BITS, len(payload)) + payload
