"""Scenarios for membership changes (guarantee 13; Raft dissertation, chapter 4).

There is one scenario for each rule and one for each node that can fail during a change. Scenarios
that need full nodes are in ``test_hosting``.
"""

import pytest

from raftcache.config.tuning import MAX_LEASE_S
from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration, decode_configuration
from raftcache.raft.log.log_entries import CONFIGURATION
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.storage import group_log
from tests.support.raft.harness import GROUP, TINY_LOG, Member, RaftCluster
from tests.support.raft.scenario import (
    campaign,
    cluster,
    has_stale_lease,
    lost_writes,
    partition,
    scenario,
    wait_for_new_leader,
    without_restart_check,
)

ELECTION_WAIT_S = 2.0
"""Time within which a leader is elected if an election can succeed at all."""


def begin_change(c: RaftCluster, leader: str, voters: str) -> None:
    """Run until ``leader`` has appended, but not replicated, the first step toward ``voters``."""
    member = c[leader]
    member.target_voters = tuple(voters)
    c.until(lambda: not member.raft_log.configurations.settled)


def logged_configurations(member: Member) -> list[str]:
    """Return the voters of each configuration in the member's log."""
    commands = [entry[0] for entry in member.raft_log.entries if entry[0][:1] == CONFIGURATION]
    return ["".join(decode_configuration(command).voters) for command in commands]


def leaders_among(c: RaftCluster, names: str) -> list[str]:
    """Partition ``names`` from the rest, reconnect them, and return those that become leader."""
    partition(c, *names)
    for first, second in c.queues:
        if first < second and {first, second} <= {*names}:
            c.connect(first, second)
    c.run_for(ELECTION_WAIT_S)
    return [name for name in names if c[name].is_leader]


def fill(c: RaftCluster, leader: str) -> None:
    """Write more entries than ``TINY_LOG`` retains."""
    for i in range(60):
        c.write(leader, b"entry-%03d-of-many" % i)
    c.run_for(0.1)


# -- rules


