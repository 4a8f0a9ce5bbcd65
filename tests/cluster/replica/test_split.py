"""The handoff of a split survives lag, crashes and the loss of logs."""

from collections.abc import Callable, Iterable
from unittest.mock import ANY

import pytest

from raftcache.cache.keyspace.ring import arc_of
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import Adopt, Atomic, Decide, Detach, Prepare, Set, Status
from raftcache.cluster.messages import HandoffOffer
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.replica.split import HANDOFF_LOST_S, Split
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.raft.member_list import SplitStage
from raftcache.raft.messages import ClusterInfo, WireError
from raftcache.raft.replication.batching import LARGE_OPERATIONS
from tests.support.cache.strategies import snapshot_of
from tests.support.cluster.busy import PREFIXES, also_busy
from tests.support.cluster.stage import Stage

KEYS = [b"key-%d" % number for number in range(40)]
KEPT = [key for key in KEYS if SlotMap(2).group_of(key) == 0]
MOVED = [key for key in KEYS if key not in KEPT]
STEPS: dict[str, Callable[[Stage], bool]] = {
    "divided": lambda stage: replica(stage, "n1", 0).machine.cache.outgoing is not None,
    "detached": lambda stage: replica(stage, "n1", 0).split.generation == 2,
    "adopted": lambda stage: not replica(stage, "n1", 1).split.empty,
    "stored": lambda stage: replica(stage, "n1", 1).split.stored,
    "finished": lambda stage: stage.node().topology.member_list.owners == 2,
}


def replica(stage: Stage, name: str, group: int) -> Replica:
    return stage.node(name).replica_manager.replicas[group]


def splitting(*, durable: bool = True, groups: int = 2) -> Stage:
    """Return a cluster with ``KEYS`` whose only group is about to log ``Detach``."""
    stage = Stage(durable=durable, groups=1, real_retention=True, leader_placement="follow")
    stage.batch([Set(key, key, ttl_ms=600_000) for key in KEYS])
    proposer = replica(stage, "n1", 0).proposer
    with pytest.MonkeyPatch.context() as patch:
        stage.cluster.raise_groups(groups)
        reach(stage, "divided")
        patch.setattr(proposer, "reserve_split_step", lambda: None)
        stage.until(lambda: stage.node().topology.member_list.split is SplitStage.DETACH)
        stage.wait(0.5)
    return stage


def reach(stage: Stage, step: str) -> None:
    stage.until(lambda: STEPS[step](stage))


def stall(patch: pytest.MonkeyPatch, stalled: Replica) -> None:
    """Keep a replica from applying entries, which it still acknowledges."""
    patch.setattr(stalled.raft, "_apply", lambda: None)


def withhold_snapshots(patch: pytest.MonkeyPatch, slow: Replica) -> None:
    patch.setattr(slow.raft.log, "request_snapshot", lambda: None)


def crash(stage: Stage, *names: str) -> None:
    for name in names or stage.cluster.names:
        stage.cluster.crash(name, power=True)


def force_recovery(stage: Stage) -> None:
    stage.wait(1)
    stage.until(lambda: not any(replica(stage, "n3", group).raft.has_leader for group in (0, 1)))
    assert stage.node("n3").forced_recovery.force(["n1", "n2"]) == [0, 1]


def check_finished(stage: Stage, keys: Iterable[bytes] = KEYS, groups: int = 2) -> None:
    """Wait for the end of the splits, and check that each group has exactly its ``keys``."""

    def is_settled(group: int) -> bool:
        found = [each for _, each in stage.cluster.replicas(group)]
        return (
            len(found) == len(stage.cluster.nodes)
            and all(x.topology.member_list.owners == groups for x in found)
            and all(x.arc == arc_of(group, groups) and x.raft.caught_up for x in found)
            and all(x.split.stored and not x.split.handoffs for x in found)
            and len({x.raft.applied_index for x in found}) == 1
        )

    stage.wait(0.5)
    stage.until(lambda: all(map(is_settled, range(groups))), 30)
    slots = SlotMap(groups)
    for group in range(groups):
        machines = [each.machine for _, each in stage.cluster.replicas(group)]
        assert len({*map(snapshot_of, machines)}) == 1
        stored = {key for key, _ in rows(machines[0].cache.table) if not key.startswith(PREFIXES)}
        assert stored == {key for key in keys if slots.group_of(key) == group}


