"""Memory usage and memory alarms of all groups, which every node reports to operators.

A group's budget follows its demand, so the fraction of the budget in use is not a useful indicator.
A group is compared with its *limit* instead, the largest budget that it can reach. Evictions are
normal for a cache. Only rejected writes, and non-evictable data near the limit, raise an alarm.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raftcache.cluster.messages import EventCount, MemoryStatistics
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.status_schema import GroupMemory, MemoryState, MemoryStatus, Placement
from raftcache.runtime.counters import GroupMetrics

RECENT_S: Final = 60.0
"""Time for which an eviction or a rejected write counts as recent."""
NEARLY_FULL: Final = 0.9
"""Fraction of a group's limit or a node's memory at which protected keys raise an alarm."""
REMEDY: Final = (
    "Delete keys, add memory or nodes, or protect fewer keys with the eviction policy and"
    " no_evict_prefixes."
)
_SEVERITY: Final = {"nearly_full": 1, "rejecting": 2}
_NEVER: Final = EventCount(0, 0)


class _Window:
    """A sliding window over one counter per group, which measures the counter's recent increase."""

    def __init__(self, *, from_zero: bool) -> None:
        """With ``from_zero``, a counter that a sample lacks was 0 instead of unknown."""
        self._from_zero = from_zero
        self._samples: deque[tuple[float, Mapping[int, int]]] = deque()

    def add(self, now: float, totals: Mapping[int, int]) -> None:
        self._samples.append((now, totals))
        while self._samples[0][0] < now - RECENT_S:
            self._samples.popleft()

    def count(self, group: int, total: int) -> EventCount:
        """Return ``total`` together with its increase within the window."""
        known = (x.get(group, 0) for _, x in self._samples if self._from_zero or group in x)
        return EventCount(total, max(0, total - next(known, 0)))


class MemoryPressure:
    """Collector of the eviction and rejected-write counts of all nodes."""

    def __init__(
        self,
        now: Callable[[], float],
        replicas: Mapping[int, Replica],
        metrics: Mapping[int, GroupMetrics],
    ) -> None:
        self._now = now
        self._replicas = replicas
        self._metrics = metrics
        self.resident: Callable[[], tuple[int, int]] = lambda: (0, 0)
        """Returns the process's resident bytes and their upper bound, each 0 if unknown."""
        self._evictions = _Window(from_zero=False)
        self._rejections = _Window(from_zero=True)
        self._rejections.add(now(), {})
        self._peers: dict[str, MemoryStatistics] = {}
        self._reported_evictions: dict[int, EventCount] = {}
        """The number of evicted keys of each group, as last reported by a leader on another node.
        """

    def measure(self) -> MemoryStatistics:
        """Sample this node's counters, and return its statistics for the other nodes."""
        now = self._now()
        replicas = self._replicas.items()
        self._evictions.add(now, {group: x.machine.cache.table.evictions for group, x in replicas})
        self._rejections.add(now, {group: x.rejected_writes for group, x in self._metrics.items()})
        evictions = {group: self._evictions_of(group) for group, x in replicas if x.raft.is_leader}
        return MemoryStatistics(*self.resident(), evictions, self._local_rejections())

    def on_statistics(self, node: str, statistics: MemoryStatistics) -> None:
        self._peers[node] = statistics
        self._reported_evictions |= statistics.evictions

    def on_down(self, node: str) -> None:
        self._peers.pop(node, None)

    def status(self, placement: Sequence[Placement]) -> MemoryStatus:
        """Return the memory state of the groups in ``placement``."""
        local = self._local_rejections()
        rejections = [local, *(each.rejected_writes for each in self._peers.values())]
        groups = tuple(self._group(each, placement, rejections) for each in placement)
        fullest = max(groups, key=_fullness)
        alarms = sum(group.state in _SEVERITY for group in groups)
        short = any(_is_nearly_full(each, placement) for each in placement)
        return MemoryStatus(
            groups,
            fullest.id,
            _describe_alarm(fullest, alarms - 1, short=short) if alarms else None,
            sum(count.total for count in local.values()),
            *self.resident(),
        )

    def _local_rejections(self) -> dict[int, EventCount]:
        return {
            group: self._rejections.count(group, metrics.rejected_writes)
            for group, metrics in self._metrics.items()
            if metrics.rejected_writes
        }

    def _evictions_of(self, group: int) -> EventCount:
        replica = self._replicas.get(group)
        if replica is None or not replica.raft.is_leader:
            return self._reported_evictions.get(group, _NEVER)
        count = self._evictions.count(group, replica.machine.cache.table.evictions)
        self._reported_evictions[group] = count
        return count

    def _group(
        self,
        size: Placement,
        placement: Sequence[Placement],
        rejections: Sequence[Mapping[int, EventCount]],
    ) -> GroupMemory:
        evictions = self._evictions_of(size.group)
        rejected = [each[size.group] for each in rejections if size.group in each]
        recently_rejected = sum(count.recent for count in rejected)
        state: MemoryState
        if recently_rejected:
            state = "rejecting"
        elif _is_nearly_full(size, placement):
            state = "nearly_full"
        else:
            state = "evicting" if evictions.recent else "ok"
        return GroupMemory(
            id=size.group,
            state=state,
            bytes=size.bytes,
            pinned_bytes=size.pinned_bytes,
            limit_bytes=size.limit_bytes,
            limiting_node=size.limiting_node,
            evictions=evictions.total,
            recent_evictions=evictions.recent,
            rejected_writes=sum(count.total for count in rejected),
            recent_rejected_writes=recently_rejected,
        )


def _is_nearly_full(group: Placement, placement: Sequence[Placement]) -> bool:
    """Return whether protected keys use most of the memory available to ``group``.

    They can fill a node without filling any group, so the group with the most counts all of them.
    """
    pinned = group.pinned_bytes
    free = group.limit_bytes - group.pinned_bytes
    if not (pinned and group.limit_bytes):
        return False
    on_node = [x.pinned_bytes for x in placement if group.limiting_node in x.replicas]
    if pinned == max(on_node, default=0):
        pinned = sum(on_node)
    return pinned >= NEARLY_FULL * (pinned + free)


def _fullness(group: GroupMemory) -> tuple[int, int, float]:
    """Return a sort key from emptiest to fullest, with alarms last."""
    severity = _SEVERITY.get(group.state, 0)
    return severity, group.bytes if severity else 0, group.bytes / max(1, group.limit_bytes)


def _describe_alarm(group: GroupMemory, others: int, *, short: bool) -> str:
    """Describe an alarm that ``others`` share. ``short`` means that a group is nearly full."""
    count = group.recent_rejected_writes
    problem = (
        f"rejected {count:,} write{'s' * (count > 1)} for lack of memory in the last minute"
        if count
        else "is nearly full"
    )
    used, pinned, limit = (x / 2**20 for x in (group.bytes, group.pinned_bytes, group.limit_bytes))
    if not short:
        return (
            f"Group {group.id} {problem}."
            + f" {others} other group{'s' * (others > 1)} also rejected writes." * (others > 0)
            + " No group is nearly full now."
        )
    return (
        f"Group {group.id} {problem}. It uses {used:,.1f} of the {limit:,.1f} MB available to it"
        f" on {group.limiting_node or 'its nodes'}, and {pinned:,.1f} MB cannot be evicted."
        + (
            f" {others} other group{'s are' if others > 1 else ' is'} also low on memory."
            * (others > 0)
        )
        + f" {REMEDY}"
    )
