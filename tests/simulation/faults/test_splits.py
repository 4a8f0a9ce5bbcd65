"""Scripted splits under the simulator's invariants, after bugs of TiKV and CockroachDB."""

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.faults.splits import STEP_MARKS
from jepsen_like.simulation.invariants.membership import unfinished_splits
from jepsen_like.simulation.invariants.raft import InvariantChecker
from jepsen_like.simulation.marks import Marks, all_marks
from raftcache.cache.ops import Get, Incr, Set, Status
from raftcache.cluster.messages import RemoveRequest
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.runtime.buggify import simulated
from tests.support.cluster.stage import Stage

KEYS = [b"key-%d" % number for number in range(12)]
MOVED = next(key for key in KEYS if SlotMap(2).group_of(key) == 1)


@pytest.fixture
def marks() -> Iterator[Marks]:
    with simulated(found := Marks(0, 0.0, lambda: 0.0)):
        yield found


class Splitting(Stage):
    """A cluster with counters in one group, which ``n1`` leads and is about to split."""

    def __init__(self, marks: Marks, target: int = 2, **settings: Any) -> None:
        start_all = Cluster.start_all

        def start_checked(cluster: Cluster) -> None:
            self.invariants = InvariantChecker(cluster)
            start_all(cluster)

        with patch.object(Cluster, "start_all", start_checked):
            super().__init__(groups=1, leader_placement="follow", **settings)
        self.marks = marks
        self.lead(0, "n1")
        self.batch([Set(key, b"0") for key in KEYS])
        self.cluster.raise_groups(target)

    def replica(self, name: str, group: int) -> Replica:
        return self.node(name).hosted[group]

    def reach(self, mark: str, times: int = 1) -> None:
        self.until(lambda: self.marks.counts[mark] >= times)

    def poll(self, problems: Callable[[], object]) -> None:
        for _ in range(200):
            self.invariants.check()
            self.wait(0.1)
            if not problems():
                return
        pytest.fail(str(problems()))

    def finish(self, value: bytes = b"0") -> None:
        self.poll(lambda: unfinished_splits(self.cluster) or self.invariants.convergence_problems())
        self.invariants.state_checker.check()
        assert {result.value for result in self.batch([*map(Get, KEYS)])} == {value}

    def replace_n3(self) -> None:
        self.cluster.join("n4")
        self.poll(lambda: "n4" not in self.node().topology.listed)
        removal = self.node().removals.submit(RemoveRequest(("n3",)), self.node().now() + 5)
        assert (reply := self.result(removal)) and not reply.rejection


def test_step_marks_exist() -> None:
    assert {*STEP_MARKS} <= all_marks().keys()


@pytest.mark.parametrize("step", STEP_MARKS)
def test_writes_apply_once_when_leaders_change_at(step: str, marks: Marks) -> None:
    """TiKV #17602, #10168."""
    stage = Splitting(marks, durable=False)
    stage.reach(step)
    nodes = stage.cluster.nodes.values()
    writes = [
        node.write(RequestContext(node.now() + 5), Incr(key)) for node in nodes for key in KEYS
    ]
    for node in nodes:
        for replica in node.replicas.values():
            node.process.call_soon(replica.raft.transfers.begin, None)
    assert {stage.result(each).status for each in writes} == {Status.OK}
    stage.finish(b"3")


@pytest.mark.parametrize("step", STEP_MARKS)
def test_split_survives_full_disks_and_power_failure_at(step: str, marks: Marks) -> None:
    """TiKV #20093."""
    stage = Splitting(marks)
    stage.reach(step)
    for disk in stage.cluster.disks.values():
        disk.free_bytes = 0
    stage.wait(0.5)
    stage.invariants.check()
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=True)
        stage.cluster.disks[name].heal()
    stage.cluster.start_all()
    stage.finish()


