"""Creates the accounts, credentials and devices that later reconnect."""

import asyncio
import json
import secrets
import uuid
from dataclasses import dataclass
from pathlib import Path

from harness import jwt
from harness.async_http import bearer, post

ADMIN_TOKEN = secrets.token_hex(32)
REQUESTS_IN_FLIGHT = 16


@dataclass(frozen=True)
class Device:
    id: str
    type: str
    account: str
    credential: str


def write_jwt_config(directory: Path) -> Path:
    return jwt.write_config(directory, "devices = true\n")


def new_jwt(account: str) -> str:
    return jwt.sign(account, jti=uuid.uuid4().hex)


async def create_devices(port: int, admin_port: int, count: int, uses_keys: bool) -> list[Device]:
    """Create `count` devices, a desktop and a phone to an account. Each has its own API key or JWT."""
    slots = asyncio.Semaphore(REQUESTS_IN_FLIGHT)
    admin = bearer(ADMIN_TOKEN)

    async def new_key(account: str) -> str:
        key = await post(admin_port, f"/accounts/{account}/keys", admin, '{"scopes":["read","rpc","write"]}')
        return str(key["secret"])

    async def create_device(account: str, kind: str) -> Device:
        device = Device(str(uuid.uuid4()), kind, account, await new_key(account) if uses_keys else new_jwt(account))
        body = json.dumps({"id": device.id, "type": kind, "name": kind})
        await post(port, "/api/devices", bearer(device.credential), body)
        return device

    async def create_account(first: int) -> list[Device]:
        account = f"user{first}"
        async with slots:
            if uses_keys:
                await post(admin_port, "/accounts", admin, json.dumps({"name": account}))
            return [await create_device(account, kind) for kind in ("desktop", "mobile")[: count - first]]

    accounts = await asyncio.gather(*map(create_account, range(0, count, 2)))
    return [device for account in accounts for device in account]
