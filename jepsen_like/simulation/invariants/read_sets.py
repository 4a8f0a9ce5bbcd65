"""Checker that a script's result is based on a state that was current during its request.

Scripts read local replicas without a ReadIndex round, so ``freshness`` does not cover them. There
must be one instant between the request and the reply at which every key version that the script
read was current. The same holds for transactions and commands that span several groups.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.timeline import KeyState, Timeline
from jepsen_like.waivers import waive
from raftcache.cache.ops import Result, Status

ReadSet = Mapping[bytes, int]
"""The version of each key that a script or transaction has read, or 0 for a missing key."""


class ReadSetChecker:
    """Matches the results of operations with the read sets of their evaluations."""

    def __init__(self, cluster: Cluster, timeline: Timeline) -> None:
        self._cluster, self._timeline = cluster, timeline
        self._evaluations: dict[Any, list[tuple[float, ReadSet]]] = {}
        """The simulated time and the read set of each evaluation, by operation."""

    def on_evaluated(self, op: Any, reads: ReadSet) -> None:
        """Record an evaluation of ``op``, whose result may or may not be used."""
        self._evaluations.setdefault(op, []).append((self._cluster.scheduler.now, reads))

    def on_results(
        self, node: SimNode, ops: Sequence[Any], results: Sequence[Result], began: float
    ) -> None:
        """Check the results of a request that ``node`` received at the simulated time ``began``."""
        for op, result in zip(ops, results, strict=True) if self._evaluations else ():
            evaluations = self._evaluations.get(op, ()) if result.status is Status.OK else ()
            if candidates := [reads for at, reads in evaluations if at >= began]:
                # The model may apply the operation's log entry only after this callback.
                self._cluster.scheduler.call_later(
                    0.0, self._check, node.name, op, candidates, began
                )

    def _check(self, node: str, op: Any, candidates: list[ReadSet], began: float) -> None:
        timeline = self._timeline
        first, last = timeline.position_at(began), timeline.position

        def matches(reads: ReadSet, key: bytes, state: KeyState) -> bool:
            if (entry := state.entry) is None:
                return reads[key] == 0
            # The log entry that removes an expired key can also hold the evaluation that missed it.
            expired = 0 < entry.deadline <= timeline.time_ms(key)
            return reads[key] == entry.version or (expired and reads[key] == 0)

        def lapsed(reads: ReadSet, key: bytes, state: KeyState) -> bool:
            """Match the removed state too: locks do not prevent flushes, expiration or eviction."""
            if matches(reads, key, state):
                return True
            if not state.lapsed or state.position <= first:
                return False
            removed = timeline.during(key, first, state.position - 1)[-1]
            return not reads[key] or lapsed(reads, key, removed)

        self._cluster.counts["read sets checked"] += 1
        keys = [timeline.find_conflict(x, partial(matches, x), first, last) for x in candidates]
        if None in keys or (key := keys[-1]) is None:
            return
        keys = [timeline.find_conflict(x, partial(lapsed, x), first, last) for x in candidates]
        if not waive(self._cluster.counts, "key removed during an evaluation", None in keys):
            self._cluster.scheduler.violation(
                "stale read set",
                f"{node} returned the result of {op!r:.300}, but the versions {candidates[-1]} were"
                f" not all current at any instant since {began:.6f} s: {key!r} had the states"
                f" {timeline.describe(key, first, last)}",
            )
