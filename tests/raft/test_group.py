"""Tests for proposal outcomes: each completes once, correctly, as applied, not applied or unknown.

PySyncObj reports failures for commands that may still be applied, and sometimes reports nothing.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.group import MAX_APPLY_ENTRIES, ProposalOutcome, RaftGroup
from tests.support.raft.harness import TINY_LOG, Proposal, RaftCluster, outcomes


def test_applied_proposal_returns_state_machine_result() -> None:
    c = RaftCluster()
    leader = c.elect()
    proposal = Proposal(b"x")
    leader.group.propose(b"x", "decoded command", proposal)
    c.until(lambda: proposal.outcome is not None)
    assert proposal.outcome is ProposalOutcome.APPLIED
    assert proposal.result == (leader.machine.index, "decoded command")


def test_proposals_in_one_tick_keep_their_order() -> None:
    c = RaftCluster()
    leader = c.elect()
    c.write(leader.name, *[b"%d" % i for i in range(100)])
    c.converge()
    assert c["b"].state == [b"%d" % i for i in range(100)]


def test_equal_proposals_are_distinct_entries() -> None:
    """Each proposal gets its own entry and result, even for the same payload object."""
    c = RaftCluster()
    leader = c.elect()
    payload = b"the same"
    proposals = c.write(leader.name, payload, payload, payload)
    indexes = [proposal.result[0] for proposal in proposals]
    assert len(set(indexes)) == 3
    assert leader.state == [payload] * 3


def test_follower_rejects_proposal_immediately() -> None:
    c = RaftCluster()
    c.elect("a")
    assert outcomes(c["b"].propose(b"x")) == [ProposalOutcome.NOT_APPLIED]
    c.run_for(0.2)
    assert c["a"].state == []


def test_proposal_before_first_election_is_rejected() -> None:
    c = RaftCluster()
    assert outcomes(c["a"].propose(b"x")) == [ProposalOutcome.NOT_APPLIED]


def depose_with_pending(c: RaftCluster, *payloads: bytes) -> list[Proposal]:
    """Isolate leader a, propose ``payloads`` on it, and wait for another node to take over."""
    c.elect("a")
    c.isolate("a")
    proposals = c["a"].propose(*payloads)
    term = c["a"].term
    c.until(lambda: c.leader is not None and c.leader.term > term and c.leader.group.leader_ready)
    assert outcomes(proposals) == [None] * len(payloads)
    return proposals


def test_truncated_proposals_fail_once_new_leader_commits() -> None:
    """No log that contains the new leader's entry can contain these proposals at any index."""
    c = RaftCluster()
    proposals = depose_with_pending(c, *[b"lost-%d" % i for i in range(4)])
    c.reconnect("a")
    c.converge()
    assert outcomes(proposals) == [ProposalOutcome.NOT_APPLIED] * 4


def test_proposal_overwritten_by_its_proposer_is_not_applied() -> None:
    c = RaftCluster("abcde")
    c.elect("a")
    c.isolate("a")
    proposals = c["a"].propose(b"lost-1", b"lost-2", b"lost-3")
    term = c["a"].term
    c.until(lambda: c.leader is not None and c.leader.term > term and c.leader.group.leader_ready)
    c.reconnect("a")
    c.converge()
    c.elect("a")
    c.write("a", b"mine-1", b"mine-2", b"mine-3")
    c.converge()
    assert None not in outcomes(proposals)
    assert ProposalOutcome.APPLIED not in outcomes(proposals)


def test_proposal_on_isolated_leader_stays_pending() -> None:
    """The proposal may still be applied, so only the proposer's deadline can end the wait."""
    c = RaftCluster()
    c.elect("a")
    c.isolate("a")
    proposals = c["a"].propose(b"x")
    c.run_for(5.0)
    assert outcomes(proposals) == [None]
    assert not c["a"].is_leader


