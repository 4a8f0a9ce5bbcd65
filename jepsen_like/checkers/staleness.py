"""Checker for the ``max_staleness`` bound of stale reads.

A read from ``start`` to ``end`` may return any value that the key held between ``start -
max_staleness - slack`` and ``end``. This interval is the read's *window*. A history does not show
exactly when a value was current. However, a value is certainly obsolete once an operation that
began after the value was written observes a different value, unless another write restores the old
one.

The check is conservative. Reads that an unknown outcome, a duplicate write or a TTL could explain
are accepted, so there are no false positives. If all written values are unique, the check detects a
replica that returns a value that was overwritten before the window.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from jepsen_like.checkers.explanation import describe
from jepsen_like.checkers.history import Evidence, Operation, by_key
from jepsen_like.checkers.models import Tolerance

FOREVER: Final = math.inf


@dataclass(frozen=True, slots=True)
class StalenessViolation:
    """A stale read of a value that was too old or had not been written."""

    read: Operation
    reason: str
    evidence: Evidence

    def __str__(self) -> str:
        at_s = (self.read.end or 0) / 1e9
        return f"key {self.read.key}: {describe(self.read)} at {at_s:.3f} s: {self.reason}"


@dataclass(frozen=True, slots=True)
class _WriteInterval:
    """The earliest and the latest time at which a write may have taken effect."""

    start: float
    latest: float
    operation: Operation | None = None


def check(
    history: Sequence[Operation],
    tolerance: Tolerance = Tolerance(),  # noqa: B008
) -> list[StalenessViolation]:
    """Return all stale reads that exceed their ``max_staleness`` bound or return a value that was
    never written.

    Keys with an ``append`` are skipped, because appends do not reveal the resulting value.
    """
    violations: list[StalenessViolation] = []
    for operations in by_key(history).values():
        ops = {x.op for x in operations}
        if "stale" in ops and "append" not in ops:
            violations += _KeyChecker(operations, tolerance).violations()
    return violations


class _KeyChecker:
    """Staleness check for the operations of one key."""

    def __init__(self, operations: Sequence[Operation], tolerance: Tolerance) -> None:
        self._tolerance = tolerance
        self._reads = [x for x in operations if x.op == "stale" and x.ok is True]
        self._writes: dict[Any, list[_WriteInterval]] = {None: [_WriteInterval(-FOREVER, -FOREVER)]}
        self._expired_by: dict[Any, float] = {}
        """The time by which each value must have expired, or infinity if it has no TTL."""
        self._any_number_from = FOREVER
        others = [x for x in operations if x.op != "stale" and x.ok is not False]
        for operation in others:
            self._add_write(operation)
            if operation.op == "set":
                value = operation.args[0]
                latest = tolerance.expired_by(operation)
                self._expired_by[value] = max(latest, self._expired_by.get(value, -FOREVER))
        observations = [x for x in others if x.ok is True and _observed_value(x) is not _UNKNOWN]
        self._tighten(observations)
        observations.sort(key=lambda x: x.end or 0)
        self._observations = observations
        self._ends = [x.end or 0 for x in observations]
        self._latest_two = list(_latest_two(observations))

    def _add_write(self, operation: Operation) -> None:
        latest = FOREVER if operation.end is None else operation.end
        if operation.op == "incr" and operation.ok is None:
            self._any_number_from = min(self._any_number_from, operation.start)
            return
        if operation.op == "get" or (operation.op == "cas" and operation.result is False):
            return
        value = operation.args[-1] if operation.op == "cas" else _observed_value(operation)
        if operation.op in ("set", "del"):
            value = operation.args[0] if operation.op == "set" else None
        if value is _UNKNOWN:
            return
        self._writes.setdefault(value, []).append(
            _WriteInterval(operation.start, latest, operation)
        )
        expires = operation.op == "set" and len(operation.args) == 2 and operation.args[1] > 0
        if expires or (value is not None and self._tolerance.evictable(operation.key)):
            self._writes[None].append(_WriteInterval(operation.start, FOREVER))

    def _tighten(self, observations: Sequence[Operation]) -> None:
        """Narrow each unique write, which took effect before any observation of it ended."""
        for operation in observations:
            value = _observed_value(operation)
            writes = self._writes.get(value, [])
            if len(writes) == 1 and operation.end is not None:
                write = writes[0]
                if operation.end < write.latest:
                    writes[0] = replace(write, latest=operation.end)

    def violations(self) -> Iterator[StalenessViolation]:
        for read in self._reads:
            bound = read.args[0]
            window = -FOREVER
            if bound is not None:
                tolerance = self._tolerance
                window = read.start - bound * 1e6 * (1.0 + tolerance.drift) - tolerance.slack_ns
            reason = self._violation_reason(read.result, window, read.end or 0)
            if reason is not None:
                yield StalenessViolation(read, reason, self._evidence(read, window))

    def _evidence(self, read: Operation, window: float) -> Evidence:
        bound = "" if read.args[0] is None else f" (may be {read.args[0]:g} ms old)"
        evidence = [(read, f"Wrong result{bound}")]
        writes = self._writes.get(read.result, [])
        started = [x for x in writes if x.start <= (read.end or 0)]
        write = max(started or writes, key=lambda x: x.latest, default=None)
        if write is not None:
            if write.operation is not None:
                evidence.append((write.operation, "Write of that value"))
            evidence += [
                (x, "Newer value")
                for x in self._observations[: bisect_left(self._ends, window)]
                if x.start > write.latest and _observed_value(x) != read.result
            ][:1]
        return (*evidence,)

    def _violation_reason(self, value: Any, window: float, end: float) -> str | None:
        if value is not None and self._any_number_from <= end and _is_number(value):
            return None
        writes = [x for x in self._writes.get(value, []) if x.start <= end]
        if not writes:
            return "the read returned a value that had not been written yet"
        if window > self._expired_by.get(value, FOREVER) and len(writes) == 1:
            return "the value expired more than max_staleness before the read began"
        index = bisect_left(self._ends, window)  # operations that ended before the window
        if index == 0:
            return None
        later = max(start for start, seen in self._latest_two[index - 1] if seen != value)
        if any(later <= write.latest for write in writes):
            return None
        return "the value was overwritten more than max_staleness before the read began"


_UNKNOWN: Final = object()


def _observed_value(operation: Operation) -> Any:
    """Return the key's value right after ``operation`` took effect, or ``_UNKNOWN``."""
    match operation.op:
        case "get":
            return operation.result
        case "set":
            return operation.args[0]
        case "del":
            return None
        case "cas" if operation.result is True:
            return operation.args[1]
        case "incr" if operation.result is not None:
            return str(operation.result)
    return _UNKNOWN


def _latest_two(observations: Sequence[Operation]) -> Iterator[tuple[tuple[float, Any], ...]]:
    """Yield the two most recent distinct values after each observation, newest first.

    Each is paired with the start of its latest observation. The input must be sorted by end time.
    """
    best: tuple[float, Any] = (-FOREVER, _UNKNOWN)
    second: tuple[float, Any] = (-FOREVER, _UNKNOWN)
    for operation in observations:
        item = (float(operation.start), _observed_value(operation))
        if item[1] == best[1]:
            best = max(best, item, key=lambda x: x[0])
        elif item[0] > best[0]:
            best, second = item, best
        elif item[0] > second[0]:
            second = item
        # The third entry is a fallback for a value that no operation contradicts.
        yield best, second, (-FOREVER, _UNKNOWN)


def _is_number(value: str) -> bool:
    return value.removeprefix("-").isdigit()
