"""Starts, awaits and stops the relays, NATS servers and other programs that the benchmarks need."""

import json
import os
import resource
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

# The caller's environment, without settings that would change what is measured.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("AEP_")}
# The default time for a server to start or stop.
TIMEOUT_S = 120
LOG_TAIL_CHARACTERS = 2000

Process = subprocess.Popen[str]


class ServerError(RuntimeError):
    """A server did not start, or did not stop cleanly."""


@dataclass
class Server:
    url: str
    process: Process

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def port(self) -> int:
        return urlsplit(self.url).port or 0

    def memory_mib(self, field: str) -> float:
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.split(f"{field}:")[1].split()[0]) / 1024

    def cpu_seconds(self) -> float:
        """Return the user and system time of the process, which Linux counts in clock ticks."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def cpu_ns(self) -> int:
        """Return the exact CPU time of the threads that still exist."""
        return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{self.pid}").glob("task/*/schedstat"))

    def total_cpu_ns(self) -> int:
        """Return the exact CPU time of all threads, including those that have ended."""
        # The id that clock_getcpuclockid(3) returns on Linux. Python does not wrap that function.
        clock = (~self.pid << 3) | 2
        return time.clock_gettime_ns(clock)

    def shut_down(self) -> None:
        """Stop the server gracefully, and fail unless its exit status is 0."""
        if status := stop(self.process):
            raise ServerError(f"the server at {self.url} exited with status {status}")


def prepare_process() -> None:
    """Raise the limit on open files, and make signals unwind the stack so that the servers are stopped."""
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.default_int_handler)


def output(*command: str | Path, stdin: str = "") -> str:
    """Run a program to its end and return its output. Exit if it fails."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode != 0:
        sys.exit(f"{command[0]} failed: {done.stderr or done.stdout}")
    return done.stdout


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def certificate(directory: str) -> dict[str, str]:
    """Create a self-signed certificate for the loopback address, and return the settings that use it."""
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1 -subj /CN=localhost "
        "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE -keyout key.pem -out cert.pem"
    )
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
    return {"AEP_TLS_CERT": f"{directory}/cert.pem", "AEP_TLS_KEY": f"{directory}/key.pem"}


@contextmanager
def running(*command: object, env: Mapping[str, str] = ENVIRONMENT, **options: Any) -> Iterator[Process]:
    """Run a program, and kill it when the block ends. `options` are those of `subprocess.Popen`."""
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE} | options
    with subprocess.Popen([str(word) for word in command], env=env, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def start_failure(name: str, log: Path | None) -> ServerError:
    tail = log.read_text().strip()[-LOG_TAIL_CHARACTERS:] if log and log.exists() else ""
    return ServerError(f"{name} failed to start: {tail}" if tail else f"{name} failed to start")


def await_ready(
    name: str, process: Process, is_ready: Callable[[], object], log: Path | None = None, timeout: float = TIMEOUT_S
) -> None:
    """Poll a server until it is ready. Fail with the end of `log` if it exits first, or after `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while not is_ready():
        if process.poll() is not None or time.monotonic() > deadline:
            raise start_failure(name, log)
        time.sleep(0.01)


def await_relay(process: Process, log: Path | None = None) -> Server:
    """Wait for a relay's startup message. This does not poll, because a benchmark may be timing the start."""
    assert process.stdout
    pipe = select.poll()
    pipe.register(process.stdout, select.POLLIN)
    message = process.stdout.readline() if pipe.poll(1000 * TIMEOUT_S) else ""
    if not message.startswith("aep-relay on "):
        raise start_failure("the relay", log)
    return Server(message.split()[2], process)


def stop(process: Process, timeout: float = TIMEOUT_S) -> int:
    """Send SIGTERM, and SIGKILL after `timeout` seconds. Return the exit status."""
    process.terminate()
    try:
        return process.wait(timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        return process.wait()


@contextmanager
def relay_server(binary: Path | str, *flags: object, **options: Any) -> Iterator[Server]:
    """Run a relay on a free port, and kill it when the block ends. `options` are those of `running`."""
    with running(binary, "--port=0", "--log=error", *flags, **options) as process:
        yield await_relay(process)


@contextmanager
def nats_server(*flags: str) -> Iterator[Server]:
    """Run a NATS server with JetStream on a free port, and kill it when the block ends."""
    program = shutil.which("nats-server") or "/usr/sbin/nats-server"
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory, "log")
        options = ["-js", "-a", "127.0.0.1", "-p", "-1", "-sd", directory, "-l", log]

        def ports() -> str:
            return "".join(path.read_text() for path in Path(directory).glob("*.ports"))

        with running(program, *options, *flags, "--ports_file_dir", directory) as process:
            await_ready("nats-server", process, ports, log)
            yield Server(json.loads(ports())["nats"][0], process)


@contextmanager
def nats_servers(count: int) -> Iterator[Server]:
    """Run `count` NATS servers as a cluster, and yield the first."""
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]
    routes = [f"nats://127.0.0.1:{port}" for port in ports]
    with ExitStack() as stack:
        servers = []
        for index, route in enumerate(routes):
            cluster = [f"--name=n{index}", "--cluster_name=bench", f"--cluster={route}", f"--routes={','.join(routes)}"]
            servers.append(stack.enter_context(nats_server(*cluster) if count > 1 else nats_server()))
        yield servers[0]
