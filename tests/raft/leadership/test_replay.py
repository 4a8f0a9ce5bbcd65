"""Tests that a replica without a current state does not delay its group after a failover."""

import pytest

from raftcache.raft.replication.progress import MAX_UNAPPLIED_ENTRIES
from tests.support.raft.harness import RaftCluster


def stall_replay(c: RaftCluster, name: str) -> None:
    c[name].group._apply = lambda: None  # type: ignore[method-assign]


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_replaying_leader_gives_way_to_the_replica_that_has_applied_the_log(names: str) -> None:
    c = RaftCluster(names)
    c.elect("a")
    for name in names[1:-1]:
        stall_replay(c, name)
    c.write("a", b"x")
    c.run_for(0.5)
    c.crash("a")
    c.until(lambda: c["b"].is_leader)
    c.until(lambda: c[names[-1]].group.leader_ready, c.options.election_timeout_s)
    c.write(names[-1], b"y")


def test_replaying_leader_stays_if_no_replica_has_applied_the_log() -> None:
    c = RaftCluster()
    c.elect("a")
    for name in "bc":
        stall_replay(c, name)
    c.write("a", b"x")
    c.crash("a")
    c.until(lambda: c.leader is not None)
    term = c["b"].term
    c.run_for(1.0)
    assert c["b"].term == term


def test_leadership_is_not_transferred_to_a_replaying_follower() -> None:
    c = RaftCluster()
    transfers = c.elect("a").group.transfers
    stall_replay(c, "b")
    c.write("a", *[b"x"] * (MAX_UNAPPLIED_ENTRIES + 1))
    c.run_for(0.1)
    transfers.begin("b")
    assert not transfers.active
    transfers.begin(None)
    c.until(lambda: c["c"].is_leader)
    assert "b" not in c.leaders.values()


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("failed", ["a", "b"])
def test_follower_acknowledges_entries_while_it_is_repaired(failed: str, durable: bool) -> None:
    c = RaftCluster(durable=durable)
    c.elect("a")
    c.write("a", b"x")
    c.converge()
    snapshots = c["c"].group.snapshots
    snapshots._decode_next = lambda: False  # type: ignore[method-assign]
    c["c"].group.fail_stop.discard_state()
    c.until(lambda: snapshots.active)
    c.crash(failed)
    leader = c.elect()
    c.until(lambda: leader.group.snapshots.active)
    c.write(leader.name, b"y")
    del snapshots._decode_next
    c["c"].runtime.background.run(snapshots._decode_next)
    c.converge()
    c.run_for(0.2)
    assert (snapshots.received, leader.group.snapshots.sent) == (1, 1)
