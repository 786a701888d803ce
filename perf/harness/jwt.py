"""Signs JWTs, and configures a relay to accept them."""

import base64
import hmac
import json
import secrets
import time
from pathlib import Path

SECRET = secrets.token_hex(32)
LIFETIME_S = 86_400


def write_config(directory: Path, more: str = "") -> Path:
    """Write a configuration file that accepts the tokens of `sign`. `more` continues its table `[auth.jwt]`."""
    secret = directory / "jwt.secret"
    secret.touch(0o600)
    secret.write_text(SECRET)

    config = directory / "relay.toml"
    config.write_text(f'[auth.jwt]\nissuer = "bench"\naudience = "relay"\nsecret-file = "{secret}"\n{more}')
    return config


def sign(subject: str, **claims: object) -> str:
    def encode(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    now = int(time.time())
    claims = {"iss": "bench", "aud": "relay", "sub": subject, "iat": now, "exp": now + LIFETIME_S, **claims}
    signed = encode(b'{"alg":"HS256","typ":"JWT"}') + b"." + encode(json.dumps(claims).encode())
    return (signed + b"." + encode(hmac.digest(SECRET.encode(), signed, "sha256"))).decode()
