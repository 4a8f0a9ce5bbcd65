"""Bootstrap and the rejoining of blank nodes, in virtual time."""

from collections.abc import Iterable

import pytest
from structlog.testing import capture_logs

from jepsen_like.faults.partitions import bidirectional_links
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.links import CutMode
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.ops import Set, Status
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.messages import RemoveRequest
from tests.support.cluster.stage import Stage

MODES = pytest.mark.parametrize("durable", [False, True], ids=["memory", "disks"])


def blank_nodes(
    seed: int = 0, *, durable: bool = False, up: int = 3, **settings: object
) -> Cluster:
    """Start ``up`` of the three members without bootstrapping them."""
    cluster = Cluster(Scheduler(seed), 3, 2, durable_mode=durable, settings=(*settings.items(),))
    for name in cluster.names[:up]:
        cluster.start(name)
    run(cluster, 0.3)
    return cluster


def run(cluster: Cluster, seconds: float) -> None:
    cluster.scheduler.run(cluster.scheduler.now + seconds)
    assert cluster.scheduler.violations == []


def ids(cluster: Cluster) -> set[str]:
    return {node.peers.membership.cluster_id for node in cluster.nodes.values()}


def until_ready(cluster: Cluster) -> None:
    def ready() -> bool:
        return [x.not_ready_reason() for x in cluster.nodes.values()] == [None] * len(cluster.names)

    done = cluster.scheduler.run_until(ready, cluster.scheduler.now + 10.0)
    assert done, [x.not_ready_reason() for x in cluster.nodes.values()]
    assert len(ids(cluster)) == 1 and cluster.scheduler.violations == []


def restart_blank(cluster: Cluster, names: Iterable[str]) -> None:
    for name in names:
        cluster.wipe(name)
        cluster.start(name)


def grown_cluster(size: int, new: tuple[str, ...], *, durable: bool) -> Stage:
    stage = Stage(durable=durable, size=size, groups=1, replication=size + len(new))
    for name in new:
        stage.cluster.join(name)
    voters = len(stage.cluster.names)
    stage.until(lambda: stage.ready() and len(stage.cluster.committed(0).voters) == voters, 30.0)
    return stage


@MODES
def test_blank_members_wait_for_a_bootstrap_request(durable: bool) -> None:
    cluster = blank_nodes(durable=durable)
    run(cluster, 5.0)
    assert ids(cluster) == {""}
    for node in cluster.nodes.values():
        assert "run `raftcache bootstrap` once" in (node.not_ready_reason() or "")
        assert all(each.raft.recovery.active for each in node.replicas.values())
        with pytest.raises(ValueError, match="raftcache bootstrap"):
            node.forced_recovery.force()


def test_bootstrap_waits_for_all_members_and_expires() -> None:
    cluster = blank_nodes(up=2)
    node = cluster.nodes["n1"]
    request = node.bootstrapper.request(node.now() + 0.5)
    run(cluster, 1.0)
    assert (request.result().pending_reason or "").startswith("waiting for n3 (")
    cluster.start("n3")
    run(cluster, 2.0)
    assert ids(cluster) == {""}


@MODES
def test_bootstrap_concurrent_and_repeated_requests_create_one_cluster(durable: bool) -> None:
    cluster = blank_nodes(durable=durable)
    first = [node.bootstrapper.request(node.now() + 5.0) for node in cluster.nodes.values()]
    until_ready(cluster)
    run(cluster, 0.3)
    repeated = [node.bootstrapper.request(node.now() + 5.0) for node in cluster.nodes.values()]
    run(cluster, 0.1)
    results = [each.result() for each in (*first, *repeated)]
    assert {each.cluster_id for each in results} == ids(cluster)
    assert [(x.created, x.pending_reason) for x in results] == [(True, None)] * 3 + [
        (False, None)
    ] * 3


def crash_during_bootstrap(seed: int, durable: bool) -> None:
    cluster = blank_nodes(seed, durable=durable)
    rng = cluster.scheduler.make_rng("test")
    for name in rng.sample(cluster.names, rng.randint(1, 3)):
        cluster.nodes[name].bootstrapper.request(cluster.nodes[name].now() + 1.0)
    assert cluster.scheduler.run_until(lambda: ids(cluster) != {""}, 5.0)
    run(cluster, rng.choice((0.0, 0.001, 0.01, 0.1, 0.3)) * rng.random())
    for name in rng.sample(cluster.names, rng.randint(1, 3) if durable else 1):
        cluster.crash(name, power=rng.random() < 0.5)
        cluster.start(name)
    cluster.bootstrap()
    run(cluster, 0.1)
    until_ready(cluster)


@pytest.mark.slow
@MODES
@pytest.mark.parametrize("seed", range(6))
def test_bootstrap_completes_after_a_crash(seed: int, durable: bool) -> None:
    crash_during_bootstrap(seed, durable)


@MODES
@pytest.mark.nightly
def test_bootstrap_completes_after_a_crash_with_many_seeds(durable: bool) -> None:
    for seed in range(6, 60):
        crash_during_bootstrap(seed, durable)


