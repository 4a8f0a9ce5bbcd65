"""Scenarios for restarts without a disk or with a wiped disk (guarantee 6).

See "Viewstamped Replication Revisited", section 4.3, the crash vector of Michael et al. (DISC
2017), and ``raftcache.raft.repair.recovery``. Clusters are in-memory unless stated otherwise.
"""

from unittest.mock import patch

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import GROUP, TINY_LOG, Proposal, RaftCluster, outcomes
from tests.support.raft.scenario import (
    campaign,
    cluster,
    has_violation,
    lose_unsynced_data,
    lost_writes,
    partition,
    scenario,
    slow_disk,
    wait_for_new_leader,
    without_restart_check,
)

# -- guards


@scenario("diskless-recovery")
def test_node_without_state_does_not_help_lose_writes(guarded: bool) -> None:
    """Nodes a and b acknowledge x while c is isolated. Then b restarts empty and a is unreachable.

    Without recovery, b and c would form a quorum that lacks x.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.isolate("c")
    proposals = c.write("a", b"x")
    term = c["a"].term
    c.crash("b")
    c.start("b")
    partition(c, "b", "c")
    c.run_for(3.0)
    assert any(c[name].is_leader for name in "bc") is not guarded
    if guarded:
        assert c["b"].group.recovery.active, "b must wait for a"
        c.heal()
        c.write(c.elect().name, b"y")
        c.converge()
        assert not lost_writes(proposals, c["b"].state) and not c["b"].group.recovery.active
    else:
        survivor = c[wait_for_new_leader(c, term)]
        c.write(survivor.name, b"y")
        assert lost_writes(proposals, survivor.state) == [b"x"], "acknowledged write lost"


def test_cluster_continues_after_all_followers_lose_state_in_turn() -> None:
    """No writes occur in between, so each follower only reacknowledges its previous index.

    The leader must continue from there. Regression test for a simulator run in which PySyncObj
    requested snapshots for both followers forever.
    """
    c = cluster("abc", guarded=True, options=TINY_LOG)
    c.elect("a")
    for i in range(30):
        c.write("a", b"entry-%d" % i)
    c.converge()
    assert c["a"].raft_log.first_index > 2
    for name in "bc":
        c.crash(name)
        c.start(name)
        c.until(lambda name=name: not c[name].group.recovery.active)
        c.run_for(0.3)
    c.write("a", b"last")
    c.converge()
    assert c["b"].state == c["a"].state


@scenario("diskless-recovery")
def test_node_without_state_does_not_vote_twice_in_term(guarded: bool) -> None:
    """Node b wins with c's vote, and c restarts empty. Then a requests c's vote in the same
    term.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.held = set(c.queues) - {("b", "c"), ("c", "b")}
    term = campaign(c, "b")
    c.deliver("b", "c")
    c.deliver("c", "b")
    assert c["b"].is_leader and c["b"].term == term
    c.held = set(c.queues)
    c.crash("c")
    c.until(lambda: not c["a"].is_leader)
    c.start("c", connect=False)
    c.connect("a", "c")
    c.held -= {("a", "c"), ("c", "a")}
    c.run_for(0.7)
    if c["a"].term < term:
        campaign(c, "a")
    c.run_for(0.05)
    assert c["a"].term == term
    assert has_violation(c, "two leaders in term") is not guarded


