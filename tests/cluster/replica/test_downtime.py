"""A TTL counts real time across restarts, and wrong clocks do not shorten it."""

from collections.abc import Callable

import pytest

from raftcache.cache.ops import AcquireLease, Condition, Count, Get, Match, Status
from raftcache.cluster.messages import TimeRequest
from raftcache.cluster.slots import SlotMap
from tests.support.cluster.busy import also_busy
from tests.support.cluster.clocks import DAY_S, restart, step_all
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow

TTL_S = 10_000
IS_GONE: dict[str, Callable[[Stage, bytes, str], bool]] = {
    "get": lambda stage, key, via: stage.read(key, via).status is Status.NOT_FOUND,
    "bounded": lambda stage, key, via: stage.stale(key, via, 1.0).status is Status.NOT_FOUND,
    "cross-group": lambda stage, key, via: (
        stage.batch([Get(key), Get(stage.key_of(0))], via, atomic=True)[0].status
        is Status.NOT_FOUND
    ),
    "scan": lambda stage, *_: stage.scan(1) == [],
    "count": lambda stage, _, via: stage.submit(Count(), 1, via).number == 0,
    "add": lambda stage, key, via: (
        stage.set(key, b"", via, condition=Condition(Match.ABSENT)).status is Status.CREATED
    ),
}


class TimedKey:
    """A key whose remaining TTL is compared with real time."""

    def __init__(self, stage: Stage, key: bytes = b"key") -> None:
        self._stage = stage
        self._key = key
        assert stage.set(key, b"v", ttl_ms=1000 * TTL_S).status is Status.CREATED
        self._expires_at = stage.scheduler.now + TTL_S

    def check(self, max_extension_s: float = 1.0, via: str = "n1") -> None:
        remaining_s = self._stage.read(self._key, via).ttl_ms / 1000
        assert -0.1 < self._stage.scheduler.now + remaining_s - self._expires_at < max_extension_s


def await_leader(stage: Stage, group: int = 0) -> None:
    stage.until(lambda: stage.cluster.leader(group) is not None, 30)
    stage.wait(0.1)


@pytest.mark.parametrize(
    ("operation", "busy_run"),
    [pytest.param(x, False, id=x) for x in IS_GONE]
    + [
        pytest.param(x, True, id=f"{x}-busy")
        for x in IS_GONE
        if x not in ("scan", "count")  # these would see the other keys
    ],
    indirect=["busy_run"],
)
def test_first_operation_after_outage_misses_expired_key(operation: str) -> None:
    stage = Stage()
    for via in ("n1", "n2"):
        stage.set(key := stage.key_of(1), b"v", ttl_ms=30_000)
        restart(stage, 3600)
        assert IS_GONE[operation](stage, key, via)


@also_busy
@pytest.mark.parametrize(("size", "down"), [(1, 1), (3, 2), (3, 3)])
@pytest.mark.parametrize(("idle_s", "down_s"), [(4, 0.1), (0, 4)])
def test_ttl_counts_idle_time_and_downtime(
    size: int, down: int, idle_s: float, down_s: float
) -> None:
    stage = Stage(size=size, groups=1)
    key = TimedKey(stage)
    stage.wait(idle_s)
    restart(stage, down_s, stage.cluster.names[:down])
    for name in stage.cluster.names:
        key.check(via=name)


@also_busy
def test_ttl_is_not_extended_by_repeated_transfers() -> None:
    stage = Stage(groups=1)
    key = TimedKey(stage)
    for name in [*stage.cluster.names] * 7:
        stage.lead(0, name)
    key.check(0.25)


@also_busy
@pytest.mark.parametrize("error_s", [-DAY_S, DAY_S])
@pytest.mark.parametrize("wrong", ["n1", "n2", "n1 n2"])
def test_ttl_ignores_wrong_minority_in_outage(wrong: str, error_s: float) -> None:
    """Two of five nodes are a majority of the group, but not of the clocks."""
    stage = Stage(size=2 * len(wrong.split()) + 1, groups=1, replication=3)
    key = TimedKey(stage)
    for name in wrong.split():
        stage.cluster.step_clock(name, error_s)
    restart(stage, 100)
    key.check()


@also_busy
def test_ttl_ignores_wrong_clock_while_node_is_missing() -> None:
    stage = Stage(groups=1)
    key = TimedKey(stage)
    stage.cluster.crash("n3", power=False)
    stage.cluster.step_clock("n2", DAY_S)
    restart(stage, 100, ["n1", "n2"])
    await_leader(stage)
    key.check()


