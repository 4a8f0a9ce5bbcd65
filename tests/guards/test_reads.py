"""Scenarios for linearizable reads and leases (guarantee 9; Raft dissertation, section 6.4)."""

from typing import Any

from raftcache.config.tuning import MAX_LEASE_S
from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import Member, RaftCluster, Read
from tests.support.raft.scenario import (
    campaign,
    cluster,
    has_stale_lease,
    scenario,
    without_restart_check,
)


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


def isolated_holder(guarded: bool, **options: Any) -> RaftCluster:
    """Isolate b, whose read lease is known only to the leader a."""
    c = cluster("abc", guarded=guarded, lease_s={"b": MAX_LEASE_S}, **options)
    c.elect("a")
    c.run_for(MAX_LEASE_S)
    c.take_leases("b")
    c.isolate("b")
    return c


@scenario("lease-commit")
def test_write_waits_for_holder(guarded: bool) -> None:
    assert has_stale_lease(isolated_holder(guarded), "b", "a") is not guarded


@scenario("lease-drift")
def test_lease_expires_before_promise_with_slow_clock(guarded: bool) -> None:
    """The clock of a runs 20% faster than that of b."""
    c = isolated_holder(guarded, options=RaftOptions(max_clock_drift=0.2), rates={"a": 1.2})
    assert has_stale_lease(c, "b", "a") is not guarded


@scenario("lease-promise")
def test_new_leader_waits_for_holder(guarded: bool) -> None:
    """Node c learns of the lease from the vote of a."""
    c = isolated_holder(guarded)
    c.elect("c")
    assert has_stale_lease(c, "b", "c") is not guarded


@scenario("lease-restart")
@without_restart_check
def test_restarted_node_assumes_longest_lease(guarded: bool) -> None:
    """Node a restarts with a shorter lease duration than that of b."""
    c = isolated_holder(guarded, durable=True, options=RaftOptions(lease_s=0.01))
    c.crash("a")
    c.start("a", connect=False)
    c.connect("a", "c")
    campaign(c, "c")
    c.until(lambda: c["c"].is_leader)
    assert has_stale_lease(c, "b", "c") is not guarded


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
