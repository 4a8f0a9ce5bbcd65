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

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import Result
from raftcache.cluster.batches import PartialResults, final_deadline
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.txn.sequencer import reached_deadline
from raftcache.native import ENABLED, core
from raftcache.runtime.tick import GATHER
from raftcache.server.net.context import ServerContext
from raftcache.server.net.output_buffer import LazyReply

REDIS, HTTP, MEMCACHED = range(3)
"""Values of ``Client.protocol``."""
_BATCH_KINDS: Final = (
    BatchKind.READ,
    BatchKind.WRITE,
    BatchKind.WRITE,
    BatchKind.EVALUATE,
    BatchKind.SEQUENCE,
)
"""The kinds of batches that the fast path builds per group, in the order of
``native/protocol/fastpath.h``.
"""
RETRY_WITHIN_S: Final = 0.05
"""Time limit for retrying a cross-group read in the fast path.

Such a read can fail because of a conflicting write. If it fails within this time, the fast path
retries it with a new, full timeout. Otherwise Python retries it (see
``native/protocol/snapshot_read.h``).
"""

Deferred = tuple[bytes, LazyReply, bytes]
"""A reply with a part that is rendered later, as (prefix bytes, ``LazyReply``, suffix bytes).

The C extension passes the ``LazyReply`` to ``Client.writelines`` as a separate chunk, as it does
for a large value.
"""


class PythonClient:
    """Pure Python substitute for the C extension's ``Client``.

    It has no fast path and passes all input to ``receive``.
    """

    fastpath: core.FastPath | None = None
    protocol = REDIS
    received_commands = False
    """Whether the fast path has recently handled a command of this client.

    The fast path sets this flag, and ``ClientConnection.sync_activity`` clears it.
    """
    last_command = 0
    """The last fast-path command, as an index into ``native.REDIS_COMMANDS``."""
    write: Callable[[bytes], None] | None = None
    """The function that writes replies to the client, or None after the client has disconnected."""
    writelines: Callable[[list[bytes]], None] | None = None
    """Writes replies as a list of chunks, without copying large values."""
    fastpath_eligible = False
    """Whether the fast path may handle this client's input.

    This is False while Python is handling a request of the client.
    """
    readable: tuple[bytes, ...] | None = None
    writable: tuple[bytes, ...] | None = None
    """Prefixes of the keys that the ACL user may both read and write.

    ``readable`` holds the prefixes of the keys that the user may read; if it is None, the user may
    access all keys. Commands on keys that match no prefix fall back to Python, which checks the
    permissions.
    """
    denied: bytes | None = None
    """Flags for the fast-path commands that the user may not run, or None if there are none.

    Byte *i* stands for element *i* of ``ClientConnection.fastpath_commands``.
    """
    authorization: bytes | None = None
    """The last HTTP ``Authorization`` header value that the Python code accepted on this
    connection.

    It is empty if the accepted request had no such header. The fast path handles a request only if
    its header has exactly this value. If the value is None, the fast path handles no requests.
    """
    session_scope: bytes | None = None
    """The prefix that makes the HTTP idempotency keys of the connection's user unique.

    If it is None, the fast path handles no requests with an idempotency key.
    """
    resp3 = False
    cluster_aware = False
    """Whether the client routes commands to the leaders itself."""
    database = 0
    """Number of the database that a Redis client has chosen with ``SELECT``."""
    python_has_input = False
    """Whether Python has input to process once the in-flight fast-path operations complete.

    If this is set, the fast path calls ``resume_processing`` after writing their replies.
    """
    disconnected = False
    """Whether the client has closed its side of the connection. Its commands that are still waiting
    for a leader are then dropped.
    """
    pending_operations = 0
    """Number of fast-path operations in flight."""
    unparsed: bytes | None = None
    """Input that the fast path has buffered but not yet parsed.

    This is either a partial command, or input that arrived while earlier operations were in flight.
    """

    def data_received(self, data: bytes) -> None:
        """Handle input from the transport."""
        self.receive(data)

    def release_input(self) -> None:
        """Pass the input that the fast path has buffered to ``receive``.

        This is called before closing the connection or checking its timeouts. The pure Python
        implementation does nothing, because it never buffers input.
        """

    def receive(self, data: bytes) -> None:
        """Handle input that the fast path declined."""
        raise NotImplementedError

    def check_lease(self) -> None:
        """Check whether this node may still trust its copy of the user table.

        The table is trusted until the ACL lease expires, at ``lease_until``. After that time, the
        fast path calls this method before it handles any input.
        """
        raise NotImplementedError

    def account_unparsed(self) -> None:
        """Update flow control and memory accounting after the amount of input buffered by the fast
        path (``unparsed``) has changed.
        """
        raise NotImplementedError

    def record_arrival(self, since: float) -> None:
        """Record that the buffered commands arrived at ``since``, on the monotonic clock.

        Their timeout is measured from that time. The fast path calls this when earlier commands in
        the pipeline have timed out, so that the buffered commands do not get a new, full timeout.
        """
        raise NotImplementedError

    def resume_processing(self) -> None:
        """Process the input that arrived while fast-path operations were in flight."""
        raise NotImplementedError


