"""The Redis port of one node."""

from __future__ import annotations

from raftcache.runtime.counters import RespCounters
from raftcache.server.net.context import ServerContext
from raftcache.server.net.listener import Server
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands.admin.info import Rates
from raftcache.server.resp.commands.connection import describe
from raftcache.server.resp.connection import Connection
from raftcache.server.resp.fastpath import RedisFront
from raftcache.server.resp.scripting.optimistic import Jobs


class RespServer(Server[Connection]):
    """The Redis clients of one node. ``idle_timeout_s``: 0 for none."""

    def __init__(
        self,
        context: ServerContext,
        counters: RespCounters | None = None,
        max_staleness_s: float = 1.0,
        idle_timeout_s: float = 0.0,
    ) -> None:
        self.counters = counters or RespCounters()
        super().__init__(context, self.counters)
        self.backend = Backend(context, self.counters, max_staleness_s, idle_timeout_s)
        self.backend.describe = describe
        context.service.local.on_run = self.backend.shared(Jobs).shipping.take
        if context.native:
            self.use_front(RedisFront(self.backend).native)

    def connection(self) -> Connection:
        return Connection(self, self.backend)

    @property
    def silence_s(self) -> float:
        return self.backend.idle_timeout_s

    def on_sweep(self) -> None:
        super().on_sweep()
        self.backend.shared(Rates).note()

    def stop(self) -> None:
        super().stop()
        if self.backend.pause is not None:
            self.backend.pause.end()
