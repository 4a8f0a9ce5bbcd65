"""The memcached listener."""

from raftcache.compat.memcached.backend import MemcachedBackend
from raftcache.compat.memcached.connection import MemcachedConnection
from raftcache.compat.memcached.fastpath import MemcachedFastPath
from raftcache.runtime.counters import FrontEndCounters
from raftcache.server.net.context import ServerContext
from raftcache.server.net.listener import Server


class MemcachedServer(Server[MemcachedConnection]):
    def __init__(self, context: ServerContext, metrics: FrontEndCounters) -> None:
        self.backend = MemcachedBackend(context, metrics)
        super().__init__(context, self.backend.counters)
        if context.native:
            self.use_fastpath(MemcachedFastPath(context, self.backend).native)

    def connection(self) -> MemcachedConnection:
        return MemcachedConnection(self, self.backend)

    def close(self) -> None:
        self.backend.schedule_flush(None)
        super().close()
