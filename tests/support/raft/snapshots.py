"""Delay or reject snapshot transfers in a Raft group."""

from __future__ import annotations

from raftcache.raft import messages as wire
from tests.support.raft.harness import Cluster, ListRestoring, Member


def hold_snapshot(c: Cluster, leader: Member) -> None:
    """Let a come back, up to where the first chunk is on its way to it."""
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
    raise AssertionError("no snapshot")


def refuse(member: Member, times: int, *, at_once: bool = False) -> list[bytes]:
    """Let ``member`` find the next snapshots unreadable, at their first chunk or at the end. Has an
    item for each that was."""
    refused: list[bytes] = []

    class Unreadable(ListRestoring):
        def add(self, data: bytes) -> None:
            super().add(data)
            if at_once:
                self._refuse()

        def finish(self) -> tuple[int, list[bytes]]:
            self._refuse()
            return super().finish()

        def _refuse(self) -> None:
            if len(refused) < times:
                refused.append(self.data)
                raise ValueError("not a snapshot")

    member.machine.restoring = Unreadable  # type: ignore[method-assign]
    return refused
