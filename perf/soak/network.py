"""The soak's private network: one namespace for the relay, one for its peers, and a veth pair between them."""

import ctypes
import ipaddress
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from harness.servers import output

RELAY_ADDRESS = "10.66.0.1"
PEERS_ADDRESS = "10.66.0.2"
# The source addresses of peers that will vanish.
TEMPORARY = ipaddress.ip_network("10.128.0.0/9")
CLONE_NEWNET = 0x40000000
# The fields of `ss -m` that a cgroup is charged for: received, unacknowledged or unsent, and reserved bytes.
SOCKET_MEMORY = re.compile(r"skmem:\(r(\d+),rb\d+,t\d+,tb\d+,f(\d+),w(\d+),")


@dataclass
class SocketUsage:
    """The kernel memory of the TCP sockets in the relay's namespace."""

    total_bytes: int = 0
    # The part of `total_bytes` in sockets that no process has open.
    closed_bytes: int = 0
    # The sockets whose peer has a temporary address that has been removed.
    vanished: int = 0


class Network:
    def __init__(self, holder_pid: int) -> None:
        # The start of a command line that runs a program in the relay's namespace.
        self.enter = ["nsenter", f"--net=/proc/{holder_pid}/ns/net"]
        self.addresses = iter(TEMPORARY.hosts())
        self.present = {PEERS_ADDRESS}

    def add_address(self) -> str:
        """Adds a source address for peers that will vanish."""
        address = str(next(self.addresses))
        output("ip", "address", "add", f"{address}/32", "dev", "lo")
        self.present.add(address)
        return address

    def vanish(self, address: str) -> None:
        """Removes an address. Packets to it are then dropped, and its sockets cannot send a FIN or a reset."""
        output("ip", "address", "del", f"{address}/32", "dev", "lo")
        self.present.remove(address)

    def socket_usage(self) -> SocketUsage:
        """Sums the relay's sockets. /proc/net/sockstat is of no use, because its `mem` covers all namespaces."""
        usage = SocketUsage()
        for line in output(*self.enter, "ss", "--tcp", "--numeric", "--memory", "--extended", "-HO").splitlines():
            # These two kinds of socket have no buffers.
            if "timer:(timewait" in line or line.startswith("SYN-RECV"):
                continue
            memory = SOCKET_MEMORY.search(line)
            if not memory:
                sys.exit(f"ss printed no memory for a socket: {line}")
            size = sum(map(int, memory.groups()))
            usage.total_bytes += size
            usage.closed_bytes += size if " ino:0 " in line else 0
            usage.vanished += line.split()[4].rpartition(":")[0] not in self.present
        return usage


@contextmanager
def private_network() -> Iterator[Network]:
    """Moves this process into a new namespace, so it must not have other threads yet. Both namespaces end with it."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        sys.exit(f"cannot create a network namespace ({os.strerror(ctypes.get_errno())}); run the soak as root")
    command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout or not holder.stdout.readline():
            sys.exit("cannot create the relay's network namespace")
        network = Network(holder.pid)
        peers_side = f"""
            link add peers type veth peer name relay netns {holder.pid}
            address add {PEERS_ADDRESS}/24 dev peers
            link set lo up
            link set peers up
            route add blackhole {TEMPORARY}
        """
        relay_side = f"""
            address add {RELAY_ADDRESS}/24 dev relay
            link set lo up
            link set relay up
            route add {TEMPORARY} via {PEERS_ADDRESS}
        """
        output("ip", "-batch", "-", stdin=peers_side)
        output(*network.enter, "ip", "-batch", "-", stdin=relay_side)
        yield network
