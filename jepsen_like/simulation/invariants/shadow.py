"""The *shadow* of a group: a state machine that shows what each log entry changes.

It decodes with msgspec and uses no shortcuts, so it checks both against the replicas.
It applies an entry as soon as the first replica has. The replicas cannot serve this purpose: only
the proposer keeps the results, and collecting notifications would disable the fast path.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from raftcache.cache import Machine
from raftcache.cache.engine import staging
from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.cache.keyspace.notifications import Event
from raftcache.cache.keyspace.ring import NO_ARC, POINT_OF_SLOT, Arc
from raftcache.cache.keyspace.table import Entry, rows
from raftcache.cache.ops import Adopt, Clear, Detach, LogCommand, Prepare, Result

decode_command = msgspec.msgpack.Decoder(LogCommand).decode

Change = Mapping[bytes, Entry | None]
"""New entries by key, where None means that the key was removed."""


class AppliedOperation(NamedTuple):
    op: Any
    """The operation, with any staged effects reassembled."""
    result: Result
    change: Change | None
    """For a ``Prepare``, the writes on commit, or None if the group voted no."""


class AppliedEntry(NamedTuple):
    """A log entry that a shadow's ``machine`` has just applied."""

    group: int
    log_index: int
    machine: Machine
    operations: Sequence[AppliedOperation]
    """The operations that were not postponed."""
    change: Change
    """All changed keys, including the expired, evicted and flushed ones."""
    flushed: bool
    events: Sequence[Event]
    """The keyspace notifications of all classes, if notifications were enabled."""
    submitted: Sequence[Any] = ()
    """The clients' operations behind ``operations`` (see ``evaluations``)."""


class Shadow:
    """The shadow of ``group``. All shadows share ``handoffs``, the detached states by ID."""

    def __init__(self, group: int, handoffs: dict[int, Machine]) -> None:
        self._group = group
        self._handoffs = handoffs
        self.machine = Machine(shortcuts=False)
        self.machine.cache.arc = NO_ARC
        self.index = 0
        """Index of the last applied entry."""

    def apply(self, index: int, data: bytes | memoryview) -> AppliedEntry:
        machine = self.machine
        command = decode_command(data)
        cache = machine.cache
        self.index = index
        staged = [*cache.staged]
        cleared = cache.table.cleared
        flushable = dict(rows(cache.table)) if Clear in map(type, command.ops) else {}
        keys = list[bytes]()
        events = list[Event]()
        operations = list[AppliedOperation]()
        cache.table.changed = keys
        cache.table.events = events if cache.notifies else None
        results = machine.apply_each(command, len(data) if command.ops else 0)
        seen = 0
        for result, op in zip(results, command.ops, strict=True):
            if not machine.postponed:
                whole = staging.assemble(op, staged) if staged else None
                change = self._vote(op) if type(op) is Prepare else self._entries(keys[seen:])
                operations.append(AppliedOperation(whole or op, result, change))
                seen = len(keys)
        flushed = cache.table.cleared != cleared
        change = self._entries([*flushable, *keys] if flushed else keys)
        if machine.arc_change is not None:
            step, machine.arc_change = machine.arc_change, None
            self._change_arc(step)
        return AppliedEntry(self._group, index, self.machine, operations, change, flushed, events)

    def _entries(self, keys: Iterable[bytes]) -> Change:
        return {key: self.machine.cache.table.find(key) for key in keys}

    def _vote(self, op: Prepare) -> Change | None:
        transaction = self.machine.participant.prepared.get(op.txn)
        return None if transaction is None else dict(transaction.changes)

    def _change_arc(self, op: Detach | Adopt) -> None:
        if isinstance(op, Detach):
            self._handoffs[op.handoff] = self.machine.detach(op)
        elif op.handoff:
            previous, self.machine = self.machine, self._handoffs.pop(op.handoff)
            self.machine.succeed(previous, self.index)
        else:
            self.machine.start_empty(op)


def point_of(key: bytes) -> int:
    """Return the position of ``key`` on the ring, without ``colocate_prefixes``."""
    return POINT_OF_SLOT[slot_of(key)]


def is_within(key: bytes, arc: Arc) -> bool:
    return arc[0] <= point_of(key) < arc[1]
