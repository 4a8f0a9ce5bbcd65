"""Epochs: several cross-group transactions that commit as one.

An epoch is the concatenation of its members' operations. Every group executes its share in that
order, so the members are serializable and cannot conflict with each other. For the groups, an epoch
is an ordinary transaction of the two-phase commit protocol (see ``coordinator``).

An epoch commits or aborts as a whole. It therefore takes only transactions that cannot abort by
themselves, except by exceeding a limit or the memory budget.
"""

from collections.abc import Callable, Sequence
from itertools import starmap
from typing import Any, Final

from raftcache.cache.command_batch import LIGHT
from raftcache.cache.engine.apply import MAX_FLAGS
from raftcache.cache.engine.participant import all_keys, locks_of
from raftcache.cache.engine.registry import keys_used, needs_evaluation
from raftcache.cache.ops import (
    BLOCKED,
    MAX_TTL_MS,
    Append,
    Atomic,
    Call,
    Delete,
    Get,
    Inspect,
    Move,
    Result,
    Set,
    SetMany,
    Simple,
    Status,
)
from raftcache.cluster.batches import DECLINED, FinishCallback
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.txn.coordinator import Coordinator, Transactions
from raftcache.cluster.txn.evaluator import needs_all_groups
from raftcache.cluster.txn.manifests import ForwardedRuns
from raftcache.cluster.txn.slices import split_by_group
from raftcache.runtime.buggify import mark

_OK: Final = Status.OK
_STORED: Final = Result(Status.OK)
_TRANSIENT: Final = frozenset((Status.OK, Status.ABORTED, Status.UNAVAILABLE, Status.UNKNOWN))
"""If every vote has one of these statuses, a retry of the aborted transactions may succeed."""


class Member:
    """A transaction at the sequencer. ``sole`` means that it is the only one of its batch."""

    __slots__ = ("conflicts", "evaluated", "keys", "may_wait", "op", "parts")

    def __init__(self, op: Any, slots: SlotMap, sole: bool = False) -> None:
        self.op = op
        self.conflicts = 0
        """Number of aborted epochs that included this transaction."""
        self.parts: Sequence[Simple] | None
        """The single-group operations, or None if the transaction cannot join an epoch."""
        self.keys: Sequence[Any]
        """The keys that the transaction locks, and its idempotency session if it has one."""
        self.evaluated = False
        """Whether the sequencer must evaluate the transaction itself, because its effects in one
        group can depend on keys in another (see ``evaluator``).
        """
        self.may_wait = False
        """Whether it may be slow or wait for near cache leases, and therefore runs alone."""
        kind = type(op)
        if kind is SetMany and not op.only_new:
            self.parts = [*starmap(Set, op.items)]
            self.keys = [key for key, _ in op.items]
        elif kind is Atomic and op.independent and LIGHT.issuperset(map(type, op.ops)):
            self.parts = None if op.watched else op.ops
            self.keys = locks_of(op) if op.watched else [each.key for each in op.ops]
        else:
            self.keys = locks_of(op)
            # A sole command with the keys of one group is here because it used an undeclared key.
            self.evaluated = needs_all_groups(op, slots) or (
                sole and needs_evaluation(op) and len({*slots.groups_of(all_keys(op))}) <= 1
            )
            self.parts = None if self.evaluated else _parts_of(op, slots)

    @property
    def shares_evaluation(self) -> bool:
        """Whether the sequencer evaluates the transaction and may commit it with others."""
        return self.evaluated and not self.may_wait

    def result(self, parts: tuple[Result, ...]) -> Result:
        """Return the result of the transaction, given the results of its ``parts`` in an epoch."""
        op = self.op
        if type(op) is not Atomic:
            return _STORED if type(op) is SetMany else parts[0]
        if self.parts is op.ops:
            return Result(_OK, parts=parts)
        results = []
        index = 0
        for each in op.ops:
            results.append(_STORED if type(each) is SetMany else parts[index])
            index += len(each.items) if type(each) is SetMany else 1
        return Result(_OK, parts=tuple(results))


def _parts_of(op: Any, slots: SlotMap) -> list[Simple] | None:
    """Split ``op`` into single-group operations, or return None if it cannot join an epoch."""
    if type(op) is Atomic and (op.watched or not (op.independent or all(map(_succeeds, op.ops)))):
        return None
    parts: list[Simple] = []
    for each in op.ops if type(op) is Atomic else (op,):
        if type(each) is SetMany and not each.only_new:
            parts += starmap(Set, each.items)
        elif type(each) in LIGHT or (
            isinstance(each, Inspect | Append | Call | Move)
            and len({*slots.groups_of(keys_used(each))}) == 1
        ):
            parts.append(each)
        else:
            return None
    return parts


def _succeeds(op: Simple) -> bool:
    """Return whether ``op`` cannot fail, except by exceeding a size limit or the memory budget."""
    if type(op) is Set:
        plain = op.condition is None and not (op.get or op.keep_ttl or op.at_ms)
        return plain and 0 <= op.ttl_ms <= MAX_TTL_MS and 0 <= op.flags <= MAX_FLAGS
    if type(op) is Delete:
        return op.condition is None and not op.get
    return type(op) in (Get, Inspect, SetMany)


class Epoch(Coordinator):
    """The coordinator of an epoch. It makes one attempt, and never waits for locks.

    Args:
        finish: Receives one result. If it is ``OK``, its ``parts`` are the results of ``members``.
            If it is ``UNKNOWN``, the epoch may have committed. Otherwise nothing was applied:
            ``DECLINED`` reports a busy group, ``ABORTED`` and ``UNAVAILABLE`` another transient
            cause, and any other status that the members must run alone to get their own results.
    """

    def __init__(
        self,
        owner: Transactions,
        context: RequestContext,
        members: Sequence[Member],
        finish: FinishCallback,
        on_end: Callable[[], None],
        forwarded: ForwardedRuns,
    ) -> None:
        # If the replies together are within the smallest limit, each is within its own.
        limit = owner.router.limits.max_response_bytes
        ops: list[Simple] = []
        for member in members:
            ops += member.parts or ()
            if type(member.op) is Atomic and 0 < member.op.max_reply_bytes < limit:
                limit = member.op.max_reply_bytes
        forwarded.is_epoch = True
        atomic = Atomic(tuple(ops), True, (), limit)
        super().__init__(owner, context, atomic, finish, on_end, forwarded)
        self._members = members

    async def _plan(self) -> None:
        self._slices = split_by_group(self._atomic.ops, self._slots.groups_of)

    async def _execute(self) -> Sequence[Result]:
        return (await self._commit(sequential=False),)

    async def _conclude(self, votes: Sequence[Result], commit: bool, sequential: bool) -> Result:
        """Return the result of the only attempt. The sequencer retries the members."""
        mark("votes on a transaction epoch received")
        if BLOCKED in votes:
            return Result(Status.LOCKED)  # only some of the members may have to wait
        if not commit:
            causes = (vote.status for vote in votes if vote.status not in _TRANSIENT)
            status = next(causes, Status.ABORTED)
            declined = status is Status.ABORTED and DECLINED in votes
            return DECLINED if declined else Result(status)
        parts = self._results(votes)
        results = []
        start = 0
        for member in self._members:
            stop = start + len(member.parts or ())
            results.append(member.result(parts[start:stop]))
            start = stop
        return Result(_OK, parts=tuple(results))
