"""Tests for ReadIndex and follower reads (Raft dissertation, section 6.4).

PySyncObj has none of these. A deposed PySyncObj leader serves stale reads until its fallback
timeout.
"""

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.reads.read_index import HEDGE_DELAY_S
from raftcache.raft.replication.thrifty import RACE_INTERVAL_S
from tests.support.raft.harness import GROUP, Member, RaftCluster, Read


def test_read_sees_acknowledged_writes() -> None:
    c = RaftCluster()
    leader = c.elect()
    c.write(leader.name, b"x")
    read = leader.read()
    c.until(lambda: read.confirmed is not None)
    assert read.confirmed and read.seen == [b"x"]


def test_deposed_leader_steps_down_on_first_reply() -> None:
    """PySyncObj silently ignores messages from an earlier term. raftcache replies with its term."""
    c = RaftCluster()
    assert c.elect().name == "a"
    for follower in "bc":
        c.disconnect_one_side(follower, "a")
    c.until(lambda: any(c[name].is_leader for name in "bc"), limit_s=0.3)
    assert c["a"].is_leader
    follower = "c" if c["b"].is_leader else "b"
    c.connect("a", follower)
    read = c["a"].read()
    elapsed = c.until(lambda: not c["a"].is_leader)
    assert elapsed < 0.01
    c.until(lambda: read.confirmed is False)


