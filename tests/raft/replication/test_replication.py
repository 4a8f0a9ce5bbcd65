"""Tests that stale, duplicate and premature appends, acknowledgments and votes are ignored.

``tests/guards`` has the schedules in which PySyncObj alone loses acknowledged writes, each run with
and without its guard.
"""

from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import GROUP, RaftCluster
from tests.support.raft.scenario import slow_disk

# -- guarantee 1: acknowledgments


def test_acknowledgment_is_lost_with_its_connection() -> None:
    """Only acknowledgments on the current connection count."""
    c = RaftCluster()
    assert c.elect().name == "a"
    c.held = {("b", "a"), ("a", "c"), ("c", "a")}
    (proposal,) = c["a"].propose(b"x")
    c.run_for(0.01)
    assert c.pending("b", "a", wire.AppendReply)
    c.connect("a", "b")
    assert not c.pending("b", "a", wire.AppendReply)
    assert proposal.outcome is None
    c.held.clear()
    c.until(lambda: proposal.outcome is ProposalOutcome.APPLIED)


def test_acknowledgment_of_crashed_follower_commits_nothing() -> None:
    """In in-memory mode, the follower has lost the entry."""
    c = RaftCluster("abcde")
    leader = c.elect("a")
    c.held = {("a", name) for name in "cde"}
    (proposal,) = leader.propose(b"x")
    c.until(lambda: leader.group.followers["b"].match == leader.raft_log.last_index)
    c.crash("b")
    c.held.remove(("a", "c"))
    c.until(lambda: leader.group.followers["c"].match == leader.raft_log.last_index)
    assert proposal.outcome is None


def test_acknowledgment_beyond_leader_log_is_ignored() -> None:
    c = RaftCluster()
    leader = c.elect()
    commit = leader.commit
    last = leader.raft_log.last_index
    reply = wire.AppendReply(GROUP, leader.term, last + 100, True, False)
    leader.group.on_message("b", reply)
    c.run_pending()
    assert leader.commit == commit
    assert leader.group.followers["b"].match <= last


# -- guarantee 2: appends


def test_rejected_entries_are_resent_once_per_burst() -> None:
    """The follower rejects each in-flight message in turn."""
    c = RaftCluster()
    leader = c.elect("a")
    c.run_for(1.0)
    c.held = {("b", "a")}
    leader.propose(b"x")
    c.run_for(0.01)
    rejection = wire.AppendReply(GROUP, leader.term, leader.raft_log.last_index, False, True, True)

    def count_resent() -> int:
        """Deliver 5 rejections from b and return the number of entries resent."""
        c.sent.clear()
        for _ in range(5):
            leader.group.on_message("b", rejection)
        appends = [m for _, t, m in c.sent if t == "b" and isinstance(m, wire.Append)]
        return sum(len(message.entries) for message in appends)

    assert count_resent() == 1
    assert count_resent() == 0
    c.run_for(c.options.heartbeat_s)
    assert count_resent() == 1


def test_entries_are_split_into_size_limited_messages() -> None:
    c = RaftCluster(options=RaftOptions(max_append_bytes=1000))
    assert c.elect().name == "a"
    c.sent.clear()
    c["a"].propose(*[b"x" * 300 for _ in range(20)])
    messages = [m for s, t, m in c.sent if (s, t) == ("a", "b") and isinstance(m, wire.Append)]
    assert len(messages) > 1
    assert all(sum(len(e[0]) for e in m.entries) <= 1000 for m in messages)
    c.converge()


# -- guarantee 3: votes


def test_vote_from_earlier_term_is_ignored() -> None:
    c = RaftCluster()
    c.elect()
    c["b"].group.election.campaign()
    c.run_pending()
    c.drop("b", "a")
    c.drop("b", "c")
    c["b"].group.election.campaign()
    for voter in "ac":
        c["b"].group.on_message(voter, wire.Vote(GROUP, c["b"].term - 1, {}, {}))
    c.run_pending()
    assert not c["b"].is_leader


# -- guarantee 4: durability


def highest_acknowledged(c: RaftCluster, source: str, target: str) -> int:
    """Return the highest index that ``source`` has acknowledged to ``target``."""
    replies = [
        m.next_index - 1
        for s, t, m in c.sent
        if (s, t) == (source, target) and isinstance(m, wire.AppendReply) and m.success
    ]
    return max(replies, default=0)


def test_acknowledgment_waits_for_follower_disk() -> None:
    """Raft figure 2: "updated on stable storage before responding to RPCs"."""
    c = RaftCluster(durable=True)
    assert c.elect().name == "a"
    slow_disk(c, "b")
    slow_disk(c, "c")
    (proposal,) = c["a"].propose(b"x")
    index = c["a"].raft_log.last_index
    c.run_for(0.1)
    assert c["b"].raft_log.last_index == index, "the entry must be in the follower's log"
    assert highest_acknowledged(c, "b", "a") < index
    assert proposal.outcome is None
    c.run_for(0.15)
    assert c["b"].raft_log.durable_index == index
    assert highest_acknowledged(c, "b", "a") == index
    assert proposal.outcome is ProposalOutcome.APPLIED


