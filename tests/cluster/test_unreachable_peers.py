"""A waiting node reports which peers are unreachable, and why."""

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from tests.support.cluster.stage import Stage


def test_first_start_reports_unresolvable_peers_then_proceeds() -> None:
    """In Kubernetes, a service publishes DNS names only for ready pods."""
    scheduler = Scheduler("names")
    cluster = Cluster(scheduler, 3, 2, durable_mode=True)
    cluster.network.unresolvable = {*cluster.names}
    cluster.start_all()
    scheduler.run(scheduler.now + 20.0)
    for name, each in cluster.nodes.items():
        reason = each.not_ready_reason()
        assert reason is not None and "raftcache bootstrap" in reason
        status = {member.id: member.reason for member in each.status().members}
        assert status.pop(name) is None
        for other, cause in status.items():
            assert cause == f"cannot resolve {other}: no such host"
            assert f"{other} ({cause})" in reason
    cluster.network.unresolvable.clear()
    ready = scheduler.run_until(
        lambda: all(each.not_ready_reason() is None for each in cluster.nodes.values()),
        scheduler.now + 10.0,
    )
    assert ready and scheduler.violations == []


def test_leaderless_group_reports_unreachable_peers_after_restart() -> None:
    stage = Stage()
    for name in ("n1", "n2", "n3"):
        stage.cluster.crash(name, power=False)
    stage.cluster.network.unresolvable = {"n1", "n3"}
    stage.cluster.start("n2")
    stage.wait(5.0)
    reason = stage.node("n2").not_ready_reason()
    assert reason is not None and reason.startswith("group 0 has no known leader; unreachable: ")
    assert "n1 (cannot resolve n1: no such host)" in reason and "n3 (cannot resolve n3" in reason


@pytest.mark.parametrize(("name", "other"), [("n1", "n3"), ("n3", "n1")])
def test_crashed_peer_is_reported_as_refusing_connections(name: str, other: str) -> None:
    """The reason is the same regardless of which node initiates the connection."""
    stage = Stage()
    stage.cluster.crash(other, power=False)
    stage.wait(6.0)
    members = {member.id: member.reason for member in stage.node(name).status().members}
    reason = members.pop(other)
    assert reason is not None and reason.startswith(f"connection to {other}:")
    assert reason.endswith(" refused")
    assert [*members.values()] == [None, None]
