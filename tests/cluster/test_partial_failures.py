"""A broken link, a slow link or a lost group affects only the requests that depend on it."""

from itertools import permutations
from typing import Any

import pytest

from jepsen_like.faults.partitions import CutMode, bidirectional_links
from raftcache.cache.ops import Atomic, Condition, Get, Match, Prepare, Set, Status
from raftcache.cluster.control.health import BROKEN_LINK
from raftcache.cluster.control.leader_balancer import FLAPPING_INTERVALS, MAX_FAILED_TRANSFERS
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.stage import Stage
from tests.support.logs import discard_logs, logs  # noqa: F401
from tests.support.resp.simulated_client import Client

pytestmark = pytest.mark.slow


def cut(stage: Stage, one: str, other: str, mode: CutMode = CutMode.STALL) -> None:
    stage.cluster.network.block_all(bidirectional_links([one], [other]), mode)


def delay(stage: Stage, seconds: float, node: str | None = None) -> None:
    """Delay both directions of the links of ``node``, or of all links."""
    network = stage.cluster.network
    local = network.transit_time
    links = {x for x in permutations(stage.cluster.names, 2) if node is None or node in x}
    network.transit_time = lambda *link: local(*link) + seconds * (link in links)  # type: ignore


def unready(stage: Stage) -> dict[str, str]:
    nodes = stage.cluster.nodes.items()
    return {name: reason for name, node in nodes if (reason := node.not_ready_reason())}


def terms(stage: Stage) -> list[int]:
    groups = range(stage.slots.groups)
    return [stage.node(stage.leader(x)).replicas[x].raft.log.term for x in groups]


def serves_all_groups(stage: Stage, node: str) -> bool:
    keys = [stage.key_of(group) for group in range(stage.slots.groups)]
    stage.batch([Set(key, node.encode()) for key in keys], node, atomic=True)
    return {each.value for each in stage.batch([*map(Get, keys)], node)} == {node.encode()}


@pytest.mark.parametrize(("size", "groups"), [(3, 2), (6, 2), (5, 4)])
@pytest.mark.parametrize("fault", ["stall", "refuse", "one way"])
def test_all_nodes_serve_despite_broken_link(size: int, groups: int, fault: str) -> None:
    stage = Stage(size=size, groups=groups, replication=3)
    ends = stage.leader(0), stage.leader(1)
    if fault == "one way":
        stage.cluster.network.block(*ends)
    else:
        cut(stage, *ends, CutMode(fault))
    stage.wait(10)
    assert not unready(stage)
    assert all(serves_all_groups(stage, node) for node in stage.cluster.names)
    observer = stage.node(stage.leader(0))
    degraded = {x.id: x.degraded for x in observer.status().members if x.degraded}
    assert degraded == dict.fromkeys(ends, BROKEN_LINK)
    assert "is broken" in str(observer.problems.stop_verdict().reason)


@pytest.mark.parametrize("is_leader_deaf", [False, True])
def test_both_ends_detect_a_one_way_link_together(is_leader_deaf: bool) -> None:
    stage = Stage(groups=1)
    ends = stage.leader(0), stage.followers(0)[0]
    stage.cluster.network.block(*(reversed(ends) if is_leader_deaf else ends))
    healths = [stage.node(name).health for name in ends]
    stage.until(lambda: any(each.broken_links for each in healths), 10)
    stage.until(lambda: all(each.broken_links for each in healths), 2.1)


def test_flapping_link_moves_leaders_once() -> None:
    stage = Stage()
    stage.until(lambda: (stage.leader(0), stage.leader(1)) == ("n1", "n2"))
    ends = (stage.leader(0), stage.leader(1))
    before = terms(stage)
    for _ in range(3):
        cut(stage, *ends, CutMode.REFUSE)
        stage.wait(5)
        stage.cluster.network.heal()
        stage.wait(5)
    assert terms(stage) == [term + 1 for term in before]
    stage.wait(FLAPPING_INTERVALS)
    assert (stage.leader(0), stage.leader(1)) == ends


