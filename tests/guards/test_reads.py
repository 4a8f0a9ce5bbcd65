"""Scenarios for linearizable reads and leases (guarantee 9; Raft dissertation, section 6.4)."""

from __future__ import annotations

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import Member, RaftCluster, Read
from tests.support.raft.scenario import campaign, cluster, scenario, without_restart_check

LEASE = RaftOptions(lease_s=0.2, max_clock_drift=0.05)
LONG_LEASE = RaftOptions(lease_s=10.0, max_clock_drift=0.05)


def is_stale(read: Read, payload: bytes) -> bool:
    """Return whether ``read`` succeeded without seeing the earlier acknowledged ``payload``."""
    return read.confirmed is True and payload not in read.seen


def exchange_messages(c: RaftCluster, first: str, second: str) -> None:
    """Exchange all messages between two nodes without advancing time."""
    while c.pending(first, second) or c.pending(second, first):
        c.deliver(first, second)
        c.deliver(second, first)


def depose_silently(c: RaftCluster) -> Member:
    """Depose leader a without its knowledge, and return the new leader.

    Node a has applied ``old``. Nodes b and c lose their connections to a, elect a leader and commit
    ``new``.
    """
    c.elect("a")
    c.write("a", b"old")
    c.converge()
    for follower in "bc":
        c.disconnect_one_side(follower, "a")
    c.until(lambda: any(c[name].group.leader_ready for name in "bc"), limit_s=0.7)
    leader = c["b"] if c["b"].is_leader else c["c"]
    c.write(leader.name, b"new")
    assert c["a"].is_leader, "a must not know yet that it was deposed"
    return leader


@scenario("read-index")
def test_unaware_deposed_leader_serves_no_read(guarded: bool) -> None:
    """PySyncObj serves local state for up to 30 s. Only a quorum can confirm leadership."""
    c = cluster("abc", guarded=guarded)
    depose_silently(c)
    read = c["a"].read()
    c.run_for(0.05)
    assert is_stale(read, b"new") is not guarded
    if guarded:
        c.until(lambda: read.confirmed is False)


@scenario("read-rounds")
def test_read_is_not_confirmed_by_earlier_round(guarded: bool) -> None:
    """Node b's confirmation of a is delayed while b and c elect a leader and commit ``new``.

    A read that starts on a afterward must not be confirmed by that reply.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.write("a", b"old")
    c.converge()
    c.run_for(1.0)
    early = c["a"].read()
    c.deliver("a", "b")
    replies = c.pending("b", "a", wire.ReadRoundReply)
    for follower in "bc":
        c.disconnect_one_side(follower, "a")
    campaign(c, "c")
    exchange_messages(c, "b", "c")
    (new,) = c["c"].propose(b"new")
    exchange_messages(c, "b", "c")
    assert new.outcome is ProposalOutcome.APPLIED
    assert c["a"].is_leader, "a must not know yet that it was deposed"
    late = c["a"].read()
    c["a"].receive("b", replies[-1])
    c.run_pending()
    assert early.confirmed is True, "the earlier read may return the old state"
    assert is_stale(late, b"new") is not guarded


@scenario("own-term-reads")
def test_new_leader_serves_no_read_before_committing(guarded: bool) -> None:
    """A new leader's commit index may lag until it commits in its own term (dissertation 6.4).

    Node a has acknowledged x. Node b has x, does not know that it is committed, and becomes leader.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.held = {("a", "c"), ("c", "a")}
    (proposal,) = c["a"].propose(b"x")
    c.deliver("a", "b")
    c.deliver("b", "a")
    assert proposal.outcome is ProposalOutcome.APPLIED and b"x" not in c["b"].state
    c.crash("a")
    c.held = set()
    c.until(lambda: c["b"].is_leader)
    assert not c["b"].group.leader_ready
    read = c["b"].read()
    # Node c confirms b as leader, but its acknowledgment of b's log is lost.
    c.deliver("b", "c")
    c.drop("c", "b", wire.AppendReply)
    c.until(lambda: read.confirmed is not None)
    assert is_stale(read, b"x") is not guarded


@scenario("lease-drift")
def test_lease_expires_before_promise_with_slow_clock(guarded: bool) -> None:
    """The clock of a is 4.5% slow.

    When it shows that 10 s have passed, the promises of b and c have been expired for 470 ms, which
    is enough to elect a leader and commit.
    """
    c = cluster("abc", guarded=guarded, options=LONG_LEASE, rates={"a": 0.955})
    c.elect("a")
    c.write("a", b"old")
    c.converge()
    started_at = c.now
    read = c["a"].read(lease=True)
    c.until(lambda: read.confirmed is not None)
    c.run_for(started_at + 9.95 - c.now)
    for follower in "bc":
        c.disconnect_one_side(follower, "a")
    c.until(lambda: any(c[name].group.leader_ready for name in "bc"))
    leader = c["b"] if c["b"].is_leader else c["c"]
    c.write(leader.name, b"new")
    assert c["a"].is_leader and c.now - started_at < 10.0 / 0.955
    assert is_stale(c["a"].read(lease=True), b"new") is not guarded