def test_close_completes_proposals_as_unknown() -> None:
    """The proposals are in the log, and other replicas may have them."""
    c = RaftCluster()
    c.elect("a")
    c.isolate("a")
    appended = c["a"].propose(b"x", b"y")
    c["a"].group.close()
    assert outcomes(appended) == [ProposalOutcome.UNKNOWN] * 2
    c.run_pending()


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("seed", range(8))
def test_proposal_outcomes_are_correct_under_random_faults(seed: int, durable: bool) -> None:
    """Check outcomes under random disconnects, partitions, crashes and leadership transfers.

    An applied proposal appears exactly once in the state, and one reported as not applied never
    does. Without disks, at most a minority is down or recovering at a time.
    """
    c = RaftCluster(
        "abcde" if seed % 3 == 0 else "abc", durable=durable, seed=seed, options=TINY_LOG
    )
    c.elect()
    max_down = (len(c.names) - 1) // 2
    rng = c.scheduler.make_rng("test")
    proposals: list[Proposal] = []
    down: list[str] = []
    for step in range(150):
        for member in list(c.members.values()):
            if member.is_leader:
                proposals += member.propose(b"%d-%s" % (step, member.name.encode()))
        fault = rng.random()
        name = rng.choice(sorted(c.members))
        others = [other for other in c.members if other != name]
        unavailable = len(down) + sum(member.group.recovery.active for member in c.members.values())
        if fault < 0.05 and (len(down) if durable else unavailable) < max_down:
            c.crash(name, power=rng.random() < 0.5)
            down.append(name)
        elif fault < 0.10 and down:
            c.start(down.pop())
        elif fault < 0.15:
            c.isolate(name)
        elif fault < 0.20:
            c.held.add((name, rng.choice(others)))
        elif fault < 0.30:
            c.disconnect(name, rng.choice(others))
        elif fault < 0.35:
            c[name].group.transfers.begin(rng.choice(others))
        elif fault < 0.55:
            c.heal()
        c.run_for(rng.choice([0.001, 0.005, 0.02, 0.1]))
    c.heal()
    while down:
        c.start(down.pop())
    c.elect()
    for name in c.members:
        c.reconnect(name)
    c.until(lambda: c.leader is not None and c.leader.group.accepts_proposals)
    c.write(c.elect().name, b"the end")
    c.converge()
    state = c["a"].state
    for proposal in proposals:
        count = state.count(proposal.payload)
        assert count <= 1
        if proposal.outcome is ProposalOutcome.APPLIED:
            assert count == 1, f"seed {seed}: {proposal.payload!r} was acknowledged but lost"
        if proposal.outcome is ProposalOutcome.NOT_APPLIED:
            assert count == 0, f"seed {seed}: {proposal.payload!r} was reported failed but applied"
    assert sum(p.outcome is ProposalOutcome.APPLIED for p in proposals) > 20


# -- other group behavior


def test_single_replica_waits_for_own_disk() -> None:
    """A sole replica has no followers to wait for, but must still wait for its disk."""
    c = RaftCluster("a", durable=True)
    c.until(lambda: c["a"].is_leader and c["a"].group.leader_ready)
    c.disks["a"].sync_seconds = (0.1, 0.1)
    (proposal,) = c["a"].propose(b"x")
    c.run_for(0.05)
    assert proposal.outcome is None and c["a"].state == []
    c.until(lambda: proposal.outcome is ProposalOutcome.APPLIED)


def test_single_replica_leads_only_after_vote_is_durable() -> None:
    """Otherwise it could lead the same term again after a crash, with different entries."""
    c = RaftCluster("a", durable=True, start=False)
    c.disks["a"].sync_seconds = (0.5, 0.5)
    c.start("a")
    c.until(lambda: c["a"].group.election.campaigns > 0)
    term = c["a"].term
    c.until(lambda: c["a"].is_leader)
    assert c["a"].raft_log.vote_durable and c["a"].raft_log.durable_index <= c["a"].commit
    assert (c["a"].term, c["a"].group.election.campaigns) == (term, 1), "one campaign is sufficient"
    c["a"].propose(b"x")
    assert c["a"].commit <= c["a"].raft_log.durable_index < c["a"].raft_log.last_index


def test_single_replica_commits_without_timer() -> None:
    """PySyncObj appends at the end of a tick and commits only at the start of the next."""
    c = RaftCluster("a")
    c.until(lambda: c["a"].is_leader and c["a"].group.leader_ready)
    (proposal,) = c["a"].propose(b"x")
    assert proposal.outcome is ProposalOutcome.APPLIED, "the proposal must be applied immediately"


def test_single_replica_keeps_acknowledged_writes() -> None:
    for seed in range(20):
        c = RaftCluster("a", durable=True, seed=seed)
        c.until(lambda c=c: c["a"].group.leader_ready)  # type: ignore[misc]
        proposals = []
        for i in range(10):
            proposals += c["a"].propose(b"%d" % i)
            c.run_for(0.001)
        acknowledged = [p.payload for p in proposals if p.outcome is ProposalOutcome.APPLIED]
        c.crash("a", power=True)
        c.start("a")
        c.until(lambda c=c: c["a"].is_leader and c["a"].group.leader_ready)  # type: ignore[misc]
        assert c["a"].state[: len(acknowledged)] == acknowledged


def test_non_group_message_is_protocol_error() -> None:
    c = RaftCluster()
    c.elect()
    with pytest.raises(wire.WireError, match="unexpected message type Payload"):
        c["a"].group.on_message("b", wire.Payload(b"x"))  # type: ignore[arg-type]


def test_follower_reports_caught_up() -> None:
    c = RaftCluster()
    c.elect("a")
    c.write("a", b"x")
    c.converge()
    c.run_for(0.1)
    assert c["b"].group.caught_up and c["a"].group.caught_up
    c.held = {("a", "b")}
    c.write("a", b"y")
    c.deliver("a", "b", 1)
    assert c["b"].group.lag == 0, "lag is relative to the last known commit index"


