"""The settings of a single node cannot remove data."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftcache.cache.ops import ConfigOverride, Configure, Set, Status
from raftcache.compat.redis.server.replies import OK
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

MB = 1024 * 1024
KEYS = 40
WRONG: dict[str, Any] = {
    "policy": "cache-s3fifo",
    "no_evict_prefixes": ("other:",),
    "idempotency_key_ttl": 1.0,
    "max_idempotency_keys": 1,
    "notify_keyspace_events": "Ex",
    "replication": 1,
    "dead_node_timeout": 0.1,
}


def filled_cluster(size: int, *, durable: bool = True, groups: int = 2) -> Stage:
    """Return a cluster that stores 2 MB. A node with a ``max_memory`` of 1 MB has 0.5 MB."""
    stage = Stage(
        size=size,
        groups=groups,
        replication=3,
        durable=durable,
        max_memory=16 * MB,
        max_batch_bytes=MB,
    )
    for first in range(0, KEYS, 10):
        stage.batch([Set(b"key-%d" % n, bytes(50_000)) for n in range(first, first + 10)])
    return stage


def restart(stage: Stage, name: str, **settings: Any) -> None:
    stage.cluster.crash(name, power=False)
    stage.cluster.setting_overrides[name] |= settings
    stage.cluster.start(name)
    stage.wait(1.5)


def count_keys(stage: Stage) -> int:
    groups = range(stage.cluster.groups)
    return sum(len(stage.node(stage.leader(x)).replicas[x].machine.cache) for x in groups)


def settings_of(stage: Stage, group: int = 0) -> Configure:
    return stage.node(stage.leader(group)).replicas[group].machine.settings


def assert_blocked(stage: Stage, name: str) -> None:
    status = stage.node(name).status()
    assert str(status.not_ready_reason).startswith("max_memory is too low")
    assert status.pending_settings == ("max_memory",)
    assert not stage.node(name).reporter.can_become_ready()
    assert count_keys(stage) == KEYS


@pytest.mark.slow
@pytest.mark.parametrize(("size", "durable"), [(2, True), (3, False), (5, True)])
def test_max_memory_of_one_node_evicts_nothing(size: int, durable: bool) -> None:
    stage = filled_cluster(size, durable=durable)
    budget = settings_of(stage).budget_bytes
    placement = [*stage.node().topology.placement]
    restart(stage, "n1", max_memory=MB)
    stage.result(stage.node().balancer.transfer(0, "n1", stage.node().now() + 5))
    stage.wait(0.5)
    assert stage.leader(0) == "n1"
    assert_blocked(stage, "n1")
    assert (settings_of(stage).budget_bytes, stage.node().topology.placement) == (budget, placement)
    restart(stage, "n1", max_memory=16 * MB)
    stage.until(stage.ready)
    assert count_keys(stage) == KEYS


def test_max_memory_of_first_node_after_full_restart_evicts_nothing() -> None:
    stage = filled_cluster(3)
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=True)
    restart(stage, "n1", max_memory=MB)
    stage.cluster.start_all()
    stage.wait(2.0)
    assert_blocked(stage, "n1")


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3])
def test_max_memory_of_joining_node_evicts_nothing(size: int) -> None:
    stage = filled_cluster(size)
    name = f"n{size + 1}"
    budget = settings_of(stage).budget_bytes
    stage.cluster.join(name, {"max_memory": MB})
    stage.wait(4.0)
    assert (count_keys(stage), settings_of(stage).budget_bytes) == (KEYS, budget)
    if size < 3:
        assert_blocked(stage, name)
    else:
        assert stage.ready() and not stage.node(name).replicas


def test_max_memory_corrected_after_too_high_value_evicts_nothing() -> None:
    stage = Stage(size=4, groups=2, replication=1, max_memory=2 * MB, max_batch_bytes=MB)
    for group in range(2):
        stage.batch([Set(stage.key_of(group, n), bytes(50_000)) for n in range(15)])
    restart(stage, "n4", max_memory=64 * MB)
    stage.until(lambda: len(stage.node("n4").replicas) == 2)
    restart(stage, "n4", max_memory=2 * MB)
    stage.until(lambda: stage.node().topology.memory_bytes("n4") == MB)
    stage.wait(0.5)
    assert count_keys(stage) == 30


def test_max_memory_is_ignored_but_node_is_ready_while_data_fits() -> None:
    stage = filled_cluster(3)
    budget = settings_of(stage).budget_bytes
    restart(stage, "n2", max_memory=8 * MB)
    assert stage.ready() and settings_of(stage).budget_bytes == budget
    assert stage.node("n2").status().pending_settings == ("max_memory",)


@pytest.mark.slow
@pytest.mark.parametrize("approval", ["majority", "confirmation", "override"])
def test_max_memory_reduction_takes_effect_with_approval(approval: str) -> None:
    stage = filled_cluster(3)
    restart(stage, "n1", max_memory=MB, confirm_max_memory=8 * MB)
    assert_blocked(stage, "n1")
    if approval == "majority":
        restart(stage, "n2", max_memory=MB)
    elif approval == "confirmation":
        restart(stage, "n1", confirm_max_memory=MB)
    else:
        stage.submit(ConfigOverride(MB // 2), 0)
    stage.until(lambda: stage.ready() and count_keys(stage) <= 10)
    stage.until(lambda: sum(settings_of(stage, x).budget_bytes for x in range(2)) == MB // 2)


def test_max_memory_counts_similar_values_toward_a_majority() -> None:
    stage = filled_cluster(3)
    restart(stage, "n1", max_memory=MB)
    restart(stage, "n2", max_memory=MB + 8192)
    stage.until(lambda: stage.ready() and count_keys(stage) <= 10)


def test_container_that_cannot_hold_the_budget_is_not_ready_until_it_is_lowered() -> None:
    stage = filled_cluster(3)
    restart(stage, "n2", cgroup_limit=8 * MB)
    reason = str(stage.node("n2").not_ready_reason())
    assert reason.startswith("the container is too small")
    assert not stage.node("n2").reporter.can_become_ready()
    assert count_keys(stage) == KEYS
    command = reason[reason.index("CONFIG") :].split()
    assert Client(stage, "n1").pipeline((*command,)) == [OK]
    stage.until(stage.ready)


def test_container_with_a_slightly_lower_limit_is_ready() -> None:
    stage = filled_cluster(3)
    restart(stage, "n2", cgroup_limit=16 * MB - 8192)
    assert stage.ready() and stage.node("n2").status().pending_settings == ()


def test_maxmemory_above_the_container_of_another_node_is_rejected() -> None:
    stage = filled_cluster(3)
    restart(stage, "n2", cgroup_limit=32 * MB)
    client = Client(stage, "n1")
    (reply,) = client.pipeline(("CONFIG", "SET", "maxmemory", "17mb"))
    assert b"the container of n2 can hold at most %d bytes" % (16 * MB) in reply
    assert settings_of(stage).memory_limit == 0
    assert client.pipeline(("CONFIG", "SET", "maxmemory", "16mb")) == [OK]


def test_maxmemory_lasts_until_the_last_container_has_shrunk() -> None:
    stage = filled_cluster(3)
    stage.submit(ConfigOverride(MB // 2), 0)
    for name in stage.cluster.names:
        assert settings_of(stage).memory_limit == MB // 2
        restart(stage, name, cgroup_limit=MB)
        stage.until(stage.ready)
    stage.until(lambda: settings_of(stage).memory_limit == 0)


def test_shared_settings_change_only_with_majority() -> None:
    stage = Stage(size=5, groups=1, replication=3)
    stage.submit(ConfigOverride(policy="noeviction"), 0)
    before = settings_of(stage)
    restart(stage, "n4", **WRONG)
    restart(stage, "n1", **WRONG)
    stage.lead(0, "n1")
    stage.cluster.crash("n2", power=False)
    stage.wait(1.0)
    assert replace(settings_of(stage), revision=before.revision, members=before.members) == before
    assert {*stage.node().status().pending_settings} == {*WRONG}
    restart(stage, "n2", **WRONG)
    after = settings_of(stage)
    assert after.idempotency_key_ttl_ms == 1000
    assert (after.policy, after.no_evict_prefixes, after.max_idempotency_keys) == (
        "cache-s3fifo",
        (b"lock:", b"other:"),
        1,
    )
    assert stage.node().status().pending_settings == ()


def test_outdated_setting_is_replaced_while_the_members_are_unchanged() -> None:
    stage = Stage(groups=1, durable=False)
    stage.wait(1.5)
    agreed = settings_of(stage)
    assert stage.submit(replace(agreed, max_idempotency_keys=7), 0).status is Status.OK
    stage.until(lambda: settings_of(stage) == agreed)
