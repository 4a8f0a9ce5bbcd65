"""Rerouting of a pipeline whose operations turn out to need several groups.

That happens if its arc has split, or if a script uses an undeclared key. The pipeline continues in
consecutive steps, each planned with the current slot map. A command whose keys span groups becomes
a transaction in a step of its own. Consecutive ``Get`` operations count as one command, because
they may belong to an ``MGET``.
"""

from collections import deque
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Final

from msgspec.structs import replace

from raftcache.cache.engine.participant import all_keys
from raftcache.cache.ops import (
    NOT_APPLIED,
    PIPELINE_FULL,
    Atomic,
    Get,
    Idempotent,
    ReadUnchanged,
    Result,
    SetMany,
    Status,
)
from raftcache.cluster.batches import MUTATING_KINDS, Batch, ClientRequest, key_of
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn.coordinator import Transactions, split_result
from raftcache.cluster.txn.evaluator import needs_all_groups
from raftcache.cluster.txn.sequencer import Sequencer
from raftcache.runtime.buggify import mark
from raftcache.runtime.callbacks import reraise
from raftcache.runtime.coroutines import Reply, start_with_reply

_UNAVAILABLE: Final = Result(Status.UNAVAILABLE)


class ReroutedPipeline:
    """The unapplied ``ops`` of one client in ``batch``, which are at ``indexes`` in ``request``."""

    def __init__(
        self,
        transactions: Transactions,
        sequencer: Sequencer,
        batch: Batch,
        request: ClientRequest,
        indexes: Sequence[int],
        ops: Sequence[Any],
    ) -> None:
        self._transactions = transactions
        self._router = transactions.router
        self._sequencer = sequencer
        self._request = request
        self._indexes = indexes
        (caller,) = request.callers_at(indexes[:1])
        self._context = RequestContext(batch.deadline, request.context.extensible, caller=caller)
        self._context.resubmits = request.context.resubmits
        """Shielded from a disconnect, because the pipeline now has several steps."""
        self._read_kind = BatchKind.READ if batch.kind in MUTATING_KINDS else batch.kind
        self._max_staleness_s = batch.max_staleness_s
        self._confined = any(needs_all_groups(op, transactions.slots) for op in ops)
        """Whether a step must stay in one group (see ``OpsPlan.confined``)."""
        self._commands: deque[list[Any]] = deque()
        for kind, run in groupby(ops, type):
            if kind is Get and batch.kind is not BatchKind.STALE_READ:
                self._commands.append([*run])
            elif kind is ReadUnchanged:  # the parent's versions mean nothing to the child
                self._commands += ([replace(op, version=0)] for op in run)
            else:
                self._commands += ([op] for op in run)

    async def run(self, *, sequence_first: bool = False) -> None:
        """Run the steps in order, until one of them fails.

        Args:
            sequence_first: Whether the first command needs the sequencer, whatever its keys.
        """
        request = self._request
        indexes = self._indexes
        runtime = self._transactions.runtime
        step = self._sequence_next() if sequence_first else self._submit_next()
        while True:
            results = await step
            count = len(results)
            request.context.extend(self._context.deadline)
            failed = any(x.status is Status.UNKNOWN or x.status in NOT_APPLIED for x in results)
            if is_full := PIPELINE_FULL in [*results]:
                request.context.pipeline_full = True
            if failed or is_full:  # the later commands must not overtake these
                skipped = [_UNAVAILABLE if failed else PIPELINE_FULL] * (len(indexes) - count)
                request.add_results(indexes, [*results, *skipped])
                return
            if not self._commands:
                request.add_results(indexes, results)
                return
            request.context.extend(runtime.now() + self._router.limits.default_timeout)
            self._context.extend(request.context.deadline)
            step = self._submit_next()
            try:
                request.add_results(indexes[:count], results)
            except Exception as error:  # a front end's error must not lose the remaining results
                runtime.call_soon(reraise, error)
            indexes = indexes[count:]
            del results  # the values may be large, and the next step may wait

    def _submit_next(self) -> Reply[Sequence[Result]]:
        """Start a step with the leading single-group commands, or else with one transaction."""
        slots = self._transactions.slots
        ops = list[Any]()
        groups = set[int]()
        while self._commands:
            keys = [key for op in self._commands[0] for key in all_keys(op) or [key_of(op) or b""]]
            groups = {*slots.groups_of(keys), *(groups if self._confined else ())}
            if len(groups) > 1:
                break
            ops += self._commands.popleft()
        if not ops:
            return start_with_reply(self._run_transaction())
        reply: Reply[Sequence[Result]] = Reply()
        self._router.submit(
            self._context,
            ops,
            reply,
            max_staleness=self._max_staleness_s,
            read_kind=self._read_kind,
        )
        return reply

    def _sequence_next(self) -> Reply[Sequence[Result]]:
        """Start a step in which the sequencer evaluates the next command."""
        reply: Reply[Sequence[Result]] = Reply()
        self._router.sequence(self._context, self._commands.popleft(), reply)
        return reply

    async def _run_transaction(self) -> Sequence[Result]:
        mark("command spans groups after a split")
        if not isinstance(self._commands[0][0], Get | SetMany | Atomic | Idempotent):
            return await self._sequence_next()
        ops = self._commands.popleft()
        wraps = isinstance(ops[0], Get | SetMany)
        op = Atomic(tuple(ops)) if wraps else ops[0]
        reply: Reply[Sequence[Result]] = Reply()
        self._sequencer.atomically(self._context, op, reply)
        results = await reply
        return split_result(results[0], len(ops)) if wraps else results
