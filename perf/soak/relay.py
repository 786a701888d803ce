"""The soak's relays: their configuration, credentials and processes."""

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import jwt
from harness.servers import Server, await_relay, certificate, running

PORT = 8787
ADMIN_PORT = 8788
# The connections that the soak needs besides its waves of absent consumers.
OTHER_CONNECTIONS = 400


class Deployment:
    """The files that the relays share."""

    def __init__(self, directory: Path, memory: int, wave: int) -> None:
        self.directory = directory
        self.memory = memory
        self.connections = wave + OTHER_CONNECTIONS
        self.certificate = certificate(str(directory))["AEP_TLS_CERT"]
        self.token = self.create_secret("main")
        self.admin_token = self.create_secret("admin")
        self.jwt_secret = self.create_secret("jwt")
        self.configure(0)

    def create_secret(self, name: str) -> str:
        secret = secrets.token_hex(32)
        path = self.directory / f"{name}.token"
        path.touch(0o600)
        path.write_text(secret)
        return secret

    def sign(self, subject: str, grants: object, lifetime: int = 600) -> str:
        claims = {"iss": "soak", "aud": "relay", "sub": subject, "exp": int(time.time()) + lifetime, "aep": grants}
        return jwt.encode(claims, self.jwt_secret, "HS256")

    def configure(self, generation: int) -> str:
        """Writes the configuration file with a new scoped token in place of the previous one. Returns that token."""
        token = self.create_secret(f"team-{generation}")
        # The relay refuses to fit every feature's defaults into 256 MiB, so the sizes are set. With the databases'
        # fixed allowances, the limits exceed a budget that small, but the soak holds the relay to the budget anyway.
        # The short times let the tables that they limit reach their final size early in the run.
        (self.directory / "relay.toml").write_text(f"""
            port = {PORT}
            cores = 2
            memory = {self.memory}
            max-connections = {self.connections}
            max-body = "256KiB"
            max-sessions = 500
            buffer-bytes = {self.memory // 8}
            backlog-bytes = {self.memory // 16}
            receive-bytes = {self.memory // 32}
            subscription-bytes = {self.memory // 32}
            delivery-bytes = {self.memory // 64}
            token-file = "{self.directory}/main.token"
            admin-token-file = "{self.directory}/admin.token"
            tls-cert = "{self.certificate}"
            tls-key = "{self.directory}/key.pem"
            compression = true
            write-delay = "{generation % 2 * 20}ms"
            principal-rate = 10000
            principal-connections = {self.connections}
            sessions = true
            session-max-open = 2000
            session-bytes = {self.memory // 32}
            session-dedup-bytes = "1MiB"
            subscription-expiry = "30s"
            devices = true
            device-frame-bytes = "256KiB"
            device-waiting-bytes = {self.memory // 32}
            device-resume-time = "60s"
            device-sweep-interval = 30

            [auth.jwt]
            issuer = "soak"
            audience = "relay"
            secret-file = "{self.directory}/jwt.token"

            [[auth.token]]
            name = "team-{generation}"
            file = "{self.directory}/team-{generation}.token"
            publish = [{{ session = "team-{generation}/*" }}]
            read = [{{ filter = {{ session = "team-{generation}/*" }} }}]
        """)
        return token

    @contextmanager
    def relay(self, command: list[str], host: str) -> Iterator[Server]:
        """Runs a relay in a directory that is named after its address. Leaving the block shuts it down gracefully."""
        home = self.directory / host
        home.mkdir()
        command = [*command, f"--config={self.directory}/relay.toml", f"--host={host}", f"--admin={host}:{ADMIN_PORT}"]
        log = home / "log"
        with log.open("w") as file, running(*command, stderr=file, cwd=home) as process:
            server = await_relay(process, log)
            yield server
            server.shut_down()
