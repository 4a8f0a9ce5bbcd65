"""Free TCP ports for processes that are started, and perhaps restarted, on this machine."""

import random
import socket
from collections import deque
from pathlib import Path
from typing import Final

HOST: Final = "127.0.0.1"
LOWEST_PORT: Final = 10_000
OUTGOING_PORTS: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
"""The file whose first number is the lowest port that the kernel gives to outgoing connections."""
MOST_RESERVED: Final = 256

_reserved: Final[deque[socket.socket]] = deque()
"""Reservations of the latest ports: each holds the UDP port of the same number, which nothing else
here uses."""


class PortsError(Exception):
    """Too few ports are free."""


def free_ports(count: int) -> list[int]:
    """Different ports of loopback that are free now, below those that the kernel gives to outgoing
    connections: a node that is down for a while must find its port free when it comes back.

    They are reserved until this process ends or has got ``MOST_RESERVED`` more: no process gets
    them from this function while the node that will listen there is not started yet, or is down.

    Raises:
        PortsError: there are too few.
    """
    try:
        first_outgoing = int(OUTGOING_PORTS.read_text().split()[0])
    except OSError:
        first_outgoing = 32768
    ports = range(min(LOWEST_PORT, first_outgoing - 1000), first_outgoing)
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
    while len(_reserved) > MOST_RESERVED:
        _reserved.popleft().close()
    if len(found) < count:
        raise PortsError(f"there are no {count} free ports on {HOST}")
    return list(found)