def test_leader_disk_counts_like_any_other() -> None:
    """The leader writes to its disk in parallel with replication (Raft dissertation, 10.2.1).

    The leader and one follower form a quorum once the leader's write is durable. Two followers form
    a quorum without it.
    """
    c = RaftCluster(durable=True)
    assert c.elect().name == "a"
    slow_disk(c, "a")
    c.held = {("a", "c")}
    (proposal,) = c["a"].propose(b"x")
    index = c["a"].raft_log.last_index
    c.run_for(0.1)
    assert highest_acknowledged(c, "b", "a") == index
    assert c["a"].commit < index and proposal.outcome is None
    c.run_for(0.15)
    assert proposal.outcome is ProposalOutcome.APPLIED
    c.held.clear()
    c.converge()
    (proposal,) = c["a"].propose(b"y")
    c.run_for(0.1)
    assert proposal.outcome is ProposalOutcome.APPLIED
    assert c["a"].raft_log.durable_index < c["a"].raft_log.last_index


def test_acknowledgment_waits_for_durable_term() -> None:
    """currentTerm is also persistent state (Raft figure 2). The entries are already durable."""
    c = RaftCluster(durable=True)
    c.elect("a")
    c.run_for(0.1)
    slow_disk(c, "c")
    c.isolate("a")
    term = c["c"].term
    last = c["c"].raft_log.last_index
    last_term = c["c"].raft_log.last_term
    c.sent.clear()
    c["c"].group.on_message("b", wire.Append(GROUP, term + 1, last, last_term, 0, [], 0))
    c.pass_time(0.1)
    assert not c.count_sent("c", "b", wire.AppendReply)
    c.pass_time(0.15)
    assert c.count_sent("c", "b", wire.AppendReply)


def test_vote_waits_for_disk() -> None:
    """A voter that loses its vote could vote twice in a term (Raft section 5.2)."""
    c = RaftCluster(durable=True)
    c.elect()
    slow_disk(c, "c")
    c["b"].group.election.campaign()
    c.run_pending()
    c.run_for(0.01)
    assert not c.count_sent("c", "b", wire.Vote)
    assert c["c"].raft_log.voted_for == "b"
    c.run_for(0.25)
    assert c.count_sent("c", "b", wire.Vote) == 1


def test_held_messages_are_dropped_in_later_term() -> None:
    """Held acknowledgments and votes are valid only in the term in which they were created."""
    c = RaftCluster(durable=True)
    assert c.elect().name == "a"
    slow_disk(c, "c", 0.1)
    c["b"].group.election.campaign()
    c.pass_time(0.01)
    assert c.pending("b", "c", wire.RequestVote)
    c.deliver("b", "c")
    voted_in = c["c"].term
    assert c["c"].raft_log.voted_for == "b"
    c["c"].group.on_message("a", wire.TermNotice(GROUP, voted_in + 5))
    c.held = {("c", "b"), ("b", "c"), ("a", "c"), ("c", "a")}
    c.run_for(0.3)
    assert not [m for m in c.pending("c", "b", wire.Vote) if m.term == voted_in]


# -- sending new entries


def test_entries_are_sent_in_same_tick_and_commit_is_piggybacked() -> None:
    c = RaftCluster()
    leader = c.elect("a")
    c.write("a", b"race")
    c.converge()
    c.run_for(0.5)
    c.sent.clear()
    for number in range(10):
        (proposal,) = leader.propose(b"%d" % number)
        c.run_pending()
        with_entries = [m for _, _, m in c.sent if isinstance(m, wire.Append) and m.entries]
        assert with_entries, "an entry must not wait for a heartbeat"
        c.until(lambda proposal=proposal: proposal.outcome is ProposalOutcome.APPLIED)
        c.run_for(0.0)
        c.sent.clear()
    index = leader.raft_log.last_index
    assert c["b"].commit < index or c["c"].commit < index
    c.converge()


def test_reconnected_follower_catches_up_immediately() -> None:
    c = RaftCluster()
    leader = c.elect("a")
    c.isolate("c")
    for number in range(5):
        c.write("a", b"%d" % number)
    c.run_for(0.5)
    c.reconnect("c")
    c.held = set()
    reconnected_at = c.now
    c.until(lambda: c["c"].raft_log.last_index == leader.raft_log.last_index)
    assert c.now - reconnected_at < RaftOptions().heartbeat_s / 4
    c.converge()


def test_reelected_leader_sends_new_entries_after_truncation() -> None:
    """The last handled index from an earlier term must not suppress new entries."""
    c = RaftCluster()
    c.elect("a")
    c.isolate("a")
    c["a"].propose(*[b"lost-%d" % i for i in range(9)])
    term = c["a"].term
    c.until(lambda: c.leader is not None and c.leader.term > term and c.leader.group.leader_ready)
    assert c.leader is not None
    c.write(c.leader.name, b"kept")
    c.reconnect("a")
    c.held = set()
    c.converge()
    reelected = c.elect("a")
    c.sent.clear()
    (proposal,) = reelected.propose(b"new")
    c.run_pending()
    assert [m for _, _, m in c.sent if isinstance(m, wire.Append) and m.entries]
    c.until(lambda: proposal.outcome is ProposalOutcome.APPLIED)
    c.converge()
