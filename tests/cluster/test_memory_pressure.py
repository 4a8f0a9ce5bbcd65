"""The reports on the fullest group, evictions and rejected writes, in virtual time."""

import pytest

from raftcache.cache.ops import Delete, Status
from raftcache.cluster.memory_pressure import RECENT_S
from raftcache.cluster.overview import STEP_S
from raftcache.cluster.status_schema import MemoryState
from tests.support.cluster.full_group import VALUE, fill, node_without_replica, small_stage
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client


def states(stage: Stage) -> set[tuple[MemoryState, ...]]:
    """Return the distinct views that the nodes have of the states of all groups."""
    views = (node.status().memory for node in stage.cluster.nodes.values())
    return {tuple(group.state for group in memory.groups) for memory in views}


@pytest.mark.slow
def test_full_group_is_reported_by_every_node_until_it_has_recovered() -> None:
    stage = small_stage(policy="noeviction", heartbeat_interval=0.5, election_timeout=2.0)
    name = node_without_replica(stage, 1)
    assert states(stage) == {("ok", "ok")}
    fill(stage, 1)
    client = Client(stage, name)
    client.pipeline(("SET", stage.key_of(1, 900), VALUE))
    stage.wait(2 * STEP_S)
    assert states(stage) == {("ok", "rejecting")}
    node = stage.node(name)
    memory = node.overviews.overview().memory
    total = sum(x.group_metrics[1].rejected_writes for x in stage.cluster.nodes.values())
    assert memory.groups[1].rejected_writes == total > 1
    assert memory.alarm and memory.alarm.startswith(f"Group 1 rejected {total} writes")
    info, doctor = (x.decode() for x in client.pipeline(("INFO",), ("MEMORY", "DOCTOR")))
    assert memory.alarm in doctor
    assert {
        "fullest_group:1",
        "fullest_group_state:rejecting",
        f"cluster_oom_rejected_writes:{total}",
        "errorstat_OOM:count=1",
    } <= {*info.split()}
    metrics = node.metrics.render()[0].decode()
    assert f'raftcache_memory_group_recent_rejected_writes{{group="1"}} {total}.0' in metrics

    stage.wait(RECENT_S + 2 * STEP_S)
    assert states(stage) == {("ok", "nearly_full")}
    for number in range(5):
        stage.write(Delete(stage.key_of(1, number)))
    stage.wait(2 * STEP_S)
    assert states(stage) == {("ok", "ok")}
    assert node.status().memory.alarm is None


def test_evictions_are_reported_by_every_node_without_an_alarm() -> None:
    stage = small_stage(policy="cache-lru")
    stage.wait(STEP_S)
    for number in range(40):
        assert stage.set(stage.key_of(1, number), VALUE).status is Status.CREATED
    stage.wait(2 * STEP_S)
    assert states(stage) == {("ok", "evicting")}
    evicted = 40 - len(stage.scan(1))
    for node in stage.cluster.nodes.values():
        memory = node.status().memory
        assert (memory.alarm, memory.fullest_group) == (None, 1)
        assert memory.groups[1].evictions == memory.groups[1].recent_evictions == evicted


def test_history_counts_evictions_once_despite_a_restart_of_the_leader() -> None:
    stage = small_stage(policy="cache-lru")
    stage.wait(2 * STEP_S)
    for number in range(40):
        stage.set(stage.key_of(1, number), VALUE)
    stage.wait(2 * STEP_S)
    leader = stage.leader(1)
    followers = stage.followers(1)
    stage.cluster.crash(leader, power=False)
    stage.wait(2 * STEP_S)
    stage.cluster.start(leader)
    stage.wait(3 * STEP_S)
    for name in followers:
        rates = stage.node(name).overviews.overview().history.evictions_per_s
        assert sum(rates) * STEP_S == 40 - len(stage.scan(1)) > 0
