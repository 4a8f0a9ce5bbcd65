"""The voters of a group change (guarantee 13; Raft dissertation, chapter 4): first a story for each
rule, then one for each who may fail on the way. ``test_hosting`` has those that need whole nodes.
"""

from __future__ import annotations

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.configuration import Configuration, decode_configuration
from raftcache.raft.log_entries import CONFIGURATION
from raftcache.raft.proposals import Outcome
from raftcache.storage import group_log
from tests.support.raft.harness import GROUP, Cluster, Member
from tests.support.raft.scenario import (
    TINY_LOG,
    alone,
    campaign,
    cluster,
    lost,
    other_leader,
    scenario,
)

LONG_S = 2.0
"""If a leader can be elected at all, it is by then."""


def begin_change(c: Cluster, leader: str, voters: str) -> None:
    """Until ``leader`` has appended the first step towards ``voters``, which nobody has got yet."""
    member = c[leader]
    member.aim = tuple(voters)
    c.until(lambda: not member.journal.configurations.settled)


def steps(member: Member) -> list[str]:
    """The voters of each configuration in its log."""
    commands = [entry[0] for entry in member.journal.entries if entry[0][:1] == CONFIGURATION]
    return ["".join(decode_configuration(command).voters) for command in commands]


def leaders_among(c: Cluster, names: str) -> list[str]:
    """Those of ``names`` that lead after they have been alone for long, with new connections."""
    alone(c, *names)
    for one, two in c.queues:
        if one < two and {one, two} <= {*names}:
            c.join(one, two)
    c.flow(LONG_S)
    return [name for name in names if c[name].leads]


def fill(c: Cluster, leader: str) -> None:
    """Write more than ``TINY_LOG`` keeps."""
    for i in range(60):
        c.write(leader, b"entry-%03d-of-many" % i)
    c.flow(0.1)


# -- the rules


@scenario("one-at-a-time")
def test_no_change_begins_before_the_last_one_is_committed(guarded: bool) -> None:
    """a is to be the only voter, and is cut off when it has dropped b. Were it to drop c as well,
    it would need nobody; and b and c are a majority of all that they know."""
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    begin_change(c, "a", "a")
    c.isolate("a")
    proposals = c["a"].propose(b"x")
    leader = other_leader(c, c["a"].term)
    c.write(leader, b"y")
    assert c["a"].voters == ("ac" if guarded else "a")
    assert lost(proposals, c[leader].state) == ([] if guarded else [b"x"])


@scenario("own-term-first")
def test_a_new_leader_changes_nothing_before_it_has_committed_an_entry(guarded: bool) -> None:
    """Ongaro, "bug in single-server membership changes", 2015. a has begun to drop d, which nobody
    knows. b is elected and drops a: b and d are a majority of the rest, and a and c of a's."""
    c = cluster("abcd", guarded=guarded)
    c.elect("a")
    c.flow(0.4)
    begin_change(c, "a", "abc")
    c.aim("")
    c.isolate("a")
    campaign(c, "b")
    c.until(lambda: c["b"].leads)
    alone(c, "b", "d")
    c.held |= {("a", "c"), ("c", "a")}
    c["b"].aim = tuple("bcd")
    proposals = c["b"].propose(b"x")
    c.flow(0.3)
    assert c["b"].voters == ("abcd" if guarded else "bcd")
    assert leaders_among(c, "ac") == ["a"]
    assert lost(proposals, c["a"].state) == ([] if guarded else [b"x"])


@scenario("at-append")
def test_a_configuration_counts_as_soon_as_it_is_in_the_log(guarded: bool) -> None:
    """d and e come while c is away. b starts again, and so has applied nothing."""
    c = cluster("abcde", voters="abc", guarded=guarded, durable=True)
    c.elect("a")
    c.held = {("a", "c")}
    c.change("abcde")
    c.crash("b")
    c.start("b")
    assert c["b"].voters == ("abcde" if guarded else "abc")
    alone(c, "b", "c")
    (proposal,) = c.write("a", b"x")
    c.flow(LONG_S)
    index, _ = proposal.result
    assert b"x" not in c["b"].state
    assert (c["b"].commit >= index) is not guarded, "another entry in its place"


