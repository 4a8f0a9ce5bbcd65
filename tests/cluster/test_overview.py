"""Every node shows the whole cluster."""

from __future__ import annotations

import pytest

from raftcache.cluster.overview import STEP_S, STEPS, quantile_ms
from raftcache.cluster.service import Overview
from raftcache.runtime.counters import SECONDS, Histogram
from tests.support.cluster.stage import Stage


def shown(stage: Stage, node: str) -> Overview:
    stage.wait(2 * STEP_S)
    return stage.node(node).overview()


def test_every_node_shows_all_groups_and_what_all_clients_ask() -> None:
    """Also the groups of which it has no replica."""
    stage = Stage(size=5, groups=5, replication=3)
    for number in range(40):
        stage.set(b"%d" % number, b"value")
    stage.wait(STEP_S)
    for name in stage.cluster.names:
        stage.node(name).metrics.resp.observe("get", 0.0002, 30)
    stage.wait(STEP_S)
    for name in ("n1", "n4"):
        overview = stage.node(name).overview()
        assert [node.requests_per_s for node in overview.nodes] == [30 / STEP_S] * 5
        assert [group.leader for group in overview.groups] == list(map(stage.leader, range(5)))
        assert sum(group.entries for group in overview.groups) == 40
    stage.wait(STEP_S)
    for name in ("n1", "n4"):
        assert sum(stage.node(name).overview().history.requests_per_s) == 5 * 30 / STEP_S


def test_a_node_that_is_gone_is_shown_so_and_its_groups_have_other_leaders(stage: Stage) -> None:
    stage.set(b"key", b"value")
    stage.wait(STEP_S)
    stage.cluster.crash("n1", power=False)
    overview = shown(stage, "n2")
    assert [node.connected for node in overview.nodes] == [False, True, True]
    assert {group.leader for group in overview.groups} <= {"n2", "n3"}
    assert sum(group.entries for group in overview.groups) == 1
    stage.cluster.crash("n3", power=False)
    assert [group.leader for group in shown(stage, "n2").groups] == [None, None]


def test_a_node_is_not_shown_as_ready_before_it_has_said_so(stage: Stage) -> None:
    stage.cluster.crash("n1", power=False)
    stage.wait(STEP_S)
    stage.cluster.start("n1")
    stage.until(lambda: stage.node("n2").overview().nodes[0].connected)
    assert stage.node("n2").overview().nodes[0].not_ready == "it has just connected"
    assert shown(stage, "n2").nodes[0].not_ready is None


def test_the_history_ends() -> None:
    stage = Stage(durable=False, size=1, groups=1)
    stage.wait((STEPS + 5) * STEP_S)
    history = stage.node().overview().history
    assert len(history.requests_per_s) == len(history.p99_ms) == STEPS


def test_a_group_stays_where_an_operator_has_put_it(stage: Stage) -> None:
    """The balancer would give it back within a second."""
    old = stage.leader(0)
    new = stage.followers(0)[0]
    node = stage.node("n1")
    stage.result(node.transfer(0, new, node.now() + 5.0))
    stage.wait(10.0)
    assert stage.leader(0) == new
    stage.cluster.crash(new, power=False)
    stage.cluster.start(new)
    stage.until(lambda: stage.cluster.leader(0) == old, 30.0)


@pytest.mark.parametrize(
    ("seconds", "median_ms"), [([], None), ([0.0002, 0.0002, 0.7], 0.213), ([9.0], 5000.0)]
)
def test_the_median_is_read_off_the_histogram(
    seconds: list[float], median_ms: float | None
) -> None:
    histogram = Histogram(SECONDS)
    for each in seconds:
        histogram.observe(each)
    assert quantile_ms(histogram.counts, 0.5) == median_ms
