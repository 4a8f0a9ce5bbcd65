"""Scenarios for entry acknowledgments (guarantees 1 and 4)."""

from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from tests.support.raft.harness import outcomes
from tests.support.raft.scenario import (
    cluster,
    lose_unsynced_data,
    lost_after_crash,
    lost_writes,
    scenario,
    slow_disk,
    wait_for_new_leader,
    without_restart_check,
)


@scenario("ack-terms")
def test_acknowledgment_from_earlier_term_commits_nothing(guarded: bool) -> None:
    """A delayed acknowledgment must not form a false quorum, even on lossless FIFO links.

    In term 1, only e stores a's entries, and its acknowledgments are delayed. Another leader
    overwrites those entries. Node a is reelected and would count d and the delayed acknowledgments
    of e, which has no entries from the new term.
    """
    c = cluster("abcde", guarded=guarded)
    assert c.elect().name == "a"
    c.held = {("e", "a"), ("a", "b"), ("a", "c"), ("a", "d")}
    for i in range(8):
        c["a"].propose(b"x%d" % i)
        c.run_for(0.004)
    first_term = c["a"].term

    # Nodes b, c and d lose contact with a. One of them takes over and overwrites the entries on a
    # and e.
    c.until(lambda: c.leader is not None and c.leader.term > first_term)
    c.held = {("e", "a")}
    c.until(lambda: len({tuple(member.log) for member in c.members.values()}) == 1)

    # Node a is reelected and can then reach only d.
    leader = c.leader
    assert leader is not None
    c.until(lambda: leader.group.is_responsive("a"))
    leader.group.transfers.begin("a")
    c.until(lambda: c["a"].is_leader and c["a"].group.leader_ready)
    c.held |= {("a", "b"), ("a", "c"), ("a", "e")}
    base = c["a"].raft_log.last_index
    late = c.pending("e", "a", wire.AppendReply)
    highest = max(reply.next_index for reply in late if reply.term == first_term) - 1
    assert highest > base, "the delayed acknowledgments must extend beyond the common prefix"
    proposals = []
    for i in range(highest - base):
        proposals += c["a"].propose(b"y%d" % i)
    c.run_for(0.03)
    assert set(outcomes(proposals)) == {None}, "only a and d have the entries"

    # The acknowledgments from term 1 arrive. Then a and d crash, and the remaining quorum
    # continues.
    while c.pending("e", "a") and c.pending("e", "a")[0].term == first_term:
        c.deliver("e", "a", 1)
    c.pass_time(0.001)
    assert (ProposalOutcome.APPLIED in outcomes(proposals)) is not guarded
    assert bool(lost_after_crash(c, "ad", proposals)) is not guarded, "acknowledged write lost"


@scenario("pending-ack-terms")
def test_acknowledgment_delayed_by_disk_is_dropped_in_later_term(
    guarded: bool,
) -> None:
    """The acknowledgment is delayed by e's disk instead of the network.

    By the time e has persisted a's entries from term 1, another leader has overwritten them on a,
    and a has been reelected and has appended different entries.
    """
    c = cluster("abcde", guarded=guarded, durable=True)
    c.elect("a")
    slow_disk(c, "e", 3.0)
    with_e = {pair for pair in c.queues if "e" in pair}
    c.held = {("a", "b"), ("a", "c"), ("a", "d")} | (with_e - {("a", "e")})
    for i in range(8):
        c["a"].propose(b"x%d" % i)
        c.run_for(0.006)
    first_term = c["a"].term
    last = c["e"].raft_log.last_index
    assert c["e"].log[-1][1] == b"x7" and c["e"].raft_log.durable_index < last

    # Elect another leader that reaches all nodes except e, and then reelect a.
    c.until(lambda: c.leader is not None and c.leader.term > first_term)
    c.held = with_e
    c.until(lambda: len({tuple(c[name].log) for name in "abcd"}) == 1)
    leader = c.leader
    assert leader is not None
    c.until(lambda: leader.group.is_responsive("a"))
    leader.group.transfers.begin("a")
    c.until(lambda: c["a"].is_leader and c["a"].group.leader_ready)

    # Node a now replicates only to d. The others reply to leader checks, and e learns the new term.
    for name in "bce":
        c["a"].group.on_congested(name, True)
    c.held = with_e - {("a", "e"), ("e", "a")}
    base = c["a"].raft_log.last_index
    proposals = []
    for i in range(last - base):
        proposals += c["a"].propose(b"y%d" % i)
    assert proposals
    while c["e"].raft_log.durable_index < last or not c["e"].raft_log.vote_durable:
        c["a"].read()
        c.run_for(0.05)
    slow_disk(c, "e", 0.001)
    for _ in range(5):
        c["a"].read()
        c.run_for(0.05)
    assert c["a"].is_leader
    assert (ProposalOutcome.APPLIED in outcomes(proposals)) is not guarded

    assert bool(lost_after_crash(c, "ad", proposals)) is not guarded, "acknowledged write lost"


@scenario("ack-durability")
@without_restart_check
def test_follower_power_failure_loses_no_acknowledged_entry(guarded: bool) -> None:
    """Raft figure 2: "updated on stable storage before responding to RPCs".

    Node b has x in its log but a slow disk, and c lacks x. Then b loses power, a is isolated, and b
    and c elect a leader.
    """
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    c.held = {("a", "c"), ("c", "a")}
    slow_disk(c, "b")
    lose_unsynced_data(c, "b")
    proposals = c["a"].propose(b"x")
    c.run_for(0.1)
    assert b"x" in [payload for _, payload in c["b"].log]
    assert (outcomes(proposals) == [ProposalOutcome.APPLIED]) is not guarded

    c.isolate("a")
    c.crash("b", power=True)
    slow_disk(c, "b", 0.001)
    c.start("b")
    c.isolate("a")
    survivor = c[wait_for_new_leader(c, c["a"].term)]
    c.write(survivor.name, b"y")
    assert bool(lost_writes(proposals, survivor.state)) is not guarded, "acknowledged write lost"
    if guarded:
        c.heal()
        c.converge()


@scenario("leader-durability")
@without_restart_check
def test_leader_power_failure_loses_no_committed_entry(guarded: bool) -> None:
    """The leader must count itself only for durable entries.

    Node a has a slow disk, and b has persisted x. Then a loses power, b is isolated, and a and c
    elect a leader.
    """
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    c.held = {("a", "c"), ("c", "a")}
    slow_disk(c, "a")
    lose_unsynced_data(c, "a")
    proposals = c["a"].propose(b"x")
    c.run_for(0.1)
    assert c["b"].raft_log.durable_index == c["a"].raft_log.last_index
    assert (outcomes(proposals) == [ProposalOutcome.APPLIED]) is not guarded

    term = c["a"].term
    c.crash("a", power=True)
    slow_disk(c, "a", 0.001)
    c.start("a")
    c.held.clear()
    c.isolate("b")
    survivor = c[wait_for_new_leader(c, term)]
    c.write(survivor.name, b"y")
    assert bool(lost_writes(proposals, survivor.state)) is not guarded, "acknowledged write lost"