@scenario("cut-configuration")
def test_a_configuration_that_was_cut_off_counts_no_more(guarded: bool) -> None:
    """Only a has heard that c is to go. Later a has a write that c lacks, and b is dead."""
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    begin_change(c, "a", "ab")
    c.aim("")
    c.isolate("a")
    other_leader(c, c["a"].term)
    c.elect("b")
    c.reconnect("a")
    c.isolate("c")
    c.write("b", b"x")
    c.crash("b")
    assert c["a"].voters == ("abc" if guarded else "ab")
    assert leaders_among(c, "ac") == (["a"] if guarded else [])


@scenario("snapshot-voters")
def test_a_snapshot_brings_the_voters_along(guarded: bool) -> None:
    """d and e come while c is away, and the entries that say so are gone when it is back."""
    c = cluster("abcde", voters="abc", guarded=guarded, options=TINY_LOG)
    c.elect("a")
    c.cut("a", "c")
    c.change("abcde")
    fill(c, "a")
    c.heal()
    c.converge()
    assert c["c"].group.snapshots.received == 1 and not steps(c["c"])
    assert c["c"].voters == ("abcde" if guarded else "abc")
    assert leaders_among(c, "bc") == ([] if guarded else ["c"])
    c.write("a", b"x")


@scenario("snapshot-voters")
def test_a_snapshot_on_disk_keeps_the_voters(
    guarded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 500)
    c = cluster("abcd", voters="abc", guarded=guarded, durable=True)
    c.elect("a")
    c.change("abd")
    fill(c, "a")
    c.crash("b", power=True)
    restarted = c.start("b", connect=False)
    assert not steps(restarted)
    assert restarted.voters == ("abd" if guarded else "abc")


@scenario("majority-has-it")
def test_a_voter_comes_only_when_a_majority_with_it_has_the_log(guarded: bool) -> None:
    """c has lost its memory, and d has nothing yet. Of four voters, three would have to tell them
    what they must have."""
    c = cluster("abcd", voters="abc", guarded=guarded)
    c.elect("a")
    c.crash("c")
    alone(c, "a", "b")
    c.start("c")
    c.aim("abcd")
    c.flow(0.2)
    assert c["a"].voters == ("abc" if guarded else "abcd")
    assert leaders_among(c, "abcd") == (["a"] if guarded else [])
    assert c["a"].voters == "abcd"


@scenario("majority-has-it")
def test_a_voter_goes_only_when_a_majority_without_it_has_the_log(guarded: bool) -> None:
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.crash("b")
    c.aim("ab")
    assert leaders_among(c, "ac") == (["a"] if guarded else [])


@scenario("majority-has-it")
def test_a_learner_is_no_voter_before_its_disk_says_that_it_has_recovered(guarded: bool) -> None:
    """b has acknowledged every entry, but a restart would drop them all."""
    c = cluster("ab", voters="a", guarded=guarded, durable=True)
    c.elect("a")
    c["b"].make_replica()
    c["b"].journal.end_recovery = lambda: False  # type: ignore[method-assign]
    c.aim("ab")
    c.flow(0.3)
    assert c["a"].group.followers["b"].match == c["a"].journal.last_index
    c.crash("b")
    c.start("b")
    c.pass_time(LONG_S)
    assert leaders_among(c, "ab") == (["a"] if guarded else [])


@scenario("diskless-recovery")
def test_a_replica_that_a_late_message_has_made_anew_does_not_vote(guarded: bool) -> None:
    """TiKV #10533. b has heard nothing of x, nor that b and c were replaced. c has deleted what it
    had, and then gets an append from long ago."""
    c = cluster("abcde", voters="abc", guarded=guarded)
    c.elect("a")
    c.held = {("a", "b")}
    proposals = c.write("a", b"x")
    late = c.pending("a", "b", wire.Append)[0]
    c.change("acd")
    c.change("ade")
    c.isolate("c")
    c["c"].delete_replica()
    c["c"].hear("a", late)
    assert leaders_among(c, "bc") == ([] if guarded else ["b"])
    assert guarded or lost(proposals, c["b"].state)


@scenario("begin-once")
def test_the_first_voters_do_not_begin_the_group_a_second_time(guarded: bool) -> None:
    """They were replaced, and start again without data: all that they know is their settings."""
    c = cluster("abcd", voters="ab", guarded=guarded)
    c.elect("a")
    c.write("a", b"x")
    c.change("cd")
    for name in "ab":
        c.crash(name)
    alone(c, "a", "b")
    for name in "ab":
        c.start(name)
    assert leaders_among(c, "ab") == ([] if guarded else ["a"])
    if guarded:
        assert leaders_among(c, "abcd") == ["c"]
        assert c["a"].voters == "cd" and c["c"].state == [b"x"]


