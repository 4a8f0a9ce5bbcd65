"""The RESP listener of a node."""

from raftcache.compat.redis.components import RedisComponents
from raftcache.compat.redis.scripting.executor import ScriptExecutor
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.info import Rates
from raftcache.compat.redis.server.commands.connection import describe
from raftcache.compat.redis.server.connection import Connection
from raftcache.compat.redis.server.fastpath import RedisFastPath
from raftcache.runtime.counters import RespCounters
from raftcache.server.net.context import ServerContext
from raftcache.server.net.listener import Server


class RespServer(Server[Connection]):
    """The server for a node's Redis clients.

    Args:
        max_staleness_s: Maximum staleness of replica reads after ``READONLY``.
        idle_timeout_s: Seconds after which an idle client is disconnected, or 0 to disable the
            timeout.
    """

    def __init__(
        self,
        context: ServerContext,
        redis: RedisComponents,
        counters: RespCounters | None = None,
        max_staleness_s: float = 1.0,
        idle_timeout_s: float = 0.0,
    ) -> None:
        self.counters = counters or RespCounters()
        super().__init__(context, self.counters)
        self.backend = Backend(
            context, redis, self.counters, max_staleness_s, idle_timeout_s, describe
        )
        redis.run_script = ScriptExecutor(self.backend).run
        if context.native:
            self.use_fastpath(RedisFastPath(self.backend).native)

    def connection(self) -> Connection:
        return Connection(self, self.backend)

    @property
    def idle_timeout_s(self) -> float:
        return self.backend.idle_timeout_s

    def on_sweep(self) -> None:
        super().on_sweep()
        self.backend.shared(Rates).sample()

    def stop(self) -> None:
        super().stop()
        if self.backend.pause is not None:
            self.backend.pause.end()