@pytest.mark.parametrize(("mode", "down_s"), [(CutMode.REFUSE, 1), (CutMode.STALL, 3)])
def test_leaders_leave_link_with_short_outages(mode: CutMode, down_s: float) -> None:
    stage = Stage()
    stage.until(lambda: (stage.leader(0), stage.leader(1)) == ("n1", "n2"))
    before = terms(stage)
    for _ in range(5):
        cut(stage, "n1", "n2", mode)
        stage.wait(down_s)
        stage.cluster.network.heal()
        stage.wait(1)
    assert stage.leader(0) == stage.leader(1) == "n3"
    assert terms(stage) == [term + 1 for term in before]


def test_crash_loop_is_not_a_broken_link(logs: list[dict[str, Any]]) -> None:  # noqa: F811
    stage = Stage()
    for _ in range(4):
        stage.wait(2)
        stage.cluster.crash("n3", power=False)
        stage.wait(1)
        stage.cluster.start("n3")
    assert not [each for each in logs if each["event"].startswith("cannot reach peers")]


def test_node_joins_despite_broken_link_to_controller() -> None:
    stage = Stage(replication=3)
    cut(stage, stage.leader(0), "n4")
    stage.cluster.join("n4")
    stage.wait(12)
    assert not unready(stage) and serves_all_groups(stage, "n4")


def test_in_memory_node_that_bridges_broken_link_delays_its_stop() -> None:
    stage = Stage(durable=False)
    exited = list[str]()
    cut(stage, "n1", "n2", CutMode.REFUSE)
    stage.wait(5)
    stage.cluster.stop("n3", 30, exited.append)
    stage.wait(3)
    assert not exited and serves_all_groups(stage, "n1")
    stage.cluster.network.heal()
    stage.until(lambda: bool(exited))


def test_leaders_follow_when_another_link_breaks() -> None:
    stage = Stage()
    for one, other, connected in ("n1", "n2", "n3"), ("n2", "n3", "n1"):
        stage.cluster.network.heal()
        cut(stage, one, other)
        stage.wait(10)
        assert stage.leader(0) == stage.leader(1) == connected


def test_broken_link_overrides_operator_and_sharing() -> None:
    stage = Stage(leader_placement="follow")
    stage.result(stage.node().balancer.transfer(1, "n2", stage.node().now() + 5))
    cut(stage, "n1", "n2")
    stage.wait(10)
    before = terms(stage)
    stage.wait(FLAPPING_INTERVALS + 5)
    assert (stage.leader(0), stage.leader(1), terms(stage)) == ("n3", "n3", before)


def test_leader_with_broken_link_passes_over_unresponsive_disk() -> None:
    stage = Stage(size=4, groups=1, replication=3)
    before = terms(stage)
    stage.cluster.disks["n2"].sync_seconds = 25, 25
    stage.set(b"key", b"value")
    cut(stage, "n1", "n4", CutMode.REFUSE)
    stage.wait(4.5)
    assert (stage.leader(0), terms(stage)) == ("n3", [before[0] + 1])


def test_unready_node_bridges_broken_link() -> None:
    stage = Stage(size=5, groups=2, replication=3)
    kept, lost = (stage.cluster.committed(group).voters for group in range(2))
    (bridge,) = {*kept} & {*lost}
    for name in lost:
        stage.cluster.crash(name, power=False)
    stage.cluster.start(bridge)
    stage.wait(1)
    one, other = sorted({*kept} - {bridge})
    cut(stage, one, other, CutMode.REFUSE)
    stage.until(lambda: stage.cluster.leader(0) == bridge)
    assert bridge in unready(stage)


def test_stopping_leader_passes_over_broken_link() -> None:
    stage = Stage(size=4, groups=1, replication=3)
    cut(stage, "n2", "n4", CutMode.REFUSE)
    stage.wait(4.5)
    stage.cluster.stop("n1", 5, lambda name: None)
    stage.until(lambda: stage.cluster.leader(0) in ("n2", "n3"))
    assert stage.leader(0) == "n3"


def test_new_controller_keeps_node_that_its_predecessor_reached() -> None:
    stage = Stage(size=4, groups=1, replication=3, dead_node_timeout=5)
    stage.node().controller.splitter.advance = lambda members, moving: members  # type: ignore
    for name in "n2", "n3":
        cut(stage, name, "n4", CutMode.REFUSE)
    stage.wait(6)
    stage.cluster.crash("n1", power=False)
    assert stage.until(lambda: "n4" not in stage.cluster.member_list(), 8) > 4


