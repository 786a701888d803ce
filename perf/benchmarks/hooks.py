"""Measures how long `aep-relay hook` keeps an agent waiting, from the start of the process to its exit.

The script runs the hooks of tool calls against a local relay, in a new session and in a long one, at the default
capture level and at `redacted`, there also with output that needs every masking rule. It exits with status 1 if a
99th percentile exceeds the target.

    perf/compare hooks target/release/aep-relay
"""

import argparse
import json
import secrets
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from harness.servers import relay_server

TARGET_MS = 15.0
TIMEOUT = 30
OUTPUT = "test parser::reads_a_long_line ... ok\n" * 100
SENSITIVE = "API_KEY=made-up ada@example.org +49 30 1234567 postgres://ada:made-up@db\n" * 10


def payload(session: str, number: int) -> bytes:
    """Returns a tool call's request for an even number, and its result for an odd one."""
    hook: dict[str, object] = {
        "hook_event_name": "PostToolUse" if number % 2 else "PreToolUse",
        "session_id": session,
        "turn_id": "turn",
        "cwd": "/home/user/project",
        "tool_name": "Bash",
        "tool_use_id": f"call_{number // 2}",
        "tool_input": {"command": "cargo test --workspace"},
    }
    if number % 2:
        hook["tool_response"] = OUTPUT + (SENSITIVE if session == "masked" else "")
    return json.dumps(hook).encode()


def run_hook(command: list[str], home: str, hook: bytes) -> float:
    """Runs one hook, which must succeed silently, and returns its duration in milliseconds."""
    start = time.perf_counter()
    # With a timeout, subprocess would poll for the exit. The hook has its own time limit.
    done = subprocess.run(command, input=hook, env={"HOME": home}, capture_output=True, check=True)
    elapsed = (time.perf_counter() - start) * 1000
    if done.stdout or done.stderr:
        sys.exit(f"the hook failed: {done.stderr.decode()}")
    return elapsed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--runs", type=int, default=1000, help="measured hooks per case")
    parser.add_argument("--length", type=int, default=4000, help="hooks that the long session has already run")
    arguments = parser.parse_args()
    binary = str(arguments.binary.resolve())
    with tempfile.TemporaryDirectory() as home:
        token, token_file = secrets.token_hex(16), Path(home, "token")
        token_file.write_text(token)
        with relay_server(binary, f"--token-file={token_file}", env={}) as relay:
            url = relay.url
            command = [binary, "hook", "codex", f"--url={url}", f"--token-file={token_file}", "--timeout=10s"]
            for number in range(arguments.length):
                run_hook(command, home, payload("long", number))
            redacted = [*command, "--capture=redacted"]
            cases = {"new": command, "long": command, "redacted": redacted, "masked": redacted}
            times: dict[str, list[float]] = {session: [] for session in cases}
            for number in range(arguments.runs):
                for session, case in cases.items():
                    times[session].append(run_hook(case, home, payload(session, number)))
            request = urllib.request.Request(f"{url}/stream?live=0&from=all&access_token={token}")
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(request, timeout=TIMEOUT) as replay:
                last = f":{arguments.length + arguments.runs - 1}\n".encode()
                if not any(line.startswith(b"id: long:") and line.endswith(last) for line in replay):
                    sys.exit("the relay does not hold the long session's last event")
    worst = 0.0
    for session, samples in times.items():
        samples.sort()
        median, p99 = (samples[(len(samples) - 1) * percent // 100] for percent in (50, 99))
        print(f"{session + ' session':18} p50 {median:5.1f} ms   p99 {p99:5.1f} ms   {p99 / TARGET_MS:.2f} x the target")
        worst = max(worst, p99)
    return int(worst > TARGET_MS)
