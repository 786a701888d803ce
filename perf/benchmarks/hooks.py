"""Measures how long `aep-relay hook` keeps an agent waiting, from the start of the process to its exit.

The script runs the hooks of tool calls against a local relay, in a new session and in a long one, at the default
capture level and at `redacted`, there also with output that needs every masking rule. Agents start hooks through a
shell, so it also compares the bare hook in a shell with the command that `setup` installs. The launcher is read from
the source, because `setup` would start services. It exits with status 1 if a 99th percentile or the launcher's CPU
time exceeds its target.

    perf/compare hooks target/release/aep-relay
"""

import argparse
import json
import resource
import secrets
import shlex
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from harness.servers import relay_server

TARGET_MS = 15.0
LAUNCHER_RATIO_MAX = 1.3
LAUNCHER_SOURCE = Path(__file__).resolve().parents[2] / "src/coding_agents/setup/launcher.rs"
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


def write_launcher(source: Path, binary: str, home: str) -> str:
    """Writes the launcher and its link as `setup` does, and returns the launcher's path."""
    link, launcher = Path(home, "program"), Path(home, "aep-relay")
    link.symlink_to(binary)

    script = source.read_text().split('const SCRIPT: &str = r#"')[1].split('"#;')[0]
    launcher.write_text(script.replace("LINK", shlex.quote(str(link)), 1))
    launcher.chmod(0o700)
    return str(launcher)


def children_cpu_ms() -> float:
    """Returns the CPU time of all child processes that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (usage.ru_utime + usage.ru_stime) * 1000


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--runs", type=int, default=1000, help="measured hooks per case")
    parser.add_argument("--length", type=int, default=4000, help="hooks that the long session has already run")
    parser.add_argument("--launcher", type=Path, default=LAUNCHER_SOURCE, help="another version of launcher.rs")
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
            for session, program in ("shell", binary), ("installed", write_launcher(arguments.launcher, binary, home)):
                cases[session] = ["/bin/sh", "-c", f"{shlex.join([program, *redacted[1:]])} || exit 1"]
            cpu = dict.fromkeys(cases, 0.0)
            times: dict[str, list[float]] = {session: [] for session in cases}
            for number in range(arguments.runs):
                for session, case in cases.items():
                    before = children_cpu_ms()
                    times[session].append(run_hook(case, home, payload(session, number)))
                    cpu[session] += (children_cpu_ms() - before) / arguments.runs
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
    ratio = cpu["installed"] / cpu["shell"]
    print(f"CPU per hook: {cpu['redacted']:.1f} ms bare, {cpu['shell']:.1f} in a shell, {cpu['installed']:.1f} installed")
    print(f"the installed command takes {ratio:.2f} x the CPU time of the bare hook in a shell")
    return int(worst > TARGET_MS or ratio > LAUNCHER_RATIO_MAX)
