"""Requests fail fast when no leader can be elected, and wait when an election is likely to
succeed.
"""

from collections.abc import Callable

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.ops import Atomic, Get, Idempotent, Incr, Result, Scan, Set, Status
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.stage import Stage

LONG_S = 30.0
"""A timeout that only a forwarded write with an unknown outcome reaches."""
ELECTION_S = 2.8
"""Time for an isolated leader to step down and for elections to run."""
FAIL_FAST_S = 0.06


def request_kinds(stage: Stage, group: int) -> list[Callable[[str], Callable[[], Result | None]]]:
    """Return one function per kind of request to ``group``.

    Each sends its request through a given node and returns a function that polls for the result.
    """
    key = stage.key_of(group)

    def submit(*ops: object, **options: object) -> Callable[[str], Callable[[], Result | None]]:
        def send(via: str) -> Callable[[], Result | None]:
            results: list[Result] = []
            node = stage.node(via)
            node.submit(RequestContext(node.now() + LONG_S), ops, results.extend, **options)  # type: ignore[arg-type]
            return lambda: results[-1] if results else None

        return send

    return [
        submit(Get(key)),
        submit(Set(key, b"1")),
        submit(Get(key), Set(key, b"1")),
        submit(Get(key), Get(key)),
        submit(Idempotent(b"session", 0, Incr(key))),
        submit(Atomic((Set(key, b"1"), Incr(key)))),
        submit(Scan(0, 10), group=group),
        submit(Get(key), max_staleness=0.001),
    ]


def send_all(stage: Stage, via: str, group: int = 0) -> tuple[set[Status], float]:
    """Send a request of every kind, and return the resulting statuses and the time until the last
    one.
    """
    waiting = [send(via) for send in request_kinds(stage, group)]
    elapsed = stage.until(lambda: all(poll() is not None for poll in waiting), LONG_S + 1)
    return {result.status for poll in waiting if (result := poll()) is not None}, elapsed


@pytest.mark.slow
@pytest.mark.parametrize("partitioned", [False, True])
@pytest.mark.parametrize("via_leader", [False, True])
def test_without_majority_only_first_requests_wait(via_leader: bool, partitioned: bool) -> None:
    """With ``via_leader``, requests go to the former leader, where a write may still be applied."""
    stage = Stage()
    leader = stage.leader(0)
    via = leader if via_leader else stage.followers(0)[0]
    if partitioned:
        stage.cluster.network.partition([[name] for name in stage.cluster.names])
    else:
        for name in stage.cluster.names:
            if name != via:
                stage.cluster.crash(name, power=False)
    statuses, elapsed = send_all(stage, via)
    assert statuses <= {Status.UNAVAILABLE, Status.UNKNOWN}
    assert Status.UNKNOWN in statuses or not via_leader, (
        "the leader accepted writes that may have been replicated"
    )
    assert 1.0 < elapsed < ELECTION_S if via_leader else elapsed > LONG_S - 1
    for _ in range(10):
        statuses, elapsed = send_all(stage, via)
        assert statuses == {Status.UNAVAILABLE}
        assert elapsed < FAIL_FAST_S
    assert stage.node(via).not_ready_reason() is not None


def test_requests_wait_again_once_majority_returns() -> None:
    stage = Stage(restart_wait=0.3)
    via, other = stage.followers(0)
    for name in stage.cluster.names:
        if name != via:
            stage.cluster.crash(name, power=False)
    stage.wait(10.0)
    assert send_all(stage, via)[0] == {Status.UNAVAILABLE}
    stage.cluster.start(other)
    stage.until(lambda: stage.node(via).peers.connected(other))
    stage.wait(0.03)
    statuses, _ = send_all(stage, via)
    assert statuses <= {Status.OK, Status.CREATED, Status.NOT_FOUND}


def test_requests_are_not_rejected_during_failover() -> None:
    """The leader either crashes or is partitioned for longer than the election timeout."""
    for partitioned in (False, True):
        stage = Stage()
        leader = stage.leader(0)
        via = stage.followers(0)[0]
        if partitioned:
            stage.isolate(leader)
        else:
            stage.cluster.crash(leader, power=False)
            stage.wait(0.002)
        statuses, elapsed = send_all(stage, via)
        # Writes that reached the old leader before the partition may have been applied.
        assert Status.UNAVAILABLE not in statuses
        assert partitioned or Status.UNKNOWN not in statuses
        assert partitioned or elapsed < 1.0


def test_paused_node_does_not_mistake_pause_for_lost_leader() -> None:
    stage = Stage()
    via = stage.followers(0)[0]
    process = stage.cluster.process(via)
    assert process is not None
    process.pause()
    stage.wait(3.0)
    process.resume()
    assert Status.UNAVAILABLE not in send_all(stage, via)[0]


def test_only_groups_without_majority_fail_fast_on_any_node() -> None:
    stage = Stage(size=5, groups=5, replication=3)
    placement = stage.node().topology.placement
    dead = placement[0][:2]
    for name in dead:
        stage.cluster.crash(name, power=False)
    alive = [name for name in stage.cluster.names if name not in dead]
    stage.wait(4.0)
    for group, nodes in enumerate(placement):
        for via in alive:
            for _ in range(3):
                statuses, elapsed = send_all(stage, via, group)
            if len({*nodes} & {*dead}) == 2:
                assert statuses == {Status.UNAVAILABLE}, (group, via)
                assert elapsed < 2 * FAIL_FAST_S
            else:
                assert Status.UNAVAILABLE not in statuses, (group, via)


def test_isolated_replica_serves_stale_reads() -> None:
    stage = Stage()
    key = stage.key_of(0)
    via = stage.followers(0)[0]
    stage.set(key, b"x")
    stage.wait(0.5)
    stage.isolate(via)
    stage.wait(5.0)
    assert stage.stale(key, via).value == b"x"


def test_stale_read_in_progress_survives_the_timer_without_a_leader() -> None:
    stage = Stage()
    node = stage.node(via := stage.followers(0)[0])
    stage.isolate(via)
    stage.wait(5.0)
    read = node.read(RequestContext(node.now() + LONG_S), stage.key_of(0), stale=True)
    node.router.on_timer()
    assert stage.result(read).status is Status.NOT_FOUND


def test_stale_read_is_forwarded_to_a_group_without_a_leader() -> None:
    stage = Stage(size=4, groups=1, replication=3)
    survivor, *others = replicas = stage.node().topology.placement[0]
    (via,) = {*stage.cluster.names} - {*replicas}
    stage.set(b"key", b"x")
    stage.wait(0.5)
    for name in others:
        stage.cluster.crash(name, power=False)
    stage.wait(4.0)
    assert stage.read(b"key", via).status is Status.UNAVAILABLE
    assert stage.stale(b"key", via).value == b"x"
    stage.cluster.crash(survivor, power=False)
    stage.wait(4.0)
    started = stage.scheduler.now
    assert stage.stale(b"key", via).status is Status.UNAVAILABLE
    assert stage.scheduler.now - started < FAIL_FAST_S


def test_initial_members_may_start_sequentially() -> None:
    cluster = Cluster(Scheduler("apart"), 3, 3, durable_mode=True, replication=1)
    cluster.bootstrap()
    for name in cluster.names:
        cluster.start(name)
        cluster.scheduler.run(cluster.scheduler.now + 1.0)
    nodes = cluster.nodes.values()
    assert cluster.scheduler.run_until(
        lambda: all(x.not_ready_reason() is None for x in nodes), 10.0
    )
