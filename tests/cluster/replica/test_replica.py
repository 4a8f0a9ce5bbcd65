"""Replica behavior beyond replication: the group clock, touches, settings and read freshness."""

from functools import partial

import pytest

from raftcache.cache import Machine
from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import Incr, Result, Set, Status
from raftcache.cluster.replica import proposer
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage


def state(machine: Machine) -> bytes:
    """Return the serialized state of ``machine``."""
    return b"".join(machine.snapshot())


def test_replicas_have_identical_state(stage: Stage) -> None:
    for i in range(100):
        stage.set(b"key-%d" % (i % 30), b"v%d" % i, ttl_ms=0 if i % 3 else 60_000)
        stage.read(b"key-%d" % (i % 7), "n2")
    stage.wait(1.0)
    for group in (0, 1):
        states = {state(replica.machine) for _, replica in stage.cluster.replicas(group)}
        assert len(states) == 1


@also_busy
def test_expired_key_stays_expired_after_failover(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    survivor = stage.followers(0)[0]
    stage.set(key, b"v", ttl_ms=1000)
    assert 900 < stage.read(key).ttl_ms <= 1000
    stage.wait(0.95)
    assert stage.read(key).status is Status.OK
    stage.wait(0.06)
    assert stage.read(key).status is Status.NOT_FOUND
    stage.cluster.crash(leader, power=False)
    assert stage.read(key, survivor).status is Status.NOT_FOUND


@also_busy
@pytest.mark.parametrize("native", [False, True])
def test_lease_read_does_not_reveal_an_uncommitted_expiration(native: bool) -> None:
    stage = Stage(groups=1, native=native, reads="lease")
    leader = stage.leader(0)
    read = partial(stage.read, b"k", leader)
    read()
    stage.until(lambda: stage.node(leader).replicas[0].raft.leases.valid, 0.2)
    stage.set(b"k", b"v", ttl_ms=50)
    stage.isolate(leader)
    assert read().status is Status.OK
    stage.wait(0.06)
    assert read().status is Status.UNAVAILABLE


@also_busy
def test_group_clock_continues_after_idle_leader_crash(stage: Stage) -> None:
    """The new leader continues from the last time that it received, not from the last log entry."""
    key = stage.key_of(0)
    leader = stage.leader(0)
    survivor = stage.followers(0)[0]
    stage.set(key, b"v", ttl_ms=10_000)
    stage.wait(8.0)
    stage.cluster.crash(leader, power=False)
    assert stage.read(key, survivor).status is Status.OK
    stage.wait(2.1)
    assert stage.read(key, survivor).status is Status.NOT_FOUND


@also_busy
def test_restarted_node_learns_clock_of_idle_group(stage: Stage) -> None:
    """Nothing is written meanwhile, so with time only in log entries the key would live 8 s
    longer.
    """
    key = stage.key_of(0)
    leader = stage.leader(0)
    stage.set(key, b"v", ttl_ms=10_000)
    stage.wait(8.0)
    for name in stage.followers(0):
        stage.cluster.crash(name, power=False)
        stage.wait(0.5)
        stage.cluster.start(name)
        stage.until(stage.ready)
    stage.cluster.crash(leader, power=False)
    survivor = next(name for name in stage.cluster.names if name != leader)
    assert stage.read(key, survivor).status is Status.OK
    stage.wait(2.1)
    assert stage.read(key, survivor).status is Status.NOT_FOUND


@also_busy
def test_ttl_ignores_system_clock_jumps(stage: Stage) -> None:
    key = stage.key_of(0)
    stage.set(key, b"v", ttl_ms=10_000)
    for name in stage.cluster.names:
        process = stage.cluster.process(name)
        assert process is not None
        process.clock.jump(86_400.0)
    stage.wait(1.0)
    assert stage.read(key).status is Status.OK


def test_reads_update_lru_order_on_all_replicas(stage: Stage) -> None:
    """The LRU order survives a failover even though reads have no log entries of their own."""
    old = stage.key_of(0, 0)
    recent = stage.key_of(0, 1)
    stage.set(old, b"v")
    stage.set(recent, b"v")
    stage.read(old)
    stage.wait(1.0)
    for _, replica in stage.cluster.replicas(0):
        assert [key for key, _ in rows(replica.machine.cache.table)] == [recent, old]


def test_settings_are_replicated_from_leader(stage: Stage) -> None:
    stage.wait(1.0)
    settings = {
        (
            r.machine.settings.budget_bytes,
            r.machine.settings.policy,
            r.machine.settings.max_idempotency_keys,
        )
        for group in (0, 1)
        for _, r in stage.cluster.replicas(group)
    }
    assert len(settings) == 1
    budget, policy, sessions = settings.pop()
    assert (policy, sessions) == ("cache-lru", 10_000_000)
    assert budget > 0


@pytest.mark.parametrize("reads", ["quorum", "lease"])
def test_isolated_leader_serves_no_reads_after_failover(reads: str) -> None:
    stage = Stage(reads=reads)
    key = stage.key_of(0)
    leader = stage.leader(0)
    other = stage.followers(0)[0]
    stage.set(key, b"old")
    assert stage.read(key, leader).value == b"old"
    stage.isolate(leader)
    stage.until(lambda: stage.cluster.leader(0) not in (None, leader))
    stage.set(key, b"new", other)
    node = stage.node(leader)
    read = node.read(RequestContext(node.now() + 0.5), key)
    assert stage.result(read).status is Status.UNAVAILABLE
    stage.cluster.network.heal()
    assert stage.read(key, leader).value == b"new"


def test_reelected_leader_does_not_wait_for_lost_entries(stage: Stage) -> None:
    """Entries proposed during the partition have indexes that the log may not reach for a long
    time.
    """
    key = stage.key_of(0)
    leader = stage.leader(0)
    stage.isolate(leader)
    node = stage.node(leader)
    results = list[Result]()
    for _ in range(8):
        node.submit(RequestContext(node.now() + 0.5), [Set(key, b"lost")] * 100, results.extend)
        stage.wait(0.01)
    stage.until(lambda: stage.cluster.leader(0) not in (None, leader) and len(results) == 800)
    stage.cluster.network.heal()
    successor = stage.node(stage.leader(0)).replicas[0].raft
    stage.until(lambda: successor.followers[leader].match == successor.log.last_index)
    stage.lead(0, leader)
    assert stage.set(key, b"new", leader).status is Status.CREATED


def test_bounded_stale_read_sees_older_writes(
    stage: Stage,
) -> None:
    key = stage.key_of(0)
    follower = stage.followers(0)[0]
    stage.set(key, b"1")
    stage.wait(0.5)
    stage.write(Incr(key))
    stage.wait(0.11)
    assert stage.stale(key, follower, 0.1).value == b"2"


def test_isolated_follower_serves_only_unbounded_stale_reads(stage: Stage) -> None:
    key = stage.key_of(0)
    follower = stage.followers(0)[0]
    stage.set(key, b"old")
    stage.wait(0.5)
    stage.isolate(follower)
    stage.wait(1.0)
    assert stage.stale(key, follower).value == b"old"
    node = stage.node(follower)
    bounded = node.read(RequestContext(node.now() + 0.5), key, stale=True, max_staleness=0.1)
    assert stage.result(bounded).status is Status.UNAVAILABLE


def test_recovering_follower_forwards_bounded_stale_reads() -> None:
    stage = Stage(durable=False)
    key = stage.key_of(0)
    follower = stage.followers(0)[0]
    stage.set(key, b"1")
    for number in range(1, 100):
        stage.set(stage.key_of(0, number), bytes(30_000))
    stage.cluster.crash(follower, power=False)
    stage.cluster.network.bandwidth = 1e6
    stage.cluster.start(follower)
    stage.until(lambda: follower in stage.cluster.nodes)
    stage.until(lambda: stage.node(follower).topology.leaders[0] is not None)
    replica = stage.node(follower).replicas[0]
    assert stage.stale(key, follower, 0.1).value == b"1"
    assert replica.raft.recovery.active


@also_busy
def test_isolated_follower_hides_expired_keys(stage: Stage) -> None:
    """The follower receives no log entries and relies on its own clock."""
    key = stage.key_of(0)
    follower = stage.followers(0)[0]
    stage.set(key, b"v", ttl_ms=10_000)
    stage.wait(0.5)
    stage.isolate(follower)
    stage.wait(5.0)
    assert stage.stale(key, follower).ttl_ms == pytest.approx(4_500, rel=0.05)
    stage.wait(5.0)
    assert stage.stale(key, follower).status is Status.NOT_FOUND


def test_large_value_reaches_every_replica(stage: Stage) -> None:
    value = bytes(range(256)) * 4096 * 4  # 4 MiB
    stage.set(b"large", value)
    for name in stage.cluster.names:
        assert stage.read(b"large", name).value == value


@also_busy
def test_diskless_node_recovers_all_data_after_restart() -> None:
    stage = Stage(durable=False)
    for i in range(200):
        stage.set(b"key-%d" % i, b"v%d" % i)
    stage.cluster.crash("n2", power=True)
    while stage.set(b"meanwhile", b"v").status > Status.CREATED:
        pass  # the crashed node may have been the leader
    stage.cluster.start("n2")
    stage.until(stage.ready, 10.0)
    stage.wait(0.2)
    for i in range(200):
        assert stage.stale(b"key-%d" % i, "n2").value == b"v%d" % i
    assert stage.stale(b"meanwhile", "n2").value == b"v"


@also_busy
def test_diskless_cluster_survives_rolling_restart() -> None:
    stage = Stage(durable=False)
    stage.set(b"key", b"value")
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=True)
        stage.wait(1.0)
        stage.cluster.start(name)
        stage.until(stage.ready, 10.0)
    assert stage.read(b"key").value == b"value"


