"""Stories of clusters whose members change, with all checkers of the simulator watching."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.raft import InvariantChecker
from raftcache.cache.ops import Delete, Get, Result, Set, Status
from raftcache.cluster.messages import Remove
from raftcache.cluster.slots import SlotMap
from tests.support.cluster.stage import Stage

MB = 1024 * 1024
MODES = pytest.mark.parametrize("durable", [True, False], ids=["disk", "memory"])


class Elastic(Stage):
    """A stage with the checkers. ``stored``: what clients were told that the cluster has; ``None``:
    that it has not."""

    def __init__(
        self,
        size: int = 3,
        *,
        durable: bool = True,
        groups: int = 3,
        copies: int = 3,
        **settings: Any,
    ) -> None:
        self.scheduler = Scheduler("elastic")
        self.cluster = Cluster(
            self.scheduler,
            size,
            groups,
            durable_mode=durable,
            replication=copies,
            settings=tuple(settings.items()),
        )
        self.cluster.small_memory = False
        self.invariants = InvariantChecker(self.cluster)
        self.slots = SlotMap(groups)
        self.stored: dict[bytes, bytes | None] = {}
        self._numbers = count()
        self.cluster.start_all()
        self.settle()

    def settle(self) -> None:
        """Wait until all moves have ended."""
        for _ in range(100):
            self.wait(0.2)
            self.invariants.check()
            if not self.invariants.members.unsettled():
                return
        pytest.fail("; ".join(self.invariants.members.unsettled()))

    def fill(self, keys: int = 30, value_bytes: int = 10, via: str = "n1") -> None:
        ops = [Set(b"filled%d" % next(self._numbers), bytes(value_bytes)) for _ in range(keys)]
        assert all(each.status is Status.CREATED for each in self.batch(ops, via))
        self.stored |= {op.key: op.value for op in ops}

    @contextmanager
    def load(self, every_s: float = 0.03, value_bytes: int = 10) -> Iterator[None]:
        """Clients write, delete and read at every node that is ready. No request may fail."""
        failed, running, open_ = list[tuple[str, Any, Status]](), True, set[Any]()

        def ask(name: str, op: Any) -> None:
            def ended(future: asyncio.Future[list[Result]]) -> None:
                open_.remove(future)
                if (status := future.result()[0].status) > Status.NOT_FOUND:
                    failed.append((name, op, status))
                elif type(op) is not Get:
                    self.stored[op.key] = getattr(op, "value", None)

            node = self.node(name)
            open_.add(future := node.batch([op], node.now() + 2.0))
            future.add_done_callback(ended)

        def tick() -> None:
            ready = [name for name, node in self.cluster.nodes.items() if node.not_ready() is None]
            if running and ready:
                number = next(self._numbers)
                ops: list[Any] = [Set(b"loaded%d" % number, bytes(value_bytes)), Get(b"loaded0")]
                if (old := b"loaded%d" % (number // 3)) in self.stored and number % 3 == 0:
                    ops.append(Delete(old))
                name = ready[number % len(ready)]
                for op in ops:
                    self.node(name).process.call_soon(ask, name, op)
            if running:
                self.scheduler.call_later(every_s, tick)

        tick()
        yield
        running = False
        self.wait(0.01)
        self.until(lambda: not open_)
        assert failed == []

    def remove(self, *names: str, via: str, **flags: bool) -> str | None:
        """The refusal, if there is one."""
        node = self.node(via)
        reply = self.result(node.remove_nodes(Remove(names, **flags), node.now() + 3.0))
        assert reply is not None
        return reply.refusal

    def replace(self, old: str, new: str) -> None:
        """Have ``new`` join, remove ``old``, and end it."""
        self.cluster.join(new)
        self.until(lambda: new in self.cluster.member_list() and new in self.cluster.nodes)
        assert self.remove(old, via=old) is None
        self.settle()
        self.wait(0.1)  # its clients get their last answers
        self.cluster.lose_for_good(old, power=False)

    def placement(self) -> list[set[str]]:
        return [{*self.cluster.committed(group).voters} for group in range(self.cluster.groups)]

    def budgets(self) -> list[int]:
        replicas = (self.cluster.replicas(group)[0][1] for group in range(self.cluster.groups))
        return [replica.machine.settings.budget_bytes for replica in replicas]

    def check_keys(self, via: str) -> None:
        """No key is lost, and none is back."""
        found = self.batch([Get(key) for key in self.stored], via)
        assert all(each.status in (Status.OK, Status.NOT_FOUND) for each in found)
        assert dict(zip(self.stored, (each.value for each in found), strict=True)) == self.stored


@MODES
def test_one_node_grows_to_three_and_to_five_and_shrinks_to_one(durable: bool) -> None:
    stage = Elastic(1, durable=durable)
    with stage.load():
        stage.cluster.join("n2")
        stage.cluster.join("n3")
        stage.settle()
        assert stage.placement() == [{"n1", "n2", "n3"}] * 3
        stage.cluster.join("n4")
        stage.cluster.join("n5")
        stage.settle()
        assert sorted(len(node.hosted) for node in stage.cluster.nodes.values()) == [1, 2, 2, 2, 2]
        assert stage.remove("n1", "n2", "n3", "n4", via="n2", fewer_copies=True) is None
        stage.cluster.fewest_copies = 1
        stage.settle()
    assert stage.placement() == [{"n5"}] * 3
    stage.check_keys("n5")


@MODES
def test_every_node_is_replaced_under_load(durable: bool) -> None:
    stage = Elastic(durable=durable)
    with stage.load():
        for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
            stage.replace(old, new)
    assert stage.placement() == [{"n4", "n5", "n6"}] * 3
    stage.check_keys("n6")


@pytest.mark.parametrize("mishap", ["dies", "is cut off"])
def test_the_moves_go_on_without_the_controller_that_began_them(mishap: str) -> None:
    stage = Elastic(groups=6)
    stage.fill()
    first = stage.leader(0)
    stage.cluster.join("n4")
    stage.until(lambda: stage.node(first).controller.plan.order is not None)
    if mishap == "dies":
        stage.cluster.crash(first, power=True)
    else:
        stage.isolate(first)
    stage.until(lambda: len(stage.node("n4").replicas) >= 3, 10.0)
    stage.cluster.network.heal()
    stage.cluster.start(first)
    stage.settle()
    assert len(stage.node("n4").replicas) == 4
    stage.check_keys("n4")


@pytest.mark.parametrize("empty", [False, True], ids=["their disks", "empty disks"])
def test_all_first_nodes_come_back_after_they_were_replaced(empty: bool) -> None:
    """They would be a majority of what the cluster once was, or begin a new one."""
    stage = Elastic(groups=2)
    stage.set(b"key", b"old")
    for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
        stage.cluster.join(new)
        stage.settle()
        stage.cluster.lose_for_good(old, power=True)  # it will not hear of its removal
        assert stage.remove(old, via=new) is None
        stage.settle()
    stage.set(b"key", b"new", "n4")
    if not empty:
        stage.cluster.network.partition([["n1", "n2", "n3", "n4"], ["n5", "n6"]])
    for name in stage.cluster.founders:
        stage.cluster.bring_back(name, empty=empty)
    stage.wait(2.0)
    for name in stage.cluster.founders:
        assert stage.read(b"key", name).value in (None, b"new")
        assert stage.read(b"key", name).status is not Status.NOT_FOUND
    stage.cluster.network.heal()
    stage.settle()
    assert len(stage.cluster.member_list()) == 6
    assert stage.read(b"key", "n1").value == b"new"


def test_the_only_first_node_comes_back_without_data() -> None:
    stage = Elastic(1, durable=False)
    stage.fill()
    stage.cluster.join("n2")
    stage.cluster.join("n3")
    stage.settle()
    stage.cluster.crash("n1", power=False)
    stage.cluster.start("n1")
    stage.until(stage.ready)
    stage.check_keys("n1")


def test_all_nodes_restart_and_their_settings_name_only_the_first_three() -> None:
    """Until a group has a leader again, nodes take it to be where it once was. That must neither
    move a group nor lower a budget."""
    stage = Elastic(groups=6)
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


@pytest.mark.parametrize("trouble", ["full", "slow", "failing"])
def test_a_move_ends_although_the_disk_of_the_new_node_makes_trouble(trouble: str) -> None:
    stage = Elastic(groups=2)
    stage.fill(value_bytes=3000)
    with stage.load():
        stage.cluster.join("n4")
        stage.until(lambda: "n4" in stage.cluster.nodes and bool(stage.node("n4").hosted))
        disk = stage.cluster.disks["n4"]
        if trouble == "full":
            disk.free_bytes = 0
        elif trouble == "slow":
            disk.sync_seconds = (0.4, 0.5)
        else:
            disk.flaky = 0.5
        stage.wait(1.5)
        disk.heal()
        stage.settle()
    assert len(stage.node("n4").replicas) == 1
    stage.check_keys("n4")


def test_a_dead_node_is_replaced_only_when_another_can_take_its_groups() -> None:
    stage = Elastic(heal_after=1.0)
    stage.fill()
    stage.cluster.lose_for_good("n3", power=True)
    stage.wait(7.0)
    assert stage.placement() == [{"n1", "n2", "n3"}] * 3
    waits_for = "n3 is away, and no other node can take group 0: start it, or add one"
    assert stage.node("n2").status().waits_for == waits_for
    stage.cluster.join("n4")
    stage.until(lambda: "n3" not in stage.cluster.member_list())
    assert stage.placement() == [{"n1", "n2", "n4"}] * 3
    stage.check_keys("n4")


def test_a_dead_node_is_not_replaced_at_the_cost_of_keys() -> None:
    stage = Elastic(4, groups=4, heal_after=1.0, max_memory=2 * MB, max_batch_bytes=MB)
    for _ in range(4):
        stage.fill(28, 10_000)
    stage.cluster.lose_for_good("n4", power=False)
    stage.wait(3.0)
    assert "n4 is away, and the others have no room" in str(stage.node().status().waits_for)
    stage.check_keys("n1")
    refusal = (
        "the other nodes have room for 1 of 2 MB: add a node, raise max_memory, or say --evict"
    )
    assert stage.remove("n4", via="n1") == refusal
    assert stage.remove("n4", via="n1", evict=True) is None
    stage.settle()
    assert stage.budgets() == [MB // 4] * 4


def full(size: int, groups: int, **settings: Any) -> Elastic:
    """A cluster of small nodes that evicts."""
    stage = Elastic(size, groups=groups, max_memory=2 * MB, max_batch_bytes=MB, **settings)
    for _ in range(6):
        stage.fill(8, 50_000)
    return stage


def test_a_removal_waits_for_a_node_that_is_away_rather_than_evict() -> None:
    stage = full(4, 4)
    budgets = stage.budgets()
    stage.cluster.join("n5")
    stage.until(lambda: "n5" in stage.cluster.member_list())
    stage.cluster.crash("n5", power=False)
    assert stage.remove("n1", via="n2") is None
    stage.wait(2.0)
    assert stage.budgets() == budgets
    assert "waits for n5" in str(stage.node("n2").status().waits_for)


def test_a_node_leaves_a_full_cluster_when_it_is_stopped_for_good() -> None:
    stage = full(4, 4, leave_on_stop=True)
    stage.cluster.stop("n4", 1.0, stage.cluster.gone.add)
    stage.until(lambda: "n4" in stage.cluster.gone)
    assert stage.placement() == [{"n1", "n2", "n3"}] * 4


def test_a_lost_node_that_holds_nothing_stays_while_the_copies_depend_on_it() -> None:
    stage = Elastic(2, groups=1, heal_after=1.0)
    stage.cluster.join("n3")
    stage.until(lambda: "n3" in stage.cluster.member_list())
    stage.cluster.lose_for_good("n3", power=False)
    assert stage.remove("n2", via="n1", fewer_copies=True) is None
    stage.wait(3.0)
    assert stage.placement() == [{"n1", "n2"}]


def test_a_move_that_cannot_begin_is_told_of_and_holds_up_no_other() -> None:
    stage = Elastic(groups=6, leaders="spread")
    stage.cluster.network.partition([["n2"], ["n4"]])
    stage.cluster.join("n4")
    stage.until(
        lambda: "waits for n4 to get it from n2" in str(stage.node().status().waits_for), 20
    )
    stage.until(lambda: len(stage.node("n4").replicas) >= 2, 30.0)


def test_after_a_restart_of_all_nodes_they_know_whom_a_group_waits_for() -> None:
    stage = Elastic(1, groups=2, copies=1, heal_after=1.0)
    stage.cluster.join("n2")
    stage.settle()
    stage.wait(1.0)
    assert stage.placement() == [{"n1"}, {"n2"}]
    stage.cluster.lose_for_good("n2", power=True)
    stage.cluster.crash("n1", power=True)
    stage.cluster.start("n1")
    stage.wait(4.0)
    assert "group 1 has lost its majority (n2)" in str(stage.node().status().waits_for)
    assert "n2" in stage.cluster.member_list()


def test_budgets_grow_when_the_last_small_machine_is_replaced() -> None:
    stage = Elastic(groups=2, max_memory=2 * MB, max_batch_bytes=MB)
    for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
        assert min(stage.budgets()) == MB // 2
        stage.cluster.changed[new]["max_memory"] = 8 * MB
        stage.replace(old, new)
    assert stage.budgets() == [2 * MB] * 2


def test_the_loss_of_a_zone_stops_nothing() -> None:
    stage = Elastic(groups=4)
    for name, zone in zip(stage.cluster.disks, "aabbcc", strict=False):
        stage.cluster.changed[name]["zone"] = zone
    for name in stage.cluster.founders:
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


def test_a_cluster_goes_on_without_a_majority_that_is_lost_for_good() -> None:
    stage = Elastic()
    stage.fill()
    stage.wait(0.2)
    for name in ("n1", "n2"):
        stage.cluster.lose_for_good(name, power=False)
    stage.wait(1.0)
    assert stage.remove("n1", via="n3") == (
        "group 0 has lost its majority (n1, n2): start one of them, or see raftcache force-recovery"
    )
    assert stage.node("n3").force_recovery(["n1", "n2"]) == [0, 1, 2]
    stage.cluster.fewest_copies = 1
    for name in ("n1", "n2"):  # the checkers would take their disks for a danger, which they are
        stage.cluster.wipe(name)
    stage.until(lambda: stage.node("n3").not_ready() is None)
    assert stage.remove("n1", "n2", via="n3", fewer_copies=True) is None
    stage.cluster.join("n4")
    stage.cluster.bring_back("n1", empty=True)
    stage.until(lambda: "n2" not in stage.cluster.member_list())
    stage.cluster.crash("n1", power=False)
    stage.cluster.start("n1")
    stage.settle()
    assert stage.placement() == [{"n1", "n3", "n4"}] * 3
    stage.check_keys("n4")