def test_read_waits_until_read_index_is_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower may already have applied the entries and served them to a client."""
    c = RaftCluster()
    leader = c.elect("a")
    leader.runtime.process.slow(0.0001)  # time must pass between the steps of the entry
    monkeypatch.setattr(leader.machine, "advance", lambda payload, decoded: False)
    leader.propose(b"x")
    c.until(lambda: c["b"].state == [b"x"])
    read = leader.read()
    c.run_for(0.01)
    assert (leader.state, read.confirmed) == ([], None)
    monkeypatch.undo()
    c.until(lambda: read.confirmed is True)
    assert read.seen == [b"x"]


def test_reads_of_one_tick_share_round() -> None:
    c = RaftCluster()
    leader = c.elect("a")
    reads = [Read(leader) for _ in range(100)]
    for read in reads:
        leader.group.confirm_read(read)
    c.until(lambda: all(read.confirmed for read in reads))
    assert c.count_sent("a", "b", wire.ReadRound) == 1


@pytest.mark.parametrize(("reader", "peer"), ["ab", "ba"])
def test_read_does_not_wait_for_earlier_rounds(reader: str, peer: str) -> None:
    c = RaftCluster("ab")
    c.elect("a")
    reads = [c[reader].read_local() for _ in range(10)]
    c.deliver(reader, peer)
    c.deliver(peer, reader)
    assert all(read.confirmed for read in reads)


def test_round_contacts_only_quorum() -> None:
    c = RaftCluster("abcde")
    leader = c.elect()
    others = [name for name in "abcde" if name != leader.name]
    read_once(c, leader)
    c.sent.clear()
    for _ in range(10):
        read_once(c, leader)
    counts = [c.count_sent(leader.name, name, wire.ReadRound) for name in others]
    assert sorted(counts) == [0, 0, 10, 10]


def test_slow_replica_is_demoted_until_it_wins_race() -> None:
    c = RaftCluster()
    leader = c.elect()
    read_once(c, leader)
    c.sent.clear()
    read_once(c, leader)
    (slow,) = [name for name in "bc" if c.count_sent(leader.name, name, wire.ReadRound)]
    fast = "bc".replace(slow, "")
    c.held = {(slow, leader.name)}
    elapsed = read_once(c, leader)
    assert HEDGE_DELAY_S <= elapsed <= 2 * HEDGE_DELAY_S, (
        "the round must fall back to the other replica"
    )
    c.sent.clear()
    assert read_once(c, leader) < HEDGE_DELAY_S
    assert c.count_sent(leader.name, slow, wire.ReadRound) == 0
    c.held = {(fast, leader.name)}
    c.pass_time(RACE_INTERVAL_S)
    assert read_once(c, leader) < HEDGE_DELAY_S, "a race contacts all replicas"
    c.held = set()
    c.sent.clear()
    read_once(c, leader)
    assert c.count_sent(leader.name, fast, wire.ReadRound) == 0


def test_round_skips_disconnected_replica() -> None:
    c = RaftCluster()
    leader = c.elect()
    for name in "bc":
        read_once(c, leader)
        c.disconnect_one_side(leader.name, name)
        assert read_once(c, leader) < HEDGE_DELAY_S
        c.connect(leader.name, name)


def read_once(c: RaftCluster, leader: Member) -> float:
    """Perform a read and return its latency in seconds."""
    read = leader.read()
    return c.until(lambda: read.confirmed is not None)


def test_ignored_leader_checks_are_resent() -> None:
    """A recovering replica ignores checks while its connection stays open."""
    c = RaftCluster()
    leader = c.elect()
    others = [name for name in "abc" if name != leader.name]
    reads = [leader.read()]
    reads.append(leader.read())
    c.pass_time(2 * HEDGE_DELAY_S)
    for name in others:
        assert c.drop(leader.name, name, wire.ReadRound)
    c.until(lambda: all(read.confirmed for read in reads), 0.2)
    c.sent.clear()
    c.run_for(0.2)
    assert c.count_sent(leader.name, others[0], wire.ReadRound) == 0, (
        "completed rounds are not resent"
    )


def test_read_does_not_join_earlier_round() -> None:
    """A reply to an earlier check does not confirm current leadership."""
    c = RaftCluster()
    assert c.elect().name == "a"
    c.held = {("b", "a"), ("c", "a")}
    early = c["a"].read()
    c.run_for(0.01)
    replies = c.pending("b", "a", wire.ReadRoundReply)
    assert len(replies) == 1
    late = c["a"].read()
    c.run_for(0.01)
    assert len(c.pending("b", "a", wire.ReadRoundReply)) >= 2, "a second round must be in flight"
    c["a"].receive("b", replies[0])
    c.run_pending()
    assert early.confirmed is True
    assert late.confirmed is None


def test_leader_check_is_resent_after_reconnect() -> None:
    c = RaftCluster()
    assert c.elect().name == "a"
    c.held = {("a", "b"), ("a", "c")}
    read = c["a"].read()
    assert c.pending("a", "b", wire.ReadRound)
    c.held = {("a", "c")}
    c.connect("a", "b")
    c.until(lambda: read.confirmed is True, limit_s=0.05)


def test_follower_rejects_leader_read_immediately() -> None:
    c = RaftCluster()
    c.elect()
    assert c["b"].read().confirmed is False


def test_single_replica_confirms_read_immediately() -> None:
    c = RaftCluster("a")
    c.until(lambda: c["a"].is_leader and c["a"].group.leader_ready)
    c.write("a", b"x")
    read = c["a"].read()
    elapsed = c.until(lambda: read.confirmed is not None)
    assert read.confirmed and read.seen == [b"x"]
    assert elapsed <= 0.002


# -- follower reads


def test_follower_read_needs_no_round_with_three_replicas() -> None:
    c = RaftCluster()
    leader = c.elect()
    c.write(leader.name, b"x")
    rounds = leader.group.reads.rounds
    for follower in (name for name in "abc" if name != leader.name):
        reads = [c[follower].read_local() for _ in range(5)]
        c.until(lambda reads=reads: all(read.confirmed for read in reads))
        assert all(read.seen == [b"x"] for read in reads)
    assert leader.group.reads.rounds == rounds
    read = leader.read_local()
    c.until(lambda: read.confirmed is True)
    assert leader.group.reads.rounds == rounds + 1


def test_lagging_follower_read_waits_for_acknowledged_writes() -> None:
    c = RaftCluster()
    assert c.elect().name == "a"
    c.held = {("a", "b")}
    proposals = c["a"].propose(b"x")
    c.until(lambda: proposals[0].outcome is not None)
    read = c["b"].read_local()
    c.run_for(0.01)
    assert read.confirmed is None
    c.held = set()
    c.until(lambda: read.confirmed is True, limit_s=0.05)
    assert read.seen == [b"x"]


def test_follower_read_does_not_join_earlier_request() -> None:
    c = RaftCluster()
    c.elect("a")
    c.held = {("a", "b")}
    c["b"].read_local()
    c.run_for(0.01)
    c.write("a", b"x")
    late = c["b"].read_local()
    c.held.clear()
    c.until(lambda: late.confirmed is True)
    assert late.seen == [b"x"]


def test_follower_read_needs_round_with_five_replicas() -> None:
    c = RaftCluster("abcde")
    leader = c.elect()
    (follower, *_) = [name for name in "abcde" if name != leader.name]
    rounds = leader.group.reads.rounds
    read = c[follower].read_local()
    c.until(lambda: read.confirmed is True)
    assert leader.group.reads.rounds == rounds + 1


@pytest.mark.parametrize("term_offset", [-1, 0, 1])
def test_read_index_from_other_term_does_not_confirm_leader(term_offset: int) -> None:
    c = RaftCluster()
    leader = c.elect()
    term = leader.term + term_offset if term_offset else -1
    rounds = leader.group.reads.rounds
    leader.receive("b", wire.ReadRound(77, [], [(GROUP, term)]))
    c.run_pending()
    assert leader.group.reads.rounds == rounds + 1
    c.until(lambda: c.count_sent(leader.name, "b", wire.ReadRoundReply) == 1)


def test_read_index_request_does_not_confirm_leader_reads() -> None:
    """The leader's own reads may have started after the follower sent its request."""
    c = RaftCluster()
    assert c.elect().name == "a"
    c.held = {("b", "a"), ("c", "a")}
    read = c["a"].read()
    c["a"].receive("b", wire.ReadRound(77, [], [(GROUP, c["b"].term)]))
    c.run_for(0.005)
    assert read.confirmed is None