def test_full_restart_keeps_all_writes(seed: int = 3) -> None:
    c = RaftCluster(durable=True, seed=seed)
    leader = c.elect()
    c.write(leader.name, *[b"%d" % i for i in range(30)])
    for name in c.names:
        c.crash(name, power=True)
    for name in c.names:
        c.start(name)
    c.elect()
    c.converge()
    assert c["b"].state == [b"%d" % i for i in range(30)]


@pytest.mark.parametrize(
    ("payloads", "max_per_tick"),
    [
        ([b"%d" % i for i in range(2500)], MAX_APPLY_ENTRIES),
        ([b"%d" % i * 150_000 for i in range(6)], 3),  # two entries and a no-op
    ],
    ids=["many", "large"],
)
def test_long_log_is_applied_over_several_ticks(payloads: list[bytes], max_per_tick: int) -> None:
    """Messages must be handled in between, or the leader would step down."""
    c = RaftCluster(durable=True)
    c.write(c.elect().name, *payloads)
    c.converge()
    for name in c.names:
        c.crash(name, power=True)
    ticks: dict[str, list[int]] = {}
    for name in c.names:
        group = c.start(name).group
        ticks[name] = applied = [group.applied_index]
        run = group._end_tick

        def counted(
            group: RaftGroup = group, applied: list[int] = applied, run: Callable[[], None] = run
        ) -> None:
            run()
            applied.append(group.applied_index)

        group._end_tick = counted  # type: ignore[method-assign]
    c.elect()
    c.converge()
    c.run_for(0.1)
    for name, applied in ticks.items():
        assert c[name].state == payloads
        applied.append(c[name].group.applied_index)
        assert applied[-1] - applied[0] >= len(payloads)
        assert max(after - before for before, after in pairwise(applied)) <= max_per_tick


def test_snapshot_does_not_cover_committed_entries_that_are_not_applied() -> None:
    c = RaftCluster("a", durable=True)
    leader = c.elect()
    payloads = [b"%d" % number for number in range(3 * MAX_APPLY_ENTRIES)]

    def store_snapshot(*_: object) -> None:
        leader.runtime.spawn(leader.group.snapshots.store(), "snapshot")

    leader.group.propose(b"first", None, store_snapshot)
    c.write("a", *payloads)  # applied over several ticks
    c.until(lambda: leader.raft_log.durable.snapshot > 0)
    c.crash("a")
    c.start("a")
    assert c.elect().state == [b"first", *payloads]


def test_slow_entries_trigger_snapshot() -> None:
    """Even small entries count, because they would be applied again on the next start."""
    c = RaftCluster(durable=True)
    slow = c["b"]
    clock = slow.runtime.process.clock
    slow.runtime.cpu_time = clock.now  # type: ignore[method-assign]

    def advance_slowly(payload: bytes | memoryview, decoded: Any) -> bool:
        clock._base += 0.3
        return True

    slow.machine.advance = advance_slowly  # type: ignore[method-assign]
    leader = c.elect("a").name
    stored = []
    for number in range(8):
        c.write(leader, b"%d" % number)
        c.converge()
        c.run_for(0.1)
        stored.append(slow.raft_log.durable.snapshot > 0)
    assert stored == [False] * 3 + [True] * 5
    assert c["a"].raft_log.durable.snapshot == 0
    c.crash("b", power=True)
    assert c.start("b").state[:4] == [b"0", b"1", b"2", b"3"], (
        "these entries come from the snapshot"
    )


# -- avoiding idle work


def test_idle_group_schedules_no_ticks() -> None:
    """An idle group costs only its heartbeats."""
    c = RaftCluster()
    leader = c.elect()
    c.write(leader.name, b"x")
    c.converge()
    c.run_for(0.1)
    ticks: list[str] = []
    for member in c.members.values():
        end_tick = member.group._end_tick

        def counted(name: str = member.name, end_tick: Callable[[], None] = end_tick) -> None:
            ticks.append(name)
            end_tick()

        member.group._end_tick = counted  # type: ignore[method-assign]
    term = leader.term
    c.run_for(2.0)
    assert not ticks
    assert leader.group.is_leader and leader.term == term
    c.write(leader.name, b"y")
    c.converge()
    c.run_for(0.1)
    assert set(ticks) == {member.name for member in c.members.values()}
    assert all(member.state == [b"x", b"y"] for member in c.members.values())


def test_follower_applies_on_receiving_commit_index() -> None:
    """Applying must not wait for the next timer, because bounded-staleness reads depend on it."""
    c = RaftCluster()
    leader = c.elect()
    follower = next(member for member in c.members.values() if member is not leader)
    c.write(leader.name, b"x")
    c.until(lambda: follower.group.commit_index == leader.group.commit_index)
    c.run_pending()
    assert follower.state == [b"x"]


def test_follower_with_stalled_disk_applies_committed_entries() -> None:
    c = RaftCluster(durable=True)
    c.elect("a")
    c.run_for(0.2)
    c.disks["b"].sync_seconds = (5.0, 5.0)
    c.write("a", b"x")
    c.until(lambda: c["b"].state == [b"x"], limit_s=0.2)