@pytest.mark.parametrize("slow", ["link", "disk"])
def test_transfers_to_slow_node_back_off(slow: str, logs: list[dict[str, Any]]) -> None:  # noqa: F811
    stage = Stage(groups=1)
    stage.lead(0, "n2")
    if slow == "link":
        delay(stage, 0.35, "n1")
    else:
        stage.cluster.disks["n1"].sync_seconds = 0.4, 0.45
    for _ in range(50):
        stage.set(b"key", b"value", "n2")
        stage.wait(0.2)
    attempts = [each for each in logs if each["event"].startswith("transferring leadership")]
    assert 0 < len(attempts) <= 2 * MAX_FAILED_TRANSFERS  # an attempt can elect the third node


def test_dead_follower_moves_no_leader() -> None:
    stage = Stage()
    (follower,) = {*stage.followers(0)} & {*stage.followers(1)}
    before = terms(stage)
    stage.isolate(follower)
    stage.wait(10)
    assert terms(stage) == before
    assert [*unready(stage)] == [follower]


def test_reconnecting_node_is_ready_only_with_all_leaders() -> None:
    stage = Stage()
    (follower,) = {*stage.followers(0)} & {*stage.followers(1)}
    stage.isolate(follower)
    stage.wait(6)
    stage.cluster.network.unblock(*bidirectional_links([follower], [stage.leader(0)]))
    stage.until(lambda: not unready(stage), 15)
    assert serves_all_groups(stage, follower)


def test_node_that_cannot_reach_a_leader_is_not_ready() -> None:
    stage = Stage(replication=1)
    ends = stage.leader(0), stage.leader(1)
    cut(stage, *ends)
    stage.wait(10)
    assert {*unready(stage)} == {*ends}
    (connected,) = {*stage.cluster.names} - {*ends}
    assert serves_all_groups(stage, connected)


@pytest.mark.parametrize("silently", [False, True])
def test_lost_group_leaves_running_nodes_ready(silently: bool) -> None:
    stage = Stage(size=4, groups=4, replication=3)
    for name in "n3", "n4":
        stage.cluster.crash(name, power=silently)
    stage.wait(1)
    for _ in range(50):
        stage.wait(0.1)
        assert not unready(stage)
    statuses = {stage.read(stage.key_of(group)).status for group in range(4)}
    assert statuses == {Status.NOT_FOUND, Status.UNAVAILABLE}
    assert "no known leader" in str(stage.node().problems.stop_verdict().reason)
    assert "no known leader" in str(stage.node().status().lost_group_reason)

    stage.cluster.crash("n2", power=False)  # a rollout must not continue with n1
    stage.cluster.start("n2")
    stage.wait(stage.node().settings.restart_wait + 5)
    assert [*unready(stage)] == ["n2"]


def test_node_that_hosts_only_a_lost_group_is_a_redis_master() -> None:
    stage = Stage(size=6, replication=3)
    survivor, *dead = stage.cluster.committed(1).voters
    subscriber = Client(stage, survivor)
    subscriber.pipeline(("SUBSCRIBE", "+switch-master"))
    for name in dead:
        stage.cluster.crash(name, power=False)
    stage.wait(7)
    role, time = subscriber.another().pipeline(("ROLE",), ("TIME",))
    announced = [name for name in dead if f"mymaster {name} ".encode() in subscriber.unread]
    assert (b"master" in role, time[:2], announced) == (True, b"*2", dead)


@pytest.mark.parametrize(("round_trip_s", "election_timeout"), [(0.13, 0.3), (0.4, 2), (0.8, 4)])
def test_node_recovers_over_slow_link(round_trip_s: float, election_timeout: float) -> None:
    stage = Stage(durable=False, election_timeout=election_timeout)
    stage.set(b"key", b"value")
    delay(stage, round_trip_s / 2, "n3")
    stage.cluster.crash("n2", power=False)
    stage.cluster.start("n2")
    stage.until(stage.ready, 30)
    assert stage.stale(b"key", "n2").value == b"value"


