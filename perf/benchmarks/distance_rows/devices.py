"""A crowd of devices reconnects to a restarted relay whose account database is far away."""

import asyncio
import json
import random
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum
from urllib.parse import urlsplit

from harness.async_http import Response, bearer, request
from harness.distant_link import distant_port
from harness.servers import ENVIRONMENT, TIMEOUT_S, await_relay, free_port, output, relay_server, running
from harness.timed_websocket import LENGTH_16_BITS, TEXT, frame

from benchmarks.distance_rows.accounts import ADMIN_TOKEN, Device, create_devices, new_jwt, write_jwt_config
from benchmarks.distance_rows.trial import Trial
from benchmarks.failover import schema

BACKOFF_FIRST_S = 1.0
BACKOFF_MAX_S = 16.0
HEARTBEAT_INTERVAL_S = 15
LIST_INTERVAL_S = 0.1
LIST_TIMEOUT_S = 10
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}
COUNT_CONNECTED = "SELECT count(*) FROM device WHERE presence = 'connected'"


class Credentials(Enum):
    KEYS = "API keys"
    KNOWN_JWTS = "known JWTs"
    NEW_JWTS = "new JWTs"


@dataclass(frozen=True)
class Store:
    # The relay's settings without and with the delay.
    near: dict[str, str]
    distant: dict[str, str]
    count_connected: Callable[[], int]


def sqlite_store(trial: Trial) -> Store:
    def count_connected() -> int:
        with closing(sqlite3.connect(trial.directory / "accounts.db")) as database:
            return int(database.execute(COUNT_CONNECTED).fetchone()[0])

    settings = {"AEP_DATA_DIR": str(trial.directory)}
    return Store(settings, settings, count_connected)


@contextmanager
def open_store(trial: Trial, database: str | None) -> Iterator[Store]:
    if database is None:
        yield sqlite_store(trial)
        return

    with schema(database) as url, distant_port(urlsplit(url).port or 5432, trial.round_trip_ms) as port:
        user, separator, _ = urlsplit(url).netloc.rpartition("@")
        distant = urlsplit(url)._replace(netloc=f"{user}{separator}127.0.0.1:{port}").geturl()
        yield Store(
            {"AEP_DATABASE_URL": url},
            {"AEP_DATABASE_URL": distant},
            lambda: int(output("psql", "-XAt", url, "-c", COUNT_CONNECTED)),
        )


async def register(socket: Response, device: Device) -> bool:
    """Send the first frame, and return whether the relay accepts it."""
    message = {"type": "register", "deviceId": device.id, "relayProtocolVersion": "1.0", "clientType": device.type}
    socket.writer.write(frame(TEXT, json.dumps(message).encode()))

    _, length = await socket.reader.readexactly(2)
    if length == LENGTH_16_BITS:
        length = int.from_bytes(await socket.reader.readexactly(2))
    return b'"registered"' in await socket.reader.readexactly(length)


async def send_heartbeats_until_closed(socket: Response) -> None:
    while not socket.reader.at_eof():
        try:
            await asyncio.wait_for(socket.reader.read(), HEARTBEAT_INTERVAL_S)
        except TimeoutError:
            socket.writer.write(frame(TEXT, b'{"type":"heartbeat"}'))


async def stay_connected(port: int, device: Device, registered: set[str]) -> None:
    backoff = BACKOFF_FIRST_S
    while True:
        with suppress(OSError, EOFError):
            async with request(port, "/devices/socket", UPGRADE | bearer(device.credential)) as socket:
                if socket.status == 101 and await register(socket, device):
                    registered.add(device.id)
                    await send_heartbeats_until_closed(socket)

        registered.discard(device.id)
        await asyncio.sleep(random.uniform(backoff / 2, backoff))
        backoff = min(2 * backoff, BACKOFF_MAX_S)


async def gets_list(port: int, phone: Device) -> bool:
    with suppress(OSError, EOFError):
        async with asyncio.timeout(LIST_TIMEOUT_S), request(port, "/api/devices", bearer(phone.credential)) as response:
            return response.status == 200 and phone.id.encode() in await response.reader.read()
    return False


async def reconnect_all(trial: Trial, port: int, devices: list[Device], store: Store) -> str:
    phones = [device for device in devices if device.type == "mobile"] or devices
    registered: set[str] = set()
    lists = []

    began = time.monotonic()
    deadline = began + trial.limit_s
    connections = [asyncio.create_task(stay_connected(port, device, registered)) for device in devices]
    while len(registered) < len(devices) and time.monotonic() < deadline:
        lists.append(asyncio.create_task(gets_list(port, random.choice(phones))))
        await asyncio.sleep(LIST_INTERVAL_S)
    registering = trial.describe_crowd(len(registered), time.monotonic() - began)

    while (saved := await asyncio.to_thread(store.count_connected)) < len(devices) and time.monotonic() < deadline:
        await asyncio.sleep(0.2)
    saving = trial.describe_crowd(saved, time.monotonic() - began)

    served = sum(await asyncio.gather(*lists))
    for connection in connections:
        connection.cancel()
    return f"{registering}; with presence saved, {saving}; {served:,} of {len(lists):,} device lists served"


def measure(trial: Trial, credentials: Credentials, database: str | None) -> str:
    flags = ["--devices=on", f"--config={write_jwt_config(trial.directory)}"]

    with open_store(trial, database) as store:
        admin_port = free_port()
        admin = {"AEP_ADMIN": f"127.0.0.1:{admin_port}", "AEP_ADMIN_TOKEN": ADMIN_TOKEN}
        settings = ENVIRONMENT | store.near | admin

        # The relay logs every admin request, whatever its log level.
        log = trial.directory / "log"
        with log.open("w") as stderr, running(trial.binary, "--port=0", *flags, env=settings, stderr=stderr) as process:
            near = await_relay(process, log)
            creating = create_devices(near.port, admin_port, trial.count, credentials is Credentials.KEYS)
            devices = asyncio.run(asyncio.wait_for(creating, TIMEOUT_S))
            near.shut_down()

        if credentials is Credentials.NEW_JWTS:
            devices = [replace(device, credential=new_jwt(device.account)) for device in devices]

        with relay_server(trial.binary, *flags, env=ENVIRONMENT | store.distant) as relay:
            return asyncio.run(reconnect_all(trial, relay.port, devices, store))