def test_wiped_node_does_not_vote_until_recovered() -> None:
    """The majority {n1, n2} has a write, and n2 loses it. n2's vote must not elect n3, which never
    had it.
    """
    stage = Stage()
    key = stage.key_of(0)
    leader = stage.leader(0)
    wiped, lagging = stage.followers(0)
    stage.isolate(lagging)
    stage.wait(1.0)
    stage.set(key, b"acknowledged", leader)
    # The only follower with the write loses its disk, and the leader becomes unreachable.
    stage.cluster.crash(wiped, power=True)
    stage.cluster.disks[wiped] = type(stage.cluster.disks[wiped])(
        stage.scheduler.make_rng("new disk")
    )
    stage.cluster.network.heal()
    stage.isolate(leader)
    stage.cluster.start(wiped)
    stage.wait(5.0)
    assert stage.node(wiped).replicas[0].raft.recovery.active
    assert not any(stage.node(name).replicas[0].raft.is_leader for name in (wiped, lagging))
    stage.cluster.network.heal()
    stage.until(stage.ready, 10.0)
    assert stage.read(key, lagging).value == b"acknowledged"


def test_concurrent_writes_share_one_log_entry(stage: Stage) -> None:
    leader = stage.leader(0)
    node = stage.node(leader)
    keys = [stage.key_of(0, i) for i in range(50)]
    before = node.replicas[0].raft.log.last_index
    pending = [node.write(RequestContext(node.now() + 5.0), Set(key, b"v")) for key in keys]
    for future in pending:
        stage.result(future)
    assert node.replicas[0].raft.log.last_index == before + 1


