"""Comparison of state digests between replicas, and repair of the one that differs."""

from collections.abc import Callable

import pytest

from raftcache.cache import Machine
from raftcache.cache.engine.participant import PreparedTransaction
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import Result, Status
from raftcache.cache.types.lists import List
from raftcache.raft.messages import StopCause
from tests.support.cluster.stage import Stage

INTERVAL_S = 0.3


def change_newest(machine: Machine, **fields: object) -> None:
    key, entry = [*rows(machine.cache.table)][-1]
    machine.cache.store(key, entry._replace(**fields))  # type: ignore[arg-type]


def store_list(machine: Machine) -> None:
    value = List()
    value.items.extend([b"x"], [b""])
    change_newest(machine, value=value)


CORRUPTIONS: dict[str, Callable[[Machine], object]] = {
    "value": lambda machine: change_newest(machine, value=b"bad!"),
    "collection": store_list,
    "ttl": lambda machine: change_newest(machine, deadline=10**9),
    "version": lambda machine: change_newest(machine, version=1),
    "eviction order": lambda machine: machine.cache.touch([next(rows(machine.cache.table))[0]]),
    "session": lambda machine: machine.sessions.remember(
        machine.cache, b"s", 1, b"", Result(Status.OK)
    ),
    "transaction": lambda machine: machine.participant.restore(
        b"t", PreparedTransaction((), 10**9, 10**9, (), Result(Status.OK), ())
    ),
}


def filled_cluster(*, durable: bool = False) -> Stage:
    stage = Stage(durable=durable, state_check_interval=INTERVAL_S)
    for number in range(3):
        stage.set(stage.key_of(1, number), b"good")
    stage.wait(0.2)
    return stage


def machine_of(stage: Stage, name: str) -> Machine:
    return stage.node(name).replica_manager.replicas[1].machine


def states(stage: Stage) -> set[bytes]:
    return {b"".join(machine_of(stage, name).snapshot()) for name in stage.cluster.nodes}


def test_idle_cluster_is_checked_without_log_entries() -> None:
    stage = filled_cluster()
    rafts = [replica.raft for _, replica in stage.cluster.replicas(1)]
    last = rafts[0].log.last_index
    stage.wait(5 * INTERVAL_S)
    for raft in rafts:
        assert raft.log.last_index == raft.state_check.verified_index == last
        assert raft.state_check.verified >= 3
        assert raft.state_check.mismatches == 0


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_corruption_of_any_state_is_repaired(role: str) -> None:
    stage = filled_cluster()
    for kind, corrupt in CORRUPTIONS.items():
        victim = stage.leader(1) if role == "leader" else stage.followers(1)[0]
        fail_stop = stage.node(victim).replicas[1].raft.fail_stop
        good = states(stage)
        corrupt(machine_of(stage, victim))
        stage.until(lambda: fail_stop.stop is not None)  # noqa: B023
        assert "state differs" in (stage.node(victim).not_ready_reason() or ""), kind
        stage.until(stage.ready)
        stage.wait(0.1)
        assert states(stage) == good, kind


def test_diverged_replica_stays_stopped_across_a_restart() -> None:
    stage = filled_cluster(durable=True)
    victim = stage.followers(1)[0]
    raft = stage.node(victim).replicas[1].raft
    good = states(stage)
    CORRUPTIONS["value"](machine_of(stage, victim))
    raft.runtime.spawn(raft.snapshots.store(), "store the corrupted state")
    stage.until(lambda: raft.fail_stop.stop is not None)
    for repaired in (False, True):
        stage.cluster.crash(victim, power=False)
        stage.cluster.start(victim)
        stage.until(lambda: victim in stage.cluster.nodes)
        stop = stage.node(victim).replica_manager.replicas[1].raft.fail_stop.stop
        assert (stop and stop.cause) == (None if repaired else StopCause.DIVERGED)
        stage.until(stage.ready)
        stage.wait(0.2)
        assert states(stage) == good


def test_digests_without_a_majority_only_raise_an_alert() -> None:
    stage = filled_cluster()
    for name in ("n1", "n2"):
        change_newest(machine_of(stage, name), value=name.encode())
    before = states(stage)
    stage.wait(3 * INTERVAL_S)
    assert states(stage) == before
    for node in stage.cluster.nodes.values():
        assert node.not_ready_reason() is None
        assert b'raftcache_problems{code="diverged",group="1"' in node.metrics.render()[0]