@scenario("lease-of-voters")
def test_a_lease_ends_when_the_voters_change(guarded: bool) -> None:
    """b and c promise, and go within the time of their promise. d and e owe a nothing: they see
    their connections to it end, which a does not notice, and elect another leader."""
    c = cluster("abcde", guarded=guarded)
    a = c.elect("a")
    c.flow(0.4)
    c.held = {("a", "d"), ("a", "e")}
    promised = a.read(lease=True)
    c.until(lambda: bool(promised.confirmed))
    for name in "de":
        c.drop("a", name, wire.LeaderCheck)
    c.held.clear()
    c.aim("ade")
    c.until(lambda: c["d"].voters == c["e"].voters == "ade")
    for name in "de":
        c.hang_up(name, "a")
    c.write(other_leader(c, a.term), b"new")
    read = a.read(lease=True)
    assert a.leads
    assert (read.confirmed, read.seen) == (None if guarded else True, [])


@scenario("leader-stays")
def test_a_leader_that_is_to_go_hands_over_first(guarded: bool) -> None:
    """etcd #10563. a starts again when the entry that drops it is in one log only. Were that its
    own, it could not campaign, and would refuse b the vote that b needs."""
    c = cluster("ab", guarded=guarded, durable=True)
    c.elect("a")
    c.aim("b")
    c.until(lambda: "b" in (c["a"].voters, c["b"].voters))
    c.pass_time(0.02)
    c.crash("a")
    c.start("a")
    assert c["a"].voters == ("ab" if guarded else "b")
    assert leaders_among(c, "ab") == (["b"] if guarded else [])


def with_a_learner(*, guarded: bool = True) -> Cluster:
    """d has all of a's log, and stays a learner, since b and c hear a no more."""
    c = cluster("abcd", voters="abc", guarded=guarded)
    a = c.elect("a")
    c.held = {("a", "b"), ("a", "c")}
    a.aim = tuple("abcd")
    c.flow(0.15)
    assert a.voters == "abc" and c["d"].log == a.log and c["d"].group.may_vote
    return c


@scenario("learner-counts-not")
def test_a_learners_acknowledgement_commits_nothing(guarded: bool) -> None:
    c = with_a_learner(guarded=guarded)
    proposals = c["a"].propose(b"x")
    c.until(lambda: c["a"].group.followers["d"].match == c["a"].journal.last_index)
    c.crash("a")
    leader = other_leader(c, c["b"].term)
    c.write(leader, b"y")
    assert lost(proposals, c[leader].state) == ([] if guarded else [b"x"])


def test_a_learner_confirms_no_read_and_keeps_no_leader_in_office() -> None:
    c = with_a_learner()
    a = c["a"]
    reads = [a.read(), c["d"].read_here()]
    (check, *_) = c.pending("a", "b", wire.LeaderCheck) + c.pending("a", "c", wire.LeaderCheck)
    c["d"].hear("a", check)
    alone(c, "a", "d")
    c.until(lambda: not a.leads, LONG_S)
    c.flow(0.1)
    assert [read.confirmed for read in reads] == [False, False]


def test_a_learner_does_not_campaign_and_its_vote_elects_nobody() -> None:
    c = with_a_learner()
    c.crash("a")
    alone(c, "b", "d")
    term = campaign(c, "b")
    c["d"].hear("b", wire.RequestVote(GROUP, term, 99, term, True))
    assert c.pending("d", "b", wire.Vote)
    c["d"].hear("b", wire.TimeoutNow(GROUP, term))
    c.flow(LONG_S)
    assert not c["b"].leads and c["d"].group.election.campaigns == 0


# -- who fails


def replacing(**options: object) -> tuple[Cluster, Member]:
    """a leads, has acknowledged x, and is to put d in the place of c."""
    c = cluster("abcde", voters="abc", guarded=True, **options)
    a = c.elect("a")
    c.write("a", b"x")
    c.aim("abd")
    return c, a


def ends_with(c: Cluster, voters: str) -> Member:
    """The group gets these voters, all of which have x and a later write. Returns its leader."""
    leader = c.change(voters)
    c.write(leader.name, b"last")
    c.converge()
    assert (leader.state[0], leader.state[-1]) == (b"x", b"last")
    assert all(c[name].voters == voters for name in voters if name in c.members)
    return leader


