"""Runs a script, and makes each of its asyncio requests to AEP_RELAY wait for the first byte of the response."""

import asyncio
import json
import os
import runpy
import sys
import time
import urllib.parse
import urllib.request

PORT = urllib.parse.urlsplit(os.environ["AEP_RELAY"]).port
drain = asyncio.StreamWriter.drain


async def drain_and_wait(writer):
    await drain(writer)
    if writer.get_extra_info("peername")[1] == PORT and not hasattr(writer, "has_waited"):
        writer.has_waited = True
        # StreamReader has no public way to peek.
        reader = writer._reader
        while not (reader._buffer or reader.at_eof() or reader.exception()):
            await asyncio.sleep(0.001)


def is_stored(session):
    query = urllib.parse.urlencode({"session": session, "access_token": os.environ["AEP_TOKEN"]})
    with urllib.request.urlopen(f"{os.environ['AEP_RELAY']}/history?{query}", timeout=20) as response:
        return bool(json.load(response)["events"])


def wait_if_session_starts(message):
    while message.get("type") == "session.started" and not is_stored(message["session"]):
        time.sleep(0.001)


def await_session_starts():
    """Makes a WebSocket wait until a new session is stored. A command to another relay could otherwise overtake it."""
    sys.path.insert(0, os.path.dirname(os.path.dirname(sys.argv[1])))
    from aep_sdk import aio, control

    send_json = control.Duplex.send_json
    send_json_async = aio.Duplex.send_json

    def send_and_wait(socket, message):
        send_json(socket, message)
        wait_if_session_starts(message)

    async def send_and_wait_async(socket, message):
        await send_json_async(socket, message)
        await asyncio.to_thread(wait_if_session_starts, message)

    control.Duplex.send_json = send_and_wait
    aio.Duplex.send_json = send_and_wait_async


await_session_starts()
asyncio.StreamWriter.drain = drain_and_wait
runpy.run_path(sys.argv[1], run_name="__main__")
