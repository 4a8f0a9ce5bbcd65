"""The C fast path, which batches common commands from all connections of a listener.

Commands that arrive in the same event-loop iteration are submitted together, without a Python
object per command. Every connection inherits from ``Client``, and each listener has one
``FastPath``. The fast path handles a connection's input if all of the following hold:

- The fast path supports every command in the input.
- Python is not handling any request of the connection.
- No state of the connection changes how the commands behave.

For some Redis commands, Python builds the operations, which then join the fast path's batch (see
``native/compat/fallback.h``). All other input goes to ``Client.receive``. The replies are
identical on both paths.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, ClassVar, Final

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import Result
from raftcache.cluster.batches import PartialResults
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.request_context import RequestContext
from raftcache.native import core
from raftcache.runtime.tick import GATHER
from raftcache.server.net.context import ServerContext
from raftcache.server.net.output_buffer import LazyReply

REDIS, HTTP, MEMCACHED = range(3)
"""Values of ``Client.protocol``."""
_BATCH_KINDS: Final = (
    BatchKind.READ,
    BatchKind.STALE_READ,
    BatchKind.WRITE,
    BatchKind.EVALUATE,
    BatchKind.SEQUENCE,
    # The remaining kinds have a client's timeout.
    BatchKind.READ,
    BatchKind.STALE_READ,
    BatchKind.WRITE,
)
"""The kinds of batches per group, in the order of ``native/batches/fastpath.h``."""
RETRY_WITHIN_S: Final = 0.05
"""The fast path retries a cross-group read that fails within this time, with a full timeout. Python
retries later failures (see ``native/compat/snapshot_read.h``).
"""
READ_WAIT_S: Final = 0.05
"""Long pipelines wait while many reads are in flight, for at most twice this time if none ends."""

Deferred = tuple[bytes, LazyReply, bytes]
"""A ``LazyReply`` with the bytes that precede and follow it."""


Client = core.Client


class FastPath:
    """Python side of the C fast path for all connections of one listener.

    It submits the batches that the C extension builds. Each protocol has a subclass that records
    metrics and renders uncommon replies.
    """

    HANDLED: ClassVar[dict[str, str]] = {}
    """Settings and counters that the fast path applies, with the skipped functions that use them.

    A test fails for a use that is neither here nor in ``IRRELEVANT``.
    """
    IRRELEVANT: ClassVar[dict[str, str]] = {}
    """Like ``HANDLED``, for uses that affect only requests that fall back to Python."""
    RESUBMITS: ClassVar[bool] = False
    """See ``RequestContext.resubmits``."""

    def __init__(self, context: ServerContext, max_key_bytes: int | None = None) -> None:
        """``max_key_bytes`` is the protocol's own limit, if it has one."""
        service = context.service
        limits = context.limits
        self._service = service
        self._now = service.now
        self._timeout_s = limits.default_timeout
        self.seconds = 0.0
        """Latency of the most recently completed batch, in seconds, for use in metrics."""
        self.deadline = 0.0
        """Monotonic deadline of the most recently completed batch, including any extension."""
        self.native = core.FastPath(
            submit=self._submit,
            render_reply=self.render_reply,
            at_end_of_tick=partial(service.tick.schedule, GATHER),
            now=service.now,
            boottime=service.runtime.boottime,
            max_key_bytes=max_key_bytes or limits.max_key_bytes,
            max_value_bytes=limits.max_value_bytes,
            max_response_bytes=limits.max_response_bytes,
        )
        memory = context.clients.memory
        self.native.read_capacity = memory.read_capacity
        memory.on_read_capacity.append(partial(setattr, self.native, "read_capacity"))
        self.native.crowded = memory.crowded
        memory.on_crowded.append(partial(setattr, self.native, "crowded"))
        self.native.on_waiting = self._on_waiting
        self._wait_scheduled = False
        service.topology.listen(self._on_leader_change)
        service.topology.on_slots.append(lambda _: service.runtime.call_soon(self._update_slots))
        self._update_slots()

    def _on_waiting(self) -> None:
        if not self._wait_scheduled:
            self._wait_scheduled = True
            self._service.runtime.call_later(READ_WAIT_S, self._end_wait)

    def _end_wait(self) -> None:
        self._wait_scheduled = False
        self.native.end_wait()

    def _update_slots(self) -> None:
        slots = self._service.topology.slots
        self.native.set_slots(slots.native, slots.groups)  # submits batches with the old ``_arcs``
        self._arcs = slots.arcs
        for group in range(slots.groups):
            self._on_leader_change(group)

    def _on_leader_change(self, group: int) -> None:
        """Update the groups for which the fast path serves cluster-aware clients."""
        topology = self._service.topology
        self.native.led_groups[group] = topology.leaders[group] == topology.node

    def _submit(self, group: int, ops: CommandBatch, callers: core.Callers, kind: int) -> None:
        """Submit one tick's operations for ``group``. ``kind`` indexes ``_BATCH_KINDS``."""
        now = self._now()
        timeout_s = callers.timeout_ms / 1000 or self._timeout_s
        context = RequestContext(
            now + timeout_s,
            extensible=not callers.timeout_ms,
            timeout_s=timeout_s,
            resubmits=self.RESUBMITS,
        )
        finish = partial(self._finish, context, callers, now)
        self._service.submit_batch(
            context, self._arcs[group], ops, callers, finish, _BATCH_KINDS[kind]
        )

    def _finish(
        self,
        context: RequestContext,
        callers: core.Callers,
        started: float,
        results: Sequence[Result],
    ) -> None:
        now = self._now()
        seconds = now - started
        self.seconds = seconds
        self.deadline = context.deadline
        if type(results) is PartialResults:
            callers = callers.select(results.indexes)
        self.before_replies(callers)
        late = context.reached_deadline(now, results)
        may_retry = seconds < RETRY_WITHIN_S and not late
        for kind, count in self.native.finish(callers, results, may_retry, late):
            self.count(kind, count, seconds)

    def before_replies(self, callers: core.Callers) -> None:
        """Prepare for writing the replies to a batch. Subclasses may override this."""

    def count(self, kind: int, count: int, seconds: float) -> None:
        """Record ``count`` commands that each took ``seconds``.

        ``kind`` identifies a fast-path command or an outcome, as the protocol defines it.
        """
        raise NotImplementedError

    def render_reply(self, client: Any, text: bytes, results: list[Result]) -> bytes | Deferred:
        """Build a reply to the request ``text`` that the C extension cannot render itself."""
        raise NotImplementedError
