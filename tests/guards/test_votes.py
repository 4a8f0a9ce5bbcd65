"""Scenarios for votes (guarantees 3 to 5; Election Safety in Raft figure 3)."""

import contextlib

import pytest

from raftcache.raft import messages as wire
from tests.support.raft.harness import GROUP, RaftCluster
from tests.support.raft.scenario import (
    campaign,
    cluster,
    has_violation,
    lose_unsynced_data,
    partition,
    scenario,
    slow_disk,
    without_restart_check,
)


@scenario("one-vote-per-voter")
def test_duplicate_vote_does_not_elect_second_leader(guarded: bool) -> None:
    """A candidate needs votes from a majority of the *servers* (Raft section 5.2).

    Nodes a and c campaign in the same term. Node a receives b's vote twice, and c has the votes of
    d and e.
    """
    c = cluster("abcde", guarded=guarded)
    c.elect("e")
    c.held = set(c.queues)
    for pair in c.queues:
        c.drop(*pair)
    term = campaign(c, "a")
    assert campaign(c, "c") == term
    c.deliver("a", "b")
    (vote,) = c.pending("b", "a", wire.Vote)
    c.deliver("b", "a")
    c["a"].group.on_message("b", vote)
    for voter in "de":
        c.deliver("c", voter)
        c.deliver(voter, "c")
    assert c["c"].is_leader
    assert c["a"].is_leader is not guarded
    assert has_violation(c, "two leaders in term") is not guarded


def vote_and_lose_power(guarded: bool, disk_s: float, crash_delay_s: float) -> RaftCluster:
    """Have c vote for b and lose power, and then have a request c's vote in the same term.

    Args:
        disk_s: Sync latency of c's disk.
        crash_delay_s: Time between c's vote and the power failure.
    """
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    slow_disk(c, "c", disk_s)
    lose_unsynced_data(c, "c")
    c.held = set(c.queues) - {("b", "c")}
    term = campaign(c, "b")
    c.until(lambda: c["c"].raft_log.voted_for == "b")
    c.held = set(c.queues) - {("c", "b")}
    c.run_for(crash_delay_s)
    c.crash("c", power=True)
    slow_disk(c, "c", 0.001)
    c.start("c", connect=False)
    c.held = set(c.queues)
    c.until(lambda: not c["a"].is_leader)
    partition(c, "a", "c")
    c.held |= {("a", "b"), ("b", "a")}
    c.connect("a", "c")
    assert campaign(c, "a") == term
    c.run_for(0.05)
    return c


@scenario("vote-durability")
@without_restart_check
def test_vote_is_sent_only_when_durable(guarded: bool) -> None:
    """With c's slow disk and no guard, its vote for b is sent before it is durable."""
    c = vote_and_lose_power(guarded, disk_s=0.2, crash_delay_s=0.05)
    assert c["a"].is_leader, "c lost its vote for b and must be free to vote for a"
    assert has_violation(c, "two leaders in term") is not guarded


@scenario("hard-state-durability")
@without_restart_check
def test_vote_survives_restart(guarded: bool) -> None:
    """With c's fast disk, the vote for b is durable in time, provided that it is written at all."""
    c = vote_and_lose_power(guarded, disk_s=0.001, crash_delay_s=0.05)
    assert c.leaders[c["b"].term] == "b"
    assert c["a"].is_leader is not guarded
    assert has_violation(c, "two leaders in term") is not guarded


@scenario("vote-durability")
def test_request_vote_waits_for_own_vote_to_be_durable(guarded: bool) -> None:
    """Otherwise the candidate could lose its own vote and vote again in the same term."""
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    slow_disk(c, "b")
    campaign(c, "b")
    c.run_for(0.1)
    assert (c.count_sent("b", "c", wire.RequestVote) == 0) is guarded
    c.run_for(0.15)
    assert c.count_sent("b", "c", wire.RequestVote) == 1


@scenario("members-only")
def test_delayed_reply_from_removed_member_is_ignored(guarded: bool) -> None:
    """The node was a member when it replied. Without the guard, the group raises ``KeyError``."""
    c = cluster("abc", guarded=guarded)
    leader = c.elect("a")
    (proposal,) = leader.propose(b"x")
    late = wire.AppendReply(GROUP, leader.term, leader.raft_log.last_index + 1, True, False)
    with contextlib.nullcontext() if guarded else pytest.raises(KeyError):
        leader.group.on_message("z", late)
    c.run_pending()
    assert leader.is_leader and proposal.outcome is None