def test_follower_read_uses_new_leader_after_election() -> None:
    c = RaftCluster()
    assert c.elect().name == "a"
    c.isolate("a")
    read = c["b"].read_local()
    c.until(lambda: any(c[name].is_leader for name in "bc"))
    c.until(lambda: c["b"].is_leader or c["b"].group.leader == "c")
    (leader,) = [c[name] for name in "bc" if c[name].is_leader]
    c.write(leader.name, b"new")
    later = c["b"].read_local()
    c.until(lambda: later.confirmed is True)
    assert later.seen == [b"new"]
    assert read.confirmed is not None, "the read must not stay pending on the old leader"
    assert c["a"].is_leader, "a must not know yet that it was deposed"
    c.heal()
    old = c["a"].read_local()
    c.until(lambda: old.confirmed is not None)
    assert old.confirmed is False or old.seen == [b"new"]


def test_follower_read_fails_without_leader() -> None:
    c = RaftCluster()
    assert c.elect().name == "a"
    read = c["b"].read_local()
    c.disconnect_one_side("b", "a")
    assert read.confirmed is False
    c.until(lambda: c["b"].read_local().confirmed is False)


@pytest.mark.parametrize("reconnected", [False, True])
def test_read_index_reply_is_dropped_after_reconnect(reconnected: bool) -> None:
    """Request IDs restart at 1 in each process, so an old reply could confirm a stale state."""
    c = RaftCluster("abcde")
    c.elect("a")
    c.run_for(0.5)
    c.held = {(name, "a") for name in "cde"}
    c["b"].read_local()
    c.run_for(0.002)
    assert c.count_sent("b", "a", wire.ReadRound) == 1
    if reconnected:
        c.connect("a", "b")
    c.held = set()
    c.run_for(0.1)
    assert c.count_sent("a", "b", wire.ReadRoundReply) == (not reconnected)