@pytest.mark.slow
@MODES
@pytest.mark.parametrize("new", [("n2", "n3"), ("n3", "n4", "n5")], ids=["one", "two"])
def test_blank_initial_members_isolated_from_grown_cluster_rejoin(
    new: tuple[str, ...], durable: bool
) -> None:
    stage = grown_cluster(len(new) - 1, new, durable=durable)
    cluster = stage.cluster
    before = ids(stage.cluster)
    assert stage.write(Set(b"key", b"old")).status is Status.CREATED
    cluster.network.block_all(bidirectional_links(cluster.initial_members, new), CutMode.REFUSE)
    restart_blank(cluster, cluster.initial_members)
    stage.wait(4.0)
    for name in cluster.initial_members:
        reason = stage.node(name).not_ready_reason() or ""
        assert "raftcache bootstrap" in reason and "second cluster" in reason
        assert stage.write(Set(b"key", b"lost"), name, 0.2).status is Status.UNAVAILABLE
        assert stage.stale(b"key", name).status is Status.UNAVAILABLE
    assert stage.write(Set(b"key", b"new"), new[0]).status is Status.OK
    cluster.network.heal()
    until_ready(cluster)
    assert ids(cluster) == before
    assert {stage.read(b"key", name).value for name in cluster.names} == {b"new"}


@pytest.mark.parametrize("down", [(), ("n5",), ("n4", "n5")])
def test_restarted_members_rejoin_while_their_group_has_a_majority(down: tuple[str, ...]) -> None:
    stage = Stage(durable=False, size=5, groups=1, replication=3)
    stage.write(Set(b"key", b"value"))
    for name in down:
        stage.cluster.crash(name, power=False)
    restarted = [name for name in ("n3", "n4", "n5") if name not in down]
    restart_blank(stage.cluster, restarted)
    stage.wait(0.1)
    stage.until(lambda: not any(stage.node(name).not_ready_reason() for name in restarted), 10.0)
    assert {stage.read(b"key", name).value for name in restarted} == {b"value"}


def test_lost_group_restarts_on_request_if_most_members_are_blank() -> None:
    """The remaining members may have missed that the group has moved to new nodes."""
    stage = Stage(durable=False, size=5, groups=1, replication=3)
    cluster = stage.cluster
    before = ids(stage.cluster)
    term = stage.node().replicas[0].raft.log.term
    restart_blank(cluster, ("n1", "n2", "n3"))
    stage.wait(4.0)
    assert ids(cluster) == before
    assert all(
        "raftcache bootstrap" in (x.not_ready_reason() or "") for x in cluster.nodes.values()
    )
    cluster.bootstrap()
    until_ready(cluster)
    assert ids(cluster) == before
    assert stage.node().replicas[0].raft.log.term_at(2) > term + 1000  # type: ignore[operator]


def test_fixed_membership_bootstraps_only_when_all_members_are_blank() -> None:
    cluster = blank_nodes(up=2, fixed_membership=True)
    run(cluster, 3.0)
    assert ids(cluster) == {""}
    cluster.start("n3")
    until_ready(cluster)
    first = ids(cluster)
    cluster.network.block_all(bidirectional_links(("n1", "n2"), ("n3",)), CutMode.REFUSE)
    restart_blank(cluster, ("n1", "n2"))
    run(cluster, 3.0)
    assert ids(cluster) == {"", *first}
    restart_blank(cluster, ("n3",))
    cluster.network.heal()
    until_ready(cluster)
    assert ids(cluster) != first


def test_fixed_membership_rejects_joins_and_removals() -> None:
    stage = Stage(durable=False, fixed_membership=True)
    stage.cluster.join("n4", {"fixed_membership": False})
    node = stage.node()
    reply = stage.result(node.removals.submit(RemoveRequest(("n3",), True, True), node.now() + 5.0))
    assert reply is not None and "fixed_membership" in (reply.rejection or "")
    stage.wait(2.0)
    assert [*node.topology.listed] == ["n1", "n2", "n3"]
    assert "fixed_membership" in (stage.node("n4").not_ready_reason() or "")


@pytest.mark.parametrize("callers", [("n2",), ("n2", "n3")])
def test_second_cluster_is_reported_and_not_ready_if_outvoted(callers: tuple[str, ...]) -> None:
    stage = grown_cluster(1, ("n2", "n3"), durable=False)
    cluster = stage.cluster
    cluster.network.block_all(bidirectional_links(("n1",), ("n2", "n3")), CutMode.REFUSE)
    restart_blank(cluster, ("n1",))
    cluster.bootstrap()
    stage.until(lambda: not cluster.bootstrapping and stage.node().not_ready_reason() is None)
    if "n3" not in callers:
        cluster.crash("n3", power=False)
    cluster.network.heal()
    stage.wait(2.0)
    status = stage.node().status()
    assert f"on {', '.join(callers)})" in (status.conflict or "")
    assert status.ready is (len(callers) == 1)
    assert stage.node("n2").status().conflict is None
    assert "created a second cluster" in (stage.node("n2").peers.disconnect_reason("n1") or "")


