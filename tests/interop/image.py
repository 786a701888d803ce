"""Runs the container image as its Kubernetes manifest does, with all three protocols and thousands of sessions and
tasks, through a kill, a backup and a restore. Only the data volume is writable.

Usage, as root: unshare --mount --net python3 tests/interop/image.py IMAGE_ROOT
"""

import contextlib
import http.client
import json
import os
import re
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

COUNT = 5000
USER = 65532
TOKEN = "secret-token"
TIME = "2026-01-01T12:00:00Z"
# In a pod, the relay derives this from the manifest's limit of 1 GiB.
BUDGET_KIB = 768 << 10


class Pod:
    def __init__(self, root, volume):
        self.root = root
        self.environment = {}
        self.mount(volume)

        manifest = self.run("generate", "kubernetes")
        assert "limits: {memory: 1Gi}" in manifest and "readOnlyRootFilesystem: true" in manifest
        self.environment = dict(re.findall(r'\{name: (AEP_\w+), value: "?(.*?)"?\}', manifest))
        self.environment |= {"AEP_MEMORY": f"{BUDGET_KIB}KiB", "AEP_SESSIONS": "on", "AEP_DEVICES": "on"}

    def mount(self, volume):
        (self.root / "proc").mkdir(exist_ok=True)
        (self.root / "secrets").mkdir()
        for name in ["token", "admin-token"]:
            (self.root / "secrets" / name).write_text(f"secret-{name}")
        os.chown(volume, USER, USER)

        subprocess.run(["mount", "--bind", "--read-only", self.root, self.root], check=True)
        subprocess.run(["mount", "--bind", volume, self.root / "data"], check=True)
        subprocess.run(["mount", "--rbind", "/proc", self.root / "proc"], check=True)

    def command(self, *arguments):
        return ["/usr/sbin/chroot", f"--userspec={USER}:{USER}", self.root, "/aep-relay", *arguments]

    def run(self, *arguments):
        return subprocess.check_output(self.command(*arguments), env=self.environment, text=True, timeout=120)

    @contextlib.contextmanager
    def relay(self):
        """Runs the relay, checks its peak memory, and kills it."""
        with subprocess.Popen(self.command(), env=self.environment, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout.readline(), "the relay did not start"
                yield

                status = Path(f"/proc/{process.pid}/status").read_text()
                assert int(re.search(r"VmHWM:\s*(\d+)", status)[1]) < BUDGET_KIB, status
            finally:
                process.kill()


def request(path, lines=(), token=TOKEN):
    kind = "application/x-ndjson" if len(lines) > 1 else "application/json"
    headers = {"authorization": f"Bearer {token}", "content-type": kind}

    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 8787, timeout=120)) as connection:
        connection.request("POST" if lines else "GET", path, "\n".join(map(json.dumps, lines)), headers)
        response = connection.getresponse()
        body = response.read()

    assert response.status < 300, (path, response.status, body)
    return json.loads(body)


def session_event(kind, **payload):
    envelope = {"aep_version": "0.1", "id": str(uuid.uuid4()), "source": "agent:test", "created_at": TIME}
    return envelope | {"type": kind, "payload": payload}


def post(session, *events):
    result = request(f"/aep/events?session_id={session}", [session_event("session.opened"), *events])
    assert result["rejected"] == 0, result


def subscribe(session, kind):
    post(session, session_event("subscription.requested", types=[kind], delivery_mode="at_least_once"))


def fill(user_token):
    for number in range(COUNT):
        subscribe(f"quiet-{number}", "task.cancelled")
    subscribe("queue", "task.submitted")
    subscribe("other-queue", "task.completed")

    # The second request is a retry, which must add nothing.
    tasks = [session_event("task.submitted", text="x" * 500) for _ in range(COUNT)]
    post("producer", *tasks)
    post("producer", *tasks)

    event = {"aep": "0.1", "type": "run.started", "time": TIME, "source": "aep://pod/agent/a", "agent": "a", "seq": 1}
    request("/events", [event | {"id": f"e{number}", "session": f"s{number}"} for number in range(COUNT)])
    request("/api/devices", [{"id": str(uuid.uuid4()), "type": "desktop", "name": "desk"}], user_token)


def expect_tasks(pending, dead_letters):
    stats = request("/aep/api/stats")
    assert (stats["pending"], stats["deadLettered"]) == (pending, dead_letters), stats


def expect_everything(user_token):
    expect_tasks(COUNT, 0)
    assert request("/healthz")["sessions"] == COUNT
    assert len(request("/api/devices", token=user_token)["devices"]) == 1


def check(pod):
    with pod.relay():
        pod.run("account", "add", "ann")
        user_token = pod.run("token", "issue", "ann").split()[-1]
        fill(user_token)
        expect_everything(user_token)

    with pod.relay():
        expect_everything(user_token)
        pod.run("backup", "/data/backup")

        post("queue", session_event("session.closed"))
        post("producer", session_event("task.completed"))
        expect_tasks(1, COUNT)

    pod.run("restore", "/data/backup")
    with pod.relay():
        expect_everything(user_token)

        # Every quiet session still has its subscription.
        post("producer", session_event("task.cancelled"))
        expect_tasks(2 * COUNT, 0)


def main():
    os.umask(0o022)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    with tempfile.TemporaryDirectory() as volume:
        check(Pod(Path(sys.argv[1]), volume))
    print(f"the image kept {COUNT} sessions and tasks through a kill, a backup and a restore")


main()
