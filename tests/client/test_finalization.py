"""Tests for connections that the application does not close."""

import gc
import socket

from raftcache.client.transport.connection import Connection


def test_connection_in_a_cycle_closes_without_a_warning() -> None:
    own, peer = socket.socketpair()
    cycle: list[object] = [Connection(None, own)]
    cycle.append(cycle)
    del own, cycle
    gc.collect()
    with peer:
        assert peer.recv(1, socket.MSG_DONTWAIT) == b""
