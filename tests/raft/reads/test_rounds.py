"""The conditions under which a message of a ReadIndex round counts."""

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.reads.read_index import MAX_ROUNDS
from tests.support.raft.harness import GROUP, RaftCluster, Read


def started(names: str = "abc") -> RaftCluster:
    c = RaftCluster(names)
    c.elect("a")
    return c


def begin_read(c: RaftCluster, name: str) -> tuple[Read, int]:
    """Return a new read and the ID of its round."""
    read = c[name].read_local()
    return read, next(x.id for _, _, x in reversed(c.sent) if isinstance(x, wire.ReadRound))


def confirm(c: RaftCluster, sender: str, round_id: int, term: int, group: int = GROUP) -> None:
    c["a"].receive(sender, wire.ReadRoundReply(round_id, [(group, term)], []))


def test_leader_counts_each_voter_once_for_the_same_round_group_and_term() -> None:
    c = started("abcde")
    read, round_id = begin_read(c, "a")
    term = c["a"].term
    for sender in "bbz":
        confirm(c, sender, round_id, term)
    confirm(c, "c", round_id - 1, term)
    confirm(c, "c", round_id + 1, term)
    confirm(c, "c", round_id, term - 1)
    confirm(c, "c", round_id, term, GROUP + 1)
    c["a"].receive("c", wire.ReadRoundReply(round_id, [], [(GROUP, 1)]))
    c["a"].group.ignored_peers = {"d"}
    confirm(c, "d", round_id, term)
    assert read.confirmed is None
    confirm(c, "c", round_id, term)
    assert read.confirmed


def test_follower_accepts_only_a_read_index_from_its_leader() -> None:
    c = started()
    read, round_id = begin_read(c, "b")
    c["b"].receive("c", wire.ReadRoundReply(round_id, [(GROUP, c["b"].term)], [(GROUP, 1)]))
    assert read.confirmed is None
    c["b"].receive("a", wire.ReadRoundReply(round_id, [], [(GROUP, 0)]))
    assert read.confirmed is False


def test_round_needs_the_quorum_of_a_configuration_that_began_during_it() -> None:
    c = RaftCluster("abcd", voters="abc")
    leader = c.elect("a")
    read, round_id = begin_read(c, "a")
    c.set_target_voters("abcd")
    while leader.voters != "abcd":
        for name in "bc":
            c.drop("a", name, wire.ReadRound)
        c.hop()
    confirm(c, "b", round_id, leader.term)
    assert read.confirmed is None
    c.until(lambda: read.confirmed is True)


def test_reads_fail_when_the_term_ends() -> None:
    c = started()
    read, _ = begin_read(c, "a")
    c["a"].receive("b", wire.Append(GROUP, c["a"].term + 1, 1, 0, 0, [], 0))
    c.run_pending()
    assert read.confirmed is False


def test_voter_in_a_later_term_confirms_no_check() -> None:
    c = started()
    c["b"].receive("c", wire.TermNotice(GROUP, c["b"].term + 1))
    c["b"].receive("a", wire.ReadRound(1, [(GROUP, c["a"].term, {})], []))
    assert c.pending("b", "a", wire.TermNotice) and not c.pending("b", "a", wire.ReadRoundReply)


def test_replica_that_is_catching_up_confirms_nothing() -> None:
    c = started()
    c.write("a", b"x")
    c.crash("b")
    recovery = c.start("b").group.recovery
    c.until(lambda: c["b"].group.leader == "a")
    reads = [c["a"].read(), c["b"].read_local()]
    c.drop("a", "b", wire.Append)
    c.deliver("a", "b")
    c.deliver("b", "a")
    assert recovery.active and not recovery.ignores_messages
    assert reads[0].confirmed is None and not c.pending("a", "b", wire.ReadRoundReply)
    c.until(lambda: all(read.confirmed for read in reads))


@pytest.mark.parametrize(("receiver", "group"), [("c", GROUP), ("a", GROUP + 1)])
def test_node_that_does_not_lead_the_group_rejects_a_request(receiver: str, group: int) -> None:
    c = started()
    term = c["a"].term
    c[receiver].receive("b", wire.ReadRound(1, [(GROUP + 1, term, {})], [(group, term)]))
    (reply,) = c.pending(receiver, "b", wire.ReadRoundReply)
    assert reply == wire.ReadRoundReply(1, [], [(group, 0)])


def test_recreated_replica_ignores_the_reply_to_its_predecessor() -> None:
    c = started()
    old, round_id = begin_read(c, "b")
    c["b"].delete_replica()
    assert old.confirmed is False
    c.until(lambda: c["b"].has_replica and c["b"].group.nearly_caught_up)
    read, _ = begin_read(c, "b")
    c["b"].receive("a", wire.ReadRoundReply(round_id, [], [(GROUP, 1)]))
    assert read.confirmed is None


def test_read_index_covers_entries_that_the_leader_has_yet_to_apply() -> None:
    c = started()
    leader = c["a"]
    leader.propose(b"x")
    c.deliver("a", "b")
    for reply in c.drop("b", "a", wire.AppendReply):
        leader.receive("b", reply)
    assert leader.commit > leader.group.applied_index
    leader.receive("c", wire.ReadRound(1, [], [(GROUP, leader.term)]))
    c.run_pending()
    assert c.pending("a", "c", wire.ReadRoundReply)[0].indexes == [(GROUP, leader.commit)]
    assert not leader.group.reads.is_fresh(10.0), "the request may be arbitrarily old"


@pytest.mark.parametrize("lost", [False, True])
def test_reads_beyond_the_round_limit_resume_after_a_reply_or_a_retry(lost: bool) -> None:
    c = started()
    reads = [c["b"].read_local() for _ in range(MAX_ROUNDS + 5)]
    assert len((c.drop if lost else c.pending)("b", "a", wire.ReadRound)) == MAX_ROUNDS
    c.until(lambda: all(read.confirmed for read in reads), 0.1 if lost else 0.005)


@pytest.mark.parametrize("name", "ab")
def test_reads_do_not_accumulate_under_a_leader_that_cannot_confirm_them(name: str) -> None:
    c = started()
    term = c["a"].term
    clock = c["a"].machine.clock
    clock.unverified = True
    oldest = c[name].read_local()
    for _ in range(5):
        c[name].read_local()
        c.run_for(1.0)
    assert oldest.confirmed is False and c["a"].is_leader and c["a"].term == term
    read = c[name].read_local()
    c.run_for(1.0)
    clock.unverified = False
    c.until(lambda: read.confirmed is True)