def test_batch_is_divided_among_log_entries_by_its_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "MAX_ENTRY_WORK", 10 * ENTRY_WORK)
    stage = Stage(size=1, groups=1, durable=False)
    log = stage.node().replicas[0].raft.log
    before = log.last_index
    stage.batch([Set(b"%d" % number, b"v") for number in range(50)])
    assert log.last_index == before + 5


def test_raft_counters_reach_metrics() -> None:
    stage = Stage(durable=False)
    leader = stage.leader(0)
    stage.set(stage.key_of(0), b"v")
    stage.read(stage.key_of(0), leader)
    victim = stage.followers(0)[0]
    stage.cluster.crash(victim, power=True)
    for _ in range(5):
        stage.set(stage.key_of(0), b"v" * 1000, leader)
    stage.cluster.start(victim)
    stage.until(stage.ready, 10.0)
    stage.wait(0.1)
    metrics = stage.node(leader).group_metrics[0]
    assert metrics.elections >= 1 and metrics.read_rounds >= 1 and metrics.snapshots_sent >= 1
    assert stage.node(victim).group_metrics[0].snapshots_received >= 1


def test_forced_recovery_restores_data_of_last_node() -> None:
    """Each blank node learns of the cluster from the survivor or from the other blank node."""
    stage = Stage(durable=False)
    stage.set(stage.key_of(0), b"kept", "n3")
    stage.wait(1.0)
    for name in ("n1", "n2"):
        stage.cluster.crash(name, power=False)
    for name in ("n1", "n2"):
        stage.cluster.start(name)
    stage.wait(2.0)
    assert stage.node("n3").forced_recovery.force()
    stage.until(stage.ready)
    assert [stage.read(stage.key_of(0), name).value for name in ("n1", "n2", "n3")] == [b"kept"] * 3
