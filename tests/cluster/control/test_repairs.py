"""Repairs and removals in a cache that writes keep full, on simulated nodes in virtual time."""

from collections.abc import Callable, Sequence
from itertools import count, permutations
from typing import Any

import pytest
from structlog.testing import capture_logs

from raftcache.cache.keyspace import store
from raftcache.cache.ops import Delete, Get, Set, Status
from raftcache.cluster.control import controller, rebalance
from raftcache.cluster.control.planner import ClusterState, NodeState
from raftcache.cluster.messages import RemoveRequest
from raftcache.config.memory import capacity_bytes
from tests.support.cluster.stage import Stage

CAPACITY = 2**20
SIZES = (300, 2_000, 5_000, 12_000)


class FullCache(Stage):
    """A cluster that checks memory and protected keys while a client writes through n1."""

    def __init__(self, size: int = 4, **options: Any) -> None:
        defaults = {"groups": 4, "replication": 3, "durable": False, "native": True}
        memory = {"max_memory": 2 * CAPACITY, "max_batch_bytes": CAPACITY, "policy": "cache-lru"}
        settings: dict[str, Any] = {**defaults, **memory, "dead_node_timeout": 2.0, **options}
        super().__init__(size=size, **settings)
        self.protected: dict[bytes, bytes] = {}
        self._numbers = count()

    def protect(self, keys: int, size: int = 5_000) -> None:
        ops = [Set(b"lock:%d" % next(self._numbers), bytes(size)) for _ in range(keys)]
        assert {each.status for each in self.batch(ops)} == {Status.CREATED}
        self.protected |= {op.key: op.value for op in ops}

    def cache(self, sizes: tuple[int, ...] = SIZES) -> None:
        ops = [Set(b"page:%d" % next(self._numbers), bytes(x), ttl_ms=10**7) for x in sizes]
        assert {each.status for each in self.batch(ops)} == {Status.CREATED}

    def fill(self) -> FullCache:
        self.protect(40)
        for _ in range(3 * len(self.cluster.nodes)):
            self.cache(SIZES * 10)
            self.wait(0.25)  # budgets follow the idle times of the keys
        self.wait(1.1)
        return self

    def delay_links(self, seconds: float) -> None:
        for source, target in permutations(self.cluster.nodes, 2):
            self.cluster.network.delay(source, target, seconds)

    def stored_bytes(self) -> int:
        return sum(group.bytes for group in self.node().status().placement)

    def is_replicated(self, *without: str, replicas: int = 3) -> bool:
        placement = self.node().topology.placement
        return all(len(x) == replicas and {*x}.isdisjoint(without) for x in placement)

    def remove(self, name: str) -> int:
        node = self.node()
        reply = self.result(node.removals.submit(RemoveRequest((name,)), node.now() + 5))
        assert reply is not None and reply.rejection is None
        return reply.bytes_to_evict

    def _check_memory(self) -> bool:
        for node in self.cluster.nodes.values():
            caches = [replica.machine.cache for replica in node.hosted.values()]
            # A lock that lost its protection would be evicted last, usually after the repair.
            assert all(b"lock:0" in cache.protected for cache in caches if len(cache)), node.name
            used = sum(cache.table.used for cache in caches)
            assert used <= capacity_bytes(node.settings.max_memory), node.name
        return False

    def write_until(self, done: Callable[[], bool], limit_s: float = 9.0) -> None:
        deadline = self.scheduler.now + limit_s
        while not done():
            assert self.scheduler.now < deadline, self.node().controller.plan
            self.cache()
            self.protect(1, 300)
            self.scheduler.run_until(self._check_memory, self.scheduler.now + 0.1)
        self.check_protected()

    def check_protected(self) -> None:
        found = self.batch([Get(key) for key in self.protected])
        assert [each.status for each in found] == [Status.OK] * len(found)


def test_dead_node_is_replaced_and_the_eviction_is_logged() -> None:
    stage = FullCache().fill()
    before = stage.stored_bytes()
    with capture_logs() as logs:
        stage.cluster.lose_permanently("n4", power=False)
        stage.write_until(lambda: stage.is_replicated("n4"))
    estimate = next(x["bytes_to_evict"] for x in logs if x["event"] == "moving replica")
    assert estimate == pytest.approx(before - CAPACITY, rel=0.15)


