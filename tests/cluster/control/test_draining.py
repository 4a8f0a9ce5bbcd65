"""Graceful stops and readiness in clusters without disks."""

import asyncio

import pytest

from raftcache.cache.ops import Get, Set
from raftcache.cluster.control.controller import ABSENT_S
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage

KEYS = [b"key-%d" % number for number in range(30)]


def filled_cluster(size: int, replication: int = 3, groups: int = 3, **settings: float) -> Stage:
    stage = Stage(durable=False, size=size, groups=groups, replication=replication, **settings)  # type: ignore[arg-type]
    stage.batch([Set(key, key) for key in KEYS])
    return stage


def stop(stage: Stage, *names: str, limit_s: float = 10.0) -> None:
    stopped: list[str] = []
    for name in names:
        stage.cluster.stop(name, 1.0, stopped.append)
    stage.until(lambda: len(stopped) == len(names), limit_s)


def until_ready(stage: Stage, *names: str) -> None:
    nodes = stage.cluster.nodes
    stage.until(
        lambda: all(x in nodes and nodes[x].not_ready_reason() is None for x in names), 15.0
    )


def assert_all_keys(stage: Stage, via: str) -> None:
    assert [each.value for each in stage.batch([Get(key) for key in KEYS], via)] == KEYS


@pytest.mark.slow
def test_readiness_of_joining_nodes_waits_for_redundancy() -> None:
    stage = filled_cluster(1, groups=6)
    assert "1 of 3" in str(stage.node().reporter.under_replication_reason())
    stage.cluster.join("n2")
    stage.cluster.join("n3")
    stage.until(lambda: bool(stage.node().status().under_replicated))
    assert stage.node().not_ready_reason() is None
    until_ready(stage, "n2", "n3")
    stage.cluster.crash("n1", power=False)
    assert_all_keys(stage, "n2")


def test_stop_of_only_initial_member_waits_for_replicas() -> None:
    stage = filled_cluster(1, groups=6)
    stage.cluster.join("n2")
    stage.cluster.join("n3")
    stage.until(lambda: len(stage.cluster.member_list()) == 3)
    stop(stage, "n1")
    stage.cluster.start("n1")
    until_ready(stage, "n1", "n2", "n3")
    assert_all_keys(stage, "n1")


@also_busy
@pytest.mark.slow
@pytest.mark.parametrize(("size", "replication"), [(2, 3), (3, 1), (3, 2), (3, 3), (5, 3)])
def test_rolling_restart_driven_by_readiness_keeps_all_keys(size: int, replication: int) -> None:
    stage = filled_cluster(size, replication)
    for name in stage.cluster.names:
        stop(stage, name)
        stage.cluster.start(name)
        until_ready(stage, name)
    assert_all_keys(stage, "n1")


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.0, 0.06])
@pytest.mark.parametrize("size", [3, 5])
def test_stop_of_two_nodes_preserves_majority(size: int, delay_s: float) -> None:
    stage = filled_cluster(size)
    stage.cluster.stop("n1", 1.0, lambda name: None)
    stage.wait(delay_s)
    stop(stage, "n2", limit_s=3 * ABSENT_S)
    stage.until(lambda: not stage.cluster.stopping)
    assert_all_keys(stage, "n3")


@pytest.mark.parametrize("disconnects_first", [False, True])
def test_stop_of_two_nodes_waits_for_partitioned_member(disconnects_first: bool) -> None:
    stage = filled_cluster(3)

    def is_disconnected() -> bool:
        return not any(stage.node(name).peers.connected("n3") for name in ("n1", "n2"))

    stage.isolate("n3")
    if disconnects_first:
        stage.until(is_disconnected, 30.0)
    for name in ("n1", "n2"):
        stage.cluster.stop(name, 1.0, lambda name: None)
    stage.until(is_disconnected, 30.0)
    stage.wait(1.0)
    stage.cluster.network.heal()
    stage.until(lambda: not stage.cluster.stopping, 15.0)
    assert_all_keys(stage, "n3")


def test_stop_of_learner_keeps_group_available() -> None:
    stage = filled_cluster(1)
    stage.cluster.join("n2")
    stage.until(lambda: "n2" in stage.cluster.nodes and bool(stage.node("n2").hosted))
    stop(stage, "n2")
    assert_all_keys(stage, "n1")


@pytest.mark.parametrize(("size", "replication"), [(1, 3), (2, 3), (3, 1), (5, 3)])
def test_stop_of_whole_cluster_does_not_wait(size: int, replication: int) -> None:
    stage = filled_cluster(size, replication)
    stop(stage, *stage.cluster.names, limit_s=2.0)


@pytest.mark.slow
def test_rolling_restart_with_slow_starts_keeps_all_keys() -> None:
    stage = filled_cluster(3)
    stop(stage, "n1")
    stop(stage, "n2", limit_s=3 * ABSENT_S)
    assert_all_keys(stage, "n3")
    stage.cluster.stop("n3", 1.0, stage.cluster.start)
    stage.wait(2.0)
    assert stage.cluster.stopping
    stage.cluster.start("n1")
    stage.cluster.start("n2")
    stage.until(lambda: not stage.cluster.stopping, 15.0)
    until_ready(stage, "n1", "n2", "n3")
    assert_all_keys(stage, "n3")


@pytest.mark.parametrize("second_signal", [False, True])
def test_stop_without_reachable_members_is_bounded(second_signal: bool) -> None:
    stage = filled_cluster(2, 1, recovery_grace=2.0)
    stage.isolate("n1")
    node = stage.node()
    signal = asyncio.Event()
    waiting = node.runtime.spawn(node.graceful_stop.wait_until_safe(signal), "stop")
    stage.wait(1.5)
    assert not waiting.done() and node.not_ready_reason() == "the node is stopping"
    if second_signal:
        signal.set()
    stage.until(waiting.done, 0.2 if second_signal else 1.0)


def test_replicated_probe_fails_but_nodes_stay_ready_while_one_is_down() -> None:
    stage = filled_cluster(4)
    stage.until(
        lambda: all(
            x.reporter.under_replication_reason() is None for x in stage.cluster.nodes.values()
        )
    )
    stage.cluster.crash("n2", power=False)
    stage.wait(1.0)
    for node in stage.cluster.nodes.values():
        assert node.not_ready_reason() is None and "2 of 3" in str(
            node.reporter.under_replication_reason()
        )
    stage.cluster.start("n2")
    stage.until(lambda: stage.node().reporter.under_replication_reason() is None)
    assert not any(x.raft.recovery.active for x in stage.node("n2").replicas.values())