def test_publish_counts_subscriber_behind_slow_link() -> None:
    stage = Stage(election_timeout=2)
    Client(stage, "n3").pipeline(("SUBSCRIBE", "news"))
    delay(stage, 0.2, "n3")
    assert Client(stage, "n1").pipeline(("PUBLISH", "news", "text")) == [b":1\r\n"]


def test_backup_begins_over_slow_links() -> None:
    stage = Stage(election_timeout=2)
    delay(stage, 0.2)
    node = stage.node("n3")
    backup = node.process.loop.create_task(node.backups.begin(node.now() + 5))
    assert len(stage.result(backup).groups) == 2


def test_transaction_outlasts_slow_failover() -> None:
    stage = Stage(election_timeout=6, real_retention=True)
    delay(stage, 0.6)
    node = stage.node(stage.leader(0))
    writes = [Set(stage.key_of(x), b"v") for x in range(2)]
    stage.wait(1)
    results = node.batch(RequestContext(node.now() + 60), writes, atomic=True)
    stage.wait(0.72)
    stage.isolate(stage.leader(1))
    assert {each.status for each in stage.result(results, 60)} == {Status.CREATED}


def test_transaction_on_many_groups_survives_conflict_over_slow_links() -> None:
    stage = Stage(groups=8, election_timeout=2, real_retention=True)
    delay(stage, 0.2)
    until_ms = stage.node(holder := stage.leader(1)).replicas[1].clock.now_ms() + 10_000
    lock = Prepare(bytes(16), ((1, until_ms),), until_ms, Atomic((Get(stage.key_of(1)),)))
    assert stage.submit(lock, 1, holder).status is Status.OK
    writes = [Set(stage.key_of(x), b"v", condition=Condition(Match.ABSENT)) for x in range(8)]
    node = stage.node(stage.leader(0))
    results = stage.result(node.batch(RequestContext(node.now() + 22), writes, atomic=True), 30)
    assert {each.status for each in results} == {Status.CREATED}


def test_elections_and_readiness_are_logged(logs: list[dict[str, Any]]) -> None:  # noqa: F811
    def logged(event: str) -> list[dict[str, Any]]:
        return [each for each in logs if each["event"] == event]

    stage = Stage(groups=1)
    stage.wait(1)
    logs.clear()
    stage.isolate(stage.leader(0))
    stage.wait(5)
    assert [each["leader"] for each in logged("leader elected")] == 2 * [stage.leader(0)]
    assert len(logged("group has no reachable leader")) == 1
    (change,) = logged("node is not ready")
    assert change["reason"].startswith("group 0 has no known leader")
    stage.cluster.network.heal()
    stage.wait(5)
    assert len(logged("node is ready")) == 1


@pytest.mark.parametrize("fault", ["full", "hung"])
def test_replicas_leave_failed_disk_until_it_works(fault: str) -> None:
    stage = Stage(size=4, groups=4, replication=3, dead_node_timeout=5)
    cluster = stage.cluster
    disk = stage.cluster.disks["n1"]

    def hosts_replica() -> bool:
        return any("n1" in cluster.committed(group).voters for group in range(4))

    if fault == "full":
        disk.free_bytes = -(2**30)  # deleting files does not help
    else:
        disk.sync_seconds = 25, 25
    for _ in range(20):
        stage.set(stage.key_of(0), bytes(30_000), "n2")
    stage.wait(3)
    assert hosts_replica()
    stage.wait(15)
    assert not hosts_replica()
    assert "n1" in cluster.member_list() and serves_all_groups(stage, "n1")
    disk.free_bytes = None
    disk.sync_seconds = disk.healthy_sync_seconds
    stage.wait(30)
    assert hosts_replica()


def test_only_the_half_with_group_zero_publishes() -> None:
    stage = Stage(size=4, replication=3)
    half = stage.cluster.committed(0).voters[1:]
    stage.cluster.network.partition([half, [x for x in stage.cluster.names if x not in half]])
    stage.wait(5)
    for name in stage.cluster.names:
        (reply,) = Client(stage, name).pipeline(("PUBLISH", "news", "text"))
        assert (reply == b":0\r\n") == (name in half)