@pytest.mark.slow
@pytest.mark.parametrize(
    "policy", ["cache-s3fifo", "allkeys-lru", "volatile-lru", "volatile-s3fifo"]
)
def test_dead_node_is_replaced_under_other_policies(policy: str) -> None:
    stage = FullCache(policy=policy, durable=True).fill()
    stage.cluster.lose_permanently("n4", power=True)
    stage.write_until(lambda: stage.is_replicated("n4"))


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
def test_repair_waits_until_the_protected_keys_fit(policy: str) -> None:
    stage = FullCache(policy=policy)
    keys = [stage.key_of(group, number) for number in range(10) for group in range(4)]
    assert {stage.set(key, bytes(30_000)).status for key in keys} == {Status.CREATED}
    stage.cluster.lose_permanently("n4", power=False)
    stage.wait(4)
    reason = str(stage.node().status().rebalance_blocked_reason)
    assert reason.endswith("add memory or a node, or delete protected keys")
    assert {x.status for x in stage.batch([*map(Delete, keys[:6])])} == {Status.OK}
    stage.until(lambda: stage.is_replicated("n4"))
    assert {stage.read(key).status for key in keys[6:]} == {Status.OK}


class ZoneOutage(FullCache):
    """Two full groups in three zones, of which ``c`` has been down for ``dead_node_timeout``."""

    def __init__(self, zones: Sequence[str] = "aabbcc", **options: Any) -> None:
        by_node = {f"n{number}": zone for number, zone in enumerate(zones, 1)}
        super().__init__(len(zones), groups=2, zones=by_node, **options)
        self.fill()
        self.before = self.summary()
        self.dead = [name for name, zone in by_node.items() if "c" in zone]
        for name in self.dead:
            self.cluster.lose_permanently(name, power=False)
            self.wait(0.5)
        self.wait(3)

    def summary(self) -> tuple[int, list[set[str]], set[str]]:
        topology = self.node().topology
        return self.stored_bytes(), [*map(set, topology.placement)], {*topology.listed}

    def is_waiting(self) -> bool:
        return "in one zone" in str(self.node().status().rebalance_blocked_reason)

    def shared_zones(self) -> int:
        return sum(x.shares_zone for x in self.node().status().placement)


@pytest.mark.slow
@pytest.mark.parametrize(
    "zones",
    [
        "aabbcc",
        "aabbccc",
        [f"z/{x}" for x in "aabbcc"],
        [f"{x}/{n}" for n, x in enumerate("aabbccc")],
    ],
)
def test_zone_outage_and_staggered_return_change_nothing(zones: Sequence[str]) -> None:
    with capture_logs() as logs:
        stage = ZoneOutage(zones)
    assert 1 <= [x["event"] for x in logs].count("rebalancing is blocked") <= 2
    assert stage.is_waiting() and stage.summary() == stage.before
    for name in stage.dead:
        stage.cluster.revive(name, empty=True)
        stage.wait(1.5 / (len(stage.dead) - 1))
    stage.until(lambda: not stage.node().status().under_replicated)
    assert not stage.is_waiting() and stage.summary() == stage.before


@pytest.mark.slow
def test_dead_zone_is_awaited_after_a_full_restart() -> None:
    stage = ZoneOutage(durable=True, restart_wait=0.5)
    running = [*stage.cluster.nodes]
    for name in running:
        stage.cluster.crash(name, power=False)
    for name in running:
        stage.cluster.start(name)
    stage.wait(5)
    assert stage.is_waiting() and stage.summary() == stage.before


@pytest.mark.slow
def test_node_that_stays_dead_is_replaced_within_its_returned_zone() -> None:
    stage = ZoneOutage()
    stage.cluster.revive("n5", empty=True)
    stage.write_until(lambda: "n6" not in stage.cluster.member_list())
    assert stage.is_replicated("n6") and not stage.shared_zones()


@pytest.mark.slow
def test_crash_looping_node_does_not_postpone_the_repair_of_its_sibling() -> None:
    stage = FullCache(6, groups=2, zones={f"n{n}": x for n, x in enumerate("aabbcc", 1)})
    stage.cluster.lose_permanently("n6", power=False)
    for _ in range(6):
        stage.cluster.crash("n5", power=False)
        stage.wait(0.2)
        stage.cluster.start("n5")
        stage.wait(1.5)
    assert stage.is_replicated("n6")


