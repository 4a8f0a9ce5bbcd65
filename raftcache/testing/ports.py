"""Allocation of free TCP ports for local processes that may be restarted."""

import atexit
import random
import socket
from collections import deque
from pathlib import Path
from typing import Final

from raftcache.runtime.process import OTHER_OPEN_FILES, allow_open_files
from raftcache.tools.errors import CommandError

HOST: Final = "127.0.0.1"
LOWEST_PORT: Final = 10_000
EPHEMERAL_RANGE_FILE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
"""The file whose first number is the start of the kernel's ephemeral port range."""
MAX_RESERVED: Final = 256

_reserved: Final[deque[socket.socket]] = deque()
"""UDP sockets that reserve the TCP ports with the same numbers, across processes."""


class PortsError(CommandError):
    """Not enough free ports are available."""


@atexit.register
def _release(keep: int = 0) -> None:
    while len(_reserved) > keep:
        _reserved.popleft().close()


def free_ports(count: int) -> list[int]:
    """Return ``count`` distinct free loopback ports.

    The ports are below the ephemeral range, so an outgoing connection cannot take the port of a
    node that is temporarily down. They stay reserved until this process exits or has allocated
    ``MAX_RESERVED`` more. While a port is reserved, this function does not return it in any
    process, even if nothing is listening on it.

    Raises:
        PortsError: Not enough ports are free.
    """
    allow_open_files(MAX_RESERVED + OTHER_OPEN_FILES)  # the default on macOS is 256
    try:
        first_ephemeral = int(EPHEMERAL_RANGE_FILE.read_text().split()[0])
    except OSError:
        first_ephemeral = 32768
    ports = range(min(LOWEST_PORT, first_ephemeral - 1000), first_ephemeral)
    candidates = random.Random().sample(ports, min(len(ports), 1000 + 10 * count))
    found: dict[int, socket.socket] = {}
    for port in candidates:
        if len(found) == count:
            break
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        try:
            with socket.socket() as probe:
                probe.bind((HOST, port))
            reservation.bind((HOST, port))
        except OSError:
            reservation.close()
        else:
            found[port] = reservation
    _reserved.extend(found.values())
    _release(keep=MAX_RESERVED)
    if len(found) < count:
        raise PortsError(f"cannot find {count} free ports on {HOST}")
    return list(found)
