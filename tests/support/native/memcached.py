"""Helpers that send a byte stream to the memcached server, with or without the C fast path."""

import asyncio
import re
from collections.abc import Callable
from functools import cache
from typing import Any, cast

from raftcache.compat.memcached import MemcachedServer
from raftcache.config.limits import Limits
from raftcache.runtime.counters import FrontEndCounters
from raftcache.server.net.context import ServerContext
from tests.support.cluster.stage import Stage
from tests.support.server.transport import Transport

GROUPS = 3
CAS = b"{cas}"
"""Placeholder for the version of the key ``a`` before the first command."""
MAX_RESPONSE_BYTES = 15_000


class Client:
    """A connection to the node that ``shared_server`` creates."""

    def __init__(self, native: bool) -> None:
        self.stage, self.server, self.counters = shared_server(native)
        self.transport = Transport()
        self.call_in_loop(self._connect)

    def _connect(self) -> None:
        self.connection = self.server.connection()
        self.connection.connection_made(cast(Any, self.transport))

    def call_in_loop(self, function: Callable[..., object], *arguments: object) -> None:
        """Call ``function`` as if it were a callback on the node's event loop."""
        asyncio._set_running_loop(self.stage.node("n1").process.loop)
        try:
            function(*arguments)
        finally:
            asyncio._set_running_loop(None)

    def send(self, data: bytes) -> None:
        if data and not self.transport.closed:
            self.call_in_loop(self.connection.data_received, data)

    def request(self, data: bytes) -> bytes:
        self.transport.data = b""
        self.send(data)
        self.stage.wait(0.1)
        return self.transport.data

    def disconnect(self) -> None:
        self.call_in_loop(self.connection.eof_received)
        self.stage.wait(0.1)
        self.call_in_loop(self.connection.connection_lost, None)


@cache
def shared_server(native: bool) -> tuple[Stage, MemcachedServer, FrontEndCounters]:
    stage = Stage(durable=False, size=1, groups=GROUPS)
    node = stage.node("n1")
    counters = node.metrics.front_end("memcached")
    limits = Limits(max_response_bytes=MAX_RESPONSE_BYTES)
    context = ServerContext(node, limits, native=native)
    asyncio._set_running_loop(node.process.loop)
    try:
        return stage, MemcachedServer(context, counters), counters
    finally:
        asyncio._set_running_loop(None)


def replies(native: bool, chunks: list[tuple[bytes, int, bool]]) -> tuple[object, ...]:
    """Send ``chunks`` and return the replies, the connection state and the statistics.

    Cas tokens are removed, because versions keep increasing across examples.
    """
    client = Client(native)
    counters = client.server.backend.counters
    requests = client.counters.requests
    client.request(b"flush_all\r\nset a 7 0 1\r\n5\r\n")
    version = client.request(b"gets a\r\n").split()[4]
    counters.reset()
    requests.clear()
    client.transport.data = b""
    for data, split, wait in chunks:
        payload = data.replace(CAS, version)
        client.send(payload[:split])
        client.send(payload[split:])
        if wait:
            client.stage.wait(0.05)
    client.stage.wait(0.3)
    client.disconnect()
    counters.collect_bytes()
    received = re.sub(rb"(VALUE \S+ \d+ \d+) \d+", rb"\1", client.transport.data)
    stats = (
        counters.calls,
        counters.lookups,
        counters.get_hits,
        counters.get_misses,
        counters.stored,
    )
    return received, client.transport.closed, stats, counters.received_bytes, dict(requests)
