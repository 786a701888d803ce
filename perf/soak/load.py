"""What all of the soak's scenarios share: the clients, the pace and the counts of verified traffic."""

import asyncio
import itertools
import random
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from soak.client import TIMEOUT, Client, Json
from soak.network import Network
from soak.relay import Deployment


def event(agent: str, session: str, seq: int | None, kind: str, size: int) -> Json:
    """Builds an activity event with `size` bytes of text that gzip halves, but the replay buffers do not."""
    envelope = {"aep": "0.1", "id": f"{session}/{seq}", "type": kind, "time": "2026-01-01T00:00:00Z", "source": "soak"}
    position = {} if seq is None else {"seq": seq}
    data = {"text": random.randbytes(size // 2).hex()}
    return {**envelope, "agent": agent, "session": session, **position, "data": data}


class Load:
    def __init__(self, deployment: Deployment, network: Network, hosts: list[str]) -> None:
        tls = ssl.create_default_context(cafile=deployment.certificate)
        self.deployment = deployment
        self.network = network
        # One client with every permission for each relay. The first relay is the one that is measured.
        self.clients = [Client(host, deployment.token, tls) for host in hosts]
        self.client = self.clients[0]
        self.admin = self.client.for_admin(deployment.admin_token)
        self.counts: Counter[str] = Counter()
        self.stopping = asyncio.Event()
        self.numbers = itertools.count()

    def name(self, prefix: str) -> str:
        return f"{prefix}-{next(self.numbers)}"

    async def pause(self, seconds: float) -> None:
        """Waits for this time, or until the soak stops."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self.stopping.wait(), seconds)

    async def repeat(self, scenario: Callable[[], Awaitable[None]], period: float, delay: float = 0) -> None:
        """Starts a scenario at most once in each period, until the soak stops."""
        await self.pause(delay)
        while not self.stopping.is_set():
            began = time.monotonic()
            async with asyncio.timeout(period + TIMEOUT):
                await scenario()
            await self.pause(began + period - time.monotonic())

    async def temporary(self, client: Client) -> Client:
        """Returns a client that can vanish."""
        return replace(client, source=await asyncio.to_thread(self.network.add_address))

    async def vanish(self, client: Client) -> None:
        await asyncio.to_thread(self.network.vanish, client.source)
