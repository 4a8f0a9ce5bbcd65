"""Tests for elections: healthy leaders are not deposed, and failed leaders are replaced quickly.

See Raft section 5.2 and dissertation sections 3.10 (transfer), 4.2.3 (disruptive servers), 6.2
(CheckQuorum) and 9.6 (PreVote). ``tests/guards`` shows the failures that occur without these
mechanisms.
"""

from raftcache.raft import messages as wire
from raftcache.raft.leadership.election import CRASH_STAGGER_S, FIRST_ELECTION_WAIT_S
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import GROUP, RaftCluster, outcomes


def test_bootstrap_elects_first_replica() -> None:
    """Groups list their replicas in different orders, which spreads leaders across nodes."""
    for seed in range(10):
        c = RaftCluster("bca", seed=seed)
        elapsed = c.until(lambda c=c: c.leader is not None)  # type: ignore[misc]
        assert c.leader is not None and c.leader.name == "b"
        assert elapsed < 0.1
        assert c.leaders == {1: "b"}


def test_bootstrap_elects_leader_if_preferred_replica_is_delayed() -> None:
    c = RaftCluster("abc")
    c.isolate("a")
    # Which node campaigns first depends on when each learns that no replica has state.
    c.run_for(0.01)
    c.held.clear()
    c.until(lambda: c.leader is not None, limit_s=2.0)


def test_bootstrap_waits_for_failed_voter_for_limited_time() -> None:
    c = RaftCluster("abc")
    c.until(lambda: not any(c[name].group.recovery.active for name in "bc"))
    c.crash("a")
    c.run_for(FIRST_ELECTION_WAIT_S - 1)
    assert not c.leaders
    c.until(lambda: c.leader is not None, limit_s=3.0)


def test_pre_vote_is_rejected_while_leader_is_healthy() -> None:
    """Leader stickiness (dissertation 4.2.3) applies even to a candidate with the longest log."""
    c = RaftCluster()
    c.elect("a")
    last = c["b"].raft_log.last_index
    term = c["b"].term
    c.sent.clear()
    c["c"].group.on_message("b", wire.PreVote(GROUP, term, last + 100, term))
    c["a"].group.on_message("b", wire.PreVote(GROUP, term, last + 100, term))
    c.run_pending()
    assert not c.count_sent("c", "b", wire.PreVoteGranted)
    assert not c.count_sent("a", "b", wire.PreVoteGranted)


def test_pre_vote_requires_up_to_date_log() -> None:
    """PreVote applies the election restriction of Raft section 5.4.1."""
    c = RaftCluster()
    c.elect("a")
    c.write("a", b"x")
    c.converge()
    c.crash("a")
    last = c["c"].raft_log.last_index
    last_term = c["c"].raft_log.last_term
    term = c["c"].term
    cases = [
        (last - 1, last_term, False),
        (last + 9, last_term - 1, False),
        (last, last_term, True),
        (1, last_term + 1, True),
    ]
    for index, index_term, granted in cases:
        c.sent.clear()
        c["c"].group.on_message("b", wire.PreVote(GROUP, term, index, index_term))
        c.run_pending()
        assert bool(c.count_sent("c", "b", wire.PreVoteGranted)) is granted


def test_pre_vote_does_not_change_term_or_vote() -> None:
    c = RaftCluster()
    c.elect("a")
    c.crash("a")
    before = (c["c"].term, c["c"].raft_log.voted_for)
    last = c["c"].raft_log.last_index
    last_term = c["c"].raft_log.last_term
    c["c"].group.on_message("b", wire.PreVote(GROUP, before[0] + 7, last, last_term))
    c.run_pending()
    assert (c["c"].term, c["c"].raft_log.voted_for) == before