def test_recovering_follower_does_not_confirm_leader() -> None:
    """The promises of its previous incarnation are not known yet."""
    c = RaftCluster()
    leader = c.elect()
    c.write(leader.name, b"x")
    c.crash("c")
    c.held = {("b", "c")}
    c.start("c")
    c.run_for(0.2)
    assert c["c"].group.recovery.active
    assert not c["c"].group.nearly_caught_up
    assert not c["c"].group.may_vote
    c.held = set()
    c.until(lambda: c["c"].group.nearly_caught_up)
    assert c["c"].group.may_vote


def test_read_index_is_resent_after_reply_ignored_during_recovery() -> None:
    """A recovering follower ignores replies while its connection stays open."""
    c = RaftCluster()
    leader = c.elect("a")
    c.write(leader.name, b"x")
    reads = [c["b"].read_local()]
    c["b"].group.recovery.recover()
    c.until(lambda: not c["b"].group.recovery.active)
    assert c["b"].term == leader.term
    reads += [c["b"].read_local() for _ in range(3)]
    c.until(lambda: all(read.confirmed for read in reads), 1.0)


def test_new_leader_defers_read_index_until_it_commits() -> None:
    """Writes acknowledged by earlier leaders may be beyond the new leader's commit index."""
    c = RaftCluster()
    assert c.elect().name == "a"
    c.crash("a")
    c.until(lambda: any(c[name].is_leader for name in "bc"))
    (leader,) = [c[name] for name in "bc" if c[name].is_leader]
    assert leader.raft_log.term_at(leader.commit) != leader.term
    other = "c" if leader.name == "b" else "b"
    leader.receive(other, wire.ReadRound(77, [], [(GROUP, leader.term)]))
    assert not c.count_sent(leader.name, other, wire.ReadRoundReply)
    c.until(lambda: c.count_sent(leader.name, other, wire.ReadRoundReply) == 1)
    assert leader.group.leader_ready


# -- bounded staleness


def test_bounded_read_on_follower_sees_recent_write() -> None:
    c = RaftCluster()
    leader = c.elect()
    c.write(leader.name, b"x")
    read = c["b"].read_bounded(0.1)
    c.until(lambda: read.confirmed is not None)
    assert read.confirmed and read.seen == [b"x"]


def test_bounded_read_within_bound_sends_no_messages() -> None:
    c = RaftCluster()
    c.elect()
    read = c["b"].read_bounded(0.5)
    c.until(lambda: read.confirmed is True)
    c.run_for(0.3)
    c.sent.clear()
    assert c["b"].read_bounded(0.5).confirmed is True
    assert not c.count_sent("b", "a", wire.ReadRound)
    late = c["b"].read_bounded(0.1)
    assert late.confirmed is None
    c.until(lambda: late.confirmed is True)


def test_staleness_counts_from_the_read_index_request() -> None:
    c = RaftCluster()
    c.elect("a")
    c.held = {("a", "b"), ("b", "a")}
    delayed = c["b"].read_bounded(0.05)
    c.deliver("b", "a")
    c.run_for(0.1)
    c.deliver("a", "b")
    assert delayed.confirmed is True
    assert c["b"].read_bounded(0.05).confirmed is None


@pytest.mark.parametrize("name", ["a", "b"])
def test_staleness_includes_a_suspend(name: str) -> None:
    c = RaftCluster()
    c.elect("a")
    read = c[name].read_bounded(0.1)
    c.until(lambda: read.confirmed is True)
    process = c[name].runtime.process
    process.pause()
    c.pass_time(0.2)
    process.clock.discount(0.2)
    assert not c[name].group.reads.is_fresh(0.1)


def test_isolated_follower_does_not_exceed_staleness_bound() -> None:
    c = RaftCluster()
    assert c.elect().name == "a"
    read = c["b"].read_bounded(0.5)
    c.until(lambda: read.confirmed is True)
    c.isolate("b")
    c.write("a", b"new")
    assert c["b"].read_bounded(0.5).confirmed is True, "the state is at most 0.5 s old"
    c.run_for(0.6)
    late = c["b"].read_bounded(0.5)
    c.run_for(0.5)
    assert late.confirmed is None
    c.disconnect_one_side("b", "a")
    assert late.confirmed is False
