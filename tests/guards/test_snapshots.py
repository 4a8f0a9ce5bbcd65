"""Scenarios for snapshot transfers (guarantees 1 and 2)."""

from typing import Any

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.compaction.log_trimming import abandon_followers
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import TINY_LOG, Proposal, RaftCluster, outcomes
from tests.support.raft.scenario import (
    cluster,
    has_violation,
    lost_after_crash,
    lost_writes,
    scenario,
    wait_for_new_leader,
)
from tests.support.raft.snapshots import hold_snapshot, reject_snapshots


def make_far_behind(c: RaftCluster, tail: int) -> tuple[str, list[Proposal]]:
    """Leave the former leader a far behind, with ``tail`` unreplicated entries.

    The other nodes commit 100 entries and trim their logs.

    Returns:
        The name of the new leader, and a's pending proposals.
    """
    c.elect("a")
    c.isolate("a")
    proposals = c["a"].propose(*[b"lost-%d" % i for i in range(tail)])
    leader = c[wait_for_new_leader(c, c["a"].term)]
    for i in range(100):
        c.write(leader.name, b"entry-%d" % i)
    c.until(lambda: leader.raft_log.first_index > 10)
    return leader.name, proposals


@scenario("snapshot-commit")
def test_snapshot_chunk_commits_nothing(guarded: bool) -> None:
    """In PySyncObj, the first snapshot chunk makes a deposed leader commit its divergent tail.

    It applies those entries and acknowledges them to clients. This is PySyncObj's most severe
    defect, and it requires no crash or message loss.
    """
    c = cluster("abc", guarded=guarded, options=TINY_LOG)
    leader, proposals = make_far_behind(c, tail=2)
    hold_snapshot(c, c[leader])
    commit = c["a"].commit
    chunk = c.pending(leader, "a", wire.SnapshotChunk)[0]
    assert not chunk.last
    c["a"].group.on_message(leader, chunk)
    c.run_pending()
    assert (c["a"].commit == commit) is guarded
    assert (ProposalOutcome.APPLIED in outcomes(proposals)) is not guarded
    assert bool(lost_writes(proposals, c[leader].state)) is not guarded, "acknowledged write lost"
    assert has_violation(c, "two commands at index") is not guarded


@scenario("snapshot-failure")
def test_failed_snapshot_install_is_not_acknowledged(guarded: bool) -> None:
    """After a failed installation, PySyncObj acknowledges the follower's own last index.

    Node a has a long divergent tail. With the other follower isolated, the leader counts that
    acknowledgment toward a quorum for its new entries.
    """
    c = cluster("abc", guarded=guarded, options=TINY_LOG)
    leader, _ = make_far_behind(c, tail=110)
    other = "c" if leader == "b" else "b"
    rejected = reject_snapshots(c["a"], times=100)
    c.until(lambda: c[other].state == c[leader].state)
    c.isolate(other)
    proposals = c[leader].propose(*[b"new-%d" % i for i in range(20)])
    last = c["a"].raft_log.last_index
    assert c[leader].commit < last < c[leader].raft_log.last_index
    for x in (leader, "a"):
        for y in (leader, "a"):
            c.held.discard((x, y))
    c.connect("a", leader)
    c.until(lambda: bool(rejected))
    c.run_for(0.05)
    assert (ProposalOutcome.APPLIED in outcomes(proposals)) is not guarded

    term = c[leader].term
    c.crash(leader)
    c.reconnect(other)
    c.held.clear()
    c.run_for(0.02)  # for the snapshot in flight to fail too
    rejected += [b""] * 100  # later snapshots are accepted
    survivor = c[wait_for_new_leader(c, term)]
    c.write(survivor.name, b"z")
    assert bool(lost_writes(proposals, survivor.state)) is not guarded, "acknowledged write lost"