def test_silent_leader_is_replaced_within_two_election_timeouts() -> None:
    c = RaftCluster(options=RaftOptions(election_timeout_s=0.4))
    c.elect("a")
    c.isolate("a")
    elapsed = c.until(lambda: c["b"].is_leader or c["c"].is_leader)
    assert 0.3 < elapsed < 0.4 * 2 + 0.4


def crash_with_b_behind(c: RaftCluster) -> None:
    """Crash the leader so that b campaigns first but has a shorter log than c."""
    c.elect("a")
    c.held = {("a", "b")}
    c.write("a", b"x")
    c.held.clear()
    c.crash("a")
    assert c["b"].raft_log.last_index < c["c"].raft_log.last_index


def test_voter_campaigns_immediately_after_rejecting_shorter_log() -> None:
    """With thrifty replication, one follower is often behind when the leader crashes."""
    c = RaftCluster()
    crash_with_b_behind(c)
    assert c.until(lambda: c["c"].is_leader) < CRASH_STAGGER_S
    assert c["b"].group.election.campaigns == 0
    c.until(lambda: c["b"].state == c["c"].state == [b"x"])


def test_voter_with_live_leader_does_not_campaign_against_shorter_log() -> None:
    c = RaftCluster()
    c.elect("a")
    c.held = {("a", "b")}
    c.write("a", b"x")
    c["c"].group.on_message("b", wire.PreVote(GROUP, c["b"].term, c["b"].raft_log.last_index, 1))
    c.run_for(0.05)
    assert c["c"].group.election.campaigns == 0 and c["a"].is_leader


def test_new_leader_catches_up_lagging_follower_immediately() -> None:
    """PySyncObj alone would send the missing entries with its next heartbeat."""
    c = RaftCluster(options=RaftOptions(heartbeat_s=0.4, election_timeout_s=2.0))
    crash_with_b_behind(c)
    c.until(lambda: c["c"].is_leader)
    assert c.until(lambda: c["c"].group.leader_ready) < 0.02


def test_disconnect_between_followers_triggers_no_election() -> None:
    c = RaftCluster()
    leader = c.elect("a")
    c.disconnect("b", "c")
    c.run_for(2.0)
    assert (
        leader.is_leader and c["b"].group.election.campaigns == c["c"].group.election.campaigns == 0
    )


def test_leader_with_quorum_keeps_leadership() -> None:
    c = RaftCluster("abcde")
    leader = c.elect("a")
    c.isolate("d")
    c.isolate("e")
    c.run_for(5.0)
    assert leader.is_leader and len(c.leaders) == 1


def test_leader_is_elected_after_partition_heals() -> None:
    c = RaftCluster()
    c.elect("a")
    c.isolate("a")
    c.isolate("b")
    c.isolate("c")
    c.run_for(3.0)
    assert c.leader is None
    assert {member.term for member in c.members.values()} == {1}
    for name in "abc":
        c.reconnect(name)
    c.until(lambda: c.leader is not None, limit_s=2.0)
    c.write(c.leader.name, b"x")  # type: ignore[union-attr]


def test_split_vote_is_resolved() -> None:
    """Randomized timeouts resolve an even split in a four-node group (Raft section 5.2)."""
    c = RaftCluster("abcd")
    c.elect("a")
    c.crash("a")
    c["b"].group.election.campaign()
    c["c"].group.election.campaign()
    c.run_pending()
    c.until(lambda: c.leader is not None, limit_s=3.0)


# -- leadership transfer


def test_transfer_completes_within_milliseconds() -> None:
    """The target campaigns without waiting for a timeout (dissertation 3.10)."""
    c = RaftCluster()
    c.elect("a")
    c.write("a", b"x")
    c["a"].group.transfers.begin("c")
    elapsed = c.until(lambda: c["c"].is_leader)
    assert elapsed < 0.02
    c.until(lambda: c["c"].group.leader_ready)
    assert not c["a"].is_leader and not c["a"].group.transfers.active
    c.write("c", b"y")
    c.converge()