@scenario("recovery-isolation")
def test_node_without_state_ignores_deposed_leader(
    guarded: bool,
) -> None:
    """Nodes b and c have deposed a without its knowledge and committed y.

    Node c restarts empty and initially reaches only a. It must not acknowledge a's entry at the
    same index.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.write("a", b"x")
    c.converge()
    for follower in "bc":
        c.disconnect_one_side(follower, "a")
    c.until(lambda: c["b"].group.leader_ready or c["c"].group.leader_ready)
    if c["c"].is_leader:
        c["c"].group.transfers.begin("b")
        c.until(lambda: c["b"].group.leader_ready)
    committed = c.write("b", b"y")
    assert c["a"].is_leader, "a must not know yet that it was deposed"
    stale = c["a"].propose(*[b"z-%d" % i for i in range(4)])
    c.crash("c")
    c.start("c", connect=False)
    c.connect("a", "c")
    c.run_for(0.2)
    assert (ProposalOutcome.APPLIED in outcomes(stale)) is not guarded
    assert has_violation(c, "two commands at index") is not guarded
    if guarded:
        c.connect("b", "c")
        c.connect("a", "b")
        c.run_for(1.0)
        c.write(c.elect().name, b"last")
        c.converge()
        assert not lost_writes([*committed, *stale], c["c"].state)


@scenario("crash-vector")
def test_vote_from_dead_incarnation_does_not_count(guarded: bool) -> None:
    """Recovery alone is not sufficient without the crash vector.

    Candidate a has c's vote. Then c restarts and recovers from b, d and e, which do not know a's
    term. In that term, c votes for e, which wins. Node b then votes for a, which would win with the
    votes of a, b and c's dead incarnation. However, b's vote reveals that c has restarted.
    """
    c = cluster("abcde", guarded=guarded)
    c.elect("b")
    c.isolate("a")
    for pair in c.queues:
        if "a" in pair:
            c.drop(*pair)
    term = campaign(c, "a")
    c.deliver("a", "c", 1)
    assert c["c"].raft_log.voted_for == "a"
    c.deliver("c", "a")
    assert not c["a"].is_leader, "a has only 2 of 5 votes"

    # Leader b is not deposed, because c restarts before it can report the new term.
    c.crash("c")
    c.start("c", connect=False)
    for other in "bde":
        c.connect(other, "c")
    c.until(lambda: not c["c"].group.recovery.active)
    assert c["c"].term < term
    c.connect("a", "c")

    # Node e campaigns in the same term with an up-to-date log.
    c.held = set(c.queues)
    c.pass_time(0.41)  # wait out any lease that c promised before the crash
    for pair in c.queues:
        c.drop(*pair)
    assert campaign(c, "e") == term
    for voter in "cd":
        c.deliver("e", voter)
        c.deliver(voter, "e")
    assert c["e"].is_leader

    # The request from a finally reaches b.
    last = c["a"].raft_log.last_index
    last_term = c["a"].raft_log.last_term
    c["b"].group.on_message("a", wire.RequestVote(GROUP, term, last, last_term, False))
    c.run_pending()
    assert c.pending("b", "a", wire.Vote)
    c.deliver("b", "a")
    assert c["a"].is_leader is not guarded
    assert has_violation(c, "two leaders in term") is not guarded


@scenario("recovered-vote")
@without_restart_check
def test_recovered_node_does_not_vote_in_recovered_term(guarded: bool) -> None:
    """A durable node recovers after a disk replacement and then restarts normally.

    Its first incarnation has voted for b in this term. The candidate claims a log as long as b's,
    which a correct candidate in this term cannot have, so this guard is defense in depth.
    """
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    c["a"].group.transfers.begin("b")
    c.until(lambda: c["b"].group.leader_ready)
    c.run_for(0.1)
    term = c["b"].term
    votes = [m for s, t, m in c.sent if (s, t) == ("c", "b") and isinstance(m, wire.Vote)]
    assert any(vote.term == term for vote in votes)
    c.crash("c", power=True)
    c.disks["c"].wipe()
    c.start("c")
    assert c["c"].group.recovery.active
    c.until(lambda: not c["c"].group.recovery.active)
    c.crash("c", power=True)
    c.start("c")
    assert not c["c"].group.recovery.active, "this restart must not need recovery"
    c.pass_time(0.41)  # wait out any lease promise
    assert c["c"].term == term
    c.sent.clear()
    last = c["c"].raft_log.last_index
    c["c"].group.on_message("a", wire.RequestVote(GROUP, term, last + 1, term, False))
    c.pass_time(0.05)
    assert (c.count_sent("c", "a", wire.Vote) == 0) is guarded, "c voted twice in one term"


@scenario("recovery-marker")
def test_interrupted_recovery_is_restarted(guarded: bool) -> None:
    """A durable node crashes while recovering from a disk replacement.

    Node b once acknowledged entries that it has not recovered yet. It must not form a quorum with
    c, which never had them.
    """
    options = RaftOptions(max_append_bytes=30)
    c = cluster("abc", guarded=guarded, durable=True, options=options)
    c.elect("a")
    c.isolate("c")
    proposals = c.write("a", *[b"entry-%d" % i for i in range(10)])
    c.crash("b", power=True)
    c.disks["b"].wipe()
    c.start("b")
    # Node c replies to b's recovery requests, but still receives nothing from a.
    c.held = {("a", "c")}
    c.until(lambda: c["b"].term == c["a"].term)
    c.until(lambda: c["b"].raft_log.durable_index >= 1)
    term = c["a"].term
    c.isolate("a")
    c.pass_time(0.05)
    assert c["b"].group.recovery.active and c["b"].raft_log.last_index < c["a"].raft_log.last_index
    c.crash("b", power=True)
    c.start("b")
    c.isolate("a")
    c.run_for(3.0)
    if guarded:
        assert not c["b"].is_leader and not c["c"].is_leader and c["b"].group.recovery.active
        c.heal()
        c.write(c.elect().name, b"y")
        c.converge()
        assert not lost_writes(proposals, c["c"].state)
    else:
        survivor = c[wait_for_new_leader(c, term)]
        c.write(survivor.name, b"y")
        assert lost_writes(proposals, survivor.state), "acknowledged write lost"


@scenario("acked-log-check")
@without_restart_check
def test_node_restored_from_backup_does_not_help_lose_writes(guarded: bool) -> None:
    """Node b acknowledges x while c is isolated, and is then restored from an earlier live backup.

    Leader a reports b's last acknowledged entry, so b detects the loss and does not form a quorum
    with c.
    """
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    copy = c.disks["b"].contents()
    c.isolate("c")
    proposals = c.write("a", b"x")
    term = c["a"].term
    c.crash("b", power=True)
    c.disks["b"].restore(copy)
    c.start("b", connect=False)
    c.connect("a", "b")
    c.deliver("a", "b", 1)
    c.crash("a")
    c.held.clear()
    c.connect("b", "c")
    c.run_for(3.0)
    assert any(c[name].is_leader for name in "bc") is not guarded
    if guarded:
        assert c["b"].group.recovery.active
        c.crash("b", power=True)
        c.start("b")
        assert c["b"].group.recovery.active, "the loss must be remembered across a restart"
        c.start("a")
        c.until(lambda: not c["b"].group.recovery.active)
        c.write(c.elect().name, b"y")
        c.converge()
        assert not lost_writes(proposals, c["b"].state)
    else:
        survivor = c[wait_for_new_leader(c, term)]
        c.write(survivor.name, b"y")
        assert lost_writes(proposals, survivor.state) == [b"x"], "acknowledged write lost"


def test_recording_of_lost_state_is_retried() -> None:
    c = cluster("abc", guarded=True, durable=True)
    c.elect("a")
    c.isolate("b")
    c.disks["b"].errors["rename"] = 1
    assert not c["b"].group.recovery.recover()
    c.run_for(2.0)
    c.crash("b", power=True)
    c.start("b", connect=False)
    assert c["b"].group.recovery.active


@pytest.mark.parametrize("restarts", [False, True])
@without_restart_check
def test_lost_entries_are_reported_until_the_loss_is_recorded(restarts: bool) -> None:
    """Node b is restored from a live backup that lacks x, and cannot write its ``state`` file."""
    c = cluster("abc", guarded=True, durable=True)
    c.elect("a")
    copy = c.disks["b"].contents()
    c.isolate("c")
    proposals = c.write("a", b"x")
    c.crash("b", power=True)
    c.disks["b"].restore(copy)
    c.start("b", connect=False)
    with patch("raftcache.storage.group_log.write_state", side_effect=OSError("injected")):
        c.connect("a", "b")
        c.run_for(0.02)
    assert c["b"].group.recovery.active
    if restarts:
        c.crash("b", power=True)
        c.start("b", connect=False)
        c.connect("a", "b")
        c.deliver("a", "b", 1)
    c.crash("a")
    c.held.clear()
    c.connect("b", "c")
    c.run_for(3.0)
    c.start("a")
    c.until(lambda: not c["b"].group.recovery.active)
    c.write(c.elect().name, b"y")
    c.converge()
    assert not lost_writes(proposals, c["b"].state)


def test_leader_with_lost_state_steps_down() -> None:
    """Another leader must be elected, from which the node can recover."""
    c = cluster("abc", guarded=True, durable=True)
    c.elect("a")
    proposals = c.write("a", b"x")
    term = c["a"].term
    assert c["a"].group.recovery.recover() and c["a"].group.recovery.active and not c["a"].is_leader
    wait_for_new_leader(c, term)
    c.until(lambda: not c["a"].group.recovery.active)
    c.write(c.elect().name, b"y")
    c.converge()
    assert not lost_writes(proposals, c["a"].state)


def test_recovering_node_with_higher_term_forces_election() -> None:
    """Regression test for simulator seed 3000482, in which the node waited forever."""
    c = cluster("abc", guarded=True, durable=True)
    c.elect("a")
    c.isolate("c")
    term = campaign(c, "c")
    c.run_for(0.3)  # let the term become durable
    c.crash("c")
    c.start("c", connect=False)
    assert c["c"].group.recovery.recover() and c["c"].term == term > c["a"].term
    c.heal()
    c.until(lambda: not c["c"].group.recovery.active)
    assert c["c"].term > term
    c.write(c.elect().name, b"y")
    c.converge()


# -- recovery procedure


def start_and_recover(c: RaftCluster, name: str) -> None:
    c.start(name)
    assert c[name].group.recovery.active
    c.until(lambda: not c[name].group.recovery.active)


@pytest.mark.slow
@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_any_minority_can_restart_at_any_time(names: str) -> None:
    """Followers and leaders restart under load. No write is lost, and all nodes recover fully."""
    for seed in range(8):
        c = RaftCluster(names, seed=seed)
        c.elect()
        rng = c.scheduler.make_rng("test")
        proposals: list[Proposal] = []
        minority = (len(names) - 1) // 2
        for _ in range(6):
            victims = rng.sample(names, rng.randint(1, minority))
            for victim in victims:
                proposals += _propose(c)
                c.run_for(rng.choice([0.0, 0.001, 0.002, 0.01]))
                c.crash(victim)
            c.run_for(rng.choice([0.0, 0.002, 0.05, 0.3]))
            for victim in victims:
                c.start(victim)
                proposals += _propose(c)
                c.run_for(rng.choice([0.0, 0.002, 0.05]))
            c.until(lambda c=c: not any(m.group.recovery.active for m in c.members.values()))  # type: ignore[misc]
        c.write(c.elect().name, b"last")
        c.converge()
        for name in names:
            assert not lost_writes(proposals, c[name].state), f"seed {seed}"
        assert len(set(c["a"].state)) == len(c["a"].state)
        assert sum(p.outcome is ProposalOutcome.APPLIED for p in proposals) > 5


def _propose(c: RaftCluster) -> list[Proposal]:
    """Propose a write on the current leader, if there is one."""
    if c.leader is None or not c.leader.group.accepts_proposals:
        return []
    return c.leader.propose(b"%d" % len(c.sent))


def test_recovering_node_does_not_vote_campaign_or_acknowledge() -> None:
    """Node c cannot reach a quorum, so it must ignore all but recovery messages."""
    c = RaftCluster("abc")
    c.elect("a")
    c.write("a", b"x")
    c.crash("c")
    c.start("c")
    c.isolate("b")
    c.sent.clear()
    c.run_for(0.3)
    last = c["a"].raft_log.last_index
    term = c["a"].term
    for message in (
        wire.RequestVote(GROUP, term + 1, last, term, False),
        wire.RequestVote(GROUP, term + 1, last, term, True),
        wire.PreVote(GROUP, term, last, term),
        wire.TimeoutNow(GROUP, term),
        wire.Append(GROUP, term, 1, 0, 0, [], 0),
        wire.ReadRound(1, [(GROUP, term, {"a": 100})], []),
    ):
        c["c"].receive("a", message)
    c.run_for(2.0)
    kinds = {type(m) for s, _, m in c.sent if s == "c"}
    assert kinds <= {wire.RecoveryRequest, wire.RecoveryReply}
    assert c["c"].group.recovery.active and c["c"].group.election.campaigns == 0
    c.heal()
    c.until(lambda: not c["c"].group.recovery.active)


def test_recovery_waits_for_election() -> None:
    """Recovery requires a leader, and c restarts during an election."""
    c = RaftCluster("abcde")
    c.elect("a")
    proposals = c.write("a", b"x")
    c.crash("c")
    c.crash("a")
    c.start("c")
    assert c["c"].group.recovery.active
    term = max(member.term for member in c.members.values())
    wait_for_new_leader(c, term)
    c.until(lambda: not c["c"].group.recovery.active)
    c.start("a")
    c.write(c.elect().name, b"y")
    c.converge()
    assert not lost_writes(proposals, c["c"].state)


def test_recovery_restarts_after_leader_change() -> None:
    """The leader crashes while c is catching up, which leaves 3 of 5 nodes intact."""
    c = RaftCluster("abcde", options=RaftOptions(max_append_bytes=30))
    c.elect("a")
    proposals = c.write("a", *[b"entry-%d" % i for i in range(30)])
    c.converge()
    c.crash("c")
    c.start("c")
    c.held = {("a", "c")}
    c.until(lambda: bool(c.pending("a", "c", wire.RecoveryReply)))
    while not c.pending("a", "c", wire.Append):
        c.deliver("a", "c", 1)
        c.hop()
    while c["c"].term != c["a"].term:
        c.deliver("a", "c", 1)
    assert c["c"].group.recovery.active
    term = c["a"].term
    c.crash("a")
    c.held.clear()
    wait_for_new_leader(c, term)
    c.until(lambda: not c["c"].group.recovery.active)
    assert c["c"].term > term
    c.write(c.elect().name, b"y")
    c.converge()
    assert not lost_writes(proposals, c["c"].state)


@without_restart_check
def test_durable_node_with_wiped_disk_recovers_from_peers() -> None:
    for seed in range(5):
        c = RaftCluster("abc", durable=True, seed=seed)
        c.elect("a")
        proposals = c.write("a", *[b"entry-%d" % i for i in range(20)])
        c.converge()
        c.crash("b", power=True)
        c.disks["b"].wipe()
        start_and_recover(c, "b")
        # The recovered data must survive a cluster-wide power failure.
        for name in "abc":
            c.crash(name, power=True)
        for name in "bc":
            c.start(name)
        c.write(c.elect().name, b"y")
        assert not lost_writes(proposals, c["b"].state), f"seed {seed}"


def test_recovery_ends_only_after_log_is_durable() -> None:
    """Guarantee 4: b's new disk is slow, and b rejoins only after it has synced."""
    c = RaftCluster("abc", durable=True)
    c.elect("a")
    c.write("a", b"x")
    c.converge()
    c.crash("b", power=True)
    c.disks["b"].wipe()
    slow_disk(c, "b", 0.3)
    lose_unsynced_data(c, "b")
    c.start("b")
    c.until(lambda: c["b"].raft_log.last_index == c["a"].raft_log.last_index)
    assert c["b"].group.recovery.active
    c.until(lambda: not c["b"].group.recovery.active)
    assert c["b"].raft_log.durable_index == c["a"].raft_log.last_index
    assert c["b"].raft_log.vote_durable


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_simultaneous_restart_bootstraps_empty_group(names: str) -> None:
    """All nodes report no state, so the in-memory cluster becomes available again, but empty."""
    c = RaftCluster(names)
    c.elect()
    c.write(c.elect().name, b"x")
    for name in names:
        c.crash(name)
    c.applied_commands.clear()
    c.leaders.clear()
    for name in names:
        c.start(name)
    c.write(c.elect().name, b"y")
    c.converge()
    assert c["a"].state == [b"y"]


