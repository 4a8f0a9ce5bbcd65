"""The adapter through which memcached commands access the node."""

import asyncio
from collections.abc import Sequence

from raftcache.cache.ops import Clear, Read, Result, Write, mark_indeterminate
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.service import submit_to_arcs
from raftcache.compat.memcached.counters import MemcachedCounters
from raftcache.runtime.counters import FrontEndCounters
from raftcache.server.acl import Login
from raftcache.server.net.context import ServerContext


class MemcachedBackend:
    """Node state shared by all memcached connections."""

    def __init__(self, context: ServerContext, metrics: FrontEndCounters) -> None:
        self.context = context
        self.service = context.service
        self.limits = context.limits
        self.counters = MemcachedCounters(self.service.now(), metrics)
        self._flush_timers: list[asyncio.TimerHandle] = []
        """Holds at most one timer."""
        self.flush_login: Login | None = None
        """The login of the client that sent the latest ``flush_all``."""
        context.access.listeners.append(self._on_users_changed)

    def _on_users_changed(self) -> None:
        if (login := self.flush_login) and not self.context.access.latest(login).covers(login):
            self.schedule_flush(None)

    def schedule_flush(self, delay_s: float | None) -> None:
        """Replace any scheduled flush with one after ``delay_s``, or cancel it if None."""
        while self._flush_timers:
            self._flush_timers.pop().cancel()
        if delay_s is not None:
            loop = asyncio.get_running_loop()
            self._flush_timers.append(loop.call_later(delay_s, self._flush))

    def _flush(self) -> None:
        context = RequestContext(self.service.now() + self.limits.default_timeout, extensible=True)
        self.submit(context, (Clear(),), lambda results: None)

    def submit(
        self, context: RequestContext, ops: Sequence[Read | Write], finish: FinishCallback
    ) -> None:
        """Submit ``ops``. A ``Clear`` must be submitted alone, and is sent to every group."""
        if not isinstance(ops[0], Clear):
            self.service.submit(context, ops, finish)
            return

        def on_cleared(results: Sequence[Result]) -> None:
            finish([max(mark_indeterminate(results), key=lambda result: result.status)])

        arcs = self.service.topology.slots.arcs
        submit_to_arcs(self.service, context, ops[0], arcs, on_cleared)