@also_busy
@pytest.mark.parametrize("operation", ["get", "add"])
def test_operation_waits_while_leader_awaits_further_clocks(operation: str) -> None:
    stage = Stage(groups=1)
    stage.set(b"key", b"v", ttl_ms=60_000)
    stage.cluster.crash("n3", power=False)
    stage.cluster.step_clock("n2", DAY_S)
    restart(stage, 100, ["n1", "n2"])
    await_leader(stage)
    assert IS_GONE[operation](stage, b"key", "n1")


@also_busy
def test_ttl_set_while_clocks_disagree_survives_their_correction() -> None:
    """Two nodes cannot tell which is wrong, so the cluster time omits the outage at first."""
    stage = Stage(groups=1)
    stage.cluster.crash("n3", power=False)
    stage.cluster.step_clock("n2", -DAY_S)
    restart(stage, 3600, ["n1", "n2"])
    await_leader(stage)
    key = TimedKey(stage)
    for _, replica in stage.cluster.replicas(0):
        replica.raft.log.request_snapshot()
    stage.wait(0.5)
    restart(stage)
    key.check(3.0)


@also_busy
def test_step_under_idle_leader_is_not_taken_for_downtime() -> None:
    stage = Stage(groups=1)
    key = TimedKey(stage)
    stage.wait(3)
    step_all(stage, DAY_S)
    stage.wait(1.5)
    restart(stage, 100)
    key.check()


@also_busy
@pytest.mark.parametrize("partition_s", [1, 3, 4.5, 8])
def test_step_during_election_of_running_replica_has_no_effect(partition_s: float) -> None:
    """The heartbeats that the partition has delayed set the followers' clocks back."""
    stage = Stage(groups=1)
    key = TimedKey(stage)
    stage.wait(1)
    stage.cluster.network.partition([[name] for name in stage.cluster.names])
    stage.wait(partition_s)
    step_all(stage, DAY_S)
    stage.cluster.network.heal()
    stage.until(stage.ready)
    key.check()


@also_busy
def test_ttl_counts_outage_without_group_0() -> None:
    stage = Stage(groups=3, replication=1)
    key = TimedKey(stage, stage.key_of(1))
    lost = stage.leader(0)
    home = stage.leader(1)
    stage.cluster.crash(lost, power=False)
    restart(stage, 100, [name for name in stage.cluster.names if name != lost])
    await_leader(stage, 1)
    key.check(via=home)
    assert not stage.node(home).clock.known


@also_busy
def test_ttl_counts_outage_during_split() -> None:
    stage = Stage(groups=1, real_retention=True)
    stage.slots = SlotMap(2)
    keys = [TimedKey(stage, stage.key_of(group)) for group in range(2)]
    stage.cluster.raise_groups(2)
    stage.until(lambda: stage.node().replicas[0].split.generation == 2, 20)
    restart(stage, 100)
    for key in reversed(keys):
        key.check()


@also_busy
def test_follower_reports_no_ttl_from_clock_of_snapshot() -> None:
    stage = Stage(groups=1)
    key = TimedKey(stage)
    name = stage.followers(0)[0]
    stage.wait(3)
    replica = stage.node(name).replicas[0]
    replica.clock.reset(replica.machine.time_ms)
    key.check(via=name)


@also_busy
@pytest.mark.parametrize("size", [1, 3])
def test_ttl_counts_outage_before_cluster_time_steps_back(size: int) -> None:
    stage = Stage(size=size)
    keys = [TimedKey(stage, stage.key_of(group)) for group in range(2)]
    for step_s in (DAY_S, -DAY_S):
        step_all(stage, step_s)
        stage.wait(2)
    for _ in range(2):
        restart(stage, 100)
        for key in keys:
            key.check()
        stage.wait(1)


@also_busy
def test_delayed_clock_samples_do_not_shorten_ttl() -> None:
    stage = Stage(groups=1)
    key = TimedKey(stage)
    leader = stage.node(stage.leader(0))
    stage.wait(1)
    for name in stage.followers(0):
        leader.clock.on_request(name, TimeRequest(0.0, leader.wall() - 5, leader.wall() - 5))
    leader.replicas[0].update_time()
    stage.wait(0.02)
    restart(stage, 100)
    key.check()


def test_step_during_restart_expires_no_key_before_its_near_copies() -> None:
    stage = Stage(groups=1, near_cache_prefixes=("key",), near_cache_lease=2, default_timeout=5)
    TimedKey(stage)
    stage.wait(0.2)
    requested_at = stage.scheduler.now
    (grant,) = stage.submit(AcquireLease(b"key", "0" * 32 + ".n1", "n1"), 0).parts
    step_all(stage, DAY_S)
    restart(stage)
    assert stage.read(b"key").status is Status.NOT_FOUND
    assert stage.scheduler.now - requested_at > grant.number / 1000 > 0