def test_a_voter_is_replaced_in_two_steps_while_every_write_is_applied() -> None:
    c, a = replacing()
    while a.voters != "abd":
        c.write("a", b"meanwhile")
    assert steps(ends_with(c, "abd")) == ["abcd", "abd"]
    assert steps(c["c"]) == ["abcd"], "it is not sent the one that drops it"


def test_a_voter_that_is_down_goes_only_when_the_new_one_has_come() -> None:
    c, _ = replacing()
    c.crash("c")
    assert steps(ends_with(c, "abd")) == ["abcd", "abd"]


def test_the_leader_is_lost_for_good_at_the_first_step_while_the_old_voter_restarts() -> None:
    """Had c gone first, b would be left without a majority."""
    c, _ = replacing(durable=True)
    c.crash("c")
    c.until(lambda: c["b"].voters != "abc")
    c.crash("a")
    c.start("c")
    c.aim("")
    assert leaders_among(c, "bcd")


def test_the_leader_dies_while_the_learner_gets_a_snapshot() -> None:
    c, a = replacing(options=TINY_LOG, durable=True)
    c.aim("")
    fill(c, "a")
    c.aim("abd")
    c.until(lambda: bool(a.group.snapshots.sent_bytes("d")))
    c.crash("a")
    assert c["b"].voters == c["c"].voters == "abc" and not c["d"].state
    other_leader(c, a.term)
    c.start("a")
    ends_with(c, "abd")


@pytest.mark.parametrize("reached", ["", "b", "d"])
def test_the_leader_dies_before_the_configuration_is_committed(reached: str) -> None:
    """The next one has it and commits it, or never had it and is asked again."""
    c, a = replacing(durable=True)
    begin_change(c, "a", "abd")
    c.aim("")
    c.held = {pair for pair in c.queues if pair != ("a", reached)}
    c.flow(0.06)
    c.crash("a")
    c.held.clear()
    c.isolate("d")
    c.cut("c", "d")
    if reached == "b":
        assert leaders_among(c, "bc") == [], "b needs three votes, and c does not get b's"
        c.heal()
    leader = c[other_leader(c, a.term)]
    assert leader.voters == ("abcd" if reached == "b" else "abc")
    c.heal()
    c.start("a")
    ends_with(c, "abd")


def test_the_leader_dies_between_the_two_configurations() -> None:
    c, a = replacing()
    c.until(lambda: a.voters == "abcd" and a.group.reconfiguration.possible)
    c.crash("a")
    assert steps(ends_with(c, "bcd")) == ["abcd", "bcd"]


@pytest.mark.parametrize("as_voter", [False, True])
@pytest.mark.parametrize("then", ["abd", "abe"])
def test_the_new_one_dies_and_it_or_another_is_fed_again(as_voter: bool, then: str) -> None:
    c, a = replacing()
    c.until(lambda: a.voters == "abcd" if as_voter else c["d"].hosts and bool(c["d"].state))
    c.crash("d")
    c.write("a", b"meanwhile")
    if "d" in then:
        c.start("d")
    assert ends_with(c, then) is a


def test_a_removed_voter_that_nobody_has_told_disturbs_nobody() -> None:
    c, a = replacing()
    term = a.term
    ends_with(c, "abd")
    c.flow(LONG_S)
    assert c.count_sent("c", "b", wire.PreVote) > 1
    assert a.leads and a.term == c["c"].term == term
    c.crash("a")
    assert other_leader(c, term) in "bd"
    assert c["c"].group.election.campaigns == 0


def test_a_learner_does_not_stand_in_for_voters_that_have_lost_their_data() -> None:
    """It may lack what they have acknowledged. An operator has to decide, as without a move."""
    c = with_a_learner()
    for name in "bc":
        c.crash(name)
    for name in "bc":
        c.start(name)
    assert leaders_among(c, "abcd") == []
    assert c["a"].group.recovery.survive(Configuration(0, tuple("abc")))
    c.write(c.change("abcd").name, b"x")
    c.converge()


def test_a_survivor_goes_on_without_a_majority_that_is_lost_for_good() -> None:
    c, a = replacing(durable=True)
    c.aim("")
    for name in "bc":
        c.crash(name)
    c.until(lambda: not a.leads)
    assert a.group.recovery.survive(Configuration(0, ("a",)))
    ends_with(c, "ade")


# -- longer stories


