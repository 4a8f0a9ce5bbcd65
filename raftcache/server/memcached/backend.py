"""The node as memcached commands see it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftcache.cache.ops import Clear, Read, Result, Write, with_doubt
from raftcache.cluster.batches import Finish
from raftcache.cluster.service import ask_groups
from raftcache.runtime.counters import FrontEnd
from raftcache.server.memcached.counters import MemcachedCounters
from raftcache.server.net.context import ServerContext


class Backend:
    """The node behind its memcached clients, which share this object."""

    def __init__(self, context: ServerContext, metrics: FrontEnd) -> None:
        self.context, self.service, self.limits = context, context.service, context.limits
        self.counters = MemcachedCounters(self.service.now(), metrics)
        self._clearing: list[asyncio.TimerHandle] = []
        """Timers of ``clear_later``."""

    def clear_later(self, delay_s: float | None) -> None:
        """Delete everything after ``delay_s``, and not when that was planned before; ``None``: not
        at all."""
        while self._clearing:
            self._clearing.pop().cancel()
        if delay_s is not None:
            loop = asyncio.get_running_loop()
            self._clearing.append(loop.call_later(delay_s, self._clear))

    def _clear(self) -> None:
        self.submit((Clear(),), self.service.now(), lambda results: None)

    def submit(
        self,
        ops: Sequence[Read | Write],
        since: float,
        finish: Finish,
    ) -> None:
        """Have operations done of commands that came at ``since``. A ``Clear`` comes alone, and is
        done by every group."""
        deadline = since + self.limits.default_timeout_s
        if not isinstance(ops[0], Clear):
            self.service.submit(ops, deadline, finish)
            return

        def cleared(results: Sequence[Result]) -> None:
            finish([max(with_doubt(results), key=lambda result: result.status)])

        ask_groups(self.service, ops[0], range(self.service.topology.groups), deadline, cleared)
