"""Admission of large writes to the pools of all nodes that will hold copies of them.

A follower cannot reject an entry, and any number of leaders may send it one. The client's node
therefore *reserves* the size of a large write on itself and on the replicas of its groups before it
submits the write, and releases it with the result. Each node grants reservations in order of
arrival, up to a part of its pool. It grants a larger one alone.

There is no deadlock. A write reserves on one node at a time, in the order of their IDs, and has no
lock until it has all reservations. The steps of a two-phase commit and forwarded batches need none,
because the write of which they are a part has them.

Only memory depends on reservations, so a node that is disconnected or does not reply is skipped.
Each ``Reserve`` lists all reservations of its sender and is repeated, so messages may be lost.

Up to ``UNRESERVED_BYTES`` in the whole cluster need no reservation, and so no round trip.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from raftcache.cache.ops import (
    POOL_FULL,
    REVOKED,
    Atomic,
    DeleteMany,
    Idempotent,
    Op,
    Packed,
    Read,
    Result,
    SetMany,
    Status,
)
from raftcache.cluster.batches import FinishCallback, key_of, keys_and_size
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import Reserve, Reserved, payload
from raftcache.cluster.request_context import TIMEOUTS, RequestContext, expiry_margin_s
from raftcache.cluster.routing.client_memory import ClientMemory
from raftcache.cluster.topology import Topology
from raftcache.config.limits import Limits
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import GATHER

LARGE_BYTES: Final = 256 * 1024
"""Size from which a request is *large*, and may wait for the pool."""
POOL_DIVISOR: Final = 12
"""Reservations get this fraction of the pool, because a node holds about 5 copies of a write."""
UNRESERVED_BYTES: Final = 4 * 1024 * 1024
OPERATION_BYTES: Final = 128
"""Added to the reservation for each operation or key."""
PACKED_FACTOR: Final = 2
"""Replaces ``OPERATION_BYTES`` for a ``Packed`` operation, whose parts are not decoded."""
REPLY_TIMEOUT_S: Final = 1.0
EXPIRY_S: Final = 5.0
"""Time after which the reservations of a silent node are dropped."""
MAX_YIELD_S: Final = 2.0
"""Time for which a reservation waits for large replies and evaluations to release the pool."""
MAX_PREPARED_S: Final = 10.0
"""Time after which large prepared transactions count as stuck, and delay no more writes."""

Submit = Callable[[FinishCallback], None]
_Reservation = tuple[str, int]
"""The node of the client, and that node's ID of the write."""


class _Write(msgspec.Struct, eq=False):
    context: RequestContext
    count: int
    size: int
    submit: Submit
    finish: FinishCallback
    arrived: float
    nodes: list[str]
    granted: int = 0
    """Number of leading ``nodes`` that have granted the reservation or were skipped."""

    @property
    def waits(self) -> bool:
        return self.granted < len(self.nodes)