@scenario("one-config-change")
def test_change_waits_for_previous_change_to_commit(guarded: bool) -> None:
    """Node a is reconfiguring to be the sole voter and is isolated after removing b.

    If it also removed c, it would need no other votes, while b and c still form a quorum of the
    configuration that they know.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    begin_change(c, "a", "a")
    c.isolate("a")
    proposals = c["a"].propose(b"x")
    leader = wait_for_new_leader(c, c["a"].term)
    c.write(leader, b"y")
    assert c["a"].voters == ("ac" if guarded else "a")
    assert lost_writes(proposals, c[leader].state) == ([] if guarded else [b"x"])


@scenario("own-term-config")
def test_new_leader_commits_before_changing_configuration(guarded: bool) -> None:
    """See Ongaro, "bug in single-server membership changes", 2015.

    Node a starts removing d without replicating the change. Node b is elected and removes a. Then b
    and d form a quorum of b's configuration, and a and c form a quorum of a's.
    """
    c = cluster("abcd", guarded=guarded)
    c.elect("a")
    c.run_for(0.4)
    begin_change(c, "a", "abc")
    c.set_target_voters("")
    c.isolate("a")
    campaign(c, "b")
    c.until(lambda: c["b"].is_leader)
    partition(c, "b", "d")
    c.held |= {("a", "c"), ("c", "a")}
    c["b"].target_voters = tuple("bcd")
    proposals = c["b"].propose(b"x")
    c.run_for(0.3)
    assert c["b"].voters == ("abcd" if guarded else "bcd")
    assert leaders_among(c, "ac") == ["a"]
    assert lost_writes(proposals, c["a"].state) == ([] if guarded else [b"x"])


@scenario("config-on-append")
@without_restart_check
def test_configuration_takes_effect_on_append(guarded: bool) -> None:
    """Nodes d and e are added while c is partitioned. Then b restarts and has applied nothing."""
    c = cluster("abcde", voters="abc", guarded=guarded, durable=True)
    c.elect("a")
    c.held = {("a", "c")}
    c.change_voters("abcde")
    c.crash("b")
    c.start("b")
    assert c["b"].voters == ("abcde" if guarded else "abc")
    partition(c, "b", "c")
    (proposal,) = c.write("a", b"x")
    c.run_for(ELECTION_WAIT_S)
    index, _ = proposal.result
    assert b"x" not in c["b"].state
    assert (c["b"].commit >= index) is not guarded, "a different entry was committed at that index"


@scenario("config-rollback")
def test_truncated_configuration_is_rolled_back(guarded: bool) -> None:
    """Only a has the entry that removes c. Later, a has a write that c lacks, and b crashes."""
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    begin_change(c, "a", "ab")
    c.set_target_voters("")
    c.isolate("a")
    wait_for_new_leader(c, c["a"].term)
    c.elect("b")
    c.reconnect("a")
    c.isolate("c")
    c.write("b", b"x")
    c.crash("b")
    assert c["a"].voters == ("abc" if guarded else "ab")
    assert leaders_among(c, "ac") == (["a"] if guarded else [])


@scenario("snapshot-voters")
def test_installed_snapshot_includes_configuration(guarded: bool) -> None:
    """Nodes d and e are added while c is partitioned, and those entries are compacted."""
    c = cluster("abcde", voters="abc", guarded=guarded, options=TINY_LOG)
    c.elect("a")
    c.disconnect("a", "c")
    c.change_voters("abcde")
    fill(c, "a")
    c.heal()
    c.converge()
    assert c["c"].group.snapshots.received == 1 and not logged_configurations(c["c"])
    assert c["c"].voters == ("abcde" if guarded else "abc")
    assert leaders_among(c, "bc") == ([] if guarded else ["c"])
    c.write("a", b"x")


@scenario("snapshot-voters")
def test_stored_snapshot_includes_configuration(
    guarded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 500)
    c = cluster("abcd", voters="abc", guarded=guarded, durable=True)
    c.elect("a")
    c.change_voters("abd")
    fill(c, "a")
    c.crash("b", power=True)
    restarted = c.start("b", connect=False)
    assert not logged_configurations(restarted)
    assert restarted.voters == ("abd" if guarded else "abc")


@scenario("quorum-catch-up")
def test_voter_is_added_only_when_new_quorum_is_caught_up(guarded: bool) -> None:
    """Node c has lost its state and d is empty. With 4 voters, they would need 3 to recover."""
    c = cluster("abcd", voters="abc", guarded=guarded)
    c.elect("a")
    c.crash("c")
    partition(c, "a", "b")
    c.start("c")
    c.set_target_voters("abcd")
    c.run_for(0.2)
    assert c["a"].voters == ("abc" if guarded else "abcd")
    assert leaders_among(c, "abcd") == (["a"] if guarded else [])
    assert c["a"].voters == "abcd"


@scenario("quorum-catch-up")
def test_voter_is_removed_only_when_new_quorum_is_caught_up(guarded: bool) -> None:
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.crash("b")
    c.set_target_voters("ab")
    assert leaders_among(c, "ac") == (["a"] if guarded else [])


@scenario("quorum-catch-up")
def test_learner_is_promoted_only_after_recovery_is_durable(guarded: bool) -> None:
    """Node b has acknowledged every entry, but a restart would discard them all."""
    c = cluster("ab", voters="a", guarded=guarded, durable=True)
    c.elect("a")
    c["b"].make_replica()
    c["b"].raft_log.end_recovery = lambda: False  # type: ignore[method-assign]
    c.set_target_voters("ab")
    c.run_for(0.3)
    assert c["a"].group.followers["b"].match == c["a"].raft_log.last_index
    c.crash("b")
    c.start("b")
    c.pass_time(ELECTION_WAIT_S)
    assert leaders_among(c, "ab") == (["a"] if guarded else [])


@scenario("diskless-recovery")
def test_replica_recreated_by_delayed_message_does_not_vote(guarded: bool) -> None:
    """See TiKV #10533.

    Node b has missed both x and the replacement of b and c. Node c deletes its replica and then
    receives an old append.
    """
    c = cluster("abcde", voters="abc", guarded=guarded)
    c.elect("a")
    c.held = {("a", "b")}
    proposals = c.write("a", b"x")
    late = c.pending("a", "b", wire.Append)[0]
    c.change_voters("acd")
    c.change_voters("ade")
    c.isolate("c")
    c["c"].delete_replica()
    c["c"].receive("a", late)
    assert leaders_among(c, "bc") == ([] if guarded else ["b"])
    assert guarded or lost_writes(proposals, c["b"].state)


@scenario("bootstrap-once")
def test_initial_voters_do_not_bootstrap_group_twice(guarded: bool) -> None:
    """The initial voters are replaced and then restart with only their settings."""
    c = cluster("abcd", voters="ab", guarded=guarded)
    c.elect("a")
    c.write("a", b"x")
    c.change_voters("cd")
    for name in "ab":
        c.crash(name)
    partition(c, "a", "b")
    for name in "ab":
        c.start(name)
    assert leaders_among(c, "ab") == ([] if guarded else ["a"])
    if guarded:
        assert leaders_among(c, "abcd") == ["c"]
        assert c["a"].voters == "cd" and c["c"].state == [b"x"]


@scenario("lease-config-change")
def test_configuration_change_ends_lease(guarded: bool) -> None:
    """Only a knows of the lease of b. Nodes d and e become voters again, and elect c."""
    c = cluster("abcde", guarded=guarded, lease_s={"b": MAX_LEASE_S})
    c.elect("a")
    c.change_voters("abc")
    c.run_for(MAX_LEASE_S)
    c.take_leases("b")
    c["b"].group.leases.renews = False
    c.set_target_voters("abcde")
    c.until(lambda: c["c"].voters == c["d"].voters == c["e"].voters == "abcde")
    c.until(lambda: c["b"].group.applied_index == c["a"].raft_log.last_index)
    partition(c, "a", "b")
    campaign(c, "c")
    c.until(lambda: c["c"].is_leader)
    assert has_stale_lease(c, "b", "c") is not guarded


@scenario("leader-removal")
def test_leader_transfers_leadership_before_own_removal(guarded: bool) -> None:
    """See etcd #10563. Node a restarts while the entry that removes it is in only one log.

    If that log were its own, a could not campaign and would deny b the vote that b needs.
    """
    c = cluster("ab", guarded=guarded, durable=True)
    c.elect("a")
    c.set_target_voters("b")
    c.until(lambda: "b" in (c["a"].voters, c["b"].voters))
    c.pass_time(0.02)
    c.crash("a")
    c.start("a")
    assert c["a"].voters == ("ab" if guarded else "b")
    assert leaders_among(c, "ab") == (["b"] if guarded else [])


def cluster_with_learner(*, guarded: bool = True) -> RaftCluster:
    """Return a cluster in which d is caught up but stays a learner, because b and c are stalled."""
    c = cluster("abcd", voters="abc", guarded=guarded)
    a = c.elect("a")
    c.held = {("a", "b"), ("a", "c")}
    a.target_voters = tuple("abcd")
    c.run_for(0.15)
    assert a.voters == "abc" and c["d"].log == a.log and c["d"].group.may_vote
    return c


@scenario("non-voting-learner")
def test_learner_acknowledgment_commits_nothing(guarded: bool) -> None:
    c = cluster_with_learner(guarded=guarded)
    proposals = c["a"].propose(b"x")
    c.until(lambda: c["a"].group.followers["d"].match == c["a"].raft_log.last_index)
    c.crash("a")
    leader = wait_for_new_leader(c, c["b"].term)
    c.write(leader, b"y")
    assert lost_writes(proposals, c[leader].state) == ([] if guarded else [b"x"])


def test_learner_does_not_count_for_reads_or_check_quorum() -> None:
    c = cluster_with_learner()
    a = c["a"]
    reads = [a.read(), c["d"].read_local()]
    (check, *_) = c.pending("a", "b", wire.ReadRound) + c.pending("a", "c", wire.ReadRound)
    c["d"].receive("a", check)
    partition(c, "a", "d")
    c.until(lambda: not a.is_leader, ELECTION_WAIT_S)
    c.run_for(0.1)
    assert [read.confirmed for read in reads] == [False, False]


def test_learner_does_not_campaign_and_its_vote_does_not_count() -> None:
    c = cluster_with_learner()
    c.crash("a")
    partition(c, "b", "d")
    term = campaign(c, "b")
    c["d"].receive("b", wire.RequestVote(GROUP, term, 99, term, True))
    assert c.pending("d", "b", wire.Vote)
    c["d"].receive("b", wire.TimeoutNow(GROUP, term))
    c.run_for(ELECTION_WAIT_S)
    assert not c["b"].is_leader and c["d"].group.election.campaigns == 0


# -- failures during a change


def start_replacement(**options: object) -> tuple[RaftCluster, Member]:
    """Return a cluster whose leader a has committed x and is about to replace c with d."""
    c = cluster("abcde", voters="abc", guarded=True, **options)
    a = c.elect("a")
    c.write("a", b"x")
    c.set_target_voters("abd")
    return c, a


def finish_with_voters(c: RaftCluster, voters: str) -> Member:
    """Reconfigure to ``voters``, assert that all have x and a later write, and return the
    leader.
    """
    leader = c.change_voters(voters)
    c.write(leader.name, b"last")
    c.converge()
    assert (leader.state[0], leader.state[-1]) == (b"x", b"last")
    assert all(c[name].voters == voters for name in voters if name in c.members)
    return leader


def test_voter_is_replaced_in_two_steps_without_failing_writes() -> None:
    c, a = start_replacement()
    while a.voters != "abd":
        c.write("a", b"meanwhile")
    assert logged_configurations(finish_with_voters(c, "abd")) == ["abcd", "abd"]
    assert logged_configurations(c["c"]) == ["abcd"], (
        "c must not receive the configuration that removes it"
    )


def test_crashed_voter_is_removed_after_replacement_is_added() -> None:
    c, _ = start_replacement()
    c.crash("c")
    assert logged_configurations(finish_with_voters(c, "abd")) == ["abcd", "abd"]


@without_restart_check
def test_leader_loss_at_first_step_is_survivable_if_old_voter_restarts() -> None:
    """If c had been removed first, b would be left without a quorum."""
    c, _ = start_replacement(durable=True)
    c.crash("c")
    c.until(lambda: c["b"].voters != "abc")
    c.crash("a")
    c.start("c")
    c.set_target_voters("")
    assert leaders_among(c, "bcd")


def test_leader_crash_during_learner_snapshot() -> None:
    c, a = start_replacement(options=TINY_LOG, durable=True)
    c.set_target_voters("")
    fill(c, "a")
    c.set_target_voters("abd")
    c.until(lambda: hasattr(c["d"], "group") and c["d"].group.snapshots.active)
    c.crash("a")
    assert c["b"].voters == c["c"].voters == "abc" and not c["d"].state
    wait_for_new_leader(c, a.term)
    c.start("a")
    finish_with_voters(c, "abd")


@pytest.mark.parametrize("reached", ["", "b", "d"])
def test_leader_crash_before_configuration_commits(reached: str) -> None:
    """The next leader either has the entry and commits it, or lacks it and repeats the change."""
    c, a = start_replacement(durable=True)
    begin_change(c, "a", "abd")
    c.set_target_voters("")
    c.held = {pair for pair in c.queues if pair != ("a", reached)}
    c.run_for(0.06)
    c.crash("a")
    c.held.clear()
    c.isolate("d")
    c.disconnect("c", "d")
    if reached == "b":
        assert leaders_among(c, "bc") == [], "b needs 3 votes, and b does not vote for c"
        c.heal()
    leader = c[wait_for_new_leader(c, a.term)]
    assert leader.voters == ("abcd" if reached == "b" else "abc")
    c.heal()
    c.start("a")
    finish_with_voters(c, "abd")


def test_leader_crash_between_configurations() -> None:
    c, a = start_replacement()
    c.until(lambda: a.voters == "abcd" and a.group.reconfiguration.can_change)
    c.crash("a")
    assert logged_configurations(finish_with_voters(c, "bcd")) == ["abcd", "bcd"]


@pytest.mark.parametrize("as_voter", [False, True])
@pytest.mark.parametrize("final_voters", ["abd", "abe"])
def test_new_replica_crash_resumes_with_same_or_other_node(
    as_voter: bool, final_voters: str
) -> None:
    c, a = start_replacement()
    c.until(lambda: a.voters == "abcd" if as_voter else c["d"].has_replica and bool(c["d"].state))
    c.crash("d")
    c.write("a", b"meanwhile")
    if "d" in final_voters:
        c.start("d")
    assert finish_with_voters(c, final_voters) is a


def test_unaware_removed_voter_does_not_disrupt_group() -> None:
    c, a = start_replacement()
    term = a.term
    finish_with_voters(c, "abd")
    c.run_for(ELECTION_WAIT_S)
    assert c.count_sent("c", "b", wire.PreVote) > 1
    assert a.is_leader and a.term == c["c"].term == term
    c.crash("a")
    assert wait_for_new_leader(c, term) in "bd"
    assert c["c"].group.election.campaigns == 0


def test_learner_cannot_replace_voters_that_lost_data() -> None:
    """The learner may lack acknowledged entries, so an operator must force a recovery."""
    c = cluster_with_learner()
    for name in "bc":
        c.crash(name)
    for name in "bc":
        c.start(name)
    assert leaders_among(c, "abcd") == []
    assert c["a"].group.recovery.force_recovery(Configuration(0, tuple("abc")))
    recovery_term = c["a"].raft_log.configurations.latest.recovery_term
    c.write(c.change_voters("abcd").name, b"x")
    c.converge()
    assert c["d"].raft_log.configurations.latest.recovery_term == recovery_term > 0


def test_survivor_continues_after_permanent_quorum_loss() -> None:
    c, a = start_replacement(durable=True)
    c.set_target_voters("")
    for name in "bc":
        c.crash(name)
    c.until(lambda: not a.is_leader)
    assert a.group.recovery.force_recovery(Configuration(0, ("a",)))
    finish_with_voters(c, "ade")


# -- sequences of changes


@pytest.mark.parametrize("durable", [False, True])
@without_restart_check
def test_group_grows_from_one_voter_and_shrinks_to_another(durable: bool) -> None:
    c = RaftCluster("abc", voters="a", durable=durable)
    written = []
    for voters in ("a", "ab", "abc", "bc", "c"):
        written.append(voters.encode())
        c.write(c.change_voters(voters).name, written[-1])
        c.converge()
    for name in "ab":
        c.crash(name)
    if durable:
        c.crash("c", power=True)
        c.start("c")
    read = c.elect().read()
    assert read.confirmed and read.seen == written
    assert logged_configurations(c["c"]) == ["ab", "abc", "bc", "c"]


def test_reordering_voters_is_configuration_change() -> None:
    """The order determines the preferred leader."""
    c = RaftCluster("abc")
    c.elect("a")
    assert logged_configurations(c.change_voters("cab")) == ["cab"]


@pytest.mark.parametrize("with_data", [True, False])
def test_removed_voters_and_one_current_voter_cannot_elect_leader(with_data: bool) -> None:
    """The three are the initial voters, and b has missed every configuration change."""
    c, a = start_replacement(durable=True)
    c.crash("b")
    c.change_voters("acd")
    c.change_voters("ade")
    c.crash("c")
    for name in "bc":
        if not with_data:
            c.disks[name].wipe()
        c.start(name)
    assert leaders_among(c, "abc") == []
    reads = [c[name].read_local() for name in "abc"]
    c.run_for(0.1)
    assert not any(read.confirmed for read in reads)
    assert c[wait_for_new_leader(c, a.term)].name in "de"
    c.heal()
    finish_with_voters(c, "ade")


def test_stale_uncommitted_configuration_is_overwritten() -> None:
    """Node a has an uncommitted configuration of a, b, c and d.

    The others have added e with the same version number and removed c. Node a gets no votes, and
    its entry is overwritten.
    """
    c, a = start_replacement(durable=True)
    begin_change(c, "a", "abd")
    c.isolate("a")
    (proposal,) = a.propose(b"never")
    c.set_target_voters("")
    wait_for_new_leader(c, a.term)
    c.elect("b")
    c.change_voters("abce")
    c.change_voters("abe")
    assert a.voters == "abcd"
    assert leaders_among(c, "acd") == []
    c.heal()
    finish_with_voters(c, "abe")
    assert (
        logged_configurations(a) == ["abce", "abe"]
        and proposal.outcome is ProposalOutcome.NOT_APPLIED
    )


# -- recovery during changes


def test_replies_to_deleted_replica_do_not_count_for_successor() -> None:
    """The replies use the same connections but are stale, as the old replica may have voted
    since.
    """
    c = RaftCluster("abcd", voters="abc")
    c.elect("a")
    d = c["d"]
    d.make_replica()
    for name in "abc":
        c.deliver("d", name)
    d.delete_replica()
    c.pass_time(0.001)
    d.make_replica()
    for name in "abc":
        c.deliver(name, "d")
    assert d.group.recovery.ignores_messages
    c.until(lambda: not d.group.recovery.ignores_messages)


def test_recovering_candidate_does_not_win_with_learned_configuration() -> None:
    """Node b is now the sole voter, so a's own vote would amount to a quorum of one."""
    c = RaftCluster("abc", durable=True)
    c.elect("b")
    c.isolate("a")
    c.change_voters("b")
    campaign(c, "a")
    c["a"].group.recovery.recover()
    c["a"].raft_log.configurations.on_committed(c["b"].raft_log.configurations.committed)
    c.run_for(0.1)
    assert [*c.leaders.values()][-1] == "b"


def test_uncommitted_tail_of_old_copy_does_not_complete_recovery() -> None:
    """The old log is as long as the leader's, but has different voters and lacks y."""
    c, a = start_replacement(durable=True)
    begin_change(c, "a", "abd")
    c.set_target_voters("")
    c.isolate("a")
    a.propose(*[b"never"] * 20)
    c.write(wait_for_new_leader(c, a.term), b"y")
    c.reconnect("a")
    a.group.recovery.recover()
    while a.group.recovery.ignores_messages:
        for name in "bc":
            c.drop(name, "a", wire.Append)
        c.hop()
    c.isolate("a")
    c.run_for(0.1)
    assert b"y" not in [payload for _, payload in a.log] and not a.group.may_vote
    c.reconnect("a")
    c.until(lambda: a.group.may_vote)
    assert a.voters == "abc"


def test_survivor_with_new_replica_becomes_leader() -> None:
    """No replica of the group is left. The new one must be on disk before its recovery can end."""
    c = RaftCluster("abc", voters="ab", durable=True)
    c.elect()
    for name in "ab":
        c.crash(name)
    c["c"].make_replica()
    assert c["c"].group.recovery.force_recovery(Configuration(1, ("c",)))
    c.write(c.elect().name, b"x")
