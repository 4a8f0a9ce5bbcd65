"""How proposals end: applied, surely not applied, or unknown; once, and never falsely.

PySyncObj reports failures for what may still happen, and sometimes nothing at all.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.group import APPLY_ENTRIES, Outcome, RaftGroup
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import Cluster, Proposal, outcomes

TINY_LOG = RaftOptions(log_retention_bytes=200)


def test_an_applied_proposal_gets_the_state_machines_result() -> None:
    c = Cluster()
    leader = c.elect()
    proposal = Proposal(b"x")
    leader.group.propose(b"x", "what was proposed", proposal)
    c.until(lambda: proposal.outcome is not None)
    assert proposal.outcome is Outcome.APPLIED
    assert proposal.result == (leader.machine.index, "what was proposed")


def test_proposals_of_one_turn_keep_their_order() -> None:
    c = Cluster()
    leader = c.elect()
    c.write(leader.name, *[b"%d" % i for i in range(100)])
    c.converge()
    assert c["b"].state == [b"%d" % i for i in range(100)]


def test_equal_proposals_are_told_apart() -> None:
    """Each is its own entry with its own result, even if it is the very same object."""
    c = Cluster()
    leader = c.elect()
    payload = b"the same"
    proposals = c.write(leader.name, payload, payload, payload)
    indexes = [proposal.result[0] for proposal in proposals]
    assert len(set(indexes)) == 3
    assert leader.state == [payload] * 3


def test_a_follower_refuses_a_proposal_at_once() -> None:
    c = Cluster()
    c.elect("a")
    assert outcomes(c["b"].propose(b"x")) == [Outcome.NOT_APPLIED]
    c.flow(0.2)
    assert c["a"].state == []


def test_a_proposal_before_the_first_leader_is_refused() -> None:
    c = Cluster()
    assert outcomes(c["a"].propose(b"x")) == [Outcome.NOT_APPLIED]


def deposed_with(c: Cluster, *payloads: bytes) -> list[Proposal]:
    """a leads, is cut off and proposes; somebody else leads by now."""
    c.elect("a")
    c.isolate("a")
    proposals = c["a"].propose(*payloads)
    term = c["a"].term
    c.until(lambda: c.leader is not None and c.leader.term > term and c.leader.group.leader_ready)
    assert outcomes(proposals) == [None] * len(payloads)
    return proposals


def test_truncated_proposals_have_failed_when_the_new_leader_has_committed_an_entry() -> None:
    """No log that has this entry can have them, wherever they stand."""
    c = Cluster()
    proposals = deposed_with(c, *[b"lost-%d" % i for i in range(4)])
    c.reconnect("a")
    c.converge()
    assert outcomes(proposals) == [Outcome.NOT_APPLIED] * 4


def test_a_truncated_proposal_that_its_proposer_overwrites_as_leader_was_not_applied() -> None:
    c = Cluster("abcde")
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
    assert Outcome.APPLIED not in outcomes(proposals)


def test_a_cut_off_proposal_is_never_called_failed() -> None:
    """It stays open (its proposer has a deadline of its own), and may still be applied."""
    c = Cluster()
    c.elect("a")
    c.isolate("a")
    proposals = c["a"].propose(b"x")
    c.flow(5.0)
    assert outcomes(proposals) == [None]
    assert not c["a"].leads


def test_closing_ends_every_proposal() -> None:
    """They are in the log, and others may have it."""
    c = Cluster()
    c.elect("a")
    c.isolate("a")
    appended = c["a"].propose(b"x", b"y")
    c["a"].group.close()
    assert outcomes(appended) == [Outcome.UNKNOWN] * 2
    c.turn()


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("seed", range(8))
def test_no_proposal_ends_falsely_whatever_happens(seed: int, durable: bool) -> None:
    """The law behind all of the above, on random schedules of cuts, isolations, crashes and
    transfers: APPLIED is in every replica's state once, NOT_APPLIED in none. Without disks a
    minority may be down or recovering at a time."""
    c = Cluster("abcde" if seed % 3 == 0 else "abc", durable=durable, seed=seed, options=TINY_LOG)
    c.elect()
    spare = (len(c.names) - 1) // 2
    draw = c.scheduler.generator("test")
    proposals: list[Proposal] = []
    down: list[str] = []
    for step in range(150):
        for member in list(c.members.values()):
            if member.leads:
                proposals += member.propose(b"%d-%s" % (step, member.name.encode()))
        fault = draw.random()
        name = draw.choice(sorted(c.members))
        others = [other for other in c.members if other != name]
        away = len(down) + sum(member.group.recovery.active for member in c.members.values())
        if fault < 0.05 and (len(down) if durable else away) < spare:
            c.crash(name, power=draw.random() < 0.5)
            down.append(name)
        elif fault < 0.10 and down:
            c.start(down.pop())
        elif fault < 0.15:
            c.isolate(name)
        elif fault < 0.20:
            c.held.add((name, draw.choice(others)))
        elif fault < 0.30:
            c.cut(name, draw.choice(others))
        elif fault < 0.35:
            c[name].group.transfers.begin(draw.choice(others))
        elif fault < 0.55:
            c.heal()
        c.flow(draw.choice([0.001, 0.005, 0.02, 0.1]))
    c.heal()
    while down:
        c.start(down.pop())
    c.elect()
    for name in c.members:
        c.reconnect(name)
    c.until(lambda: c.leader is not None and c.leader.group.accepts)
    c.write(c.elect().name, b"the end")
    c.converge()
    state = c["a"].state
    for proposal in proposals:
        count = state.count(proposal.payload)
        assert count <= 1
        if proposal.outcome is Outcome.APPLIED:
            assert count == 1, f"seed {seed}: {proposal.payload!r} acknowledged and lost"
        if proposal.outcome is Outcome.NOT_APPLIED:
            assert count == 0, f"seed {seed}: {proposal.payload!r} called failed, and applied"
    assert sum(p.outcome is Outcome.APPLIED for p in proposals) > 20


# -- the rest of the group


def test_a_group_of_one_waits_for_its_own_disk() -> None:
    """Nobody's acknowledgement stands between a lone leader and its disk."""
    c = Cluster("a", durable=True)
    c.until(lambda: c["a"].leads and c["a"].group.leader_ready)
    c.disks["a"].sync_seconds = (0.1, 0.1)
    (proposal,) = c["a"].propose(b"x")
    c.flow(0.05)
    assert proposal.outcome is None and c["a"].state == []
    c.until(lambda: proposal.outcome is Outcome.APPLIED)


