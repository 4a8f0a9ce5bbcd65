"""Tests for full and failing disks: writes are rejected immediately or move to another leader.

A rejected proposal is in no log. An accepted proposal is never lost or reported as not applied.
"""

from collections.abc import Iterator

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.replication import replication as transport
from raftcache.storage import segments
from tests.support.raft.harness import Member, Proposal, RaftCluster, outcomes


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 4096)
    yield


def fill(c: RaftCluster, name: str) -> list[Proposal]:
    """Propose until the disk of ``name`` is full, and return the accepted proposals."""
    accepted: list[Proposal] = []
    c.disks[name].free_bytes = 0
    while c[name].raft_log.disk_writable:
        leader = c.leader
        assert leader is not None
        accepted += [p for p in leader.propose(b"x" * 300) if p.outcome is not ProposalOutcome.FULL]
        c.run_for(0.02)
    return accepted


def propose(c: RaftCluster, member: Member, payload: bytes) -> Proposal:
    (proposal,) = member.propose(payload)
    c.until(lambda: proposal.outcome is not None)
    return proposal


def test_leader_with_full_disk_transfers_leadership() -> None:
    c = RaftCluster(durable=True)
    leader = c.elect("a")
    accepted = fill(c, "a")
    assert c.until(lambda: c.leader is not None and c.leader.name != "a") < 1.0
    successor = c.elect()
    assert propose(c, successor, b"continued").outcome is ProposalOutcome.APPLIED
    c.run_for(1.0)
    assert c.leader is successor, "leadership must not return to the full node"
    c.until(lambda: None not in outcomes(accepted))
    assert ProposalOutcome.FULL not in outcomes(accepted)
    c.disks["a"].free_bytes = None
    c.converge()
    c.run_for(1.0)
    assert leader.raft_log.disk_writable
    assert leader.raft_log.durable_index == leader.raft_log.last_index


def test_quorum_of_full_disks_rejects_writes_and_serves_reads() -> None:
    c = RaftCluster(durable=True)
    leader = c.elect("a")
    for name in "bc":
        c.disks[name].free_bytes = 0
    accepted: list[Proposal] = []
    while not leader.group.followers.disks_full:
        accepted += leader.propose(b"x" * 300)
        c.run_for(0.02)
    assert leader.raft_log.disk_writable and not leader.group.accepts_proposals
    last_index = leader.raft_log.last_index
    (rejected,) = leader.propose(b"rejected")
    c.run_pending()
    assert rejected.outcome is ProposalOutcome.FULL
    assert leader.raft_log.last_index == last_index
    c.until(lambda: None not in outcomes(accepted))
    assert set(outcomes(accepted)) == {ProposalOutcome.APPLIED}
    read = leader.read()
    c.until(lambda: read.confirmed is not None)
    assert read.confirmed and c.leader is leader

    c.disks["b"].free_bytes = None
    assert c.until(lambda: leader.group.accepts_proposals) < 1.0
    assert propose(c, leader, b"continued").outcome is ProposalOutcome.APPLIED
    c.disks["c"].free_bytes = None
    c.converge()
    assert b"rejected" not in leader.state


def test_group_with_all_disks_full_elects_leader_and_serves_reads() -> None:
    c = RaftCluster(durable=True)
    leader = c.elect()
    for name in "abc":
        c.disks[name].free_bytes = 0
    while any(member.raft_log.disk_writable for member in c.members.values()):
        leader.propose(b"x" * 300)
        c.run_for(0.02)
    state = list(leader.state)
    for _ in range(3):
        leader = c.elect()
        c.crash(leader.name)
        c.until(lambda: c.leader is not None and c.leader.group.leader_ready)
        c.start(leader.name)
        c.run_for(0.5)
    leader = c.elect()
    read = leader.read()
    c.until(lambda: read.confirmed is not None)
    assert read.confirmed and read.seen[: len(state)] == state
    (rejected,) = leader.propose(b"rejected")
    assert rejected.outcome is ProposalOutcome.FULL


def test_leader_with_failing_disk_transfers_leadership() -> None:
    """The leader knows that followers are ahead of its own disk, and they commit its entries."""
    c = RaftCluster(durable=True)
    c.elect("a")
    c.disks["a"].errors["pwrite"] = 1_000_000
    proposals = c["a"].propose(b"accepted")
    assert c.until(lambda: c.leader is not None and c.leader.name != "a") < 0.5
    successor = c.elect()
    assert successor.state == [b"accepted"]
    assert propose(c, successor, b"continued").outcome is ProposalOutcome.APPLIED
    c.until(lambda: None not in outcomes(proposals))
    assert outcomes(proposals) == [ProposalOutcome.APPLIED]
    c.disks["a"].errors["pwrite"] = 0
    c.converge()


def test_follower_with_failing_disk_bounds_backlog_and_catches_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transport, "MAX_BACKLOG_BYTES", 3000)
    c = RaftCluster(durable=True)
    leader = c.elect("a")
    c.disks["b"].errors["pwrite"] = 1_000_000
    for i in range(50):
        c.write("a", b"%d" % i * 100)
    assert 3000 < c["b"].raft_log.backlog < 4000
    appends = c.count_sent("a", "b", wire.Append)
    c.run_for(1.0)
    assert c.count_sent("a", "b", wire.Append) - appends < 100, "entries must not be resent"
    assert c.leader is leader, "the leader must not change"
    c.disks["b"].errors["pwrite"] = 0
    c.converge(2.0)
    c.until(lambda: c["b"].raft_log.backlog == 0, 1.0)
    assert c["b"].group.snapshots.received == 0
