"""A TCP proxy on loopback that delays traffic like a long link. It has its own process, so that a busy client adds no delay."""

import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from harness.servers import running

READ_BYTES = 256 << 10
# With this many reads in flight in one direction, the sender gets backpressure.
READS_IN_FLIGHT_MAX = 4096


@contextmanager
def distant_port(port: int, round_trip_ms: int) -> Iterator[int]:
    """Yield a loopback port that leads to `port` with this round-trip time. At 0 ms, there is no proxy."""
    if round_trip_ms == 0:
        yield port
        return

    with running(sys.executable, "-m", __name__, port, round_trip_ms, cwd=Path(__file__).parents[1]) as process:
        assert process.stdout
        yield int(process.stdout.readline())


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay: float) -> None:
    """Pass on each read, and then the end of the stream, after `delay` seconds."""
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(READS_IN_FLIGHT_MAX)

    async def receive() -> None:
        with suppress(OSError):
            while data := await reader.read(READ_BYTES):
                await in_flight.put((time.monotonic() + delay, data))
        await in_flight.put((time.monotonic() + delay, b""))

    receiving = asyncio.create_task(receive())
    with suppress(OSError):
        while True:
            due, data = await in_flight.get()
            await asyncio.sleep(due - time.monotonic())
            if not data:
                writer.write_eof()
                break

            writer.write(data)
            await writer.drain()
    receiving.cancel()


async def serve(port: int, round_trip: float) -> None:
    async def connect(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with closing(to_client), suppress(OSError):
            # The TCP handshake takes one round trip.
            await asyncio.sleep(round_trip)
            from_server, to_server = await asyncio.open_connection("127.0.0.1", port)

            with closing(to_server):
                delay = round_trip / 2
                await asyncio.gather(forward(from_client, to_server, delay), forward(from_server, to_client, delay))

    server = await asyncio.start_server(connect, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(serve(int(sys.argv[1]), int(sys.argv[2]) / 1000))
