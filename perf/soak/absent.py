"""The soak's absent consumers, which stop reading or vanish while events for them keep arriving."""

import asyncio
import json
import socket
import ssl
import struct
from contextlib import ExitStack

from soak.client import TIMEOUT, TLS_NAME, Client, Json, SoakFailure, expect, hello, request_head, target
from soak.load import Load, event
from websockets.frames import Frame, Opcode
from websockets.utils import generate_key

# The kernel enlarges a socket's send buffer when a peer reads after the buffer was full, as it soon does on a real
# network. Each group of consumers therefore first reads part of one large event through a small receive buffer.
GROUP_SIZE = 50
FIRST_EVENT_BYTES = 160 << 10
FIRST_READ_BYTES = 64 << 10
RECEIVE_BUFFER_BYTES = 16 << 10
# A wave's events exceed what the kernel buffers for one socket.
WAVE_EVENTS = 24
EVENT_BYTES = 32 << 10
STEP_SECONDS = 0.25
# Of ten absent consumers, this many stop reading. The others vanish.
STALLED_OF_TEN = 2


def read_until(stream: socket.socket, marker: bytes) -> bytes:
    received = b""
    while marker not in received:
        chunk = stream.recv(1 << 16)
        if not chunk:
            raise SoakFailure(f"a stream ended early: {received[-300:]!r}")
        received += chunk
    return received


def subscribe(client: Client, selection: Json, index: int) -> ssl.SSLSocket:
    """Opens a subscription. The index selects the transport, the compression and the cursor."""
    assert client.tls
    plain = socket.socket()
    plain.settimeout(TIMEOUT)
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
    # The socket must not outlive its descriptor.
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    plain.bind((client.source, 0))
    plain.connect((client.host, client.port))
    stream = client.tls.wrap_socket(plain, server_hostname=TLS_NAME)
    headers = client.headers()
    if index % 23 == 0:
        headers |= {"Accept-Encoding": "gzip", "Sec-WebSocket-Extensions": "permessage-deflate"}
    subscription = {"filter": selection} | ({"cursor": "now"} if index % 7 == 0 else {})
    if index % 3:
        stream.sendall(request_head("GET", target("/stream", **subscription), headers))
        expect(read_until(stream, b"\r\n\r\n")[:12], b"HTTP/1.1 200", "the response to an absent consumer")
        return stream
    upgrade = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
    stream.sendall(request_head("GET", "/socket", headers | upgrade | {"Sec-WebSocket-Key": generate_key()}))
    expect(read_until(stream, b"\r\n\r\n")[:12], b"HTTP/1.1 101", "the response to an absent consumer")
    for message in (hello("consumer", "absent"), {"type": "subscribe", "id": "s", **subscription}):
        stream.sendall(Frame(Opcode.TEXT, json.dumps(message).encode()).serialize(mask=True))
    read_until(stream, b'"subscribed"')
    return stream


def read_first_bytes(streams: list[ssl.SSLSocket]) -> None:
    for stream in streams:
        with stream.makefile("rb") as reader:
            expect(len(reader.read(FIRST_READ_BYTES)), FIRST_READ_BYTES, "the bytes that a new consumer can read")


async def absent_wave(load: Load, size: int, stall_seconds: float) -> None:
    """Lets `size` consumers of one session stall or vanish. A healthy consumer of it must still get every event."""
    session = load.name("wave")
    healthy = load.client.with_token(load.deployment.sign(session, {"read": True}))
    vanishing = await load.temporary(healthy)
    with ExitStack() as stalled, ExitStack() as vanished:

        def subscribe_group(first: int, selection: Json) -> list[ssl.SSLSocket]:
            streams = []
            for index in range(first, min(size, first + GROUP_SIZE)):
                is_stalled = index % 10 < STALLED_OF_TEN
                stream = subscribe(healthy if is_stalled else vanishing, selection, index)
                streams.append((stalled if is_stalled else vanished).enter_context(stream))
                load.counts["stalled consumers" if is_stalled else "vanished consumers"] += 1
            return streams

        for first in range(0, size, GROUP_SIZE):
            group = f"{session}/{first}"
            streams = await asyncio.to_thread(subscribe_group, first, {"session": [session, group]})
            await load.client.call("POST", "/events", 202, event("bulk", group, 0, "progress.step", FIRST_EVENT_BYTES))
            await asyncio.to_thread(read_first_bytes, streams)
        async with healthy.consumer("SSE", {"session": session}) as witness:
            await load.vanish(vanishing)
            vanished.close()
            for seq in range(WAVE_EVENTS):
                # A slow consumer loses `info` events, and is disconnected if a `warning` does not fit.
                severity = "warning" if seq % 8 == 7 else "info"
                sent = event("bulk", session, seq, "progress.step", EVENT_BYTES) | {"severity": severity}
                await load.client.call("POST", "/events", 202, sent)
                expect(await witness.receive(), sent, "an event for the healthy consumer among absent ones")
                await asyncio.sleep(STEP_SECONDS)
        await load.pause(stall_seconds)
