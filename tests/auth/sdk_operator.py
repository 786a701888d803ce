"""Reads the roster and cancels its only session with each of the SDK's control clients. Arguments: URL, token."""

import asyncio
import signal
import sys

from aep_sdk import ControlClient, aio

URL, TOKEN = sys.argv[1:]
ONE_ATTEMPT = {"ack_window_ms": 60_000, "retries": 0}


def cancel_blocking():
    client = ControlClient(URL, agent="operator", host="blocking", token=TOKEN)
    client.connect()
    [entry] = client.roster()
    client.send("control.cancel", entry["session"], **ONE_ATTEMPT)
    client.close()


async def cancel_async():
    client = aio.ControlClient(URL, agent="operator", host="async", token=TOKEN)
    await client.connect()
    [entry] = await client.roster()
    await client.send("control.cancel", entry["session"], **ONE_ATTEMPT)
    await client.close()


# The SDK waits for its subscription without a timeout.
signal.alarm(60)
cancel_blocking()
asyncio.run(cancel_async())
