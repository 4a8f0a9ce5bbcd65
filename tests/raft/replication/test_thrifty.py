"""Tests for thrifty replication: a quorum gets entries immediately, and the rest in batches."""

from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from raftcache.raft.replication.thrifty import (
    LARGE_BYTES,
    MAX_REPLY_TIMEOUT_S,
    MIN_REPLY_TIMEOUT_S,
    RACE_INTERVAL_S,
    PeerRanking,
)
from tests.support.raft.harness import STEP_S, Member, RaftCluster, ShortLog

MAX_DEFER_S = RaftOptions().heartbeat_s / 2
"""Maximum time for which entries are deferred if they commit in the meantime."""


def elect_after_race(c: RaftCluster) -> tuple[Member, str, str]:
    """Elect a leader that has just completed a race.

    Returns:
        The leader, its preferred follower and its deferred follower.
    """
    leader = c.elect("a")
    c.pass_time(RACE_INTERVAL_S)
    c.write("a", b"race")
    c.sent.clear()
    c.write("a", b"first")
    (deferred,) = [name for name in "bc" if not entries_sent(c, name)]
    align_to_timer(c)
    return leader, "c" if deferred == "b" else "b", deferred


def align_to_timer(c: RaftCluster) -> None:
    """Run until just after the next timer, so that newly deferred entries wait ``MAX_DEFER_S``."""
    c.run_for(MAX_DEFER_S - c.now % MAX_DEFER_S + 3 * STEP_S)
    c.sent.clear()


def entries_sent(c: RaftCluster, target: str) -> list[int]:
    """Return the number of entries in each nonempty append sent to ``target``."""
    sent = [m for _, t, m in c.sent if t == target and isinstance(m, wire.Append)]
    return [len(message.entries) for message in sent if message.entries]


def test_deferred_follower_receives_batched_entries() -> None:
    c = RaftCluster()
    leader, first, other = elect_after_race(c)
    for proposal in c["a"].propose(b"0", b"1"):
        c.until(lambda proposal=proposal: proposal.outcome is ProposalOutcome.APPLIED)
    c.write("a", b"2")
    assert entries_sent(c, first) == [1, 1, 1], "each entry is sent as soon as it is appended"
    assert entries_sent(c, other) == []
    c.run_for(2 * MAX_DEFER_S)
    assert entries_sent(c, other) == [3], "the timer must flush the deferred entries"
    c.converge()
    assert c[other].state == leader.state
    assert c.count_sent(other, "a", wire.AppendReply) == 1


def test_five_replicas_have_two_preferred_followers() -> None:
    c = RaftCluster("abcde")
    c.elect("a")
    c.write("a", b"race")
    align_to_timer(c)
    c.write("a", b"x")
    assert sum(entries_sent(c, name) == [1] for name in "bcde") == 2
    c.converge()


def test_two_replicas_defer_nothing() -> None:
    c = RaftCluster("ab")
    c.elect("a")
    c.write("a", b"race")
    c.sent.clear()
    c.write("a", b"x")
    assert entries_sent(c, "b") == [1]


def test_slow_preferred_follower_is_replaced() -> None:
    c = RaftCluster()
    _, first, other = elect_after_race(c)
    c.held = {(first, "a")}
    (proposal,) = c["a"].propose(b"x")
    assert c.until(lambda: proposal.outcome is ProposalOutcome.APPLIED) <= 2 * MIN_REPLY_TIMEOUT_S
    align_to_timer(c)
    c.write("a", b"y")
    assert entries_sent(c, other) == [1]
    assert entries_sent(c, first) == []


def test_follower_is_not_demoted_before_its_timeout() -> None:
    """An entry may be appended just before the timer checks for replies."""
    c = RaftCluster()
    _, first, other = elect_after_race(c)
    c.write("a", b"earlier")
    c.run_for(0.5 * MIN_REPLY_TIMEOUT_S)
    c.held = {(first, "a")}
    (proposal,) = c["a"].propose(b"x")
    c.run_for(0.6 * MIN_REPLY_TIMEOUT_S)
    c.held = set()
    c.until(lambda: proposal.outcome is ProposalOutcome.APPLIED)
    align_to_timer(c)
    c.write("a", b"y")
    assert entries_sent(c, first) == [1]
    assert entries_sent(c, other) == []


