"""Checker that writes do not outrun the eviction of near keys.

Pinned writes and budget reductions may put a group far above its budget. Until it is back within
it, the other entries may exceed the space that they last had by only 1/10 of the budget, one write
per path, and what cross-group transactions hold.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.shadow import AppliedEntry
from raftcache.cache.engine.written_keys import written_keys
from raftcache.cache.keyspace.table import size_of
from raftcache.cache.ops import Effects
from raftcache.cluster.replica.backpressure import WritePath


@dataclass
class _Peaks:
    """The highest values since a group was last within its budget."""

    rule: object = None
    space: int = 0
    write: int = 0
    transactions: int = 0


class MemoryBound:
    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._peaks = defaultdict[int, _Peaks](_Peaks)

    def on_entry(self, applied: AppliedEntry) -> None:
        machine = applied.machine
        peaks = self._peaks[applied.group]
        cache = machine.cache
        table = machine.cache.table
        stored = machine.stats.bytes
        rule = cache.rule, cache.arc, cache.evicts_near_keys, cache.changing_policy
        pinned = table.pinned_bytes
        space = table.budget
        if stored <= space or rule != peaks.rule or cache.changing_policy or not space:
            peaks = self._peaks[applied.group] = _Peaks(rule)
            space = max(space, stored)
        peaks.space = max(peaks.space, space + space // 10 - pinned)
        for op, _, change in applied.operations:
            costs = {key: cache.cost(key, size_of(x)) for key, x in (change or {}).items() if x}
            peaks.write = max(peaks.write, largest_write(op, costs, applied.submitted))
        locks = machine.participant.locks
        locked = (
            sum(cost for key, cost in table.condemned(len(table)) if key in locks) if locks else 0
        )
        peaks.transactions = max(peaks.transactions, locked + machine.participant.bytes)
        limit = pinned + peaks.space + len(WritePath) * peaks.write + peaks.transactions
        if stored > limit:
            details = f"group {applied.group} stores {stored} bytes, at most {limit} are allowed"
            self._scheduler.violation("writes outrun eviction", details)


def largest_write(op: Any, costs: Mapping[bytes, int], submitted: Sequence[Any]) -> int:
    """Return the bytes of the largest write in ``op``. An ``Effects`` combines many writes."""
    if type(op) is not Effects:
        return sum(costs.values())
    writes = (costs.keys() & written_keys(each, (b"",)) for each in submitted)
    return max([0, *costs.values(), *(sum(costs[key] for key in keys) for keys in writes)])
