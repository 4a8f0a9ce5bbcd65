"""Scenarios for log appends (guarantees 2 and 7)."""

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from tests.support.raft.harness import GROUP, command, outcomes
from tests.support.raft.replication import make_divergent
from tests.support.raft.scenario import (
    SMALL_MESSAGES,
    campaign,
    cluster,
    lost_after_crash,
    scenario,
)


@scenario("matching-prefix")
def test_delayed_append_does_not_truncate_acknowledged_entries(guarded: bool) -> None:
    """Entries are deleted only "if an existing entry conflicts with a new one" (Raft section 5.3).

    With c isolated, a commits 9 entries on b. Then b receives a duplicate of the first append, and
    a crashes before it can resend the rest.
    """
    c = cluster("abc", guarded=guarded, options=SMALL_MESSAGES)
    c.elect("a")
    c.held = {("a", "c"), ("c", "a")}
    proposals = c["a"].propose(*[b"entry-%d" % i for i in range(9)])
    appends = c.pending("a", "b", wire.Append)
    assert len([m for m in appends if m.entries]) >= 3
    c.run_for(0.01)
    assert set(outcomes(proposals)) == {ProposalOutcome.APPLIED}, "a and b form a quorum"

    # Deliver a delayed duplicate of the first append.
    c["b"].group.on_message("a", appends[0])
    assert bool(lost_after_crash(c, "a", proposals)) is not guarded, "acknowledged write lost"


@scenario("committed-entries")
def test_peer_cannot_overwrite_committed_entry(guarded: bool) -> None:
    """Leader Completeness (Raft section 5.4.3) rules this out, so it is a protocol violation."""
    c = cluster("abc", guarded=guarded)
    leader = c.elect("a")
    c.write("a", b"x", b"y")
    c.converge()
    c.run_for(0.1)
    b = c["b"]
    before = b.log
    index = b.commit - 1
    previous_term = b.raft_log.term_at(index - 1)
    assert previous_term is not None
    conflicting = wire.Append(
        GROUP,
        leader.term + 1,
        index - 1,
        previous_term,
        b.commit,
        [(command(b"z"), leader.term + 1)],
        0,
    )
    if guarded:
        with pytest.raises(wire.WireError, match="committed"):
            b.group.on_message("a", conflicting)
        # An empty append whose previous term conflicts with a committed entry is also rejected.
        other = wire.Append(GROUP, leader.term + 1, index, leader.term + 1, b.commit, [], 0)
        with pytest.raises(wire.WireError, match="committed"):
            b.group.on_message("a", other)
        assert b.log == before
    else:
        b.group.on_message("a", conflicting)
        assert b.log[:-1] == before[:-2] and b.log[-1][1] == b"z", "y must have been truncated"


@scenario("fast-backtracking")
def test_divergent_follower_converges_in_few_round_trips(guarded: bool) -> None:
    """PySyncObj backtracks one entry at a time.

    raftcache replies with the first index of the conflicting term (end of Raft section 5.3).
    """
    c = cluster("abc", guarded=guarded)
    leader = make_divergent(c, 50, [b"small-%d" % i for i in range(52)])
    c.sent.clear()
    c.until(lambda: len(c["a"].state) == 52)
    replies = [
        m for s, t, m in c.sent if (s, t) == ("a", leader) and isinstance(m, wire.AppendReply)
    ]
    round_trips = sum(not reply.success for reply in replies)
    assert (round_trips < 5) if guarded else (round_trips > 25)
    c.converge()


@scenario("term-notice")
def test_follower_with_higher_term_than_leader_is_not_stuck(guarded: bool) -> None:
    """Node c is one term ahead, for example after a failed leadership transfer.

    It must ignore a's messages, and PySyncObj does so silently. With PreVote, c can never start an
    election while the others have a leader. It therefore replies with its term, so that a steps
    down and a new election reunites the group.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.isolate("c")
    campaign(c, "c")
    c.reconnect("c")
    proposals = c["a"].propose(b"x")
    c.run_for(5.0)
    applied_on = [member.name for member in c.members.values() if b"x" in member.state]
    assert outcomes(proposals) == [ProposalOutcome.APPLIED] or guarded
    if guarded:
        leader = c.elect()
        c.write(leader.name, b"y")
        c.converge()
    else:
        assert applied_on == ["a", "b"], "c must never receive another entry"
        assert c["c"].term > c["a"].term and c["a"].is_leader