@pytest.mark.parametrize("zones", ["a/1 a/2 b/3 b/4 c/5 c/6", "z/a z/a z/b z/b z/c z/c"])
def test_bootstrap_separates_replicas_by_zone_or_else_by_host(zones: str) -> None:
    stage = FullCache(6, groups=2, zones={f"n{n}": x for n, x in enumerate(zones.split(), 1)})
    assert stage.node().topology.member_list.initial_zones == (0, 0, 2, 2, 4, 4)


@pytest.mark.slow
@pytest.mark.parametrize("departure", ["removal", "shutdown"])
def test_replica_moves_within_its_zone_while_another_zone_is_dead(
    departure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controller, "ABSENT_S", 1.0)
    stage = ZoneOutage()
    stage.delay_links(0.02)  # the controller sees the intermediate voters
    if departure == "removal":
        stage.remove("n3")
    else:
        stage.cluster.stop("n3", 10.0, stage.cluster.lost_nodes.add)
    stage.write_until(lambda: stage.is_replicated("n3") and stage.is_waiting())
    assert not stage.shared_zones()


@pytest.mark.slow
def test_removal_overrides_the_wait_for_one_node_until_a_third_zone_exists() -> None:
    stage = ZoneOutage()
    stage.remove("n5")
    stage.write_until(lambda: "n5" not in stage.cluster.member_list())
    assert stage.is_waiting() and stage.shared_zones() == 1
    stage.cluster.zones["n6"] = "d"
    stage.cluster.revive("n6", empty=True)
    stage.write_until(lambda: not stage.shared_zones())


@pytest.mark.slow
def test_new_node_ends_the_wait_only_in_an_unused_zone() -> None:
    stage = ZoneOutage()
    stage.cluster.zones |= {"n7": "a", "n8": "c"}
    stage.cluster.join("n7")
    stage.wait(2)
    assert stage.is_waiting() and stage.node("n7").not_ready_reason() is None
    stage.cluster.join("n8")
    stage.write_until(lambda: stage.is_replicated(*stage.dead))
    assert not stage.shared_zones()


@pytest.mark.slow
def test_smaller_node_replaces_a_dead_one() -> None:
    stage = FullCache(3, dead_node_timeout=600.0).fill()
    stage.cluster.lose_permanently("n3", power=False)
    stage.cluster.setting_overrides["n4"]["max_memory"] = CAPACITY
    stage.cluster.join("n4")
    stage.write_until(lambda: stage.is_replicated("n3"))


@pytest.mark.slow
def test_draining_nodes_leave_each_group_a_majority() -> None:
    stage = FullCache(dead_node_timeout=600.0).fill()
    for name in ("n3", "n4"):
        stage.cluster.stop(name, 10.0, stage.cluster.lost_nodes.add)
    stage.write_until(lambda: len(stage.cluster.lost_nodes) == 2)
    assert stage.is_replicated()


@pytest.mark.slow
def test_raised_replication_factor_takes_effect() -> None:
    stage = FullCache(5, durable=True, dead_node_timeout=600.0).fill()
    for name in ("n2", "n3", "n4"):
        stage.cluster.crash(name, power=False)
        stage.cluster.setting_overrides[name]["replication"] = 5
        stage.cluster.start(name)
        stage.until(stage.ready)
    stage.write_until(lambda: stage.is_replicated(replicas=5))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "groups"), [(4, 4), (5, 8), (6, 2)])
def test_removal_evicts_about_as_much_as_it_reports(size: int, groups: int) -> None:
    stage = FullCache(size, groups=groups, dead_node_timeout=600.0).fill()
    before = stage.stored_bytes()
    estimate = stage.remove("n2")
    stage.until(lambda: "n2" not in stage.cluster.member_list(), 9)
    stage.wait(1.1)
    assert estimate == pytest.approx(before - stage.stored_bytes(), abs=groups * max(SIZES))
    stage.check_protected()


@pytest.mark.slow
def test_protected_keys_can_grow_during_a_move() -> None:
    stage = FullCache().fill()
    stage.remove("n4")
    for _ in range(13):
        stage.protect(10)
        stage.cache()
    assert not stage.is_replicated("n4")
    stage.write_until(lambda: stage.is_replicated("n4"))


