"""The training load of a profile-guided build.

The compiler optimises code for size if the training never runs it, so add new hot paths here. Clusters, PostgreSQL,
JWTs, recorded traces and stalled consumers are not trained. Use them to check for overfitting.
"""

import secrets
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from harness.servers import ENVIRONMENT, certificate, relay_server

TIMEOUT_S = 120
# aep-load's statuses for "passed" and "too slow". An instrumented build may be slow, but must deliver every event.
ACCEPTED_STATUSES = (0, 3)

WEBSOCKET = "--binding ws --publish ws"
FLEET = "fanout --consumers 400 --sessions 400 --filter one --publishers 100 --window 200"
# With one event in flight, the relay takes the paths of a light load, but often enough to make them hot.
EVERYDAY = "fanout --consumers 100 --sessions 100 --filter one --publishers 100 --window 1"
DASHBOARDS = f"{EVERYDAY} --dashboards 50"
BROADCAST = "fanout --consumers 500 --rate 1000"
BATCHES = "fanout --consumers 50 --binding mix --batch 50 --window 100"
ACTIVITY = [f"{load} {transport}" for load in (FLEET, EVERYDAY, BROADCAST) for transport in ("", WEBSOCKET)]
RESUME = "resume --consumers 20 --binding mix --preload 2000 --batch 10 --window 100"
UNTRACKED = "sessions --subscribers 20 --streams 5 --window 10"
TRACKED = "sessions --tracked 1 --publishers 4 --batch 10 --window 200"
CALLS = "devices --accounts 5 --desktops 2 --phones 8 --calls 1000"
UPDATES = "devices --accounts 5 --desktops 2 --phones 8 --calls none --updates 20 --events 50"


@dataclass(frozen=True)
class Stage:
    """A relay's flags, and the aep-load commands that run against it for one second each."""

    name: str
    flags: str
    loads: list[str]
    # Whether the relay uses TLS and requires a token.
    secure: bool = False


STAGES = [
    Stage("one-core", "--cores 1", [*ACTIVITY, BATCHES, RESUME]),
    Stage("four-cores", "--cores 4", [*ACTIVITY, DASHBOARDS, f"{DASHBOARDS} {WEBSOCKET}", f"{RESUME} --cursor"]),
    Stage("tls", "--cores 2 --compression=on", [FLEET, f"{BROADCAST} {WEBSOCKET}", f"{BATCHES} --compress"], secure=True),
    Stage("history", "--cores 2 --history", [FLEET, f"{EVERYDAY} {WEBSOCKET}", f"{BATCHES} --cursor"]),
    Stage("sessions", "--cores 2 --sessions", [UNTRACKED, TRACKED]),
    Stage("devices", "--cores 2 --devices --device-rate 1000000 --device-burst 1000000", [CALLS, UPDATES]),
]


def create_credentials(directory: str) -> tuple[dict[str, str], dict[str, str]]:
    """Create a certificate and a token. Return the environment variables for the relay and for aep-load."""
    token = {"AEP_TOKEN": secrets.token_hex(32)}
    tls = certificate(directory)
    return token | tls, token | {"AEP_TLS_CA": tls["AEP_TLS_CERT"]}


def run_load(binary: Path, load: str, url: str, environment: dict[str, str]) -> None:
    command = [str(binary), *load.split(), f"--target={url}", "--duration=1s", "--patience=30s", "--threads=1"]
    result = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=TIMEOUT_S, check=False)
    if result.returncode not in ACCEPTED_STATUSES:
        sys.exit(f"training failed: aep-load exited with status {result.returncode}\n{result.stdout}{result.stderr}")


def relay_profile(profiles: Path, stage: Stage) -> Path:
    return profiles / f"relay-{stage.name}.profraw"


def train(binaries: Path, profiles: Path) -> None:
    """Run every stage. Instrumented binaries write relay-*.profraw and load-*.profraw to `profiles`."""
    for stage in STAGES:
        with tempfile.TemporaryDirectory(prefix="aep-training-") as directory:
            relay, client = create_credentials(directory) if stage.secure else ({}, {})
            relay["LLVM_PROFILE_FILE"] = str(relay_profile(profiles, stage))
            # With %m, all runs of a program add to one file.
            client["LLVM_PROFILE_FILE"] = str(profiles / "load-%m.profraw")
            shared = ENVIRONMENT | {"AEP_DATA_DIR": f"{directory}/data"}
            flags = ["--host=127.0.0.1", "--drain-time=60", *stage.flags.split()]
            with relay_server(binaries / "aep-relay", *flags, env=shared | relay) as server:
                for load in stage.loads:
                    print(f"training ({stage.name}): aep-load {load}", flush=True)
                    run_load(binaries / "aep-load", load, server.url, shared | client)
                # A killed process writes no profile.
                server.shut_down()