@pytest.mark.parametrize("durable", [False, True])
def test_healthy_splits_transfer_no_snapshot(durable: bool) -> None:
    stage = splitting(durable=durable, groups=4)
    before = stage.read(MOVED[0])
    started = stage.scheduler.now
    check_finished(stage, groups=4)
    assert not any(x.raft.snapshots.sent for n in range(4) for _, x in stage.cluster.replicas(n))
    after = stage.read(MOVED[0])
    assert after.version == before.version < stage.set(MOVED[0], b"new").version
    elapsed_ms = 1000 * (stage.scheduler.now - started)
    assert before.ttl_ms - after.ttl_ms == pytest.approx(elapsed_ms, abs=100)


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
def test_split_survives_power_failure_and_loss_of_leader(step: str) -> None:
    stage = splitting()
    reach(stage, step)
    crash(stage)
    stage.cluster.start("n2")
    stage.cluster.start("n3")
    check_finished(stage)


@also_busy
@pytest.mark.parametrize("step", ["divided", "detached", "adopted"])
def test_in_memory_split_survives_restart_of_leader(step: str) -> None:
    stage = splitting(durable=False)
    reach(stage, step)
    crash(stage, "n1")
    stage.cluster.start("n1")
    check_finished(stage)


@also_busy
def test_late_adoption_does_not_advance_clock_beyond_later_entries() -> None:
    stage = splitting()
    late = replica(stage, "n3", 1)
    with pytest.MonkeyPatch.context() as stalled:
        stall(stalled, late)
        with pytest.MonkeyPatch.context() as delayed:
            delayed.setattr(Split, "_next_adopt", lambda _: None)
            reach(stage, "detached")
            stage.wait(2)
        reach(stage, "adopted")
        leader = replica(stage, "n1", 1)
        leader.clock.reset(leader.machine.time_ms)  # as after a restart from a snapshot
        stage.set(MOVED[0], b"new")
        stage.wait(0.1)
    late.raft._apply()
    assert 0 < late.clock.now_ms() <= leader.clock.now_ms()


def test_read_that_waits_for_adoption_counts_the_time_since_detach() -> None:
    stage = splitting()
    before = stage.read(MOVED[0])
    with pytest.MonkeyPatch.context() as delayed:
        delayed.setattr(Split, "_next_adopt", lambda _: None)
        reach(stage, "detached")
        stage.wait(2)
        stage.scheduler.call_later(0.2, delayed.undo)
        assert stage.read(MOVED[0]).ttl_ms < before.ttl_ms - 2000


def test_parent_retains_log_until_child_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = splitting()
    for _, child in stage.cluster.replicas(1):
        withhold_snapshots(monkeypatch, child)
    reach(stage, "adopted")
    stage.wait(1)
    assert not any(x.healthy for x in replica(stage, stage.leader(1), 1).raft.followers.voters)
    crash(stage)
    stage.cluster.start_all()
    check_finished(stage)


