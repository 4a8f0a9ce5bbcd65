"""Routing from any node to the leader and back, including during leader changes."""

import pytest

from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import Condition, Delete, Get, Idempotent, Incr, Match, Set, Status
from raftcache.cluster.replica import proposer
from raftcache.cluster.request_context import RequestContext
from raftcache.config.limits import Limits
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage


def test_router_serves_every_key_on_every_node(stage: Stage) -> None:
    for group in (0, 1):
        key = stage.key_of(group)
        for i, via in enumerate(stage.cluster.names):
            assert stage.set(key, b"%d" % i, via).status in (Status.OK, Status.CREATED)
            for reader in stage.cluster.names:
                assert stage.read(key, reader).value == b"%d" % i


def test_multi_group_batch_returns_results_in_order(stage: Stage) -> None:
    first, second = stage.key_of(0), stage.key_of(1)
    results = stage.batch(
        [Set(first, b"1"), Set(second, b"2"), Get(first), Get(second), Delete(first), Get(first)]
    )
    assert [r.status for r in results] == [
        Status.CREATED,
        Status.CREATED,
        Status.OK,
        Status.OK,
        Status.OK,
        Status.NOT_FOUND,
    ]
    assert (results[2].value, results[3].value) == (b"1", b"2")


def test_atomic_batch_is_all_or_nothing_across_groups(stage: Stage) -> None:
    good = stage.key_of(0)
    bad = stage.key_of(1)
    results = stage.batch(
        [
            Set(good, b"1"),
            Set(bad, b"2"),
            Set(bad, b"3", condition=Condition(Match.ABSENT)),
            Incr(good, 5),
        ],
        atomic=True,
    )
    assert [r.status for r in results] == [
        Status.ABORTED,
        Status.ABORTED,
        Status.PRECONDITION_FAILED,
        Status.ABORTED,
    ]
    assert stage.read(good).status is Status.NOT_FOUND
    assert stage.read(bad).status is Status.NOT_FOUND


def test_atomic_batch_of_one_operation_returns_its_result(stage: Stage) -> None:
    key = stage.key_of(0)
    stage.set(key, b"5")
    (added,) = stage.batch([Incr(key, 2)], atomic=True)
    assert (added.status, added.number) == (Status.OK, 7)
    (failed,) = stage.batch([Set(key, b"1", condition=Condition(Match.ABSENT))], atomic=True)
    assert failed.status is Status.PRECONDITION_FAILED
    (first_result, *_) = stage.batch([Incr(key), Incr(stage.key_of(1))], atomic=True)
    assert first_result.number == 8


def test_atomic_batch_with_idempotency_key_is_applied_once(stage: Stage) -> None:
    key = stage.key_of(0)
    ops = [Idempotent(b"session#0", 0, Incr(key)), Idempotent(b"session#1", 0, Incr(key))]
    first = stage.batch(ops, "n1", atomic=True)
    retried = stage.batch(ops, "n2", atomic=True)
    assert [r.number for r in first] == [r.number for r in retried] == [1, 2]
    assert stage.read(key).value == b"2"


def test_write_without_leader_is_unavailable(
    stage: Stage,
) -> None:
    key = stage.key_of(0)
    follower = stage.followers(0)[0]
    for name in stage.cluster.names:
        if name != follower:
            stage.cluster.crash(name, power=False)
    stage.wait(3.0)  # until the follower notices
    assert stage.write(Set(key, b"x"), follower, 1.0).status is Status.UNAVAILABLE
    assert stage.read(key, follower).status is Status.UNAVAILABLE


