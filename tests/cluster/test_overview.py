"""The cluster overview that every node provides."""

from unittest.mock import patch

import pytest

from raftcache.cache.ops import Get, Peek
from raftcache.cluster.overview import STEP_S, STEPS, quantile_ms
from raftcache.cluster.replica.proposer import Proposer
from raftcache.cluster.status_schema import Overview
from raftcache.runtime.counters import SECONDS, Histogram
from tests.support.cluster.stage import Stage


def settled_overview(stage: Stage, node: str) -> Overview:
    stage.wait(2 * STEP_S)
    return stage.node(node).overviews.overview()


def test_overview_covers_all_groups_and_clients() -> None:
    """The overview includes groups of which the node has no replica."""
    stage = Stage(size=5, groups=5, replication=3)
    for number in range(40):
        stage.set(b"%d" % number, b"value")
    stage.wait(STEP_S)
    for name in stage.cluster.names:
        stage.node(name).metrics.resp.observe("get", 0.0002, 30)
    stage.wait(STEP_S)
    for name in ("n1", "n4"):
        overview = stage.node(name).overviews.overview()
        assert [node.requests_per_s for node in overview.nodes] == [30 / STEP_S] * 5
        assert [group.leader for group in overview.groups] == list(map(stage.leader, range(5)))
        assert sum(group.entries for group in overview.groups) == 40
    stage.wait(STEP_S)
    for name in ("n1", "n4"):
        assert sum(stage.node(name).overviews.overview().history.requests_per_s) == 5 * 30 / STEP_S


def test_overview_shows_crashed_node_and_new_leaders(stage: Stage) -> None:
    stage.set(b"key", b"value")
    stage.wait(STEP_S)
    stage.cluster.crash("n1", power=False)
    overview = settled_overview(stage, "n2")
    assert [node.connected for node in overview.nodes] == [False, True, True]
    assert {group.leader for group in overview.groups} <= {"n2", "n3"}
    assert sum(group.entries for group in overview.groups) == 1
    stage.cluster.crash("n3", power=False)
    assert [group.leader for group in settled_overview(stage, "n2").groups] == [None, None]


def test_overview_node_is_not_ready_before_first_report(stage: Stage) -> None:
    stage.cluster.crash("n1", power=False)
    stage.wait(STEP_S)
    stage.cluster.start("n1")
    stage.until(lambda: stage.node("n2").overviews.overview().nodes[0].connected)
    assert (
        stage.node("n2").overviews.overview().nodes[0].not_ready_reason
        == "no status report received yet"
    )
    assert settled_overview(stage, "n2").nodes[0].not_ready_reason is None


def test_history_has_the_hit_ratio_of_each_step(stage: Stage) -> None:
    key = stage.key_of(0)
    stage.set(key, b"value")
    for hits in (3, 0):
        stage.wait(2.1 * STEP_S - stage.node().now() % STEP_S)
        stage.batch([Get(key)] * hits + [Get(stage.key_of(0, 1))])
    stage.wait(2 * STEP_S)
    stage.node(stage.leader(0)).replicas[0].machine.cache.table.hits = 0
    for name in stage.cluster.names:
        ratios = settled_overview(stage, name).history.hit_ratio
        assert [each for each in ratios if each is not None] == [0.75, 0.0]


@pytest.mark.parametrize("at_leader", [True, False])
def test_read_that_waits_for_expiration_counts_once(stage: Stage, at_leader: bool) -> None:
    expiring = stage.key_of(0)
    lasting = stage.key_of(0, 1)
    stage.set(lasting, b"value")
    stage.set(expiring, b"value", ttl_ms=500)
    via = stage.leader(0) if at_leader else stage.followers(0)[0]
    with patch.object(Proposer, "propose_maintenance"):
        stage.wait(0.6)
        stage.batch([Get(expiring), Get(lasting)], via)
    stats = [node.replicas[0].machine.stats for node in stage.cluster.nodes.values()]
    assert (sum(each.hits for each in stats), sum(each.misses for each in stats)) == (1, 1)


def test_peek_is_not_a_hit_and_sees_the_current_ttl(stage: Stage) -> None:
    stage.set(b"key", b"value", ttl_ms=5000)
    stage.wait(1.0)
    for name in stage.cluster.names:
        found, missing = stage.batch([Peek(b"key"), Peek(b"missing")], via=name)
        assert (found.value, missing.version) == (b"5", 0) and 0 < found.ttl_ms <= 4010
    assert not any(node.hits + node.misses for node in settled_overview(stage, "n1").nodes)


@pytest.mark.slow
def test_overview_history_is_bounded() -> None:
    stage = Stage(durable=False, size=1, groups=1)
    stage.wait((STEPS + 5) * STEP_S)
    history = stage.node().overviews.overview().history
    assert len(history.requests_per_s) == len(history.p99_ms) == STEPS


def test_manual_transfer_pins_leader(stage: Stage) -> None:
    """Without pinning, the balancer would transfer the group back within a second."""
    old = stage.leader(0)
    new = stage.followers(0)[0]
    node = stage.node("n1")
    stage.result(node.balancer.transfer(0, new, node.now() + 5.0))
    stage.wait(10.0)
    assert stage.leader(0) == new
    stage.cluster.crash(new, power=False)
    stage.cluster.start(new)
    stage.until(lambda: stage.cluster.leader(0) == old, 30.0)


@pytest.mark.parametrize(
    ("seconds", "median_ms"), [([], None), ([0.0002, 0.0002, 0.7], 0.213), ([9.0], 5000.0)]
)
def test_quantile_is_computed_from_histogram(seconds: list[float], median_ms: float | None) -> None:
    histogram = Histogram(SECONDS)
    for each in seconds:
        histogram.observe(each)
    assert quantile_ms(histogram.counts, 0.5) == median_ms