def test_majority_restart_blocks_recovery() -> None:
    """The remaining node may lack acknowledged writes, so the group stays unavailable."""
    c = RaftCluster("abc")
    c.elect("a")
    c.write("a", b"x")
    c.converge()
    c.crash("a")
    c.crash("b")
    c.start("a")
    c.start("b")
    c.run_for(3.0)
    assert c["a"].group.recovery.active and c["b"].group.recovery.active
    assert not any(member.is_leader for member in c.members.values())


def test_forced_recovery_restores_group_from_survivor() -> None:
    """After a majority loses its state, an operator can declare the survivor's data
    authoritative.
    """
    for names, restarted in (("abc", "bc"), ("abcde", "cde")):
        c = RaftCluster(names)
        c.elect("a")
        proposals = c.write("a", b"x")
        c.converge()
        for name in names:  # the group still has a leader
            assert not c[name].group.recovery.force_recovery(Configuration(0, c.names))
        for name in restarted:
            c.crash(name)
        for name in restarted:
            c.start(name)
        c.until(lambda c=c: c["a"].group.leader is None)  # type: ignore[misc]
        c.run_for(2.0)
        assert all(c[name].group.recovery.active for name in restarted)
        assert "found a" in c[restarted[0]].group.recovery.pending_reason
        assert c["a"].group.recovery.force_recovery(Configuration(0, c.names))
        c.until(lambda c=c: not any(m.group.recovery.active for m in c.members.values()))  # type: ignore[misc]
        c.write(c.elect().name, b"y")
        c.converge()
        for name in names:
            assert not lost_writes(proposals, c[name].state)


