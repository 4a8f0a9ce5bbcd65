"""The memcached port of one node."""

from __future__ import annotations

from raftcache.runtime.counters import FrontEnd
from raftcache.server.memcached.backend import Backend
from raftcache.server.memcached.connection import Connection
from raftcache.server.memcached.fastpath import MemcachedFront
from raftcache.server.net.context import ServerContext
from raftcache.server.net.listener import Server


class MemcachedServer(Server[Connection]):
    """The memcached clients of one node."""

    def __init__(self, context: ServerContext, metrics: FrontEnd) -> None:
        self.backend = Backend(context, metrics)
        super().__init__(context, self.backend.counters)
        if context.native:
            self.use_front(MemcachedFront(context, self.backend).native)

    def connection(self) -> Connection:
        return Connection(self, self.backend)

    def close(self) -> None:
        self.backend.clear_later(None)
        super().close()
