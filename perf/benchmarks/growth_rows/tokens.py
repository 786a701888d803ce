"""The rows whose size is the number of named tokens in the configuration file."""

import json
import resource
import secrets
import signal
import subprocess
import time
from functools import partial
from pathlib import Path

from benchmarks.growth_rows.trial import Trial, require
from harness.async_http import bearer
from harness.servers import ENVIRONMENT, TIMEOUT_S

RELOAD_POLL_S = 0.01


def token_file(trial: Trial, index: int) -> Path:
    return trial.directory / f"{index}.token"


def write_config(trial: Trial, count: int) -> str:
    """Write a configuration file with `count` tokens. Return the flag that names it."""
    entries = []
    for index in range(count):
        file = token_file(trial, index)
        file.touch(mode=0o600)
        file.write_text(secrets.token_hex(32))
        entries.append(f"[[auth.token]]\nname = 'agent-{index}'\nfile = '{file}'\npublish = true\ninspect = true\n")

    config = trial.directory / "relay.toml"
    config.write_text("\n".join(entries))
    return f"--config={config}"


def use_last_token(trial: Trial, count: int) -> None:
    trial.headers |= bearer(token_file(trial, count - 1).read_text())


def is_authorized(trial: Trial) -> bool:
    """Return whether the relay accepts the trial's token. Only then does /healthz include counts."""
    return "sessions" in json.loads(trial.request("/healthz"))


def children_cpu_ns() -> int:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return round(1e9 * (usage.ru_utime + usage.ru_stime))


def check_config(trial: Trial, count: int) -> None:
    command = [str(trial.binary), "check-config", write_config(trial, count), "--port=0"]
    run = partial(subprocess.run, command, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_S)

    before = children_cpu_ns()
    checked = run()
    trial.cpu_ns = children_cpu_ns() - before
    trial.items = count
    require(checked.returncode == 0, f"check-config failed: {checked.stderr}")

    # The output does not list the tokens. Only an error shows that the command reads as far as the last one.
    token_file(trial, count - 1).unlink()
    require(run().returncode != 0, "check-config did not notice that the last token is missing")


def start(trial: Trial, count: int) -> None:
    trial.start_relay(write_config(trial, count))
    trial.await_idle_relay()
    trial.cpu_ns = trial.relay.total_cpu_ns()
    trial.items = count

    use_last_token(trial, count)
    require(is_authorized(trial), "the relay does not accept the last token")


def reload(trial: Trial, count: int) -> None:
    """Measure a reload that replaces the last token."""
    trial.start_relay(write_config(trial, count))
    use_last_token(trial, count)
    token_file(trial, count - 1).write_text(secrets.token_hex(32))

    with trial.measuring(count):
        trial.relay.process.send_signal(signal.SIGHUP)
        use_last_token(trial, count)
        deadline = time.monotonic() + TIMEOUT_S
        while not is_authorized(trial):
            require(time.monotonic() < deadline, "the relay does not accept the new token")
            time.sleep(RELOAD_POLL_S)
