"""Throttling of writes for a slow follower whose entries are on the leader's disk.

Those entries do not fill the memory reserve, but the WAL retains only a limited amount. Without
throttling, a follower that is slower than the writes would need one snapshot after another. The
groups in which a connected follower lags therefore share a token bucket. Their writes take from
it, and the entries and snapshots that their followers receive refill it.
"""

from typing import Final, NamedTuple

from raftcache.raft.compaction.log_trimming import required_index
from raftcache.raft.group import RaftGroup
from raftcache.runtime.buggify import buggify

WRITE_SHARE: Final = 3 / 4
"""Bytes that may be written for each byte that a lagging follower receives."""
MAX_LAG: Final = 1 / 48
"""A follower lags if it lacks more of a group's log than this fraction of the node's capacity."""
BURST: Final = 1 / 8
"""Size of the token bucket, as a fraction of the node's capacity."""


class _Counters(NamedTuple):
    """A leader's progress, in bytes."""

    written: int
    replicated: int
    """The part of ``written`` that all connected followers have."""
    transferred: int
    """Acknowledged bytes of the snapshots that are being sent."""


class CatchUp:
    """The token bucket of a node.

    Below ``min_rate`` bytes per second, the lagging followers count as stalled and delay no writes.
    """

    def __init__(self, capacity: int, min_rate: float) -> None:
        self._max_lag_bytes = MAX_LAG * capacity
        self._burst_bytes = BURST * capacity
        self._min_rate = min_rate
        self._tokens = self._burst_bytes
        self._lagging: dict[int, _Counters] = {}
        self._rate = 0.0
        """Progress of the lagging followers, in bytes per second."""

    def update(self, groups: list[RaftGroup], elapsed_s: float) -> list[int]:
        """Account for the last ``elapsed_s``, and return the groups whose writes should wait."""
        if groups and buggify("writes throttled for a follower that reads from disk"):
            return [group.id for group in groups]
        previous = self._lagging
        self._lagging = {}
        written = received = 0
        for group in groups:
            current = _counters(group)
            if group.is_leader and current.written - current.replicated > self._max_lag_bytes:
                self._lagging[group.id] = current
                before = previous.get(group.id, current)
                written += current.written - before.written
                received += max(0, current.replicated - before.replicated)
                received += max(0, current.transferred - before.transferred)
        if not self._lagging:
            self._tokens = self._burst_bytes
            self._rate = 0.0
            return []
        self._rate = self._rate * max(0.0, 1 - elapsed_s) + received
        tokens = self._tokens + WRITE_SHARE * received - written
        self._tokens = min(max(tokens, -self._burst_bytes), self._burst_bytes)
        if self._tokens >= 0 or self._rate < self._min_rate:
            return []
        return [*self._lagging]


def _counters(group: RaftGroup) -> _Counters:
    log = group.log
    transferred = sum([group.snapshots.sent_bytes(node) or 0 for node in group.followers])
    written = log.bytes_through(log.last_index)
    return _Counters(written, log.bytes_through(required_index(group)), transferred)
