"""Commands and hooks that are far from a TLS relay."""

import json
import secrets
import ssl
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from harness.distant_link import distant_port
from harness.servers import ENVIRONMENT, ServerError, certificate, relay_server, running

from benchmarks.distance_rows.trial import Trial
from benchmarks.hooks import payload

TOKEN = secrets.token_hex(32)
QUESTIONS_AT_ONCE = 10
POLL_INTERVAL_S = 0.1
# The time that background processes get to deliver their events and exit.
SETTLE_S = 10
# Runs a hook for each line of input, and prints its exit status.
AGENT_SCRIPT = 'while read -r input; do printf %s "$input" | "$@" > /dev/null; echo $?; done'


@dataclass(frozen=True)
class TlsRelay:
    trial: Trial
    near_port: int
    distant_port: int

    @property
    def client_environment(self) -> dict[str, str]:
        return {"HOME": str(self.trial.directory), "AEP_TOKEN": TOKEN}

    def command(self, port: int, *words: str) -> list[str]:
        connection = [f"--url=https://127.0.0.1:{port}", f"--tls-ca={self.trial.directory}/cert.pem"]
        return [str(self.trial.binary), *words, *connection]

    def hook_command(self, *flags: str) -> list[str]:
        return self.command(self.distant_port, "hook", "codex", "--capture=redacted", *flags)

    def run(self, port: int, *words: str) -> None:
        command = self.command(port, *words)
        subprocess.run(command, env=self.client_environment, capture_output=True, timeout=self.trial.limit_s, check=True)

    def get(self, target: str) -> Any:
        """Fetch JSON without the delay."""
        context = ssl.create_default_context(cafile=self.trial.directory / "cert.pem")
        with closing(HTTPSConnection("127.0.0.1", self.near_port, timeout=SETTLE_S, context=context)) as connection:
            connection.request("GET", target, headers={"Authorization": f"Bearer {TOKEN}"})
            return json.load(connection.getresponse())


def settles(condition: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + SETTLE_S
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_INTERVAL_S)
    return True


def has_background_process(trial: Trial) -> bool:
    """Return whether a hook's monitor or sender still runs. Those inherit its arguments."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if f"--tls-ca={trial.directory}/".encode() in path.read_bytes():
                return True
    return False


@contextmanager
def tls_relay(trial: Trial) -> Iterator[TlsRelay]:
    settings = ENVIRONMENT | certificate(str(trial.directory)) | {"AEP_TOKEN": TOKEN}
    with relay_server(trial.binary, env=settings) as relay, distant_port(relay.port, trial.round_trip_ms) as port:
        try:
            yield TlsRelay(trial, relay.port, port)
        finally:
            # Without the relay, they would keep retrying.
            settles(lambda: not has_background_process(trial))


def time_runs_ms(trial: Trial, run: Callable[[int], None]) -> list[float]:
    deadline = time.monotonic() + trial.limit_s
    times: list[float] = []
    while len(times) < trial.count and (began := time.monotonic()) < deadline:
        run(len(times))
        times.append(1000 * (time.monotonic() - began))
    return times


def measure_commands(trial: Trial) -> str:
    with tls_relay(trial) as relay:
        distant = statistics.median(time_runs_ms(trial, lambda _: relay.run(relay.distant_port, "questions")))
        if trial.round_trip_ms == 0:
            return f"{distant:.1f} ms"

        near = statistics.median(time_runs_ms(trial, lambda _: relay.run(relay.near_port, "questions")))
        return f"{distant:.0f} ms, or {(distant - near) / trial.round_trip_ms:.0f} round trips"


def hook_input(name: str, session: str) -> str:
    return json.dumps(json.loads(payload(session, 0)) | {"hook_event_name": name, "prompt": "Run the tests"})


def answer_if_possible(relay: TlsRelay, session: str) -> None:
    for question in relay.get("/questions?limit=1000")["questions"]:
        if question["answerable"] and question["event"]["session"] == session:
            with suppress(subprocess.CalledProcessError):
                subject = f"--subject={question['event']['id']}"
                relay.run(relay.near_port, "send", session, "respond", subject, "--option=allow")


def ask(relay: TlsRelay, session: str, deadline: float) -> bool:
    """Let a hook ask for permission, and return whether it passes the answer on to its agent."""
    if time.monotonic() > deadline:
        return False

    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with running(*relay.hook_command(), env=relay.client_environment, **pipes) as hook:
        assert hook.stdin and hook.stdout
        hook.stdin.write(hook_input("PermissionRequest", session))
        hook.stdin.close()

        while hook.poll() is None:
            if time.monotonic() > deadline:
                return False
            answer_if_possible(relay, session)
            time.sleep(POLL_INTERVAL_S)
        return '"allow"' in hook.stdout.read()


def measure_questions(trial: Trial) -> str:
    with tls_relay(trial) as relay, ThreadPoolExecutor(QUESTIONS_AT_ONCE) as pool:
        deadline = time.monotonic() + trial.limit_s
        answered = sum(pool.map(lambda number: ask(relay, f"s{number}", deadline), range(trial.count)))
        return f"{answered} of {trial.count}"


@contextmanager
def agent(relay: TlsRelay, flags: Sequence[str]) -> Iterator[Callable[[str], None]]:
    """Yield a function that runs a hook. Its parent is a shell named `codex`, so that its session gets a monitor."""
    shell = relay.trial.directory / "codex"
    shell.symlink_to("/bin/sh")
    command = [shell, "-c", AGENT_SCRIPT, "agent", *relay.hook_command(*flags)]

    with running(*command, env=relay.client_environment, stdin=subprocess.PIPE) as process:

        def run_hook(line: str) -> None:
            assert process.stdin and process.stdout
            print(line, file=process.stdin, flush=True)
            # The hook has its own time limit.
            process.stdout.readline()

        yield run_hook


def measure_tool_hooks(trial: Trial, flags: Sequence[str] = ()) -> str:
    with tls_relay(trial) as relay, agent(relay, flags) as run_hook:
        run_hook(hook_input("UserPromptSubmit", "tools"))
        times = time_runs_ms(trial, lambda number: run_hook(payload("tools", number).decode()))
        run_hook(hook_input("Stop", "tools"))
        run_hook(hook_input("SessionEnd", "tools"))

        def has_all_events() -> bool:
            sessions = relay.get("/history?" + urlencode({"filter": '{"type":"tool.*"}'}))["sessions"]
            return [session["events"] for session in sessions] == [len(times)]

        if not settles(has_all_events):
            raise ServerError("the relay did not receive an event from every tool hook")
        return f"{statistics.median(times):.0f} ms"