def test_survivor_campaigns_until_voters_return() -> None:
    """No peer is running when recovery is forced, and b's vote then arrives too late for its
    term.
    """
    c = RaftCluster("abc")
    c.elect("a")
    proposals = c.write("a", b"x")
    c.converge()
    for name in "bc":
        c.crash(name)
    c.until(lambda: c["a"].group.leader is None)
    assert c["a"].group.recovery.force_recovery(Configuration(0, c.names))
    c.run_for(0.3)
    c.start("b")
    c.held = {("b", "a")}
    c.run_for(3.0)
    assert c["b"].group.recovery.active and not c["a"].is_leader
    c.start("c")
    c.heal()
    c.until(lambda: not any(m.group.recovery.active for m in c.members.values()))
    c.write(c.elect().name, b"y")
    c.converge()
    assert not lost_writes(proposals, c["c"].state)


def cluster_with_survivor() -> tuple[RaftCluster, list]:
    """Commit a write, force recovery from a, and restart b without data."""
    c = RaftCluster("abc")
    c.elect("a")
    proposals = c.write("a", b"x")
    for name in "bc":
        c.crash(name)
    c.until(lambda: c["a"].group.leader is None)
    assert c["a"].group.recovery.force_recovery(Configuration(0, c.names))
    c.start("b")
    return c, proposals