def test_recovery_and_parents_snapshot_wait_for_child(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = splitting()
    for _, child in stage.cluster.replicas(1):
        withhold_snapshots(monkeypatch, child)
        monkeypatch.setattr(child.raft.snapshots, "take", lambda: None)
    reach(stage, "adopted")
    stage.cluster.wipe("n3")
    for _, parent in stage.cluster.replicas(0):
        parent.raft.log.trim(parent.raft.applied_index, 0, None)
    stage.cluster.start("n3")
    stage.wait(3)
    parent = replica(stage, "n3", 0)
    child = replica(stage, "n3", 1)
    assert parent.split.deferring and not parent.raft.snapshots.received
    assert child.raft.fail_stop.waiting and child.raft.recovery.active
    monkeypatch.undo()
    check_finished(stage)


def test_child_leader_without_handoff_yields(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = splitting()
    stall(monkeypatch, replica(stage, "n3", 0))
    replica(stage, "n1", 0).proposer.pause()
    stage.lead(1, "n3")
    replica(stage, "n1", 0).proposer.resume()
    reach(stage, "adopted")
    assert stage.leader(1) == "n3", "another node must offer its handoff"
    stage.until(lambda: replica(stage, "n3", 1).split.stored)
    assert replica(stage, "n3", 1).raft.snapshots.received == 1
    assert stage.set(MOVED[0], b"new").status is Status.OK
    monkeypatch.undo()  # the late handoff must not replace the child's state
    check_finished(stage)


def test_lagging_node_replays_several_splits(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = splitting(groups=4)
    stall(monkeypatch, replica(stage, "n3", 0))
    stage.until(lambda: stage.node().topology.member_list.owners == 4, 20)
    crash(stage, "n3")
    stage.cluster.start("n3")
    check_finished(stage, groups=4)


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
def test_forced_recovery_completes_split(step: str) -> None:
    stage = splitting()
    reach(stage, step)
    crash(stage, "n1", "n2")
    force_recovery(stage)
    check_finished(stage)


@pytest.mark.slow
@pytest.mark.parametrize("lost", [(0,), (1,), (0, 1)])
def test_forced_recovery_repeats_lost_steps(
    lost: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = splitting()
    for group in lost:
        monkeypatch.setattr(replica(stage, "n3", group).raft, "on_message", lambda *_: None)
    for _, child in stage.cluster.replicas(1):
        monkeypatch.setattr(child.raft.snapshots, "take", lambda: None)
    reach(stage, "finished")
    stage.wait(0.5)
    crash(stage, "n1", "n2")
    stage.wait(1)
    monkeypatch.undo()
    force_recovery(stage)
    check_finished(stage)


def test_forced_child_without_handoff_starts_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = splitting()
    stall(monkeypatch, replica(stage, "n3", 1))
    reach(stage, "finished")
    stage.set(MOVED[0], b"written after Adopt")
    stage.wait(1)  # the parent compacts its log
    crash(stage)
    stage.cluster.start("n3")
    force_recovery(stage)
    check_finished(stage, KEPT)


def test_writes_that_arrive_during_detach_go_to_the_child() -> None:
    stage = splitting()
    parent = replica(stage, "n1", 0)
    stage.until(lambda: type(parent.split.next_step()) is Detach and not parent.proposer.idle)
    stage.batch([Set(MOVED[0], b"new")] * LARGE_OPERATIONS)  # a small batch would wait anyway
    check_finished(stage)
    assert stage.read(MOVED[0]).value == b"new"


def test_voters_do_not_change_until_split_has_finished() -> None:
    stage = splitting()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Split, "next_step", lambda _: None)
        crash(stage, "n3")
        stage.cluster.join("n4")
        stage.wait(5)
        assert stage.node().controller.plan.move is None and not stage.node("n4").hosted
    stage.until(lambda: bool(stage.node("n4").replicas))


@also_busy
def test_detach_waits_for_locks_and_delays_new_votes() -> None:
    stage = splitting()
    parent = replica(stage, "n1", 0)

    def vote(key: bytes) -> Prepare:
        until_ms = parent.clock.now_ms() + 5000
        return Prepare(key, ((0, until_ms),), until_ms, Atomic((Set(key, b"new"),)), hold_ms=5000)

    with pytest.MonkeyPatch.context() as patch:  # the vote must precede ``Detach``
        patch.setattr(parent.proposer, "reserve_split_step", lambda: None)
        assert stage.submit(vote(MOVED[0]), 0).status is Status.OK
    stage.wait(0.2)
    assert parent.split.progress == 1 and parent.split.generation == 1
    stage.node().submit(
        RequestContext(stage.node().now() + 5), (vote(MOVED[1]),), lambda _: None, group=0
    )
    stage.wait(0.1)
    assert MOVED[1] not in parent.machine.participant.locks
    stage.until(lambda: MOVED[1] in parent.machine.participant.locks)
    for key in MOVED[:2]:
        stage.submit(Decide(key, 0, True), 0)
    check_finished(stage)
    assert stage.read(MOVED[0]).value == stage.read(MOVED[1]).value == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("groups", [2, 4])
def test_split_that_forced_recovery_discarded_is_rejected(
    groups: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Stage(groups=1, real_retention=True, leader_placement="follow")
    stage.set(MOVED[0], b"old")
    stage.wait(0.5)
    crash(stage, "n3")
    splitter = stage.node().controller.splitter  # as if it had not detected the crash yet
    monkeypatch.setattr(splitter, "_obstacle", lambda _: None if splitter._is_due else "done")
    stage.cluster.raise_groups(groups)
    stage.until(lambda: stage.node().topology.member_list.owners == groups, 20)
    stage.wait(0.5)
    crash(stage, "n1", "n2")
    stage.cluster.start("n3")
    stage.wait(2)
    survivor = stage.node("n3")
    assert survivor.forced_recovery.force(["n1", "n2"]) == [0]
    stage.wait(1)
    assert stage.set(MOVED[0], b"new", "n3").status is Status.OK
    for name in ("n1", "n2"):
        stage.cluster.start(name)
    stage.wait(3)
    assert stage.read(MOVED[0], "n3").value == b"new"
    assert "empty their data directories" in str(survivor.peers.disconnect_reason("n1"))
    with pytest.raises(WireError, match="forced recovery"):  # relayed by a connected node
        old = stage.node().peers.membership
        survivor.peers.on_cluster_info("n4", ClusterInfo(old.cluster_id, old.member_list, True))
    for name in ("n1", "n2"):
        stage.cluster.wipe(name)
    for name in ("n1", "n2"):
        stage.cluster.start(name)
    check_finished(stage, MOVED[:1], groups)
    assert stage.read(MOVED[0]).value == b"new"


def test_inherited_recovery_term_does_not_admit_a_stale_handoff() -> None:
    stage = Stage(groups=1, real_retention=True)
    crash(stage, "n1", "n2")
    stage.wait(2)
    assert stage.node("n3").forced_recovery.force(["n1", "n2"]) == [0]
    stage.wait(1)
    for name in ("n1", "n2"):
        stage.cluster.start(name)
    stage.cluster.raise_groups(3)
    check_finished(stage, (), 3)
    for group in (1, 2):
        split = replica(stage, "n3", group).split
        split._offer = HandoffOffer(group, 7, 0)
        assert split._next_adopt() == Adopt(arc_of(group, 3), seed=ANY)


@pytest.mark.slow
def test_child_waits_for_handoff_of_forced_parent(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = splitting()
    with pytest.MonkeyPatch.context() as patch:
        for _, parent in stage.cluster.replicas(0):
            patch.setattr(parent.proposer, "reserve_split_step", lambda: None)
        stage.isolate("n3")
        stage.wait(2)
        crash(stage, "n1", "n2")
    monkeypatch.setattr(replica(stage, "n3", 1).split, "_await_handoff", lambda: None)
    monkeypatch.setattr(replica(stage, "n3", 1).raft.election, "campaign", lambda **_: None)
    assert stage.node("n3").forced_recovery.force(["n1", "n2"], [0]) == [0]
    stage.wait(1)
    raft = replica(stage, "n3", 0).raft
    raft.log.trim(raft.applied_index, 0, None)  # the others cannot recreate the handoff
    stage.cluster.network.heal()
    for name in ("n1", "n2"):
        stage.cluster.start(name)
    stage.wait(3 * HANDOFF_LOST_S)
    monkeypatch.undo()
    assert stage.read(MOVED[0], "n3").value == MOVED[0]
    check_finished(stage)
