"""Versions keep increasing when a group loses its log."""

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import (
    MAX_RAISED_VERSION,
    Atomic,
    Condition,
    Get,
    LogCommand,
    Match,
    RaiseVersion,
    ReadUnchanged,
    Set,
    Status,
    encode_command,
)
from tests.support.cache.machine import apply_command, apply_payload
from tests.support.cluster.stage import Stage


def restart_empty(stage: Stage, *names: str) -> None:
    for name in names:
        stage.cluster.crash(name, power=True)
    stage.cluster.start_all()
    stage.until(stage.ready, 30)


@pytest.mark.parametrize("whole_cluster", [False, True])
def test_version_increases_after_empty_restart(whole_cluster: bool) -> None:
    stage = Stage(durable=False, groups=3, replication=1)
    key = stage.key_of(1)
    old = [stage.set(key, b"old").version for _ in range(3)]
    restart_empty(stage, *(stage.cluster.names if whole_cluster else [stage.leader(1)]))
    new = stage.set(key, b"new")
    assert new.status is Status.CREATED and old[-1] < new.version < 2**53
    stale = stage.set(key, b"stale", condition=Condition(Match.VERSION_IN, tuple(old)))
    watched = stage.write(Atomic((Set(key, b"stale"),), watched=((key, old[0]),)))
    assert stale.status is watched.status is Status.PRECONDITION_FAILED


def test_version_ignores_wall_clock_of_leader_without_cluster_time() -> None:
    """The leader proposes an entry to expire a key before any other node has started."""
    stage = Stage(groups=3, replication=1)
    cluster = stage.cluster
    home = stage.leader(1)
    key = stage.key_of(1)
    stage.set(key, b"", ttl_ms=500)
    for name in cluster.names:
        cluster.crash(name, power=False)
    cluster.wall_offsets[home] = 7200.0
    cluster.start(home)
    stage.wait(3.0)
    restart_empty(stage)
    old = stage.set(key, b"old").version
    cluster.wipe(home)
    restart_empty(stage)
    assert stage.set(key, b"new").version > old


@pytest.mark.parametrize("durable", [False, True])
def test_version_increases_after_lossy_forced_recovery(durable: bool) -> None:
    stage = Stage(durable=durable, groups=1)
    stage.lead(0, "n1")
    stage.set(b"k", b"kept")
    stage.wait(0.3)
    stage.isolate("n3")
    lost = [stage.set(b"k", b"lost").version for _ in range(3)]
    for name in ("n1", "n2"):
        stage.cluster.wipe(name) if durable else stage.cluster.crash(name, power=True)
    stage.cluster.start_all()
    stage.cluster.network.heal()
    stage.wait(2.0)
    assert stage.node("n3").forced_recovery.force() == [0]
    stage.until(stage.ready, 30)
    assert stage.read(b"k").value == b"kept"
    assert stage.set(b"k", b"new").version > lost[-1]


def test_cross_group_read_discards_version_of_lost_log() -> None:
    """The raised version lies in the future, as it would after the system clock moved back."""
    stage = Stage(durable=False, groups=3, replication=1)
    reader = stage.leader(0)
    reads = [Get(stage.key_of(1)), Get(stage.key_of(2))]
    stage.submit(RaiseVersion(2**52), 1)
    stage.batch(reads, reader, atomic=True)
    assert stage.node(reader).known_versions()[1] == 2**52
    restart_empty(stage, stage.leader(1))
    version = stage.set(reads[0].key, b"new").version
    assert stage.batch(reads, reader, atomic=True)[0].value == b"new"
    assert stage.node(reader).known_versions()[1] == version < 2**52


@pytest.mark.parametrize("shortcuts", [False, True])
def test_read_unchanged_rejects_future_version(shortcuts: bool) -> None:
    machine = Machine(shortcuts=shortcuts)
    apply_payload(machine, encode_command(LogCommand(0, (), (Set(b"k", b"v"),), min_version=100)))
    results, _ = machine.reader.query(
        CommandBatch([ReadUnchanged((b"k",), x) for x in (101, 102)]), 0
    )
    assert [each.status for each in results] == [Status.OK, Status.PRECONDITION_FAILED]


def test_raise_version_never_lowers_and_stays_exact_in_json() -> None:
    ops = (RaiseVersion(2**63), Set(b"k", b""), RaiseVersion(-1), Set(b"k", b""))
    results = apply_command(Machine(), LogCommand(0, (), ops))
    assert [each.version - MAX_RAISED_VERSION for each in results[1::2]] == [1, 2]