def test_survivor_deposed_before_catch_up_is_reelected() -> None:
    """Node b votes for the survivor and then loses contact. No operator action must be needed."""
    c, proposals = cluster_with_survivor()
    c.until(lambda: c["a"].is_leader)
    c.isolate("a")
    c.until(lambda: not c["a"].is_leader)
    assert c["b"].group.recovery.active
    c.start("c")
    c.heal()
    c.until(lambda: not any(m.group.recovery.active for m in c.members.values()))
    c.converge()
    assert not lost_writes(proposals, c["c"].state)
    c.until(lambda: not c["a"].group.recovery.survivor)


def test_recovering_replica_notices_that_survivor_stepped_down() -> None:
    """The connection stays open, and a recovering replica does not participate in elections."""
    c, proposals = cluster_with_survivor()
    c.until(lambda: c["b"].group.leader == "a")
    assert c["b"].group.recovery.active
    c["a"].group.election.on_higher_term(c["a"].term + 1)
    c.drop("b", "a")
    c.drop("a", "b")
    c.until(lambda: not c["b"].group.recovery.active)
    c.until(lambda: not lost_writes(proposals, c["b"].state))


@pytest.mark.parametrize("kind", [wire.Append, wire.SnapshotChunk])
def test_recovering_replica_accepts_data_that_outlasts_leader_timeout(kind: type) -> None:
    """On a slow link, every retransmission would take as long, so recovery would never end."""
    c = RaftCluster("abc", options=RaftOptions() if kind is wire.Append else TINY_LOG)
    c.elect("a")
    for i in range(30):
        c.write("a", b"entry-%d" % i)
    c.converge()
    c.crash("b")
    b = c.start("b")
    c.until(lambda: not b.group.recovery.ignores_messages)
    c.held = {("a", "b")}
    while not any(
        kind is wire.SnapshotChunk or message.prev_index == 1
        for message in c.pending("a", "b", kind)
    ):
        c.deliver("a", "b")
        c.hop()
    c.until(lambda: b.group.recovery.ignores_messages)
    assert not b.state
    c.drop("a", "b", wire.RecoveryReply)
    c.deliver("a", "b")
    assert not b.group.recovery.ignores_messages
    c.held.clear()
    c.converge()
    assert b.group.may_vote


def test_second_recovery_ignores_leader_of_first() -> None:
    c = RaftCluster("abc")
    c.elect("a")
    c.crash("b")
    b = c.start("b")
    c.until(lambda: b.group.may_vote)
    partition(c, "a", "b")
    b.group.recovery.recover()
    c["a"].propose(b"x")
    c.run_for(0.2)
    assert b.group.recovery.ignores_messages and not c["a"].state
