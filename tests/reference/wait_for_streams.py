"""Runs a script, and makes each of its asyncio requests to AEP_RELAY wait for the first byte of the response."""

import asyncio
import os
import runpy
import sys
import urllib.parse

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


asyncio.StreamWriter.drain = drain_and_wait
runpy.run_path(sys.argv[1], run_name="__main__")