@pytest.mark.parametrize(("reads", "via"), [("quorum", "n1"), ("lease", "n1"), ("quorum", "n3")])
def test_read_confirmed_before_detach_follows_its_key(reads: str, via: str, marks: Marks) -> None:
    """TiKV #1682, #14699."""
    stage = Splitting(marks, durable=False, reads=reads)
    stage.invariants.freshness.probing = False
    stage.read(MOVED, via)
    node = stage.node(via)
    reader = stage.replica(via, 0).reader
    with patch.object(reader, "serve") as held:
        reading = node.read(RequestContext(node.now() + 5), MOVED)
        stage.reach("split finished")
    stage.set(MOVED, b"new")
    assert not reading.done()
    for call in held.call_args_list:
        node.process.call_soon(reader.serve, *call.args)
    assert stage.result(reading).value == b"new"


def test_bounded_staleness_spans_handoff(marks: Marks) -> None:
    """CockroachDB #46085."""
    stage = Splitting(marks, durable=False)
    stage.reach("split child has a leader")
    assert stage.stale(MOVED, "n3", 0.2).value == b"0"
    stage.isolate("n3")
    stage.reach("split finished")
    stage.set(MOVED, b"new")
    stage.wait(0.3)
    node = stage.node("n3")
    assert node.topology.slots.groups == 1
    reading = node.read(RequestContext(node.now() + 5), MOVED, stale=True, max_staleness=0.2)
    stage.cluster.network.heal()
    assert stage.result(reading).value == b"new"


def test_handoff_is_freed_if_child_has_moved_away(marks: Marks) -> None:
    """TiKV #17469, #12368."""
    stage = Splitting(marks, durable=False, real_retention=True)
    stage.reach("split child has a leader")
    parent = stage.replica("n3", 0)
    with patch.object(parent.raft, "_apply"):
        stage.reach("split finished")
        plan = (moves := stage.node().controller._moves).pending_moves
        with patch.object(moves, "pending_moves", lambda x, t: plan(x._replace(splitting=(0,)), t)):
            stage.replace_n3()
            stage.poll(lambda: 1 in stage.node("n3").hosted)
    parent.raft.schedule()
    stage.reach("split: unused handoff freed")
    assert not parent.split.handoffs
    stage.finish()


def test_node_misses_splits_and_then_leaves(marks: Marks) -> None:
    """CockroachDB #64060, #107520."""
    stage = Splitting(marks, 3, durable=False)
    for splits in (1, 2):
        stage.reach("split child has a leader", splits)
        stage.isolate("n3")
        stage.reach("split finished", splits)
        assert stage.node("n3").topology.slots.groups == splits
        stage.cluster.network.heal()
    stage.replace_n3()
    stage.finish()
    assert not stage.node("n3").hosted


def test_snapshots_from_before_and_after_detach_overlap(marks: Marks) -> None:
    """TiKV #866, CockroachDB #8007. The node discards old states, as if it were full."""
    stage = Splitting(marks)
    stage.reach("split child has a leader")
    leader = stage.replica("n1", 0)
    with patch.object(leader.proposer, "reserve_split_step"):
        stage.isolate("n3")
        stage.until(lambda: not stage.node().peers.connected("n3"))
        for _ in range(4):
            stage.set(MOVED, b"0")
        stage.cluster.disks["n3"].sync_seconds = 0.2, 0.2
        marks.buggify = lambda name: name == "old state discarded"  # type: ignore[method-assign]
        leader.raft.log.trim(leader.raft.applied_index, 0, None)
        stage.cluster.network.heal()
        stage.until(lambda: stage.replica("n3", 0).raft.fail_stop.discarded)
    stage.reach("split: Adopt applied")
    assert stage.replica("n3", 0).raft.fail_stop.discarded
    child = stage.replica(stage.leader(1), 1).raft
    child.log.trim(child.applied_index, 0, None)
    stage.until(lambda: child.snapshots.sent > 0)
    stage.cluster.disks["n3"].heal()
    stage.finish()
