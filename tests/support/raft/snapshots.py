"""Delay or reject snapshot transfers in a Raft group."""

from raftcache.raft import messages as wire
from tests.support.raft.harness import ListSnapshotReader, Member, RaftCluster


def hold_snapshot(c: RaftCluster, leader: Member) -> None:
    """Reconnect node a and run until the first snapshot chunk for it is in flight."""
    c.reconnect("a")
    c.held = set()
    for _ in range(500):
        if c.pending(leader.name, "a", wire.SnapshotChunk):
            return
        for pair in c.queues:
            if c.queues[pair]:
                c.deliver(*pair, 1)
            if c.pending(leader.name, "a", wire.SnapshotChunk):
                return
        c.pass_time(0.001)
    raise AssertionError("no snapshot transfer started")


def reject_snapshots(member: Member, times: int, *, on_first_chunk: bool = False) -> list[bytes]:
    """Make ``member`` fail to decode the next ``times`` snapshots.

    Args:
        on_first_chunk: Fail on the first chunk instead of at the end.

    Returns:
        A list that receives one item per rejected snapshot.
    """
    rejected: list[bytes] = []

    class FailingReader(ListSnapshotReader):
        def add(self, data: bytes) -> None:
            super().add(data)
            if on_first_chunk:
                self._maybe_fail()

        def finish(self) -> tuple[int, list[bytes]]:
            self._maybe_fail()
            return super().finish()

        def _maybe_fail(self) -> None:
            if len(rejected) < times:
                rejected.append(self.data)
                raise ValueError("not a snapshot")

    member.machine.snapshot_reader = FailingReader  # type: ignore[method-assign]
    return rejected
