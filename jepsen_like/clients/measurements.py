"""Client-side availability, latency and failure statistics of a run.

A request counts from the time at which it was *due*, whether or not it was sent. Counting only sent
requests would hide an outage, because a waiting client sends none (coordinated omission). Its
*latency* runs from sending to reply. The *wait* before that is reported separately, because it is
spent behind the worker's earlier requests, which may have gone to another node.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from jepsen_like.clients.target import OutcomeUnknown, Rejected, StorageFull

SLICE_S: Final = 0.1
SLOW_S: Final = 0.5
"""A cluster has not recovered while any request takes longer than this."""
FAULT_MARGIN_S: Final = 1.0
"""A request that is due this close to the next fault and overlaps it does not count toward the
recovery time, because that fault may have delayed it.
"""
MIN_LATENCY_S: Final = 1e-5
BUCKET_RATIO: Final = 1.05
"""Ratio between the bounds of a bucket in a latency histogram."""


@dataclass(slots=True)
class RequestStats:
    """The outcomes of requests, and the latencies of those that succeeded."""

    ok: int = 0
    failed: int = 0
    """Sent, but rejected or without a known outcome."""
    unsent: int = 0
    """Dropped by the harness, because earlier requests were still in progress."""
    _histogram: Counter[int] = field(default_factory=Counter)

    def add(self, latency_s: float, ok: bool, sent: bool = True) -> None:
        if ok:
            self.ok += 1
            self._histogram[round(math.log(max(1.0, latency_s / MIN_LATENCY_S), BUCKET_RATIO))] += 1
        elif sent:
            self.failed += 1
        else:
            self.unsent += 1

    @property
    def due(self) -> int:
        return self.ok + self.failed + self.unsent

    @property
    def availability(self) -> float | None:
        """The share that succeeded. It is rounded down, so that 1 means all of them."""
        return self.ok * 10**5 // self.due / 10**5 if self.due else None

    def latency_ms(self, quantile: float) -> float:
        """Return a quantile from 0 to 1, or NaN if no request succeeded."""
        remaining = quantile * self._histogram.total()
        for bucket, count in sorted(self._histogram.items()):
            remaining -= count
            if remaining <= 0:
                return 1000 * MIN_LATENCY_S * BUCKET_RATIO**bucket
        return math.nan


@dataclass(slots=True)
class SliceStats:
    """Statistics of the requests that were due in one interval of ``SLICE_S``."""

    ok: int = 0
    failed: int = 0
    unsent: int = 0
    last_bad_s: float = 0.0
    """End time of the last failed, unsent or slow request, or 0 for none."""


@dataclass(slots=True)
class Measurements:
    """Statistics of a run. Times are in seconds since its start, and a batch is one request."""

    load_end_s: float = math.inf
    """Requests that would be due from this time on are ignored."""
    total: RequestStats = field(default_factory=RequestStats)
    seconds: list[RequestStats] = field(default_factory=list)
    slices: list[SliceStats] = field(default_factory=list)
    waits: RequestStats = field(default_factory=RequestStats)
    """The same requests as ``total``, with their waits in place of their latencies."""
    by_op: Counter[str] = field(default_factory=Counter)
    """Number of completed operations, by name."""
    acknowledged_writes: int = 0
    reasons: Counter[str] = field(default_factory=Counter)
    """Number of failed attempts, by outcome and error."""
    full_attempts: int = 0
    """Number of attempts rejected because of full disks."""
    full_by_op: Counter[str] = field(default_factory=Counter)
    """Number of operations, by name, whose last attempt was rejected because of full disks."""

    def add(
        self, due_s: float, end_s: float, ok: bool, sent: bool = True, wait_s: float = 0.0
    ) -> None:
        if due_s >= self.load_end_s:
            return
        second = int(due_s)
        index = int(due_s / SLICE_S)
        latency_s = end_s - due_s - wait_s
        while len(self.seconds) <= second:
            self.seconds.append(RequestStats())
        while len(self.slices) <= index:
            self.slices.append(SliceStats())
        self.total.add(latency_s, ok, sent)
        self.seconds[second].add(latency_s, ok, sent)
        self.waits.add(wait_s, ok, sent)
        due_slice = self.slices[index]
        due_slice.ok += ok
        due_slice.failed += sent and not ok
        due_slice.unsent += not sent
        if not ok or wait_s + latency_s > SLOW_S:
            due_slice.last_bad_s = max(due_slice.last_bad_s, end_s)

    def add_unsent(self, due_s: float, now_s: float) -> None:
        self.add(due_s, now_s, ok=False, sent=False)

    def attempt_failed(self, error: Rejected | OutcomeUnknown) -> None:
        outcome = "rejected" if isinstance(error, Rejected) else "unknown"
        self.reasons[f"{outcome}: {str(error)[:70]}"] += 1
        self.full_attempts += isinstance(error, StorageFull)

    def during(self, spans: list[tuple[float, float]]) -> RequestStats:
        """Return the outcomes of the requests that were due within ``spans``."""
        slices = [
            each
            for start, end in spans
            for each in self.slices[int(start / SLICE_S) : int(end / SLICE_S)]
        ]
        return RequestStats(
            sum(x.ok for x in slices), sum(x.failed for x in slices), sum(x.unsent for x in slices)
        )

    def recovery_time(self, healed_s: float, until_s: float) -> float:
        """Return the seconds from ``healed_s`` to the end of the last failed or slow request.

        Only requests that were due before the next fault (``until_s``) count.
        """
        first, last = math.ceil(healed_s / SLICE_S), int(until_s / SLICE_S)
        undisturbed = last - int(FAULT_MARGIN_S / SLICE_S)
        ends = [
            x.last_bad_s
            for index, x in enumerate(self.slices[first:last], first)
            if x.last_bad_s and (index < undisturbed or x.last_bad_s <= until_s)
        ]
        return max(0.0, max(ends, default=healed_s) - healed_s)
