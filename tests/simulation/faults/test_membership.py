"""Membership change scenarios, run with all invariant checkers enabled."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.raft import InvariantChecker
from raftcache.cache.ops import Delete, Get, Result, Set, Status
from raftcache.cluster.control import rebalance, reports
from raftcache.cluster.messages import RemoveRequest
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from tests.support.cluster.stage import Stage

MB = 1024 * 1024
MODES = pytest.mark.parametrize("durable", [True, False], ids=["disk", "memory"])


class ElasticStage(Stage):
    """A test cluster with invariant checkers attached.

    Attributes:
        stored: Acknowledged value of each key, or None if the key was deleted.
    """

    def __init__(
        self,
        size: int = 3,
        *,
        durable: bool = True,
        groups: int = 3,
        replication: int = 3,
        **settings: Any,
    ) -> None:
        self.scheduler = Scheduler("elastic")
        self.cluster = Cluster(
            self.scheduler,
            size,
            groups,
            durable_mode=durable,
            replication=replication,
            settings=(("leader_placement", "spread"), *settings.items()),
        )
        self.cluster.small_memory = False
        self.invariants = InvariantChecker(self.cluster)
        self.slots = SlotMap(groups)
        self.stored: dict[bytes, bytes | None] = {}
        self._numbers = count()
        self.cluster.start_all()
        self.settle()

    def settle(self) -> None:
        """Wait until rebalancing has finished."""
        for _ in range(100):
            self.wait(0.2)
            self.invariants.check()
            if not self.invariants.members.convergence_problems():
                return
        pytest.fail("; ".join(self.invariants.members.convergence_problems()))

    def fill(self, keys: int = 30, value_bytes: int = 10, via: str = "n1") -> None:
        ops = [Set(b"filled%d" % next(self._numbers), bytes(value_bytes)) for _ in range(keys)]
        assert all(each.status is Status.CREATED for each in self.batch(ops, via))
        self.stored |= {op.key: op.value for op in ops}

    @contextmanager
    def load(self, interval_s: float = 0.03, value_bytes: int = 10) -> Iterator[None]:
        """Write, delete and read through every ready node, and assert that no request fails."""
        failed = list[tuple[str, Any, Status]]()
        running = True
        pending = set[Any]()

        def submit(name: str, op: Any) -> None:
            def on_done(future: asyncio.Future[list[Result]]) -> None:
                pending.remove(future)
                if (status := future.result()[0].status) > Status.NOT_FOUND:
                    failed.append((name, op, status))
                elif type(op) is not Get:
                    self.stored[op.key] = getattr(op, "value", None)

            node = self.node(name)
            pending.add(future := node.batch(RequestContext(node.now() + 2.0), [op]))
            future.add_done_callback(on_done)

        def tick() -> None:
            ready = [
                name for name, node in self.cluster.nodes.items() if node.not_ready_reason() is None
            ]
            if running and ready:
                number = next(self._numbers)
                ops: list[Any] = [Set(b"loaded%d" % number, bytes(value_bytes)), Get(b"loaded0")]
                if (old := b"loaded%d" % (number // 3)) in self.stored and number % 3 == 0:
                    ops.append(Delete(old))
                name = ready[number % len(ready)]
                for op in ops:
                    self.node(name).process.call_soon(submit, name, op)
            if running:
                self.scheduler.call_later(interval_s, tick)

        tick()
        yield
        running = False
        self.wait(0.01)
        self.until(lambda: not pending)
        assert failed == []

    def remove(self, *names: str, via: str, **flags: bool) -> str | None:
        """Request the removal of nodes, and return the rejection reason or None."""
        node = self.node(via)
        reply = self.result(node.removals.submit(RemoveRequest(names, **flags), node.now() + 3.0))
        assert reply is not None
        return reply.rejection

    def replace(self, old: str, new: str) -> None:
        """Add ``new``, then remove and permanently stop ``old``."""
        self.cluster.join(new)
        self.until(lambda: new in self.cluster.member_list() and new in self.cluster.nodes)
        assert self.remove(old, via=old) is None
        self.settle()
        self.wait(0.1)  # let its clients receive their last replies
        self.cluster.lose_permanently(old, power=False)

    def placement(self) -> list[set[str]]:
        return [{*self.cluster.committed(group).voters} for group in range(self.cluster.groups)]

    def budgets(self) -> list[int]:
        replicas = (self.cluster.replicas(group)[0][1] for group in range(self.cluster.groups))
        return [replica.machine.settings.budget_bytes for replica in replicas]

    def check_keys(self, via: str) -> None:
        """Assert that no key was lost and no deleted key reappeared."""
        found = self.batch([Get(key) for key in self.stored], via)
        assert all(each.status in (Status.OK, Status.NOT_FOUND) for each in found)
        assert dict(zip(self.stored, (each.value for each in found), strict=True)) == self.stored


@MODES
def test_cluster_scales_from_one_to_five_nodes_and_back(durable: bool) -> None:
    stage = ElasticStage(1, durable=durable)
    with stage.load():
        stage.cluster.join("n2")
        stage.cluster.join("n3")
        stage.settle()
        assert stage.placement() == [{"n1", "n2", "n3"}] * 3
        stage.cluster.join("n4")
        stage.cluster.join("n5")
        stage.settle()
        assert sorted(len(node.hosted) for node in stage.cluster.nodes.values()) == [1, 2, 2, 2, 2]
        assert stage.remove("n1", "n2", "n3", "n4", via="n2", allow_under_replication=True) is None
        stage.cluster.min_replicas = 1
        stage.settle()
    assert stage.placement() == [{"n5"}] * 3
    stage.check_keys("n5")


@MODES
def test_replace_all_nodes_under_load(durable: bool) -> None:
    stage = ElasticStage(durable=durable)
    with stage.load():
        for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
            stage.replace(old, new)
    assert stage.placement() == [{"n4", "n5", "n6"}] * 3
    stage.check_keys("n6")


@pytest.mark.parametrize("failure", ["dies", "isolated"])
def test_rebalancing_survives_controller_failure(failure: str) -> None:
    stage = ElasticStage(groups=6)
    stage.fill()
    controller = stage.leader(0)
    stage.cluster.join("n4")
    stage.until(lambda: stage.node(controller).controller.plan.order is not None)
    if failure == "dies":
        stage.cluster.crash(controller, power=True)
    else:
        stage.isolate(controller)
    stage.until(lambda: len(stage.node("n4").replicas) >= 3, 10.0)
    stage.cluster.network.heal()
    stage.cluster.start(controller)
    stage.settle()
    assert len(stage.node("n4").replicas) == 4
    stage.check_keys("n4")


@pytest.mark.parametrize("empty", [False, True], ids=["old-disks", "empty-disks"])
def test_replaced_initial_members_rejoin_safely(empty: bool) -> None:
    """The returning nodes could form a majority of the original cluster or bootstrap a new one."""
    stage = ElasticStage(groups=2)
    stage.set(b"key", b"old")
    for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
        stage.cluster.join(new)
        stage.settle()
        stage.cluster.lose_permanently(old, power=True)  # so it never learns of its removal
        assert stage.remove(old, via=new) is None
        stage.settle()
    stage.set(b"key", b"new", "n4")
    if not empty:
        stage.cluster.network.partition([["n1", "n2", "n3", "n4"], ["n5", "n6"]])
    for name in stage.cluster.initial_members:
        stage.cluster.revive(name, empty=empty)
    stage.wait(2.0)
    for name in stage.cluster.initial_members:
        assert stage.read(b"key", name).value in (None, b"new")
        assert stage.read(b"key", name).status is not Status.NOT_FOUND
    stage.cluster.network.heal()
    stage.settle()
    assert len(stage.cluster.member_list()) == 6
    assert stage.read(b"key", "n1").value == b"new"


def test_sole_initial_member_rejoins_without_data() -> None:
    stage = ElasticStage(1, durable=False)
    stage.fill()
    stage.cluster.join("n2")
    stage.cluster.join("n3")
    stage.settle()
    stage.cluster.crash("n1", power=False)
    stage.cluster.start("n1")
    stage.until(stage.ready)
    stage.check_keys("n1")


def test_full_restart_with_outdated_members_setting_keeps_placement() -> None:
    """Until a group elects a leader, nodes assume its original placement.

    That must not move a replica or reduce a budget.
    """
    stage = ElasticStage(groups=6)
    stage.fill()
    stage.replace("n1", "n4")
    stage.cluster.join("n5")
    stage.settle()
    before = stage.placement(), stage.node("n5").topology.member_list
    for name in [*stage.cluster.nodes]:
        stage.cluster.crash(name, power=True)
    stage.cluster.start_all()
    stage.settle()
    assert (stage.placement(), stage.node("n5").topology.member_list) == before
    stage.check_keys("n5")


@pytest.mark.parametrize("disk_fault", ["full", "slow", "failing"])
def test_move_completes_despite_disk_faults_on_new_node(disk_fault: str) -> None:
    stage = ElasticStage(groups=2)
    stage.fill(value_bytes=3000)
    with stage.load():
        stage.cluster.join("n4")
        stage.until(lambda: "n4" in stage.cluster.nodes and bool(stage.node("n4").hosted))
        disk = stage.cluster.disks["n4"]
        if disk_fault == "full":
            disk.free_bytes = 0
        elif disk_fault == "slow":
            disk.sync_seconds = (0.4, 0.5)
        else:
            disk.flaky = 0.5
        stage.wait(1.5)
        disk.heal()
        stage.settle()
    assert len(stage.node("n4").replicas) == 1
    stage.check_keys("n4")


def test_dead_node_is_replaced_only_if_another_can_take_over() -> None:
    stage = ElasticStage(dead_node_timeout=1.0)
    stage.fill()
    stage.cluster.lose_permanently("n3", power=True)
    stage.wait(7.0)
    assert stage.placement() == [{"n1", "n2", "n3"}] * 3
    rebalance_blocked_reason = (
        "n3 is unreachable, and no other node can host group 0: restart it, or add a node"
    )
    assert stage.node("n2").status().rebalance_blocked_reason == rebalance_blocked_reason
    stage.cluster.join("n4")
    stage.until(lambda: "n3" not in stage.cluster.member_list())
    assert stage.placement() == [{"n1", "n2", "n4"}] * 3
    stage.check_keys("n4")


def test_dead_node_is_replaced_even_if_that_requires_eviction() -> None:
    stage = ElasticStage(4, groups=4, dead_node_timeout=1.0, max_memory=2 * MB, max_batch_bytes=MB)
    for _ in range(4):
        stage.fill(28, 10_000)
    stage.cluster.lose_permanently("n4", power=False)
    stage.until(lambda: "n4" not in stage.cluster.member_list())
    stage.cluster.small_memory = True  # the nodes are full, so budgets differ with demand
    stage.settle()
    assert stage.placement() == [{"n1", "n2", "n3"}] * 4
    assert 0.9 * MB <= sum(stage.budgets()) <= MB


def full_cluster(size: int, groups: int, **settings: Any) -> ElasticStage:
    """Return a cluster of small nodes that is full enough to evict."""
    stage = ElasticStage(size, groups=groups, max_memory=2 * MB, max_batch_bytes=MB, **settings)
    for _ in range(6):
        stage.fill(8, 50_000)
    return stage


def test_removal_waits_for_restarting_node_instead_of_evicting() -> None:
    stage = full_cluster(4, 4)
    stage.wait(5.0)  # the budgets are still adapting to the last writes
    budgets = stage.budgets()
    stage.cluster.join("n5")
    stage.until(lambda: "n5" in stage.cluster.member_list())
    stage.cluster.crash("n5", power=False)
    assert stage.remove("n1", via="n2") is None
    stage.wait(2.0)
    assert stage.budgets() == budgets
    assert "is waiting for n5" in str(stage.node("n2").status().rebalance_blocked_reason)


def test_leave_on_stop_works_in_full_cluster() -> None:
    stage = full_cluster(4, 4, leave_on_stop=True)
    stage.cluster.stop("n4", 1.0, stage.cluster.lost_nodes.add)
    stage.until(lambda: "n4" in stage.cluster.lost_nodes)
    assert stage.placement() == [{"n1", "n2", "n3"}] * 4


def test_lost_empty_node_stays_while_replica_count_depends_on_it() -> None:
    stage = ElasticStage(2, groups=1, dead_node_timeout=1.0)
    stage.cluster.join("n3")
    stage.until(lambda: "n3" in stage.cluster.member_list())
    stage.cluster.lose_permanently("n3", power=False)
    assert stage.remove("n2", via="n1", allow_under_replication=True) is None
    stage.wait(3.0)
    assert stage.placement() == [{"n1", "n2"}]


def test_blocked_moves_are_reported_and_do_not_block_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rebalance, "STALL_TIMEOUT_S", 1.5)
    monkeypatch.setattr(rebalance, "DEFER_S", 3.0)
    monkeypatch.setattr(Replica, "_is_reserved", lambda replica: replica.id == 3)
    stage = ElasticStage(groups=4)
    stage.cluster.lose_permanently("n3", power=False)
    stage.cluster.join("n4")
    controller = stage.node().controller
    stage.until(lambda: "waiting for n4 to copy" in str(controller.plan.rebalance_blocked_reason))
    stage.until(lambda: 3 in stage.node("n4").replicas, 10.0)


@pytest.mark.parametrize("change", [{"learner": "n4"}, {"settled": False}], ids=str)
def test_move_waits_while_another_group_can_take_the_share(
    change: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = ElasticStage(groups=4)
    report = reports._group_report
    monkeypatch.setattr(reports, "_group_report", lambda *args: replace(report(*args), **change))
    stage.wait(1.5)
    stage.cluster.join("n4")
    stage.wait(2.0)
    assert "n4" in stage.cluster.member_list() and not stage.node("n4").hosted
    monkeypatch.undo()
    stage.settle()
    assert stage.node("n4").replicas


def test_lost_majority_is_reported_after_full_restart() -> None:
    stage = ElasticStage(1, groups=2, replication=1, dead_node_timeout=1.0, restart_wait=0.3)
    stage.cluster.join("n2")
    stage.settle()
    stage.wait(1.0)
    assert stage.placement() == [{"n1"}, {"n2"}]
    stage.cluster.lose_permanently("n2", power=True)
    stage.cluster.crash("n1", power=True)
    stage.cluster.start("n1")
    stage.wait(4.0)
    assert "group 1 has lost its majority (unreachable: n2)" in str(
        stage.node().status().rebalance_blocked_reason
    )
    assert "n2" in stage.cluster.member_list()


def test_budgets_grow_after_last_small_node_is_replaced() -> None:
    stage = ElasticStage(groups=2, max_memory=2 * MB, max_batch_bytes=MB)
    for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
        assert min(stage.budgets()) == MB // 2
        stage.cluster.setting_overrides[new]["max_memory"] = 8 * MB
        stage.replace(old, new)
    assert stage.budgets() == [2 * MB] * 2


def test_zone_loss_keeps_cluster_available() -> None:
    stage = ElasticStage(groups=4)
    for name, zone in zip(stage.cluster.disks, "aabbcc", strict=False):
        stage.cluster.setting_overrides[name]["zone"] = zone
    for name in stage.cluster.initial_members:
        stage.cluster.crash(name, power=False)
        stage.cluster.start(name)
    stage.settle()
    assert all(group.shares_zone for group in stage.node().status().placement)
    for name in ("n4", "n5", "n6"):
        stage.cluster.join(name)
    stage.settle()
    assert not any(group.shares_zone for group in stage.node().status().placement)
    stage.fill()
    for name in ("n1", "n2"):
        stage.cluster.crash(name, power=True)
    stage.check_keys("n3")


def test_cluster_recovers_from_permanent_majority_loss() -> None:
    stage = ElasticStage()
    stage.fill()
    stage.wait(0.2)
    for name in ("n1", "n2"):
        stage.cluster.lose_permanently(name, power=False)
    stage.wait(1.0)
    assert stage.remove("n1", via="n3") == (
        "group 0 has lost its majority (unreachable: n1, n2): restart these nodes, or see"
        " raftcache force-recovery"
    )
    assert stage.node("n3").forced_recovery.force(["n1", "n2"]) == [0, 1, 2]
    stage.cluster.min_replicas = 1
    for name in ("n1", "n2"):  # the checkers would correctly flag the old disks as unsafe
        stage.cluster.wipe(name)
    stage.until(lambda: stage.node("n3").not_ready_reason() is None)
    assert stage.remove("n1", "n2", via="n3", allow_under_replication=True) is None
    stage.cluster.join("n4")
    stage.cluster.revive("n1", empty=True)
    stage.until(lambda: "n2" not in stage.cluster.member_list())
    stage.cluster.crash("n1", power=False)
    stage.cluster.start("n1")
    stage.settle()
    assert stage.placement() == [{"n1", "n3", "n4"}] * 3
    stage.check_keys("n4")


@pytest.mark.parametrize("dies", [False, True])
def test_node_leaves_a_cluster_that_is_full_of_near_keys(dies: bool) -> None:
    limits: dict[str, Any] = {"max_memory": 2 * MB, "max_batch_bytes": MB}
    stage = ElasticStage(
        4, groups=4, dead_node_timeout=1.0, near_cache_prefixes=("near:",), **limits
    )
    for number in range(160):
        assert stage.set(b"near:%d" % number, bytes(10_000)).version
    if dies:
        stage.cluster.lose_permanently("n4", power=False)
    else:
        assert stage.remove("n4", via="n1") is None
    stage.until(lambda: "n4" not in stage.cluster.member_list())
    assert stage.placement() == [{"n1", "n2", "n3"}] * 4
    stored = sum(each.machine.stats.bytes for each in stage.node().replicas.values())
    assert MB // 2 < stored <= MB
