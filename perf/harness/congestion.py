"""Names and selects the TCP congestion control of loopback connections, which changes the CPU time of large writes."""

import ctypes
import os
import socket
import sys
from pathlib import Path

from harness.servers import output

CLONE_NEWUSER = 0x10000000
CLONE_NEWNET = 0x40000000
NAME_BYTES_MAX = 16


def congestion_control() -> str:
    """Return what a server's connection over loopback uses. A route can override the system's default."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        accepted, _ = listener.accept()
        with accepted:
            return accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, NAME_BYTES_MAX).rstrip(b"\0").decode()


def use_congestion_control(name: str) -> None:
    """Move this process, which must have one thread, to a new network namespace whose loopback uses `name`."""
    user, group = os.geteuid(), os.getegid()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUSER | CLONE_NEWNET) != 0:
        sys.exit(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")

    # Only the namespace's root passes its capabilities on to `ip`.
    for file, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
        Path("/proc/self", file).write_text(text)

    output("ip", "link", "set", "lo", "up")
    output("ip", "route", "change", "local", "127.0.0.1", "dev", "lo", "table", "local", "congctl", name)