def test_a_group_of_one_has_no_leader_before_its_vote_is_on_disk() -> None:
    """It would lead the same term again after a crash, with other entries."""
    c = Cluster("a", durable=True, start=False)
    c.disks["a"].sync_seconds = (0.5, 0.5)
    c.start("a")
    c.until(lambda: c["a"].group.election.campaigns > 0)
    term = c["a"].term
    c.until(lambda: c["a"].leads)
    assert c["a"].journal.vote_durable and c["a"].journal.durable_index <= c["a"].commit
    assert (c["a"].term, c["a"].group.election.campaigns) == (term, 1), "one vote is enough"
    c["a"].propose(b"x")
    assert c["a"].commit <= c["a"].journal.durable_index < c["a"].journal.last_index


def test_a_group_of_one_waits_for_no_timer() -> None:
    """PySyncObj commits at the start of a tick what it appends at the end of one."""
    c = Cluster("a")
    c.until(lambda: c["a"].leads and c["a"].group.leader_ready)
    (proposal,) = c["a"].propose(b"x")
    assert proposal.outcome is Outcome.APPLIED, "in the same moment"


def test_a_group_of_one_keeps_what_it_acknowledged() -> None:
    for seed in range(20):
        c = Cluster("a", durable=True, seed=seed)
        c.until(lambda c=c: c["a"].group.leader_ready)  # type: ignore[misc]
        proposals = []
        for i in range(10):
            proposals += c["a"].propose(b"%d" % i)
            c.flow(0.001)
        told = [p.payload for p in proposals if p.outcome is Outcome.APPLIED]
        c.crash("a", power=True)
        c.start("a")
        c.until(lambda c=c: c["a"].leads and c["a"].group.leader_ready)  # type: ignore[misc]
        assert c["a"].state[: len(told)] == told


def test_a_message_that_is_no_groups_business_is_a_protocol_error() -> None:
    c = Cluster()
    c.elect()
    with pytest.raises(wire.WireError, match="unexpected Payload"):
        c["a"].group.on_message("b", wire.Payload(b"x"))  # type: ignore[arg-type]