if TYPE_CHECKING or ENABLED:
    Client = core.Client
else:
    Client = PythonClient


class FastPath:
    """Python side of the C fast path for all connections of one listener.

    It submits the batches that the C extension builds. Each protocol has a subclass that records
    metrics and renders uncommon replies.
    """

    def __init__(self, context: ServerContext, max_key_bytes: int | None = None) -> None:
        """Create the C fast path.

        Args:
            max_key_bytes: The protocol's own key size limit, if it has one.
        """
        service, limits, slots = context.service, context.limits, context.service.topology.slots
        self._service = service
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
            group_of_slot=slots.native,
            groups=slots.groups,
            max_key_bytes=max_key_bytes or limits.max_key_bytes,
            max_value_bytes=limits.max_value_bytes,
            max_response_bytes=limits.max_response_bytes,
        )
        service.topology.listen(self._on_leader_change)
        for group in range(slots.groups):
            self._on_leader_change(group)

    def _on_leader_change(self, group: int) -> None:
        """Report to the C extension whether this node leads ``group``.

        The fast path serves cluster-aware Redis clients only for groups that this node leads.
        """
        topology = self._service.topology
        self.native.led_groups[group] = topology.leaders[group] == topology.node

    def _submit(self, group: int, ops: CommandBatch, callers: core.Callers, kind: int) -> None:
        """Submit the operations for ``group`` that clients sent in one event-loop iteration.

        ``kind`` is an index into ``_BATCH_KINDS``.
        """
        service = self._service
        now = service.now()
        finish = partial(self._finish, callers, now)
        service.submit_batch(group, ops, callers, now + self._timeout_s, finish, _BATCH_KINDS[kind])

    def _finish(self, callers: core.Callers, started: float, results: Sequence[Result]) -> None:
        self.seconds = seconds = self._service.now() - started
        if type(results) is PartialResults:
            callers = callers.select(results.indexes)
        self.before_replies(callers)
        self.deadline = deadline = final_deadline(results, started + self._timeout_s)
        late = reached_deadline(results, deadline - started - seconds, self._timeout_s)
        may_retry = seconds < RETRY_WITHIN_S and not late
        for kind, count in self.native.finish(callers, results, may_retry, late):
            self.count(kind, count, seconds)

    def before_replies(self, callers: core.Callers) -> None:
        """Prepare for writing the replies to a batch. This does nothing unless a subclass overrides
        it.

        Args:
            callers: The clients that have operations in the batch.
        """

    def count(self, kind: int, count: int, seconds: float) -> None:
        """Record ``count`` completed commands in the metrics.

        Args:
            kind: The counter to update. This is normally an index into the protocol's list of
                fast-path commands. Values past the end of that list identify outcome counters, such
                as the number of Redis errors of one type.
            seconds: Latency of each command.
        """
        raise NotImplementedError

    def render_reply(self, client: Any, text: bytes, results: list[Result]) -> bytes | Deferred:
        """Build a reply that the C extension cannot render itself, such as an error.

        Args:
            text: The request as it was received.
            results: The results of the request's operations.
        """
        raise NotImplementedError
