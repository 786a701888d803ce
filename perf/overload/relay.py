"""The overloaded relay: its settings, its stalled disk and its memory."""

import ctypes
import os
import secrets
import tempfile
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.servers import ENVIRONMENT, Server, ServerError, output, relay_server
from overload.client import Client
from soak.network import SOCKET_MEMORY

BUDGET_MIB = 768
DISK_THREADS = ("history", "store")
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207
WAIT_FOR_ANY_THREAD = 0x40000000
SAMPLE_INTERVAL_S = 0.5


@dataclass
class Relay:
    server: Server
    client: Client
    # Its token may publish 1 MiB per second.
    throttled_client: Client
    peak_with_sockets_mib: float = 0

    def sample_memory(self, stop: threading.Event) -> None:
        while not stop.wait(SAMPLE_INTERVAL_S):
            sockets = output("ss", "--tcp", "--numeric", "--memory", "-HO", f"sport = :{self.server.port}")
            socket_bytes = sum(int(size) for sizes in SOCKET_MEMORY.findall(sockets) for size in sizes)
            total = self.server.memory_mib("VmRSS") + socket_bytes / 2**20
            self.peak_with_sockets_mib = max(self.peak_with_sockets_mib, total)

    @contextmanager
    def stalled_disk(self) -> Iterator[None]:
        """Stop the threads that write the databases, as a disk that does not respond would."""
        tasks = Path(f"/proc/{self.server.pid}/task").iterdir()
        threads = [int(task.name) for task in tasks if (task / "comm").read_text().strip() in DISK_THREADS]
        if not threads:
            raise ServerError("the relay has no database thread to stall")

        for thread in threads:
            ptrace(PTRACE_SEIZE, thread)
            ptrace(PTRACE_INTERRUPT, thread)
            os.waitpid(thread, WAIT_FOR_ANY_THREAD)
        try:
            yield
        finally:
            for thread in threads:
                ptrace(PTRACE_DETACH, thread)


def ptrace(request: int, thread: int) -> None:
    if ctypes.CDLL(None, use_errno=True).ptrace(request, thread, None, None) != 0:
        raise ServerError(f"cannot stall the relay's disk with ptrace: {os.strerror(ctypes.get_errno())}")


@contextmanager
def measured_relay(binary: Path, flags: Sequence[str]) -> Iterator[Relay]:
    """Run a relay with the default memory limits of its budget, and sample its memory."""
    token, throttled_token = secrets.token_hex(32), secrets.token_hex(32)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "token").touch(0o600)
        Path(directory, "token").write_text(throttled_token)
        # Nothing may expire before the confirmed events have been checked.
        Path(directory, "relay.toml").write_text(f"""
            memory = "{BUDGET_MIB}MiB"
            cores = 2
            data-dir = "{directory}/data"
            history-bytes = "16GiB"
            session-grace-time = "1h"

            [[auth.limit]]
            principal = "token:throttled"
            byte-rate = "1MiB"

            [[auth.token]]
            name = "throttled"
            file = "{directory}/token"
            publish = [{{ session = "throttled*" }}]
        """)

        environment = ENVIRONMENT | {"AEP_TOKEN": token}
        with (
            relay_server(binary, f"--config={directory}/relay.toml", *flags, env=environment) as server,
            ThreadPoolExecutor(1) as pool,
        ):
            relay = Relay(server, Client(server.port, token), Client(server.port, throttled_token))
            stop = threading.Event()
            sampling = pool.submit(relay.sample_memory, stop)
            try:
                yield relay
            finally:
                stop.set()
            sampling.result()
