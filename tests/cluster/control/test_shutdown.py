"""A node that is about to stop leads nothing any more."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from raftcache.cluster.control.leader_balancer import BALANCE_INTERVAL_S
from tests.support.cluster.stage import Stage


@pytest.mark.parametrize("group", range(2))
def test_what_a_stopping_node_hands_over_is_not_given_back(stage: Stage, group: int) -> None:
    """Though it is the one that should lead, and was ready a moment ago."""
    node = stage.node(stage.node().topology.placement[group][0])
    raft = node.replicas[group].raft
    stage.until(lambda: raft.is_leader, 10 * BALANCE_INTERVAL_S)
    stage.wait(2 * BALANCE_INTERVAL_S)  # all have said that they are ready
    node.runtime.spawn(node.graceful_stop.retire(), "retire")
    stage.until(lambda: not raft.is_leader)
    back = stage.scheduler.now + 3 * BALANCE_INTERVAL_S
    assert not stage.scheduler.run_until(lambda: raft.is_leader, back)
    assert stage.leader(group) != node.settings.node


def test_what_was_on_its_way_to_a_stopping_node_is_handed_over_too() -> None:
    stage = Stage(groups=1)
    leader = stage.leader(0)
    node = stage.node(stage.followers(0)[0])
    stage.until(lambda: stage.node(leader).replicas[0].raft.leader_ready)
    stage.node(leader).replicas[0].raft.transfers.begin(node.settings.node)
    node.runtime.spawn(node.graceful_stop.retire(), "retire")
    raft = node.replicas[0].raft
    stage.until(lambda: raft.is_leader)
    stage.until(lambda: not raft.is_leader, 0.5)


def test_a_stop_may_run_out_of_time(stage: Stage) -> None:
    """Nobody can take what the node leads. No callback raises, also when the time runs out while
    the process is suspended."""
    leader = stage.leader(0)
    node = stage.node(leader)
    stage.isolate(leader)

    async def stop() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.095):
                await node.graceful_stop.retire()

    node.runtime.spawn(stop(), "stop")
    stage.wait(0.09)
    node.process.pause()
    stage.wait(0.1)
    node.process.resume()
    stage.wait(1.0)


def test_two_of_five_nodes_that_stop_at_once_wait_for_those_that_have_just_restarted() -> None:
    """Without disks, a restarted node copies its data from the others."""
    stage = Stage(durable=False, size=5, groups=1)
    for number in range(100):
        stage.set(b"key-%d" % number, bytes(30_000))
    restarted, stopping = ("n1", "n2"), ("n3", "n4")
    for name in restarted:
        stage.cluster.crash(name, power=False)
    stage.cluster.network.bandwidth = 1e6
    for name in restarted:
        stage.cluster.start(name)
    stage.until(lambda: len(stage.cluster.nodes) == 5)
    stopped: list[str] = []
    for name in stopping:
        stage.cluster.stop(name, 1.0, stopped.append)
    stage.until(lambda: len(stopped) == 2, 60.0)
    assert stage.read(b"key-7", "n1").value == bytes(30_000)


def test_a_node_without_disk_does_not_stop_on_the_word_of_others_who_have_gone_since() -> None:
    """It is cut off, and has not noticed that another one has lost its data."""
    stage = Stage(durable=False, groups=1)
    stage.set(b"key", b"value")
    stage.wait(2 * BALANCE_INTERVAL_S)  # all have said that they are ready
    stage.isolate("n1")
    stage.cluster.crash("n2", power=False)
    stopped: list[str] = []
    stage.cluster.stop("n1", 1.0, stopped.append)
    stage.cluster.start("n2")
    stage.wait(3.0)
    assert not stopped
    stage.cluster.network.heal()
    stage.until(lambda: bool(stopped), 30.0)
    assert stage.read(b"key", "n2").value == b"value"


def test_a_node_without_disk_does_not_stop_because_another_one_had_been_told_to() -> None:
    """It is cut off, and has not noticed that the other one is back, without its data. (Found by
    the simulator, seed 3003619.)"""
    stage = Stage(durable=False, groups=1)
    stage.set(b"key", b"value")
    stopped: list[str] = []
    stage.cluster.stop("n2", 1.0, stopped.append)
    stage.wait(0.01)  # all have heard of it
    stage.isolate("n1")
    stage.until(lambda: stopped == ["n2"])
    stage.cluster.start("n2")
    stage.cluster.stop("n1", 1.0, stopped.append)
    stage.wait(3.0)
    assert stopped == ["n2"]
    stage.cluster.network.heal()
    stage.until(lambda: len(stopped) == 2, 30.0)
    assert stage.read(b"key", "n2").value == b"value"


@pytest.mark.parametrize("apart_s", [0.0, 0.003, 0.02])
@pytest.mark.parametrize("size", [3, 5])
def test_nodes_without_disks_that_all_stop_do_not_wait_for_each_other(
    size: int, apart_s: float
) -> None:
    stage = Stage(durable=False, groups=1, size=size)
    stage.set(b"key", b"value")
    stopped: list[str] = []
    for name in stage.cluster.names:
        stage.cluster.stop(name, 1.0, stopped.append)
        stage.wait(apart_s)
    stage.until(lambda: len(stopped) == size, 5.0)
