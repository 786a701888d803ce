"""Hold many SSE streams, and count their bytes. perf/compare runs this script.

aep-load verifies every event, which limits it to a few million deliveries per second. These viewers let the kernel
discard the bytes, so they keep up with a faster relay. The script prints a line when all streams are open. When its
standard input ends, it fails unless all viewers have received equally many bytes, and none was disconnected.
"""

import argparse
import select
import socket
import sys
from urllib.parse import urlsplit

TIMEOUT_S = 60
# After the publisher has stopped, this much silence means that everything has arrived.
SILENCE_S = 0.5


def open_stream(url: str) -> socket.socket:
    server = urlsplit(url)
    stream = socket.create_connection((server.hostname, server.port or 80), TIMEOUT_S)
    stream.sendall(f"GET /stream HTTP/1.1\r\nHost: {server.netloc}\r\n\r\n".encode())

    head = b""
    while b": open" not in head:
        if not (part := stream.recv(4096)):
            sys.exit(f"the relay refused a stream: {head!r}")
        head += part

    stream.setblocking(False)
    return stream


def count_bytes(streams: dict[int, socket.socket]) -> set[int]:
    """Read the streams until the end of the measurement, and return their distinct totals."""
    totals = dict.fromkeys(streams, 0)
    buffer = bytearray(1 << 20)
    poll = select.epoll()
    for descriptor in [sys.stdin.fileno(), *streams]:
        poll.register(descriptor, select.EPOLLIN)

    timeout = None
    while ready := poll.poll(timeout):
        for descriptor, _ in ready:
            if descriptor not in streams:
                poll.unregister(descriptor)
                timeout = SILENCE_S
            elif received := streams[descriptor].recv_into(buffer, 0, socket.MSG_TRUNC):
                totals[descriptor] += received
            else:
                sys.exit("the relay disconnected a viewer")

    return set(totals.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("url", help="the relay's http URL")
    parser.add_argument("count", type=int, help="the number of viewers")
    options = parser.parse_args()

    streams = [open_stream(options.url) for _ in range(options.count)]
    print("open", flush=True)

    totals = count_bytes({stream.fileno(): stream for stream in streams})
    if len(totals) != 1 or 0 in totals:
        sys.exit(f"the viewers received from {min(totals)} to {max(totals)} bytes")


if __name__ == "__main__":
    main()
