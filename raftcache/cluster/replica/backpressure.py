"""Backpressure for the eviction of near keys, which takes time (see ``near_eviction``).

There is one rule for all keys: a write with growth (see ``cache.engine.growth``) needs *room*. A
group has room while its entries are below its budget, or its condemned entries below 1/16 of it.
Writes in flight count toward both. Once a write finds no room, eviction *lags* until a *quantum*
is free. Deletions and pinned entries have no growth, so they wait only behind their own pipeline.

Growth is relative to the applied state. An overwrite behind a deletion or flush in flight therefore
counts too little, and the group can exceed its room by the entries then in flight. That cannot
accumulate, because it has no room until the excess is evicted.

After a budget reduction, a *ceiling* takes the place of the budget. It falls by half of the evicted
bytes, so writes continue, and cannot keep the group from reaching its budget. Another group may be
waiting for that memory, and has no room meanwhile (see ``DemandTracker.holds_all``).

A ``Prepare`` never waits, because its transaction has locks in other groups, and may share an epoch
with deletions. The group votes ``BLOCKED`` instead, and the transaction is retried.

Whichever ``WritePath`` runs first could use all new room. Each one that has recently found none
therefore gets a quantum of its own, which it may use even while eviction lags.
"""

from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from itertools import accumulate, pairwise
from math import inf
from typing import Any, Final, Protocol

from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.engine.growth import growth_of
from raftcache.cache.keyspace.store import HEADROOM_DIVISOR
from raftcache.cache.ops import BLOCKED, TXN_BYTES, Effects, Move, Prepare, TwoPhaseCommit
from raftcache.cluster.batches import Batch, size_of, sub_batch
from raftcache.cluster.replica.demand import DemandTracker
from raftcache.cluster.replica.evaluator import Evaluator
from raftcache.cluster.replica.lock_table import LockTable
from raftcache.runtime.buggify import mark

EVICTION: Final = b"eviction"
"""The gate in the ``LockTable`` that is closed while eviction lags."""
QUANTUM_DIVISOR: Final = 64
MAX_QUANTUM_BYTES: Final = 1024 * 1024
RECENT_S: Final = 1.0
MAX_SLICED: Final = 64


class WritePath(Enum):
    PLAIN = auto()
    EVALUATED = auto()
    VOTE = auto()


class _Leader(Protocol):
    machine: Machine
    demand: DemandTracker
    evaluator: Evaluator
    locks: LockTable