@pytest.mark.slow
@pytest.mark.parametrize("fixed", [False, True], ids=["dynamic", "fixed"])
@pytest.mark.parametrize("size", [3, 4])
def test_lost_majority_names_force_recovery_on_every_node(size: int, fixed: bool) -> None:
    stage = Stage(durable=False, size=size, groups=1, replication=3, fixed_membership=fixed)
    cluster = stage.cluster
    stage.write(Set(b"key", b"value"))
    survivor, *blank = stage.node().topology.placement[0]
    restart_blank(cluster, blank)
    stage.wait(4.0)
    remedy = f"`raftcache force-recovery` against {survivor}"
    for node in cluster.nodes.values():
        reason = node.not_ready_reason() or ""
        assert remedy in reason and "bootstrap" not in reason
    for node in cluster.nodes.values():
        assert remedy in (stage.result(node.bootstrapper.request(node.now() + 1.0)).rejection or "")
    stage.node(survivor).forced_recovery.force()
    until_ready(cluster)
    assert stage.read(b"key").value == b"value"


def test_bootstrap_request_at_a_joining_node_is_rejected() -> None:
    cluster = blank_nodes()
    cluster.join("n4")
    run(cluster, 0.3)
    node = cluster.nodes["n4"]
    request = node.bootstrapper.request(node.now() + 0.5)
    run(cluster, 1.0)
    assert "send the request to n1" in (request.result().rejection or "")


def test_bootstrap_is_not_rejected_while_new_replicas_leave_recovery(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first replica to leave recovery briefly looks like the only survivor of its group."""
    cluster = blank_nodes()
    node = cluster.nodes["n1"]
    monkeypatch.setattr(
        type(node.reports), "needs_forced_recovery", lambda *_, **__: "lost its majority"
    )
    first = node.bootstrapper.request(node.now() + 5.0)
    run(cluster, 2.0)
    assert (first.result().pending_reason, first.result().rejection) == (None, None)
    later = node.bootstrapper.request(node.now() + 5.0)
    run(cluster, 0.2)
    assert "lost its majority" in (later.result().rejection or "")


@pytest.mark.parametrize("name", ["n1", "n2", "n3"])
def test_bootstrap_is_not_rejected_after_fixed_members_have_begun_it(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The request reaches a node that is no longer blank while group 1 has no leader yet."""
    original = Reports.leader_report
    monkeypatch.setattr(
        Reports, "leader_report", lambda self, group: None if group else original(self, group)
    )
    monkeypatch.setattr(Reports, "needs_forced_recovery", lambda *_, **__: "lost its majority")
    cluster = blank_nodes(fixed_membership=True)
    run(cluster, 1.0)
    request = cluster.nodes[name].bootstrapper.request(cluster.nodes[name].now() + 5.0)
    run(cluster, 1.0)
    assert (request.result().pending_reason, request.result().rejection) == (None, None)


def test_forced_recovery_is_advised_only_if_the_need_persists(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The replicas of a split's child briefly look like a group that has lost its majority."""
    stage = Stage()
    reason = None
    monkeypatch.setattr(Reports, "needs_forced_recovery", lambda *_, **__: reason)
    with capture_logs() as logs:
        for reason in [None, "brief"] * 5:  # noqa: B007
            stage.wait(1.1)
        reason = "lasting"
        stage.wait(4.0)
    assert {x["reason"] for x in logs if x["event"] == "waiting for forced recovery"} == {"lasting"}


def test_node_with_stale_data_does_not_confirm_the_membership_list() -> None:
    """With the outdated lists of n2 and n3, the blank n1 would restart a group that has moved."""
    stage = Stage(size=3, groups=1, replication=1)
    cluster = stage.cluster
    old = ("n1", "n2", "n3")
    stage.write(Set(b"key", b"value"))
    stage.wait(0.5)
    copy = cluster.disks["n2"].contents()
    cluster.crash("n2", power=False)
    cluster.start("n2")
    stage.until(stage.ready)
    stage.wait(0.5)
    cluster.crash("n3", power=False)
    cluster.join("n4")
    stage.until(lambda: "n4" in cluster.nodes and not stage.node("n4").not_ready_reason(), 10.0)
    stage.result(
        stage.node().removals.submit(RemoveRequest(("n1", "n2")), stage.node().now() + 5.0)
    )
    stage.until(lambda: [*cluster.committed(0).voters] == ["n4"], 30.0)
    cluster.network.block_all(bidirectional_links(old, ("n4",)), CutMode.REFUSE)
    cluster.restore("n2", copy)
    cluster.wipe("n1")
    for name in old:
        cluster.start(name)
    stage.wait(4.0)
    assert stage.write(Set(b"key", b"lost"), "n1", 0.2).status is Status.UNAVAILABLE
    assert stage.read(b"key", "n4").value == b"value"


def test_blank_members_rejoin_before_a_connection_attempt_times_out() -> None:
    stage = Stage(durable=True, size=5, groups=1, replication=3)
    cluster = stage.cluster
    before = ids(stage.cluster)
    cluster.crash("n2", power=True)
    restart_blank(cluster, ("n4", "n5"))
    stage.until(lambda: len(cluster.nodes) == 4 and ids(cluster) == before, 2.5)
