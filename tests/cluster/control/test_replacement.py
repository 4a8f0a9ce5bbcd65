"""A node that replaces a failed one becomes ready only when the next node may fail."""

import pytest

from raftcache.cache.ops import Get, Set
from raftcache.raft.group import RaftGroup
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow

KEYS = [b"key-%d" % number for number in range(30)]
MB = 1024**2


def filled_cluster(size: int = 3, *, durable: bool = False) -> Stage:
    stage = Stage(durable=durable, size=size, groups=4, replication=3)
    stage.batch([Set(key, key) for key in KEYS])
    return stage


def until_ready(stage: Stage, name: str) -> None:
    nodes = stage.cluster.nodes
    stage.until(lambda: name in nodes and nodes[name].not_ready_reason() is None, 20.0)


def groups_on(stage: Stage, name: str) -> list[int]:
    cluster = stage.cluster
    return [group for group in range(cluster.groups) if name in cluster.committed(group).voters]


def assert_survives_loss_of(stage: Stage, victim: str, via: str) -> None:
    stage.cluster.crash(victim, power=False)
    assert [each.value for each in stage.batch([Get(key) for key in KEYS], via)] == KEYS


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("victim", "power"), [("n1", False), ("n3", True)])
def test_new_node_is_ready_after_failed_node_is_replaced(
    size: int, victim: str, power: bool
) -> None:
    """After a power failure, the new node joins before the failure is detected."""
    stage = filled_cluster(size)
    new = f"n{size + 1}"
    stage.cluster.crash(victim, power=power)
    stage.cluster.join(new)
    until_ready(stage, new)
    assert groups_on(stage, victim) == []
    assert_survives_loss_of(stage, "n2", new)


@pytest.mark.parametrize("together", [False, True])
def test_several_new_nodes_restore_redundancy(together: bool) -> None:
    stage = filled_cluster()
    stage.cluster.crash("n1", power=False)
    stage.cluster.join("n4")
    if not together:
        until_ready(stage, "n4")
        stage.cluster.crash("n2", power=False)
    stage.cluster.join("n5")
    until_ready(stage, "n5")
    assert_survives_loss_of(stage, "n3", "n5")


@pytest.mark.parametrize("restarted", ["n4", "n1"])
def test_replacement_continues_after_restart_of_new_node_or_controller(restarted: str) -> None:
    stage = filled_cluster(durable=True)
    stage.cluster.crash("n3", power=False)
    stage.cluster.join("n4")
    stage.until(lambda: len(groups_on(stage, "n3")) == 3)
    stage.cluster.crash(restarted, power=False)
    stage.cluster.start(restarted)
    until_ready(stage, "n4")
    assert groups_on(stage, "n3") == []


@pytest.mark.parametrize("name", ["n2", "n4"])
@pytest.mark.parametrize("empty", [False, True])
def test_restarted_node_is_ready_after_all_its_replicas_are_live(name: str, empty: bool) -> None:
    """Without its disk, n4 does not know which groups it hosts."""
    stage = filled_cluster(durable=True)
    stage.cluster.join("n4")
    stage.until(lambda: len(groups_on(stage, "n4")) == 3 and not stage.node().status().move)
    stage.cluster.crash(name, power=False)
    if empty:
        stage.cluster.wipe(name)
    stage.batch([Set(key, key) for key in KEYS])
    stage.cluster.start(name)
    until_ready(stage, name)
    assert all(name in stage.node(name).reports.live(x) for x in groups_on(stage, name))
    assert_survives_loss_of(stage, "n1", name)


def test_restart_during_outage_of_another_node_moves_no_replica() -> None:
    stage = filled_cluster(5, durable=True)
    before = groups_on(stage, "n5")
    for name in ("n5", "n2"):
        stage.cluster.crash(name, power=False)
    stage.cluster.start("n2")
    until_ready(stage, "n2")
    assert groups_on(stage, "n5") == before


def test_serving_nodes_stay_ready_during_replacement() -> None:
    stage = filled_cluster()
    stage.cluster.crash("n3", power=False)
    stage.wait(1.0)
    stage.cluster.join("n4")
    reasons = set[str | None]()

    def replaced() -> bool:
        reasons.update(stage.node(name).not_ready_reason() for name in ("n1", "n2"))
        return not groups_on(stage, "n3")

    stage.until(replaced)
    assert reasons == {None}


def test_serving_node_stays_ready_while_new_replica_applies_its_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = Stage(durable=False, size=4, groups=4, replication=3, dead_node_timeout=3.0)
    nodes = [stage.node(name) for name in ("n1", "n2", "n4")]
    stage.until(lambda: not any(node.not_ready_reason() for node in nodes))
    stage.wait(1.0)
    current = [replica.raft for node in nodes for replica in node.replicas.values()]
    monkeypatch.setattr(RaftGroup, "caught_up", property(current.__contains__))
    stage.cluster.crash("n3", power=False)
    stage.until(lambda: not groups_on(stage, "n3"))
    stage.wait(1.0)
    assert sum(len(node.replicas) for node in nodes) > len(current)
    assert not any(node.not_ready_reason() for node in nodes)
    current.clear()
    assert all("has not caught up" in str(node.not_ready_reason()) for node in nodes)


@pytest.mark.parametrize("memory", [2 * MB, MB])
def test_new_node_takes_all_full_groups(memory: int) -> None:
    stage = Stage(durable=False, groups=3, max_memory=2 * MB)
    for number in range(40):
        stage.batch([Set(stage.key_of(group, number), bytes(20_000)) for group in range(3)])
    stage.cluster.crash("n3", power=False)
    stage.wait(2.0)
    stage.cluster.join("n4", {"max_memory": memory})
    until_ready(stage, "n4")
    assert len(groups_on(stage, "n3")) == len(stage.node().status().under_replicated) == 0