class Backpressure:
    """The leader's account of a group's room."""

    def __init__(
        self, replica: _Leader, now: Callable[[], float], resume: Callable[[], None]
    ) -> None:
        self._replica = replica
        self._now = now
        self._resume = resume
        self.lags = False
        self.ceiling = 0
        self._locked_bytes = 0
        """Bytes of condemned entries that cannot be deleted yet, and so delay no write."""
        self._admitted = 0
        self._in_flight: deque[int] = deque()
        """The growth of each log entry in flight. ``_admitted`` is that of the next one."""
        self._refused_at: dict[WritePath, float] = {}
        self._quanta: dict[WritePath, int] = {}
        self._sliced: deque[bytes] = deque(maxlen=MAX_SLICED)
        """IDs of the admitted transactions with several slices, each of which is one write."""

    # -- accounting

    @property
    def room(self) -> float:
        """The growth that any write may use."""
        return 0 if self.lags or self._replica.demand.holding else self._free()

    @property
    def is_overrun(self) -> bool:
        """Whether writes that need no room are outpacing eviction."""
        return -self._free() > self._replica.machine.cache.table.budget // (2 * HEADROOM_DIVISOR)

    def _free(self) -> float:
        cache = self._replica.machine.cache
        table = cache.table
        if not (cache.evicts_near_keys and table.budget):
            return inf
        limit = max(max(self.ceiling, table.budget) - table.used, table.budget // HEADROOM_DIVISOR)
        backlog = table.condemned_bytes - self._locked_bytes
        return limit - backlog - self._admitted - sum(self._in_flight)

    def charge(self, path: WritePath, growth: int) -> None:
        self._admitted += growth
        if self._quanta and path in self._quanta:
            self._quanta[path] -= growth

    def take(self, path: WritePath, growth: int) -> bool:
        """Charge a write, or return False if it must wait. Any room admits a write of any size."""
        if growth <= 0:
            return True
        if self.room > 0 or (self._quanta.get(path, 0) > 0 and not self._replica.demand.holding):
            self.charge(path, growth)
            return True
        mark("write waits for the eviction of near keys")
        self.lags = True
        self._refused_at[path] = self._now()
        self._replica.locks.set_gate(EVICTION, closed=True)
        return False

    def on_propose(self) -> None:
        self._in_flight.append(self._admitted)
        self._admitted = 0

    def on_entry_ended(self) -> None:
        self._in_flight.popleft()

    def update(self, locked_bytes: int) -> None:
        """Lower the ceiling, and resume the waiting writes if a quantum is free."""
        replica = self._replica
        table = self._replica.machine.cache.table
        self._locked_bytes = locked_bytes
        budget = table.budget
        stored = table.used + table.condemned_bytes
        self.ceiling = max(budget, min(self.ceiling, stored + budget // HEADROOM_DIVISOR))
        if not replica.evaluator.started:
            self._admitted = 0  # these writes were not proposed
        if not self._refused_at or replica.demand.holding:
            return
        quantum = min(budget // QUANTUM_DIVISOR, MAX_QUANTUM_BYTES)
        if self._free() >= quantum:
            since = -inf if self.lags else self._now() - RECENT_S
            self._refused_at = {path: at for path, at in self._refused_at.items() if at > since}
            self._quanta = dict.fromkeys(self._refused_at, quantum)
            if self.lags:
                self.lags = False
                self._resume()

    # -- batches

    def admit(self, batch: Batch) -> Batch | None:
        """Return the part of ``batch`` that may be proposed, or None if all of it must wait."""
        ops = batch.ops
        cache = self._replica.machine.cache
        if not ops or type(ops[0]) is Effects:  # the evaluator has admitted its commands
            return batch
        if isinstance(ops[0], TwoPhaseCommit):
            return self._admit_votes(batch)
        lengths = batch.pipeline_lengths()
        free = list[int]()
        largest = 0
        for start, stop in pairwise((0, *accumulate(lengths)) if lengths else range(len(ops) + 1)):
            for index in range(start, stop):
                growth = growth_of(cache, op := ops[index])
                if growth and type(op) is Move:  # the batch may have written its source
                    growth = max(growth, largest)
                if not self.take(WritePath.PLAIN, growth):
                    break
                largest = max(largest, size_of(op))
                free.append(index)
        if len(free) == len(ops):
            return batch
        return sub_batch(batch, free) if free else None

    def _admit_votes(self, batch: Batch) -> Batch:
        """A no vote is logged, because the group may already have voted yes."""
        admitted = [type(op) is not Prepare or self._may_vote(op) for op in batch.ops]
        if all(admitted):
            return batch
        mark("transaction waits for the eviction of near keys")
        ops: list[Any] = [*batch.ops]
        for index in (index for index, each in enumerate(admitted) if not each):
            nothing = Effects(0, 0, None, 0)
            ops[index] = replace(ops[index], part=nothing, evaluated=BLOCKED, shares=())
        logged = sub_batch(batch, range(len(ops)))
        logged.ops = CommandBatch(ops)
        return logged

    def _may_vote(self, op: Prepare) -> bool:
        if op.txn[:TXN_BYTES] in self._sliced:
            return True
        growth = growth_of(self._replica.machine.cache, op.part)
        admitted = self.take(WritePath.VOTE, growth)
        if admitted and growth and len(dict(op.groups)) < len(op.groups):
            self._sliced.append(op.txn[:TXN_BYTES])
        return admitted
