"""Controls a headless Chromium through its debugging pipe. The browser can reach only 127.0.0.1."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import IO, Any

TIMEOUT = 120
FLAGS = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--window-size=1280,900",
    "--remote-debugging-pipe",
]


@dataclass
class Browser:
    requests: IO[bytes]
    responses: IO[bytes]

    def call(self, method: str, session: str = "", **parameters: object) -> dict[str, Any]:
        request = {"id": 1, "method": method, "params": parameters} | ({"sessionId": session} if session else {})
        self.requests.write(json.dumps(request).encode() + b"\0")
        self.requests.flush()
        while text := b"".join(iter(lambda: self.responses.read(1).strip(b"\0"), b"")):
            if "id" in (message := json.loads(text)):
                return dict(message.get("result", {}))
        sys.exit("Chromium has exited")


@contextmanager
def chromium() -> Iterator[Browser]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        # Chromium expects the pipe on descriptors 3 and 4.
        script = 'exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1'
        command = ["sh", "-c", script, "sh", *FLAGS, f"--user-data-dir={profile}"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
            assert child.stdin and child.stdout
            try:
                yield Browser(child.stdin, child.stdout)
            finally:
                child.terminate()