def test_write_on_isolated_leader_is_unknown(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    stage.isolate(leader)
    assert stage.write(Set(key, b"x"), leader, 0.3).status is Status.UNKNOWN


def test_partially_proposed_batch_is_unknown(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "MAX_ENTRY_WORK", 1)
    key = stage.key_of(0)
    node = stage.node(stage.leader(0))
    stage.isolate(node.name)
    future = node.batch(RequestContext(node.now() + 0.3), [Set(key, b"1"), Set(key, b"2")])
    assert [result.status for result in stage.result(future)] == [Status.UNKNOWN] * 2


def test_writes_continue_after_leader_crash(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    stage.set(key, b"before")
    survivor = stage.followers(0)[0]
    stage.cluster.crash(leader, power=True)
    assert stage.read(key, survivor).value == b"before"
    assert stage.set(key, b"after", survivor).status is Status.OK


def crash_before_reply(stage: Stage, leader: str) -> None:
    """Kill the leader of group 0 as soon as a follower has its next entry."""
    last = stage.node(leader).raft_logs[0].last_index
    logs = [stage.node(name).raft_logs[0] for name in stage.followers(0)]
    stage.until(lambda: any(log.last_index > last for log in logs))
    stage.cluster.crash(leader, power=False)


def test_idempotent_increment_is_applied_once_after_failover(stage: Stage) -> None:
    """The leader crashes before replying. The session makes it safe for the router to retry."""
    key = stage.key_of(0)
    leader = stage.leader(0)
    via = stage.followers(0)[0]
    node = stage.node(via)
    pending = [
        node.write(RequestContext(node.now() + 5.0), Idempotent(b"s%d" % i, 0, Incr(key)))
        for i in range(20)
    ]
    crash_before_reply(stage, leader)
    results = [stage.result(future) for future in pending]
    assert {r.status for r in results} <= {Status.OK, Status.CREATED}
    assert stage.read(key, via).value == b"20"


def test_read_before_idempotent_write_never_sees_it(stage: Stage) -> None:
    """The leader crashes before replying. Retrying the whole batch would order the read after the
    write.
    """
    keys = [stage.key_of(0, number) for number in range(20)]
    leader = stage.leader(0)
    node = stage.node(stage.followers(0)[0])
    pending = [
        node.batch(
            RequestContext(node.now() + 5.0), [Get(key), Idempotent(key, 0, Set(key, b"new"))]
        )
        for key in keys
    ]
    crash_before_reply(stage, leader)
    for future in pending:
        assert stage.result(future)[0].status in (Status.NOT_FOUND, Status.UNKNOWN)


def test_non_idempotent_write_with_unknown_outcome_is_not_retried(
    stage: Stage,
) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    via = stage.followers(0)[0]
    node = stage.node(via)
    pending = [node.write(RequestContext(node.now() + 5.0), Incr(key)) for _ in range(20)]
    crash_before_reply(stage, leader)
    results = [stage.result(future) for future in pending]
    done = sum(r.status in (Status.OK, Status.CREATED) for r in results)
    unknown = sum(r.status is Status.UNKNOWN for r in results)
    assert done + unknown == 20
    found = stage.read(key, via)
    assert done <= int(found.value or b"0") <= done + unknown


def test_leadership_transfer_fails_no_requests(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    target = stage.followers(0)[1]
    node = stage.node(stage.followers(0)[0])
    pending = []
    for _ in range(50):
        pending.append(node.write(RequestContext(node.now() + 5.0), Incr(key)))
        stage.wait(0.0005)
        if len(pending) == 20:
            moved = stage.node("n1").balancer.transfer(0, target, stage.node("n1").now() + 5.0)
    assert stage.result(moved).status is Status.OK
    assert stage.leader(0) == target != leader
    assert {stage.result(f).status for f in pending} <= {Status.OK, Status.CREATED}
    assert stage.read(key).value == b"50"


@pytest.mark.parametrize(("group", "target"), [(7, None), (0, "nobody"), (-1, None)])
def test_transfer_rejects_unknown_group_or_node(
    stage: Stage, group: int, target: str | None
) -> None:
    node = stage.node()
    future = node.balancer.transfer(group, target, node.now() + 1.0)
    assert stage.result(future).status is Status.NOT_FOUND


@pytest.mark.parametrize("via", ["n1", "n2", "n3"])
def test_transfer_to_current_leader_is_a_no_op(stage: Stage, via: str) -> None:
    leader = stage.leader(0)
    node = stage.node(via)
    term = node.replicas[0].raft.log.term
    future = node.balancer.transfer(0, leader, node.now() + 1.0)
    assert stage.result(future).status is Status.OK
    assert (stage.leader(0), node.replicas[0].raft.log.term) == (leader, term)


def test_queue_limit_rejects_only_excess_operations(stage: Stage) -> None:
    node = stage.node()
    node.router.limits = Limits(max_queued_operations=10)
    pending = [
        node.write(RequestContext(node.now() + 5.0), Set(b"k%d" % i, b"v")) for i in range(15)
    ]
    statuses = [stage.result(future).status for future in pending]
    assert statuses == [Status.CREATED] * 10 + [Status.UNAVAILABLE] * 5
    assert stage.set(b"later", b"v").status is Status.CREATED


def test_queue_limit_admits_single_oversized_request(stage: Stage) -> None:
    node = stage.node()
    node.router.memory.resize(20)
    assert stage.set(b"large", b"v" * 100).status is Status.CREATED


def test_router_close_completes_all_futures(stage: Stage) -> None:
    node = stage.node()
    pending = [
        node.write(RequestContext(node.now() + 5.0), Set(b"k%d" % i, b"v")) for i in range(5)
    ]
    node.router.close()
    assert all(future.done() for future in pending)


@pytest.fixture
def five_nodes() -> Stage:
    """A five-node cluster, in which each group has no replica on some nodes."""
    return Stage(size=5, replication=3)


def non_replica(stage: Stage, group: int) -> str:
    hosts = stage.node("n1").topology.placement[group]
    return next(name for name in stage.cluster.names if name not in hosts)


def isolate_leader(stage: Stage, group: int) -> str:
    """Partition the leader of ``group`` without closing its connections, and return its id after
    failover.
    """
    leader = stage.leader(group)
    stage.isolate(leader)
    stage.until(lambda: stage.cluster.leader(group) not in (None, leader))
    return leader


def test_non_replica_finds_new_leader_after_partition(
    five_nodes: Stage,
) -> None:
    """The connection to the old leader times out only after 4 s. Found by the container cluster
    tests.
    """
    key = five_nodes.key_of(0)
    via = non_replica(five_nodes, 0)
    five_nodes.set(key, b"old", via)
    isolate_leader(five_nodes, 0)
    node = five_nodes.node(via)
    started = five_nodes.scheduler.now
    assert five_nodes.read(key, via).value == b"old"
    assert (
        five_nodes.result(node.write(RequestContext(node.now() + 2.0), Set(key, b"new"))).status
        is Status.OK
    )
    assert five_nodes.read(key, via).value == b"new"
    assert five_nodes.scheduler.now - started < 1.5
    assert five_nodes.node(via).peers.connected(five_nodes.node("n1").topology.placement[0][0])


@pytest.mark.parametrize("announced", [True, False])
def test_write_is_not_sent_to_unresponsive_leader(five_nodes: Stage, announced: bool) -> None:
    """Such a write would end as ``UNKNOWN``. No request has been sent to the leader since the
    partition.
    """
    key = five_nodes.key_of(0)
    via = non_replica(five_nodes, 0)
    five_nodes.set(key, b"old", via)
    node = five_nodes.node(via)
    if not announced:
        node.router.leaders.on_leader_report = lambda *_: None
    isolate_leader(five_nodes, 0)
    five_nodes.wait(2.0)
    assert (
        five_nodes.result(node.write(RequestContext(node.now() + 0.5), Set(key, b"new"))).status
        is Status.OK
    )


def test_requests_are_retried_on_new_leader(five_nodes: Stage) -> None:
    key = five_nodes.key_of(0)
    via = non_replica(five_nodes, 0)
    five_nodes.set(key, b"1", via)
    five_nodes.isolate(five_nodes.leader(0))
    node = five_nodes.node(via)
    read = node.read(RequestContext(node.now() + 3.0), key)
    once = node.write(RequestContext(node.now() + 3.0), Idempotent(b"session", 0, Incr(key)))
    plain = node.write(RequestContext(node.now() + 3.0), Set(key, b"x"))
    five_nodes.wait(2.0)
    # the read and the writes are concurrent
    assert read.done() and read.result().value in (b"1", b"2", b"x")
    assert once.done() and once.result().number == 2
    assert five_nodes.result(plain).status is Status.OK
    assert five_nodes.read(key, via).value == b"x"


def test_slow_leader_is_retried(five_nodes: Stage) -> None:
    """The other replicas cannot serve the requests, because the slow node still leads."""
    key = five_nodes.key_of(0)
    via = non_replica(five_nodes, 0)
    five_nodes.set(key, b"1", via)
    leader = five_nodes.leader(0)
    for name in five_nodes.cluster.names:
        five_nodes.cluster.disks[name].sync_seconds = (0.7, 0.7)
    node = five_nodes.node(via)
    slow = node.write(RequestContext(node.now() + 5.0), Set(key, b"2"))
    five_nodes.wait(0.5)
    read = node.read(RequestContext(node.now() + 5.0), key)
    five_nodes.until(lambda: slow.done() and read.done())
    assert slow.result().status is Status.OK
    assert read.result().value in (b"1", b"2")
    assert five_nodes.leader(0) == leader


def test_follower_rejection_carries_leader_hint(five_nodes: Stage) -> None:
    """Without the hint, random guessing may take a dozen attempts. Found by the simulator with seed
    1300397.
    """
    key = five_nodes.key_of(0)
    via = non_replica(five_nodes, 0)
    leader = five_nodes.leader(0)
    five_nodes.set(key, b"v", via)
    node = five_nodes.node(via)
    counts = five_nodes.node(via).group_metrics[0]
    for follower in node.topology.placement[0]:
        if follower != leader:
            node.router.leaders.on_rejection(leader, 0, follower, no_leader_expected=False)
            before = counts.forwarded
            assert five_nodes.set(key, b"v", via).status is Status.OK
            assert counts.forwarded == before + 2
            assert node.topology.leaders[0] == leader


@pytest.mark.parametrize(("size", "extra_rounds"), [(3, 0), (5, 4)])
def test_follower_serves_reads_locally(size: int, extra_rounds: int) -> None:
    """The follower first queries the leader, which needs a heartbeat round only if the two are not
    a majority.
    """
    stage = Stage(size=size, groups=1)
    key = stage.key_of(0)
    leader = stage.leader(0)
    stage.set(key, b"x", leader)
    reads = stage.node(leader).replicas[0].raft.reads
    before = reads.rounds
    for via in stage.followers(0):
        counts = stage.node(via).group_metrics[0]
        assert stage.read(key, via).value == b"x"
        assert (counts.follower_reads, counts.forwarded) == (1, 0)
    assert reads.rounds == before + extra_rounds
    assert stage.read(key, leader).value == b"x"
    assert reads.rounds == before + extra_rounds + 1, "the leader's own reads always need a round"


@also_busy
def test_follower_forwards_read_of_expired_key(stage: Stage) -> None:
    """A key must not be reported as missing before its expiration is logged.

    Other reads of the same event-loop tick are still served.
    """
    key = stage.key_of(0)
    other = stage.key_of(0, 1)
    stage.set(key, b"x", ttl_ms=300)
    stage.set(other, b"y")
    (via, *_) = stage.followers(0)
    node = stage.node(via)
    replica = node.replicas[0]
    expires_ms = replica.machine.time_ms + 300
    stage.until(lambda: replica.clock.now_ms() >= expires_ms - 2)
    reads = [node.read(RequestContext(node.now() + 5.0), each) for each in (key, other, key)]
    while replica.machine.reader.read(key).value is not None:
        next_read = node.read(RequestContext(node.now() + 5.0), key)
        reads.append(next_read)
        stage.until(next_read.done)
    for read in reads:
        stage.until(read.done)
    assert reads[1].result().value == b"y"
    assert reads[-1].result().status is Status.NOT_FOUND
    seen = [read.result().value for read in reads if read is not reads[1]]
    assert seen == sorted(seen, key=lambda value: value is None), "an expired key must not reappear"
    assert node.group_metrics[0].forwarded >= 1


def test_lagging_follower_forwards_reads(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    (via, *_) = stage.followers(0)
    stage.set(key, b"x")
    node = stage.node(via)
    node.replicas[0].raft.applied_index -= 100
    read = node.read(RequestContext(node.now() + 5.0), key)
    stage.until(lambda: node.group_metrics[0].forwarded == 1)
    node.replicas[0].raft.applied_index += 100
    assert stage.result(read).value == b"x"
    assert leader != via


def test_follower_read_updates_lru_order_on_all_replicas(stage: Stage) -> None:
    """Touches are replicated through the log, regardless of which node served the read."""
    keys = [stage.key_of(0, number) for number in range(3)]
    for key in keys:
        stage.set(key, b"x")
    (via, *_) = stage.followers(0)
    assert stage.read(keys[0], via).value == b"x"
    stage.wait(1.0)
    for node in stage.cluster.nodes.values():
        entries = rows(node.replicas[0].machine.cache.table)
        assert [key for key, _ in entries if key in keys] == [keys[1], keys[2], keys[0]]


def test_forwarded_read_keeps_a_staleness_bound_of_zero() -> None:
    stage = Stage(size=4, groups=1, replication=3)
    leader = stage.leader(0)
    (via,) = (name for name, node in stage.cluster.nodes.items() if not node.replicas)
    stage.set(b"key", b"old", via)
    others = [name for name in stage.followers(0) if name != via]
    stage.cluster.network.partition([[leader, via], others])
    stage.wait(0.01)
    assert stage.stale(b"key", via, 0.0).status is Status.UNAVAILABLE
