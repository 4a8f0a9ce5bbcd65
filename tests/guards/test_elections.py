"""Scenarios for disruptive servers and for partitioned or crashed leaders (guarantees 7 and 8).

See Raft dissertation, sections 4.2.3 (disruptive servers), 6.2 (CheckQuorum) and 9.6 (PreVote).
"""

import pytest

from raftcache.raft.log.proposals import ProposalOutcome
from tests.support.raft.harness import RaftCluster, outcomes
from tests.support.raft.scenario import cluster, scenario


@scenario("pre-vote")
def test_rejoining_node_does_not_depose_leader(guarded: bool) -> None:
    """A partitioned node gets no pre-votes, and nodes with a live leader deny them afterward.

    Without PreVote, the node increments its term while partitioned and then deposes the leader.
    """
    c = cluster("abc", guarded=guarded)
    leader = c.elect("a")
    term = leader.term
    c.isolate("c")
    c.run_for(3.0)
    assert (c["c"].term == term) is guarded, "an isolated node must not increment its term"
    c.write("a", b"x")
    c.reconnect("c")
    c.run_for(1.0)
    terms = {member.term for member in c.members.values()}
    assert (leader.is_leader and terms == {term}) is guarded
    if guarded:
        assert c["c"].state == [b"x"] and c["c"].group.election.campaigns == 0
    else:
        assert c["a"].term > term, "the healthy leader must have been deposed"


PARTITION_KINDS = ("stalled", "reset", "out", "in")


def partition_node(c: RaftCluster, name: str, kind: str) -> None:
    """Partition ``name`` silently, with connection resets, or in one direction only."""
    if kind == "reset":
        for other in c.members:
            if other != name:
                c.disconnect(name, other)
    else:
        outward = kind != "in"
        inward = kind != "out"
        c.held |= {(x, y) for x, y in c.queues if (outward and x == name) or (inward and y == name)}


@pytest.mark.slow
@pytest.mark.parametrize("names", ["abc", "abcde"])
@pytest.mark.parametrize("kind", PARTITION_KINDS)
@pytest.mark.parametrize("lossy", [False, True], ids=["late", "lost"])
def test_rejoining_follower_triggers_no_election(names: str, kind: str, lossy: bool) -> None:
    """Guarantee 7 for every kind of partition: the leader and all terms stay unchanged.

    In-flight messages are either delivered late or lost with their connections.
    """
    c = RaftCluster(names)
    leader = c.elect("a")
    term = leader.term
    victim = names[-1]
    for round_ in range(3):
        partition_node(c, victim, kind)
        c.run_for(1.5)
        c.write("a", b"%d" % round_)
        if lossy and kind != "reset":
            c.reconnect(victim)
        c.heal()
        c.run_for(0.7)
        assert leader.is_leader
        assert {member.term for member in c.members.values()} == {term}
    assert max(c.leaders) == term, "no election may occur in a later term"
    c.converge()
    assert c[victim].state == [b"0", b"1", b"2"]


@scenario("stickiness")
def test_node_disconnected_only_from_leader_does_not_depose_it(guarded: bool) -> None:
    """Leader stickiness (dissertation 4.2.3): b still reaches a and denies c's pre-vote."""
    c = cluster("abc", guarded=guarded)
    leader = c.elect("a")
    term = leader.term
    c.disconnect("a", "c")
    c.run_for(2.0)
    assert (leader.is_leader and leader.term == term) is guarded
    assert (max(member.term for member in c.members.values()) == term) is guarded


@scenario("check-quorum")
def test_leader_without_quorum_steps_down(guarded: bool) -> None:
    """CheckQuorum (dissertation 6.2) applies within two election timeouts, in the same term.

    Until then, the leader accepts proposals that cannot complete.
    """
    c = cluster("abc", guarded=guarded)
    leader = c.elect("a")
    c.isolate("a")
    c.run_for(1.0)
    assert leader.is_leader is not guarded
    proposals = leader.propose(b"x")
    assert (outcomes(proposals) == [ProposalOutcome.NOT_APPLIED]) is guarded, (
        "the proposal must be rejected or hang"
    )


@scenario("fast-failover")
def test_crashed_leader_is_replaced_within_tens_of_milliseconds(guarded: bool) -> None:
    """Guarantee 8: the closed connections trigger an immediate election."""
    for seed in range(5):
        c = cluster("abcde", guarded=guarded, seed=seed)
        c.elect("a")
        c.crash("a")
        elapsed = c.until(lambda c=c: c.leader is not None)  # type: ignore[misc]
        assert (elapsed < 0.08) is guarded, f"seed {seed}"
        c.until(lambda c=c: c.leader.group.leader_ready)  # type: ignore[misc,union-attr]
        assert len(c.leaders) == 2, "one election must be sufficient"