@scenario("lease-promise")
def test_no_leader_is_elected_during_lease(guarded: bool) -> None:
    """Followers that granted the lease do not vote, even if the connection to the leader closes."""
    c = cluster("abc", guarded=guarded, options=LEASE)
    c.elect("a")
    c.write("a", b"old")
    c.converge()
    read = c["a"].read(lease=True)
    c.until(lambda: read.confirmed is not None)
    for follower in "bc":
        c.disconnect_one_side(follower, "a")
    c.until(lambda: any(c[name].group.leader_ready for name in "bc"))
    leader = c["b"] if c["b"].is_leader else c["c"]
    c.write(leader.name, b"new")
    assert is_stale(c["a"].read(lease=True), b"new") is not guarded


@scenario("lease-restart")
@without_restart_check
def test_restarted_node_honors_possible_lease(guarded: bool) -> None:
    """Promises are not persisted, so a starting node assumes that it has just made one.

    Nodes b and c restart together and try to elect a leader while a still relies on their promises.
    """
    c = cluster("abc", guarded=guarded, durable=True, options=RaftOptions(lease_s=1.5))
    c.elect("a")
    c.write("a", b"old")
    c.converge()
    read = c["a"].read(lease=True)
    c.until(lambda: read.confirmed is not None)
    c.isolate("a")
    for name in "bc":
        c.members.pop(name).runtime.process.crash(True)
    for name in "bc":
        c.start(name, connect=False)
    c.connect("b", "c")
    c.until(lambda: any(c[name].group.leader_ready for name in "bc"))
    leader = c["b"] if c["b"].is_leader else c["c"]
    c.write(leader.name, b"new")
    assert is_stale(c["a"].read(lease=True), b"new") is not guarded


@pytest.mark.parametrize(
    ("lease_s", "restarted"),
    [
        (0.35, RaftOptions(lease_s=0.05)),
        (0.2, RaftOptions(lease_s=0.02, heartbeat_s=0.01, election_timeout_s=0.04)),
    ],
)
def test_restarted_node_honors_lease_longer_than_its_own(
    lease_s: float, restarted: RaftOptions
) -> None:
    """Nodes b and c restart with a shorter ``lease_duration`` than a."""
    c = cluster("abc", guarded=True, durable=True, options=RaftOptions(lease_s=lease_s))
    c.elect("a")
    c.write("a", b"old")
    c.converge()
    read = c["a"].read(lease=True)
    c.until(lambda: read.confirmed is not None)
    c.isolate("a")
    c.options = restarted
    for name in "bc":
        c.members.pop(name).runtime.process.crash(True)
    for name in "bc":
        c.start(name, connect=False)
    c.connect("b", "c")
    c.run_for(0.3 * lease_s)
    c["b"].group.election.campaign()
    c.run_for(0.3 * lease_s)
    assert c["a"].group.reads.lease_valid()
    assert not c["b"].is_leader and not c["c"].is_leader


@scenario("lease-transfer")
def test_leader_releases_lease_before_transfer(guarded: bool) -> None:
    """Voters ignore their promises during a transfer.

    Node a sends ``TimeoutNow`` to b and then receives no further messages.
    """
    c = cluster("abc", guarded=guarded, options=RaftOptions(lease_s=1.0))
    c.elect("a")
    c.write("a", b"old")
    c.converge()
    read = c["a"].read(lease=True)
    c.until(lambda: read.confirmed is not None)
    c["a"].group.transfers.begin("b")
    c.run_pending()
    c.held = {("b", "a"), ("c", "a")}
    c.until(lambda: c["b"].group.leader_ready)
    c.write("b", b"new")
    assert c["a"].is_leader, "a must not know yet that it was deposed"
    assert is_stale(c["a"].read(lease=True), b"new") is not guarded


@scenario("follower-freshness")
def test_deposed_leader_does_not_confirm_follower_freshness(guarded: bool) -> None:
    """Node e can reach only the deposed leader a, and requests a read index from it.

    The leader must confirm its leadership before it replies, so e never considers its state fresh.
    """
    c = cluster("abcde", guarded=guarded)
    c.elect("a")
    c.write("a", b"old")
    c.converge()
    c.held = {(x, y) for x, y in c.queues if (x in "ae") != (y in "ae")}
    for follower in "bcd":
        c.disconnect_one_side(follower, "a")
    c.until(lambda: any(c[name].group.leader_ready for name in "bcd"), limit_s=0.5)
    leader = next(c[name] for name in "bcd" if c[name].is_leader)
    c.write(leader.name, b"new")
    assert c["a"].is_leader, "a must not know yet that it was deposed"
    read = c["e"].read_bounded(0.01)
    c.run_for(0.05)
    assert is_stale(read, b"new") is not guarded, "the read exceeded its 10 ms staleness bound"
