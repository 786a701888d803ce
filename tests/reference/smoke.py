"""Runs the SDK's two smoke suites, unchanged, against the relay that AEP_RELAY and AEP_TOKEN name.

The SDK's `aio.subscribe` returns before the relay has responded. With --wait-for-streams it waits for the response,
which is necessary when a load balancer may send the next publish to a different relay.
"""

import os
import pathlib
import subprocess
import sys

from clients import REFERENCE, SDK, TOKEN, Server

# This check expects a `metadata` ceiling to remove a payload that contains only metadata. It passes only on a relay
# that has no event schemas, and contradicts the protocol's conformance case DL11. See docs/guide/migrating.md.
NEEDS_MISSING_SCHEMAS = ["FAIL  aio: capture param down-levels delivered events"]
LAUNCHER = [pathlib.Path(__file__).with_name("wait_for_streams.py")] if "--wait-for-streams" in sys.argv else []


def failures(suite, environment, launcher=()):
    run = subprocess.run([sys.executable, *launcher, SDK / "tests" / suite], env=environment, capture_output=True,
                         text=True, timeout=120, check=False)
    print(run.stdout, run.stderr)
    lines = run.stdout.splitlines()
    assert " SMOKE " in lines[-1] and "SKIP" not in run.stdout, f"{suite} did not run completely"
    return [line for line in lines if line.startswith("FAIL")]


assert failures("smoke.py", os.environ, LAUNCHER) == []
assert failures("smoke_aio.py", os.environ, LAUNCHER) == NEEDS_MISSING_SCHEMAS
if (SDK / "tests/schemas/types").is_dir():
    with Server(REFERENCE, {}) as reference:
        address = {"AEP_RELAY": f"http://{reference.host}:{reference.port}", "AEP_TOKEN": TOKEN}
        assert failures("smoke_aio.py", os.environ | address) == NEEDS_MISSING_SCHEMAS