def test_transfer_rejects_proposals_while_in_progress() -> None:
    """New entries would leave the target's log incomplete."""
    c = RaftCluster()
    c.elect("a")
    c["a"].group.transfers.begin("c")
    assert not c["a"].group.accepts_proposals
    assert outcomes(c["a"].propose(b"x")) == [ProposalOutcome.NOT_APPLIED]
    c.until(lambda: c["c"].is_leader)


def test_transfer_applies_earlier_proposals() -> None:
    c = RaftCluster()
    c.elect("a")
    proposals = c["a"].propose(*[b"%d" % i for i in range(50)])
    c["a"].group.transfers.begin("c")
    c.until(lambda: None not in outcomes(proposals))
    assert set(outcomes(proposals)) == {ProposalOutcome.APPLIED}
    c.until(lambda: c["c"].is_leader)


def test_transfer_without_target_picks_longest_log() -> None:
    c = RaftCluster()
    c.elect("a")
    c.held = {("a", "b")}
    c["a"].propose(b"x")
    c.run_for(0.05)
    c["a"].group.transfers.begin(None)
    c.until(lambda: c["c"].is_leader)


def test_transfer_aborts_if_target_is_unresponsive() -> None:
    """The connection stays open, so only the missing replies reveal the failure."""
    c = RaftCluster()
    c.elect("a")
    c.held = {("a", "c"), ("c", "a")}
    c["a"].propose(b"x")
    c["a"].group.transfers.begin("c")
    assert not c["a"].group.accepts_proposals
    assert c.until(lambda: c["a"].group.accepts_proposals) < 0.3
    c["a"].group.transfers.begin("c")
    assert c["a"].group.accepts_proposals, "a transfer to an unresponsive target must not start"
    c["a"].group.transfers.begin(None)
    c.until(lambda: c["b"].is_leader)


def test_failed_transfer_leaves_leader_operational() -> None:
    """In PySyncObj, a failed transfer leaves a flag set that makes heartbeats ineffective."""
    c = RaftCluster(options=RaftOptions(election_timeout_s=0.4))
    leader = c.elect("a")
    c.held = {("a", "c")}
    c["a"].group.transfers.begin("c")
    c.run_for(0.05)
    c.held.clear()
    c.drop("a", "c", wire.TimeoutNow)
    elapsed = c.until(lambda: leader.group.accepts_proposals)
    assert elapsed <= 0.81
    c.write("a", b"x")
    c.run_for(3.0)
    assert leader.is_leader and len(c.leaders) == 1


def test_timeout_now_is_accepted_only_from_current_leader() -> None:
    c = RaftCluster()
    c.elect("a")
    term = c["b"].term
    for node, message in (
        ("c", wire.TimeoutNow(GROUP, term)),
        ("a", wire.TimeoutNow(GROUP, term - 1)),
        ("a", wire.TimeoutNow(GROUP, term + 1)),
    ):
        c["b"].group.on_message(node, message)
        c.run_pending()
    assert c["b"].term == term and c["b"].group.election.campaigns == 0


def test_closed_group_does_not_campaign() -> None:
    c = RaftCluster()
    c.elect("a")
    member = c["b"]
    member.group.on_down("a")
    term = member.raft_log.term
    member.group.close()
    c.sent.clear()
    c.pass_time(0.5)
    assert member.raft_log.term == term
    assert not [m for s, _, m in c.sent if s == "b"]


def test_process_suspension_does_not_extend_election_timeout() -> None:
    """Messages from the leader may be read before any timer notices the suspension.

    Regression test for simulator seed 30301.
    """
    c = RaftCluster()
    c.elect("a")
    c["b"].runtime.process.pause()
    c.held.add(("a", "b"))
    c.run_for(10.0)
    c.deliver("a", "b")
    c["b"].runtime.process.resume()
    c.isolate("a")
    c.until(lambda: c["b"].is_leader or c["c"].is_leader, limit_s=2.0)