class LargeWrites:
    """The large writes of a node's clients, and the reservations of all nodes in its pool."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        limits: Limits,
        memory: ClientMemory,
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._limits = limits
        self._memory = memory
        self._writes: dict[int, _Write] = {}
        self._last_id = 0
        self._unreserved_bytes = 0
        self._changed: dict[str, None] = {}
        """The nodes to which ``_flush`` sends a ``Reserve``."""
        self._unanswered: dict[str, float] = {}
        """For each node, when the oldest ``Reserve`` without a reply was sent."""
        self._waiting: dict[_Reservation, int] = {}
        self._granted: dict[_Reservation, int] = {}
        self._heard_at: dict[str, float] = {}
        """When each node with reservations last listed them."""
        self._yield_until = 0.0
        self._prepared_until = 0.0

    # -- the writes of this node's clients

    def submit(
        self,
        context: RequestContext,
        ops: Sequence[Op],
        submit: Submit,
        finish: FinishCallback,
        *,
        cross_group: bool = False,
    ) -> None:
        """Call ``submit`` with ``finish``, for a large write once it has its reservations."""
        if len(ops) == 1 and type(ops[0]) is Packed:
            size = _packed_bytes(ops[0])
            is_small = False
        else:
            size = keys_and_size(ops)[1]
            is_small = size < LARGE_BYTES
        if is_small or all(isinstance(op, Read) for op in ops):
            submit(finish)
            return
        nodes = self._nodes_of(ops, cross_group)
        limit = self._topology.max_write_bytes(nodes)
        if size > limit < self._topology.me.max_write_bytes:
            finish([_too_large(limit)] * len(ops))
            return
        size += sum(map(_overhead, ops))
        write = _Write(context, len(ops), size, submit, finish, self._runtime.now(), nodes)
        share = UNRESERVED_BYTES // max(1, len(self._topology.members))
        if self._unreserved_bytes + size <= share:
            self._unreserved_bytes += size
            submit(partial(self._finish_unreserved, write))
            return
        mark("large write reserves memory")
        self._last_id += 1
        self._writes[self._last_id] = write
        self._update(nodes[:1])

    def _nodes_of(self, ops: Sequence[Op], cross_group: bool) -> list[str]:
        topology = self._topology
        keys = [key for key in map(key_of, ops) if key is not None]
        if cross_group or len(keys) < len(ops):
            return sorted({topology.node, *topology.members})
        groups = {*topology.slots.groups_of(keys)}
        return sorted({topology.node}.union(*(topology.placement[group] for group in groups)))

    def _update(self, nodes: Sequence[str]) -> None:
        self._changed.update(dict.fromkeys(nodes))
        self._runtime.tick.schedule(GATHER, self._flush)

    def _flush(self) -> None:
        """Send the changed reservations, and skip the nodes that cannot grant them."""
        while self._changed:
            node = next(iter(self._changed))
            del self._changed[node]
            sizes = {
                write_id: write.size
                for write_id, write in self._writes.items()
                if node in write.nodes[: write.granted + 1]
            }
            if node == self._topology.node:
                self._set_reservations(node, sizes)
                continue
            now = self._runtime.now()
            silence_s = now - self._unanswered.setdefault(node, now)
            is_sent = self._peers.send(node, payload(Reserve(sizes)))
            if not is_sent or silence_s > REPLY_TIMEOUT_S + self._peers.slack_s:
                mark("large write skips an unresponsive replica")
                self._advance(node, [*sizes])

    @handles(Reserved)
    def on_reserved(self, node: str, message: Reserved) -> None:
        self._unanswered.pop(node, None)
        self._advance(node, message.ids)

    def _advance(self, node: str, ids: Sequence[int]) -> None:
        """Continue the writes among ``ids`` that wait for ``node``."""
        for write_id in ids:
            write = self._writes.get(write_id)
            if write is None or not write.waits or write.nodes[write.granted] != node:
                continue
            write.granted += 1
            if write.waits:
                self._update([write.nodes[write.granted]])
            else:
                self._runtime.call_soon(self._start, write_id, write)

    def _start(self, write_id: int, write: _Write) -> None:
        context = write.context
        if (failure := self._failure_of(write)) is not None:
            self._fail(write_id, failure)
            return
        context.extend(context.deadline + self._runtime.now() - write.arrived)
        write.submit(partial(self._finish, write_id))

    def _failure_of(self, write: _Write) -> Result | None:
        """Return the result of a write that must not wait any longer, or None."""
        context = write.context
        if context.caller is not None and context.caller.revoked:
            return REVOKED
        if context.deadline <= write.arrived:
            return context.expired_result
        # During an outage, the timeouts of the waiting writes must not add up.
        has_outage = self._memory.write_failed_at > write.arrived
        if context.extensible and not (context.abandoned or has_outage):
            deadline = context.deadline + self._limits.max_extension_s
        else:
            deadline = context.deadline - expiry_margin_s(context.timeout_s)
        return POOL_FULL if self._runtime.now() >= deadline else None

    def _fail(self, write_id: int, result: Result) -> None:
        if write_id in self._writes:
            write = self._release(write_id)
            write.finish([result] * write.count)

    def _finish(self, write_id: int, results: Sequence[Result]) -> None:
        self._deliver(self._release(write_id), results)

    def _finish_unreserved(self, write: _Write, results: Sequence[Result]) -> None:
        self._unreserved_bytes -= write.size
        self._deliver(write, results)

    def _deliver(self, write: _Write, results: Sequence[Result]) -> None:
        now = self._runtime.now()
        context = write.context
        had_time = context.extensible and context.deadline > write.arrived
        failed = any(each.status in TIMEOUTS for each in results)
        if failed and had_time and context.reached_deadline(now, results):
            self._memory.write_failed_at = now
        write.finish(results)

    def _release(self, write_id: int) -> _Write:
        write = self._writes.pop(write_id)
        self._update(write.nodes[: write.granted + 1])
        return write

    def _fail_waiting(self, failure_of: Callable[[_Write], Result | None]) -> None:
        failures = [
            (write_id, failure)
            for write_id, write in self._writes.items()
            if write.waits and (failure := failure_of(write)) is not None
        ]
        for_each(failures, lambda each: self._fail(*each))

    # -- the reservations in this node's pool

    @handles(Reserve)
    def on_reserve(self, node: str, message: Reserve) -> None:
        if not buggify("reservation lost"):
            self._set_reservations(node, message.sizes)

    def _set_reservations(self, node: str, sizes: dict[int, int]) -> None:
        for table in (self._waiting, self._granted):
            for owner, write_id in [*table]:
                if owner == node and write_id not in sizes:
                    del table[owner, write_id]
        for write_id, size in sizes.items():
            if (node, write_id) not in self._granted:
                self._waiting[node, write_id] = size
        if sizes:
            self._heard_at[node] = self._runtime.now()
        else:
            self._heard_at.pop(node, None)
        self._grant(node)

    def _grant(self, *notified: str) -> None:
        """Grant the reservations that fit, and report them to their nodes and to ``notified``."""
        memory = self._memory
        nodes = dict.fromkeys(notified)
        memory.write_bytes = sum(self._granted.values())
        for reservation, size in [*self._waiting.items()]:
            fits = not self._granted or memory.write_bytes + size <= memory.limit // POOL_DIVISOR
            if not fits or self._yields() or buggify("no memory for a large write"):
                mark("large write waits for memory")
                break
            self._granted[reservation] = self._waiting.pop(reservation)
            memory.write_bytes += size
            nodes[reservation[0]] = None
        if not self._waiting:
            self._yield_until = 0.0
        for node in nodes:
            ids = [write_id for owner, write_id in self._granted if owner == node]
            if node == self._topology.node:
                self._advance(node, ids)
            else:
                self._peers.send(node, payload(Reserved(ids)))

    def _yields(self) -> bool:
        """Return whether the next reservation waits for transactions, replies or evaluations."""
        memory = self._memory
        now = self._runtime.now()
        # A transaction has its result, and so releases its reservation, before it is applied.
        if memory.prepared_bytes() <= memory.limit // 4:
            self._prepared_until = 0.0
        else:
            self._prepared_until = self._prepared_until or now + MAX_PREPARED_S
            if now < self._prepared_until:
                return True
        if memory.copied_bytes + memory.work_bytes() > memory.limit // 2:
            self._yield_until = self._yield_until or now + MAX_YIELD_S
            if now < self._yield_until:
                return True
        self._yield_until = 0.0
        return False

    # -- events

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        if not (self._writes or self._heard_at):
            return
        for write in self._writes.values():
            self._update(write.nodes[: write.granted + 1])
        cutoff = self._runtime.now() - EXPIRY_S - self._peers.slack_s
        for node, heard_at in [*self._heard_at.items()]:
            if heard_at < cutoff and node != self._topology.node:
                self._set_reservations(node, {})
        self._fail_waiting(self._failure_of)

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        self._unanswered.pop(node, None)

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        self._set_reservations(node, {})

    @handles(NodeEvent.CLOSE)
    def close(self) -> None:
        self._fail_waiting(lambda _: Result(Status.UNAVAILABLE))


def _packed_bytes(op: Packed) -> int:
    return sum(map(len, op.chunks))


def _overhead(op: Op) -> int:
    """Estimate the memory of the decoded ``op`` beyond its keys and values, per copy."""
    if type(op) is Packed:
        return (PACKED_FACTOR - 1) * _packed_bytes(op)
    if type(op) is Idempotent:
        return _overhead(op.op)
    if type(op) is Atomic:
        return sum(map(_overhead, op.ops))
    if type(op) is SetMany:
        return OPERATION_BYTES * len(op.items)
    return OPERATION_BYTES * (len(op.keys) if type(op) is DeleteMany else 1)


def _too_large(limit: int) -> Result:
    text = (
        f"ERR the write exceeds {limit} bytes, the limit of its smallest replica; nothing was"
        " changed. Split it, or raise max_memory_clients on all nodes"
    )
    return Result(Status.LIMIT_EXCEEDED, value=text.encode())
