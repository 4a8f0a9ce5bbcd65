"""Send a byte stream to the memcached server, with or without the C fast path."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import cache
from typing import Any, cast

from raftcache.config.limits import Limits
from raftcache.runtime.counters import FrontEnd
from raftcache.server.memcached import MemcachedServer
from raftcache.server.net.context import ServerContext
from tests.support.cluster.stage import Stage
from tests.support.server.transport import Transport

GROUPS = 3
CAS = b"{cas}"
"""Stands for the version of the key ``a`` before the first command."""
MOST_ANSWERED = 15_000


class Client:
    """One connection to a node that ``served`` has made."""

    def __init__(self, native: bool) -> None:
        self.stage, self.server, self.counters = served(native)
        self.transport = Transport()
        self.do(self._connect)

    def _connect(self) -> None:
        self.connection = self.server.connection()
        self.connection.connection_made(cast(Any, self.transport))

    def do(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a function as a callback of the node's event loop."""
        asyncio._set_running_loop(self.stage.node("n1").process.loop)
        try:
            function(*arguments)
        finally:
            asyncio._set_running_loop(None)

    def send(self, data: bytes) -> None:
        if data and not self.transport.closed:
            self.do(self.connection.data_received, data)

    def ask(self, data: bytes) -> bytes:
        self.transport.data = b""
        self.send(data)
        self.stage.wait(0.1)
        return self.transport.data

    def leave(self) -> None:
        self.do(self.connection.eof_received)
        self.stage.wait(0.1)
        self.do(self.connection.connection_lost, None)


@cache
def served(native: bool) -> tuple[Stage, MemcachedServer, FrontEnd]:
    stage = Stage(durable=False, size=1, groups=GROUPS)
    node = stage.node("n1")
    counters = node.metrics.front_end("memcached")
    limits = Limits(max_answer_bytes=MOST_ANSWERED)
    context = ServerContext(node, limits, native=native)
    asyncio._set_running_loop(node.process.loop)
    try:
        return stage, MemcachedServer(context, counters), counters
    finally:
        asyncio._set_running_loop(None)


def replies(native: bool, pieces: list[tuple[bytes, int, bool]]) -> tuple[object, ...]:
    """What a client gets, and what was counted. Versions go on from one example to the next."""
    client = Client(native)
    counters, requests = client.server.backend.counters, client.counters.requests
    client.ask(b"flush_all\r\nset a 7 0 1\r\n5\r\n")
    version = client.ask(b"gets a\r\n").split()[4]
    counters.reset()
    requests.clear()
    client.transport.data = b""
    for data, cut, waits in pieces:
        whole = data.replace(CAS, version)
        client.send(whole[:cut])
        client.send(whole[cut:])
        if waits:
            client.stage.wait(0.05)
    client.stage.wait(0.3)
    client.leave()
    counters.add_bytes()
    told = re.sub(rb"(VALUE \S+ \d+ \d+) \d+", rb"\1", client.transport.data)
    counted = (
        counters.calls,
        counters.found,
        counters.get_hits,
        counters.get_misses,
        counters.stored,
    )
    return told, client.transport.closed, counted, counters.received_bytes, dict(requests)