@pytest.mark.slow
def test_long_eviction_is_not_a_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = FullCache(6, groups=2, native=False, dead_node_timeout=600.0).fill()
    monkeypatch.setattr(store, "PURGES_PER_BATCH", 1)
    monkeypatch.setattr(rebalance, "STALL_TIMEOUT_S", 1.5)
    stage.delay_links(0.02)
    with capture_logs() as logs:
        stage.remove("n6")
        assert stage.until(lambda: stage.is_replicated("n6"), 20) > 2
    assert "replica move deferred" not in [each["event"] for each in logs]


@pytest.mark.slow
def test_new_node_causes_no_eviction() -> None:
    stage = FullCache(3).fill()
    before = stage.stored_bytes()
    stage.cluster.join("n4")
    stage.until(lambda: sum("n4" in x for x in stage.node().topology.placement) == 3)
    stage.wait(1.1)
    assert stage.stored_bytes() == before


@pytest.mark.slow
def test_removal_finishes_if_the_controller_cannot_reach_the_only_target() -> None:
    stage = FullCache().fill()
    stage.lead(0, "n2")
    stage.cluster.network.partition([["n2"], ["n4"]])
    stage.until(lambda: {"n2", "n4"}.isdisjoint(map(stage.cluster.leader, range(4))), 15)
    stage.remove("n3")
    stage.until(lambda: stage.is_replicated("n3"), 20)
    stage.check_protected()


def test_changing_sizes_do_not_redirect_a_move() -> None:
    node = Stage(size=1, groups=3).node()
    rebalancer = rebalance.Rebalancer(node.topology, node.reports, node.budgets, 0.0)
    nodes = {"n1": NodeState(100, leaving=True), "n2": NodeState(100), "n3": NodeState(100)}
    for now, sizes in enumerate(([50, 50, 51], [50, 51, 50])):
        cluster = ClusterState([("n1",), ("n2",), ("n3",)], nodes, 1, sizes)
        assert rebalancer.pending_moves(cluster, now)[0].target == "n2"


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["snapshot", "snapshot beyond the estimate", "log"])
def test_slow_move_is_not_stalled(phase: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rebalance, "STALL_TIMEOUT_S", 2.0)
    stage = FullCache(3, groups=1, durable=True, dead_node_timeout=600.0).fill()
    stage.cluster.join("n4")
    stage.wait(1.0)
    stage.remove("n3")
    stage.until(lambda: 0 in stage.node("n4").hosted)
    stage.node("n4").peers.groups[0] = lambda *_: None
    raft = stage.node(stage.leader(0)).replicas[0].raft
    stage.until(lambda: raft.reconfiguration.learner == "n4")
    sent: dict[str, int] = {}
    monkeypatch.setattr(raft.snapshots, "sent_bytes", sent.get)
    for step in range(1, 5):
        if phase == "log":
            raft.engine.match_index["n4"] = raft.log.last_index - 10 + step
        else:
            sent["n4"] = step if phase == "snapshot" else 2 * CAPACITY + step
        stage.wait(1.0)
        assert stage.node().controller.plan.rebalance_blocked_reason is None
    stage.until(lambda: stage.node().controller.plan.rebalance_blocked_reason is not None)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["link", "full disk", "nearly full disk", "no replies"])
def test_repair_avoids_a_target_that_cannot_receive_the_replica(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebalance, "STALL_TIMEOUT_S", 2.0)
    monkeypatch.setattr(rebalance, "COPY_TIMEOUT_S", 4.0)
    stage = FullCache(3, groups=1, durable=True, dead_node_timeout=600.0).fill()
    for name in ("n4", "n5"):
        stage.cluster.join(name)
        stage.wait(1.0)
    if fault == "link":
        stage.cluster.network.partition([[stage.leader(0)], ["n4"]])
    elif fault != "no replies":
        stage.cluster.disks["n4"].free_bytes = 0 if fault == "full disk" else CAPACITY // 4
    stage.remove("n3")
    if fault == "no replies":
        stage.until(lambda: 0 in stage.node("n4").hosted)
        stage.node("n4").peers.groups[0] = lambda *_: None
    stage.write_until(lambda: stage.is_replicated("n3"), 20)