@pytest.mark.parametrize("durable", [False, True])
def test_one_voter_becomes_three_and_another_one_is_left(durable: bool) -> None:
    c = Cluster("abc", voters="a", durable=durable)
    written = []
    for voters in ("a", "ab", "abc", "bc", "c"):
        written.append(voters.encode())
        c.write(c.change(voters).name, written[-1])
        c.converge()
    for name in "ab":
        c.crash(name)
    if durable:
        c.crash("c", power=True)
        c.start("c")
    read = c.elect().read()
    assert read.confirmed and read.seen == written
    assert steps(c["c"]) == ["ab", "abc", "bc", "c"]


def test_another_order_of_the_same_voters_is_a_change_of_its_own() -> None:
    """It names the preferred leader."""
    c = Cluster("abc")
    c.elect("a")
    assert steps(c.change("cab")) == ["cab"]


@pytest.mark.parametrize("with_data", [True, False])
def test_two_removed_voters_and_a_present_one_elect_nobody(with_data: bool) -> None:
    """They are all of the first three, and b has not even heard that anything has changed."""
    c, a = replacing(durable=True)
    c.crash("b")
    c.change("acd")
    c.change("ade")
    c.crash("c")
    for name in "bc":
        if not with_data:
            c.disks[name].wipe()
        c.start(name)
    assert leaders_among(c, "abc") == []
    reads = [c[name].read_here() for name in "abc"]
    c.flow(0.1)
    assert not any(read.confirmed for read in reads)
    assert c[other_leader(c, a.term)].name in "de"
    c.heal()
    ends_with(c, "ade")


def test_the_only_one_with_an_uncommitted_configuration_is_back_after_two_more() -> None:
    """a thinks that a, b, c and d vote. The others have added e with the same version, and dropped
    c. None of those that a asks gives it a vote, and its entry is replaced."""
    c, a = replacing(durable=True)
    begin_change(c, "a", "abd")
    c.isolate("a")
    (proposal,) = a.propose(b"never")
    c.aim("")
    other_leader(c, a.term)
    c.elect("b")
    c.change("abce")
    c.change("abe")
    assert a.voters == "abcd"
    assert leaders_among(c, "acd") == []
    c.heal()
    ends_with(c, "abe")
    assert steps(a) == ["abce", "abe"] and proposal.outcome is Outcome.NOT_APPLIED


# -- what a recovering replica hears


def test_answers_to_a_deleted_replica_do_not_count_for_the_next_one() -> None:
    """They come on the same connections, and say too little: the earlier one may have been a voter
    since."""
    c = Cluster("abcd", voters="abc")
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
    assert d.group.recovery.deaf
    c.until(lambda: not d.group.recovery.deaf)


def test_a_candidate_that_begins_to_recover_does_not_win_by_the_voters_that_it_hears_of() -> None:
    """b is the only voter by now. a's own vote is one, too."""
    c = Cluster("abc", durable=True)
    c.elect("b")
    c.isolate("a")
    c.change("b")
    campaign(c, "a")
    c["a"].group.recovery.recover()
    c["a"].journal.configurations.on_committed(c["b"].journal.configurations.committed)
    c.flow(0.1)
    assert [*c.leaders.values()][-1] == "b"


def test_the_uncommitted_end_of_an_older_copy_does_not_pass_for_the_leaders_log() -> None:
    """It is as long, has other voters, and lacks y."""
    c, a = replacing(durable=True)
    begin_change(c, "a", "abd")
    c.aim("")
    c.isolate("a")
    a.propose(*[b"never"] * 20)
    c.write(other_leader(c, a.term), b"y")
    c.reconnect("a")
    a.group.recovery.recover()
    while a.group.recovery.deaf:
        for name in "bc":
            c.drop(name, "a", wire.Append)
        c.hop()
    c.isolate("a")
    c.flow(0.1)
    assert b"y" not in [payload for _, payload in a.log] and not a.group.may_vote
    c.reconnect("a")
    c.until(lambda: a.group.may_vote)
    assert a.voters == "abc"


def test_a_survivor_that_has_only_just_got_its_replica_leads() -> None:
    """No replica of the group is left. The new one has to be on disk before its recovery ends."""
    c = Cluster("abc", voters="ab", durable=True)
    c.elect()
    for name in "ab":
        c.crash(name)
    c["c"].make_replica()
    assert c["c"].group.recovery.survive(Configuration(1, ("c",)))
    c.write(c.elect().name, b"x")