@scenario("snapshot-regress")
def test_old_snapshot_never_overwrites_newer_state(guarded: bool) -> None:
    """A duplicate snapshot arrives after the follower has acknowledged later entries.

    The leader then crashes, and the third node lacks those entries.
    """
    c = cluster("abc", guarded=guarded, options=TINY_LOG)
    leader, _ = make_far_behind(c, tail=2)
    other = "c" if leader == "b" else "b"
    c.sent.clear()
    c.reconnect("a")
    c.converge()
    chunks = [m for s, t, m in c.sent if t == "a" and isinstance(m, wire.SnapshotChunk)]
    c.isolate(other)
    proposals = c.write(leader, b"later")
    c.run_for(0.1)
    before = list(c["a"].state)
    assert before[-1] == b"later"
    for chunk in chunks:
        c["a"].group.on_message(leader, chunk)
        c.run_pending()
    c.pass_time(0.01)
    assert (c["a"].state == before) is guarded
    assert has_violation(c, "state regressed") is not guarded

    term = c[leader].term
    c.crash(leader)
    c.reconnect(other)
    survivor = c[wait_for_new_leader(c, term)]
    c.write(survivor.name, b"z")
    assert bool(lost_writes(proposals, survivor.state)) is not guarded, "acknowledged write lost"


def test_majority_never_discards_its_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Node b discards its state for a snapshot, and then acknowledges entries of the next leader.

    Node a lacks those entries and is offered a snapshot too. If a also discarded its state, the
    crash of the leader alone would lose all data.
    """
    c = RaftCluster()
    post = RaftCluster.post

    def post_only_first_chunks(self: RaftCluster, source: str, target: str, message: Any) -> bool:
        stalled = isinstance(message, wire.SnapshotChunk) and message.offset > 0
        return stalled or post(self, source, target, message)

    def offer_snapshot_without_memory(leader: str, follower: str) -> None:
        abandon_followers(c[leader].group, 0)
        c.reconnect(follower)
        c.until(lambda: c[follower].group.snapshots.active)
        c[follower].group.snapshots.discard_old_state()

    monkeypatch.setattr(RaftCluster, "post", post_only_first_chunks)
    c.elect("a")
    proposals = c.write("a", b"old" * 100)
    c.converge()
    c.isolate("b")
    proposals += c.write("a", b"1", b"2", b"3")
    offer_snapshot_without_memory("a", "b")
    assert c["b"].group.fail_stop.discarded
    c.isolate("a")
    assert wait_for_new_leader(c, c["a"].term) == "c"
    proposals += c.write("c", b"4", b"5", b"6")
    assert c["b"].group.fail_stop.discarded
    offer_snapshot_without_memory("c", "a")
    monkeypatch.undo()
    assert lost_after_crash(c, "c", proposals) == []


@pytest.mark.parametrize("event", ["nothing", "new term", "voter lost"])
def test_permission_to_discard_state_expires(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot from an earlier term is never installed, and a crashed voter has no state."""
    c = RaftCluster(options=RaftOptions(snapshot_window_bytes=64))
    post = RaftCluster.post
    held = list[wire.SnapshotChunk]()

    def hold_chunks(self: RaftCluster, source: str, target: str, message: Any) -> bool:
        if not isinstance(message, wire.SnapshotChunk):
            return post(self, source, target, message)
        if message.data:
            held.append(message)
        return True

    monkeypatch.setattr(RaftCluster, "post", hold_chunks)
    c.elect("a")
    c.write("a", b"old" * 100)
    c.converge()
    c.isolate("b")
    c.write("a", b"1", b"2", b"3")
    abandon_followers(c["a"].group, 0)
    c.reconnect("b")
    c.until(lambda: bool(held))
    follower = c["b"].group
    if event == "voter lost":
        c.crash("c")
    for _ in range(2):
        follower.snapshots.on_chunk("a", held.pop())
        c.until(lambda: bool(held))
    if event == "new term":
        follower.replication.follow("c", follower.log.term + 1)
    assert follower.snapshots.active and not follower.snapshots.installing
    follower.snapshots.discard_old_state()
    assert follower.fail_stop.discarded is (event == "nothing")
