"""The sequencer's interface to the evaluation of Redis commands whose keys span groups."""

from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.registry import keys_used, spec_of
from raftcache.cache.ops import (
    Atomic,
    Call,
    DeleteMany,
    Eval,
    Idempotent,
    Move,
    Packed,
    Result,
    SetMany,
    Status,
)
from raftcache.cluster import packing
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.txn.manifests import ForwardedRuns
from raftcache.cluster.txn.slices import SINGLE_KEY

Renew = Callable[[float], float]
"""Restarts the timeout with extra seconds, if the clients allow it. Returns the deadline."""


def needs_all_groups(op: Any, slots: SlotMap) -> bool:
    """Return whether ``op`` has a script, or a command with cross-group or undeclared keys."""
    op = op.op if type(op) is Idempotent else op
    # The failure of ``MSETNX`` in one group aborts a transaction, unless that is independent.
    independent = type(op) is Atomic and op.independent
    ops = op.ops if type(op) is Atomic else (op,)
    return not SINGLE_KEY.issuperset(map(type, ops)) and any(
        _has_undeclared_keys(each)
        or (
            (
                isinstance(each, Move | Call | DeleteMany)
                or (type(each) is SetMany and each.only_new and independent)
            )
            and len({*slots.groups_of(keys_used(each))}) > 1
        )
        for each in ops
        if type(each) not in SINGLE_KEY
    )


def possible_groups(op: Any, slots: SlotMap) -> Sequence[int]:
    """Return the groups whose keys ``op`` can use, possibly with duplicates."""
    op = op.op if type(op) is Idempotent else op
    if any(map(_has_undeclared_keys, op.ops if type(op) is Atomic else (op,))):
        return range(slots.groups)
    return slots.groups_of(all_keys(op))


def _has_undeclared_keys(op: Any) -> bool:
    return type(op) in (Eval, Packed) or spec_of(op).reads_other_keys(op)


def final_result(op: Any, result: Result) -> Result:
    """Convert the result of evaluating ``op`` to the form that its submitter receives."""
    return packing.pack_result(result) if type(op) is Packed else _without_versions(result)


def _without_versions(result: Result) -> Result:
    """Clear the versions and fencing tokens, which are provisional in an evaluation."""
    return replace(result, version=0, token=0, parts=tuple(map(_without_versions, result.parts)))


class CrossGroupEvaluator:
    """An evaluator of the operations that satisfy ``needs_all_groups``.

    This base class rejects them as ``INVALID``. ``compat`` installs a subclass.
    """

    def begin(
        self,
        context: RequestContext,
        ops: Sequence[Any],
        finish: FinishCallback,
        on_end: Callable[[], None],
        renew: Renew,
        forwarded: ForwardedRuns,
    ) -> None:
        """Evaluate and commit one or more operations from the start of ``ops``, in order.

        Each operation is atomic.

        Args:
            ops: ``Simple`` or ``Atomic`` operations.
            finish: Receives the results of at least one operation. Their key versions are 0. The
                remaining operations were not applied. If the first of several operations writes a
                near-cacheable key, its result is ``LOCKED`` and it must be evaluated alone. If it
                is slow, or any first operation yields its memory, its result is ``POSTPONED``.
                If a group is busy, it is ``DECLINED``.
            on_end: Called after ``finish``, once the groups have released their locks or have
                failed to confirm that.
            forwarded: Must be attached to every ``Prepare`` that has effects.
        """
        finish([Result(Status.INVALID)] * len(ops))
        on_end()

    def close(self) -> None:
        """Abandon the evaluations in progress. The groups' leaders recover their transactions."""
