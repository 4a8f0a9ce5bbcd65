"""A split of a full group delays no repair, removal, drain or change of the memory budget."""

from collections.abc import Iterator
from itertools import permutations
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from raftcache.cache.keyspace.store import Cache
from raftcache.cache.ops import ConfigOverride, Get, Set
from raftcache.cluster.control.planner import hosted
from raftcache.cluster.control.splitter import Splitter
from raftcache.cluster.messages import RemoveRequest
from raftcache.raft.member_list import MemberList, SplitStage
from raftcache.raft.reconfiguration import Reconfiguration
from tests.support.cache.strategies import snapshot_of
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow

MEMORY = 2**19
"""The memory for keys, which is half of such a small ``max_memory``."""
LOCKS = [b"lock:%d" % number for number in range(20)]


class Full(Stage):
    """A full in-memory cluster that is about to split once. ``n1`` is the controller."""

    def __init__(self, size: int = 4, groups: int = 2, **settings: Any) -> None:
        settings |= {"max_memory": 2 * MEMORY, "leader_placement": "follow", "real_retention": True}
        super().__init__(durable=False, size=size, groups=groups, replication=3, **settings)
        self.batch([Set(key, key) for key in LOCKS])
        self.batch([Set(b"%d" % n, bytes(1000 * (n % 4))) for n in range(1500)])
        assert self.node().replicas[0].machine.stats.evictions
        self.target = groups + 1
        self.cluster.raise_groups(self.target)

    @property
    def members(self) -> MemberList:
        return self.node().topology.member_list

    @property
    def voters(self) -> tuple[str, ...]:
        return self.node().topology.placement[0]

    def hold_sweep(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(Cache, "sweep", lambda self, background: None)
        monkeypatch.setattr(Cache, "next_deadline_ms", lambda self: None)
        self.until(lambda: self.node().replicas[0].machine.cache.outgoing is not None)
        self.wait(1.0)
        for _, parent in self.cluster.replicas(0):  # new replicas need a snapshot of both tables
            parent.raft.log.trim(parent.raft.applied_index, 0, None)

    def end_sweep(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Check that the sweep is incomplete, and resume it on all replicas at the same entry."""
        self.wait(1.0)
        self.until(lambda: len({x.raft.applied_index for _, x in self.cluster.replicas(0)}) == 1)
        assert all(x.machine.cache.table.unclassified for _, x in self.cluster.replicas(0))
        monkeypatch.undo()

    def remove(self, name: str) -> None:
        removal = self.node().removals.submit(RemoveRequest((name,)), self.node().now() + 5)
        assert (reply := self.result(removal)) and not reply.rejection

    def await_vacated(self, name: str) -> None:
        self.until(lambda: name not in hosted(self.node().topology.placement), 15.0)

    def finish(self) -> None:
        self.until(lambda: self.members.owners == self.target, 15.0)
        assert [each.value for each in self.batch([*map(Get, LOCKS)])] == LOCKS
        children = [x for _, x in self.cluster.replicas(self.target - 1) if x.serves]
        states = {(x.raft.applied_index, snapshot_of(x.machine)) for x in children}
        assert len(states) == len(dict(states))


@pytest.fixture(autouse=True)
def no_automatic_splits() -> Iterator[None]:
    with patch.object(Splitter, "_is_stable", False):
        yield


@pytest.mark.parametrize("dies", [False, True])
def test_node_is_replaced_during_sweep(dies: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Full(dead_node_timeout=3.0)
    stage.hold_sweep(monkeypatch)
    victim = stage.voters[-1]
    if dies:
        stage.cluster.lose_permanently(victim, power=True)
    else:
        stage.remove(victim)
    stage.await_vacated(victim)
    stage.end_sweep(monkeypatch)
    stage.finish()


def test_in_memory_nodes_drain_during_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Full(size=5, recovery_grace=30.0)
    stage.hold_sweep(monkeypatch)
    for name in stage.voters[1:]:
        stage.cluster.stop(name, 5, lambda _: None)
    stage.until(lambda: len(stage.cluster.nodes) == 3, 10.0)
    stage.end_sweep(monkeypatch)
    stage.finish()


def test_budget_shrinks_and_grows_during_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Full(size=3, groups=1)
    stage.hold_sweep(monkeypatch)
    table = stage.node().replicas[0].machine.cache.table
    assert table.budget == MEMORY
    stage.submit(ConfigOverride(memory_limit=MEMORY // 2), 0)
    stage.until(lambda: table.used <= table.budget == MEMORY // 2)
    stage.submit(ConfigOverride(memory_limit=0), 0)
    stage.until(lambda: table.budget == MEMORY)
    stage.end_sweep(monkeypatch)
    stage.finish()


def test_node_sheds_groups_for_less_memory_during_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Full()
    stage.hold_sweep(monkeypatch)
    name = next(x for x, n in hosted(stage.node().topology.placement).items() if n > 1 and x > "n1")
    topology = stage.node(name).topology
    topology.me = replace(topology.me, memory_bytes=MEMORY // 2, memory_confirmed=True)
    stage.until(lambda: topology.memory_bytes(name) == MEMORY // 2, 15.0)
    stage.end_sweep(monkeypatch)
    stage.finish()


def test_swept_parent_waits_for_pending_move(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Full()
    stage.hold_sweep(monkeypatch)
    with patch.object(Reconfiguration, "_step"):
        stage.remove(victim := stage.voters[-1])
        stage.end_sweep(monkeypatch)
        stage.wait(3.0)
        split = stage.node().status().split
        assert split and (split.progress, split.waiting_reason) == (1, "replicas are moving")
        assert stage.members.split is SplitStage.SWEEP and stage.node().topology.slots.groups == 2
    stage.finish()
    assert victim not in stage.members.founders.voters


def test_freeze_is_canceled_for_a_move() -> None:
    stage = Full()
    stage.until(lambda: stage.members.split is SplitStage.FREEZE)
    following = stage.node().controller.splitter.advance(stage.members, moving=True)
    assert following.split is SplitStage.SWEEP


def test_freeze_waits_for_group_without_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction with that group could hold its locks, and so the freeze, indefinitely."""
    stage = Full(size=6)
    stage.hold_sweep(monkeypatch)
    for name in stage.node().topology.placement[1]:
        stage.isolate(name)
    stage.wait(3.0)
    stage.end_sweep(monkeypatch)
    stage.wait(2.0)
    assert stage.members.split is SplitStage.SWEEP
    stage.cluster.network.heal()
    stage.finish()


def test_split_finishes_over_slow_links() -> None:
    stage = Full(size=3, groups=1, election_timeout=1.0)
    for pair in permutations(stage.cluster.names, 2):
        stage.cluster.network.delay(*pair, 0.1)
    stage.finish()


def test_sweep_is_finished_after_loss_of_its_list(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Full(size=3, groups=1)
    stage.hold_sweep(monkeypatch)
    with patch.object(Splitter, "_is_due", False):
        stage.node().controller._propose(replace(stage.members, split=SplitStage.NONE))
        stage.until(lambda: stage.members.split is SplitStage.NONE)
        stage.end_sweep(monkeypatch)
        stage.finish()


@pytest.mark.parametrize("step", ["SWEEP", "FREEZE", "CREATE", "DETACH"])
def test_node_that_dies_at_any_stage_is_replaced(step: str) -> None:
    stage = Full(dead_node_timeout=3.0)
    stage.until(lambda: stage.members.split is SplitStage[step])
    stage.cluster.lose_permanently(victim := stage.voters[-1], power=True)
    stage.await_vacated(victim)
    stage.finish()


@pytest.mark.parametrize("step", ["FREEZE", "CREATE", "DETACH"])
@pytest.mark.parametrize("size", [3, 6], ids=["controller votes", "controller has no replica"])
def test_split_finishes_without_link_from_controller_to_parent(step: str, size: int) -> None:
    stage = Full(size, groups=3)
    stage.until(lambda: stage.members.split is SplitStage[step], 15.0)
    stage.cluster.network.partition([[stage.leader(0)], [stage.leader(1)]])
    stage.until(lambda: stage.cluster.newest_list().owners == stage.target, 20.0)
