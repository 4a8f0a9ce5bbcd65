"""Checker that no write is applied more often than it was submitted, or after being rejected.

A client history reveals a duplicate write only if the duplicate has a visible effect. It has none
if it stores the current value or is overwritten. This checker instead counts every write. Equal
operations share one counter. An ``Idempotent`` may be submitted and logged any number of times, but
all its successful results must be those of one execution.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.engine.registry import spec_of
from raftcache.cache.ops import (
    NOT_APPLIED,
    Atomic,
    Eval,
    Idempotent,
    Packed,
    Result,
    Simple,
    Status,
)
from raftcache.cluster.packing import read_operations


def _unpacked(op: Any) -> Any:
    """Return ``op`` in the form in which it is applied: a chunked transaction as an ``Atomic``."""
    if type(op) is not Packed:
        return op
    parts: list[Simple] = []
    for _ in read_operations([*op.chunks], parts):
        pass
    return replace(op.empty, ops=tuple(parts))


class AtMostOnceChecker:
    """Counts how often each write was submitted, rejected and applied."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.executed = 0
        """Number of operations for which a client has received the result of an execution."""
        self._submitted: Counter[Any] = Counter()
        self._rejected: Counter[Any] = Counter()
        """Number of times that each write was reported to its client as not applied."""
        self._applied: Counter[Any] = Counter()
        self._versions: dict[Idempotent, list[int]] = {}
        """The versions in the first successful result, which identify the execution."""

    def on_submitted(self, ops: Sequence[Any]) -> None:
        self._submitted.update(map(_unpacked, ops))

    def on_results(self, ops: Sequence[Any], results: Sequence[Result]) -> None:
        """Record the results that a client received for ``ops``."""
        for op, result in zip(map(_unpacked, ops), results, strict=False):
            self.executed += result.status < Status.UNAVAILABLE
            if result.status in NOT_APPLIED:
                self._rejected[op] += 1
                self._check(op)

    def on_applied(self, op: Any, result: Result) -> None:
        if type(op) is Idempotent:
            if result.status <= Status.CREATED and not self._is_replay(op, result):
                self._applied[op] += 1
                self._check(op)
        elif result.status not in (Status.LOCKED, Status.SESSIONS_FULL):
            self._applied[op] += 1
            self._check(op)

    def _is_replay(self, op: Idempotent, result: Result) -> bool:
        versions = [each.version for each in (result, *result.parts)]
        first = self._versions.setdefault(op, versions)
        if first != versions:
            details = f"{op}: applied with the versions {first}, and again with {versions}"
            self._scheduler.violation("write applied too often", details)
        return first is not versions

    def _check(self, op: Any) -> None:
        submitted = self._submitted[op]
        rejected = self._rejected[op]
        applied_count = self._applied[op]
        allowed = submitted - rejected
        parts = op.ops if type(op) is Atomic else (op,)
        reads = all(x.read_only if type(x) is Eval else spec_of(x).reads for x in parts)
        if reads:
            return  # nodes create or retry these on their own
        if submitted and applied_count > allowed:
            self._scheduler.violation(
                "write applied too often",
                f"{op}: submitted {submitted} times and rejected {rejected} times, but applied"
                f" {applied_count} times",
            )
