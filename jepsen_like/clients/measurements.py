"""Client-side throughput, latency and failure statistics of a run, per second."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from jepsen_like.clients.target import OutcomeUnknown, Rejected, StorageFull

SLICE_S: Final = 0.1
SLOW_S: Final = 0.5
"""A cluster has not recovered while any operation takes longer than this."""
FAULT_MARGIN_S: Final = 1.0
"""An operation that starts this close to the next fault and overlaps it does not count toward the
recovery time, because that fault may have delayed it.
"""


@dataclass(slots=True)
class SecondStats:
    """Statistics of the operations that ended in one second. Latencies cover successes only."""

    ok: int = 0
    rejected: int = 0
    unknown: int = 0
    p50_s: float = math.nan
    p99_s: float = math.nan
    max_s: float = math.nan


@dataclass(slots=True)
class SliceStats:
    """Statistics of the operations that began in one 100 ms interval (``SLICE_S``) of the run."""

    ok: int = 0
    failed: int = 0
    last_bad_s: float = 0.0
    """End time of the last failed or slow operation, or 0 for none."""


@dataclass(slots=True)
class Measurements:
    """Statistics of a run. Times are in seconds since its start."""

    seconds: list[SecondStats] = field(default_factory=list)
    slices: list[SliceStats] = field(default_factory=list)
    by_op: Counter[str] = field(default_factory=Counter)
    reasons: Counter[str] = field(default_factory=Counter)
    """Number of failed attempts, by outcome and error."""
    full_attempts: int = 0
    """Number of attempts rejected because of full disks."""
    full_by_op: Counter[str] = field(default_factory=Counter)
    """Number of operations, by name, whose last attempt was rejected because of full disks."""
    _latencies: list[float] = field(default_factory=list)
    _second: int = 0

    def add(self, start_s: float, end_s: float, ok: bool | None, op: str) -> None:
        """Count an operation. ``ok`` is None if its outcome is unknown."""
        if int(end_s) != self._second:
            self.flush()
            self._second = int(end_s)
        current, latency_s = self._stats_for_second(self._second), end_s - start_s
        start_slice = self._slice(int(start_s / SLICE_S))
        if ok is True:
            current.ok += 1
            start_slice.ok += 1
            self._latencies.append(latency_s)
        else:
            current.rejected += ok is False
            current.unknown += ok is None
            start_slice.failed += 1
        self.by_op[op] += 1
        if ok is not True or latency_s > SLOW_S:
            start_slice.last_bad_s = max(start_slice.last_bad_s, end_s)

    def attempt_failed(self, error: Rejected | OutcomeUnknown) -> None:
        outcome = "rejected" if isinstance(error, Rejected) else "unknown"
        self.reasons[f"{outcome}: {str(error)[:70]}"] += 1
        self.full_attempts += isinstance(error, StorageFull)

    def _stats_for_second(self, second: int) -> SecondStats:
        while len(self.seconds) <= second:
            self.seconds.append(SecondStats())
        return self.seconds[second]

    def _slice(self, index: int) -> SliceStats:
        while len(self.slices) <= index:
            self.slices.append(SliceStats())
        return self.slices[index]

    def flush(self) -> None:
        """Compute the latency percentiles of the current second and discard the samples."""
        latencies = sorted(self._latencies)
        self._latencies.clear()
        if latencies:
            stats = self._stats_for_second(self._second)
            stats.p50_s = latencies[len(latencies) // 2]
            stats.p99_s = latencies[len(latencies) * 99 // 100]
            stats.max_s = latencies[-1]

    def availability(self, spans: list[tuple[float, float]]) -> tuple[int, int]:
        """Return how many operations began within ``spans``, and how many of them failed."""
        slices = [
            each
            for start, end in spans
            for each in self.slices[int(start / SLICE_S) : int(end / SLICE_S)]
        ]
        return sum(x.ok + x.failed for x in slices), sum(x.failed for x in slices)

    def recovery_time(self, healed_s: float, until_s: float) -> float:
        """Return the seconds from ``healed_s`` to the end of the last failed or slow operation.

        Only operations that began before the next fault (``until_s``) count.
        """
        first, last = math.ceil(healed_s / SLICE_S), int(until_s / SLICE_S)
        undisturbed = last - int(FAULT_MARGIN_S / SLICE_S)
        ends = [
            x.last_bad_s
            for index, x in enumerate(self.slices[first:last], first)
            if x.last_bad_s and (index < undisturbed or x.last_bad_s <= until_s)
        ]
        return max(0.0, max(ends, default=healed_s) - healed_s)