def test_reply_timeout_adapts_to_slow_disk() -> None:
    ranking = PeerRanking(["b", "c"])
    assert ranking.reply_timeout_s == MIN_REPLY_TIMEOUT_S
    for _ in range(20):
        ranking.record_latency(2 * MIN_REPLY_TIMEOUT_S)
    assert 3 * MIN_REPLY_TIMEOUT_S < ranking.reply_timeout_s <= 4 * MIN_REPLY_TIMEOUT_S
    ranking.record_latency(10.0)
    assert ranking.reply_timeout_s == MAX_REPLY_TIMEOUT_S


def test_disconnect_of_preferred_follower_flushes_entries() -> None:
    c = RaftCluster()
    _, first, other = elect_after_race(c)
    c.held = {("a", first)}
    (proposal,) = c["a"].propose(b"x")
    assert entries_sent(c, other) == []
    c.disconnect_one_side("a", first)
    assert entries_sent(c, other) == [1]
    c.until(lambda: proposal.outcome is ProposalOutcome.APPLIED, limit_s=MIN_REPLY_TIMEOUT_S)


def test_race_winner_becomes_preferred() -> None:
    c = RaftCluster()
    _, first, other = elect_after_race(c)
    c.held = {(first, "a")}
    c.pass_time(RACE_INTERVAL_S)
    c.write("a", b"race")
    c.held = set()
    align_to_timer(c)
    c.write("a", b"x")
    assert entries_sent(c, other) == [1]
    assert entries_sent(c, first) == []


def test_read_on_deferred_follower_is_not_delayed() -> None:
    c = RaftCluster()
    _, _, other = elect_after_race(c)
    c.write("a", b"x")
    read = c[other].read_local()
    assert c.until(lambda: read.confirmed is True) < MIN_REPLY_TIMEOUT_S
    assert read.seen[-1] == b"x"


def test_deferred_entries_are_sent_before_trimming() -> None:
    """Otherwise a healthy follower would need a snapshot."""
    c = RaftCluster(options=ShortLog(max_log_bytes=1000))
    _, _, other = elect_after_race(c)
    for i in range(20):
        c.write("a", b"%d" % i * 300)
    c.converge()
    assert c.count_sent("a", other, wire.SnapshotChunk) == 0


def test_large_entries_are_not_deferred() -> None:
    c = RaftCluster()
    _, first, other = elect_after_race(c)
    c.write("a", b"small")
    c.write("a", b"x" * LARGE_BYTES)
    assert entries_sent(c, other) == [2], "deferred entries are sent along with it"
    assert entries_sent(c, first) == [1, 1]


def test_deposed_leader_does_not_send_deferred_entries() -> None:
    c = RaftCluster()
    leader, _, other = elect_after_race(c)
    c.held = {("a", name) for name in "bc"}
    leader.propose(b"x")
    leader.group.engine.step_down(leader.term + 1)
    c.sent.clear()
    c.run_for(2 * MAX_DEFER_S)
    assert entries_sent(c, other) == []
    c.held = set()
    c.elect()
    c.converge()


def test_deferred_entries_are_flushed_under_continuous_load() -> None:
    c = RaftCluster()
    leader, first, other = elect_after_race(c)
    started = c.now
    while not entries_sent(c, other):
        c.write("a", b"x")
        c.run_for(0.001)
    assert c.now - started <= MAX_DEFER_S + 3 * STEP_S
    assert len(entries_sent(c, other)) == 1
    assert entries_sent(c, other)[0] == len(entries_sent(c, first)) > 1
    c.converge()
    assert c[other].state == leader.state
