"""A Raft group in which every proposal is the proposer's reading of the group clock.

The committed log thus shows state machine time, and the test records the real time of each entry.
"""

from typing import Any

from tests.support.raft.harness import ListMachine, Member, RaftCluster

DRIFT = 0.05
TICK_MS = 1
"""Resolution of clock readings."""


def timestamp_of(payload: bytes) -> int:
    """Return the timestamp of a payload of the form ``SEQUENCE@TIMESTAMP``."""
    return int(payload.split(b"@")[1])


class TimestampMachine(ListMachine):
    """A state machine whose time is the highest timestamp applied."""

    def time_ms(self) -> int:
        return max(map(timestamp_of, self.state), default=0)

    def apply(self, index: int, payload: memoryview, decoded: Any) -> tuple[int, Any]:
        result = super().apply(index, payload, decoded)
        self.clock.advance_to(self.time_ms())
        return result

    def install(self, restored: tuple[int, list[bytes]]) -> None:
        super().install(restored)
        self.clock.reset(self.time_ms())


class ClockMonitor:
    """Proposer of timestamps that compares them with the real elapsed time."""

    def __init__(self, cluster: RaftCluster) -> None:
        self.cluster = cluster
        self.proposed_at: dict[bytes, float] = {}

    def propose_timestamp(self, member: Member) -> None:
        payload = b"%d@%d" % (len(self.proposed_at), member.clock.now_ms())
        self.proposed_at[payload] = self.cluster.now
        member.propose(payload)

    def all_applied_on(self, member: Member) -> bool:
        """Return whether ``member`` has applied all timestamps."""
        return len(member.state) == len(self.proposed_at)

    def max_jump_ms(self) -> float:
        """Return the most by which state machine time ever outran real time, allowing for drift."""
        member = self.cluster.leader
        assert member is not None
        worst = 0.0
        time_ms = 0
        lowest = float("inf")
        for payload in member.state:
            time_ms = max(time_ms, timestamp_of(payload))
            ahead = time_ms - self.proposed_at[payload] * 1000 * (1 + DRIFT)
            worst = max(worst, ahead - lowest)
            lowest = min(lowest, ahead)
        return worst


def timestamp_cluster(**options: Any) -> tuple[RaftCluster, ClockMonitor]:
    cluster = RaftCluster(machine_type=TimestampMachine, **options)
    return cluster, ClockMonitor(cluster)