def test_a_caught_up_follower_says_so() -> None:
    c = Cluster()
    c.elect("a")
    c.write("a", b"x")
    c.converge()
    c.flow(0.1)
    assert c["b"].group.caught_up and c["a"].group.caught_up
    c.held = {("a", "b")}
    c.write("a", b"y")
    c.deliver("a", "b", 1)
    assert c["b"].group.lag == 0, "as far as it has heard"


def test_a_restarted_cluster_has_everything(seed: int = 3) -> None:
    c = Cluster(durable=True, seed=seed)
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
    ("payloads", "most"),
    [
        ([b"%d" % i for i in range(2500)], APPLY_ENTRIES),
        ([b"%d" % i * 150_000 for i in range(6)], 3),  # two of them, and a no-op
    ],
    ids=["many", "large"],
)
def test_a_long_log_is_applied_in_several_turns(payloads: list[bytes], most: int) -> None:
    """Others are heard in between: a leader that hears nobody steps down."""
    c = Cluster(durable=True)
    c.write(c.elect().name, *payloads)
    c.converge()
    for name in c.names:
        c.crash(name, power=True)
    turns: dict[str, list[int]] = {}
    for name in c.names:
        group = c.start(name).group
        turns[name] = applied = [group.applied_index]
        run = group._end_turn

        def counted(
            group: RaftGroup = group, applied: list[int] = applied, run: Callable[[], None] = run
        ) -> None:
            run()
            applied.append(group.applied_index)

        group._end_turn = counted  # type: ignore[method-assign]
    c.elect()
    c.converge()
    c.flow(0.1)
    for name, applied in turns.items():
        assert c[name].state == payloads
        applied.append(c[name].group.applied_index)
        assert applied[-1] - applied[0] >= len(payloads)
        assert max(after - before for before, after in pairwise(applied)) <= most


def test_what_takes_long_to_apply_is_soon_in_a_snapshot() -> None:
    """However short it is in the log: it would be applied again at the next start."""
    c = Cluster(durable=True)
    slow = c["b"]
    apply, clock = slow.machine.apply, slow.runtime.process.clock

    def apply_slowly(index: int, payload: bytes | memoryview, proposed: Any) -> tuple[int, Any]:
        clock._base += 0.3
        return apply(index, payload, proposed)

    slow.machine.apply = apply_slowly  # type: ignore[method-assign]
    leader = c.elect("a").name
    stored = []
    for number in range(8):
        c.write(leader, b"%d" % number)
        c.converge()
        c.flow(0.1)
        stored.append(slow.journal.durable.snapshot > 0)
    assert stored == [False] * 3 + [True] * 5
    assert c["a"].journal.durable.snapshot == 0
    c.crash("b", power=True)
    assert c.start("b").state[:4] == [b"0", b"1", b"2", b"3"], "these are not applied again"


# -- turns for nothing


def test_an_idle_group_takes_no_turns() -> None:
    """It costs its replicas the heartbeats and no more."""
    c = Cluster()
    leader = c.elect()
    c.write(leader.name, b"x")
    c.converge()
    c.flow(0.1)
    turns: list[str] = []
    for member in c.members.values():
        turn = member.group._end_turn

        def counted(name: str = member.name, turn: Callable[[], None] = turn) -> None:
            turns.append(name)
            turn()

        member.group._end_turn = counted  # type: ignore[method-assign]
    term = leader.term
    c.flow(2.0)
    assert not turns
    assert leader.group.is_leader and leader.term == term
    c.write(leader.name, b"y")
    c.converge()
    c.flow(0.1)
    assert set(turns) == {member.name for member in c.members.values()}
    assert all(member.state == [b"x", b"y"] for member in c.members.values())


def test_a_follower_applies_with_the_message_that_says_what_is_committed() -> None:
    """Not at its next timer: a read of bounded staleness waits for it."""
    c = Cluster()
    leader = c.elect()
    follower = next(member for member in c.members.values() if member is not leader)
    c.write(leader.name, b"x")
    c.until(lambda: follower.group.commit_index == leader.group.commit_index)
    c.turn()
    assert follower.state == [b"x"]


def test_a_follower_whose_disk_hangs_applies_what_is_committed() -> None:
    c = Cluster(durable=True)
    c.elect("a")
    c.flow(0.2)
    c.disks["b"].sync_seconds = (5.0, 5.0)
    c.write("a", b"x")
    c.until(lambda: c["b"].state == [b"x"], limit_s=0.2)
