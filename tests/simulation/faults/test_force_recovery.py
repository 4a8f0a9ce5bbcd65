"""Tests for ``force-recovery`` with a survivor that lacks acknowledged writes.

Those writes must be lost consistently on all nodes.
"""

import pytest

from raftcache.cache.ops import Status
from raftcache.cluster.request_context import RequestContext
from raftcache.raft import messages as wire
from raftcache.raft.repair.recovery import SKIPPED_TERMS
from tests.support.cluster.stage import Stage

SURVIVOR = "n3"


def make_survivor_lag(stage: Stage, writes: int, elections: int = 0) -> list[bytes]:
    """Make the survivor lag behind the majority.

    Write one key on all nodes, isolate the survivor, and then overwrite that key and write
    ``writes`` new ones.

    Returns:
        All keys, starting with the overwritten one.
    """
    keys = [stage.key_of(0, number) for number in range(1 + writes)]
    stage.lead(0, "n1")
    stage.set(keys[0], b"old")
    stage.wait(0.3)
    stage.isolate(SURVIVOR)
    for number in range(elections):
        stage.node(stage.leader(0)).replicas[0].raft.transfers.begin(("n2", "n1")[number % 2])
        stage.wait(0.3)
    for key in keys:
        assert stage.set(key, b"lost").status <= Status.CREATED
    return keys


def force_recovery(stage: Stage) -> None:
    stage.cluster.network.heal()
    stage.wait(2.0)
    stage.until(lambda: not stage.node(SURVIVOR).replicas[0].raft.has_leader)
    assert stage.node(SURVIVOR).forced_recovery.force() == [0]


def replica_values(stage: Stage, keys: list[bytes]) -> list[list[bytes | None]]:
    """Return the values of ``keys`` on each replica."""
    stage.wait(0.5)
    replicas = stage.cluster.replicas(0)
    return [[replica.machine.reader.read(key).value for key in keys] for _, replica in replicas]


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("elections", [0, 3])
def test_forced_recovery_converges_on_survivor_state(durable: bool, elections: int) -> None:
    stage = Stage(durable=durable, groups=1)
    keys = make_survivor_lag(stage, 2, elections)
    for name in ("n1", "n2"):
        stage.cluster.wipe(name)
    stage.cluster.start_all()
    force_recovery(stage)
    stage.until(stage.ready)
    stage.set(keys[1], b"new")
    assert replica_values(stage, keys) == [[b"old", b"new", None]] * 3


def recover_without_n2(stage: Stage, keys: list[bytes]) -> None:
    """Force recovery and write while n2 is down with its data intact, then restart n2."""
    stage.cluster.crash("n2", power=False)
    stage.cluster.wipe("n1")
    stage.cluster.start("n1")
    force_recovery(stage)
    stage.until(lambda: stage.node("n1").not_ready_reason() is None)
    assert stage.set(keys[1], b"new").status is Status.CREATED
    stage.cluster.start("n2")


@pytest.mark.parametrize("elections", [0, 1, 2, 5])
def test_forced_recovery_discards_writes_of_returning_node(
    elections: int,
) -> None:
    """The returning node may have entries from the survivor's next term or a later one."""
    stage = Stage(groups=1)
    keys = make_survivor_lag(stage, 2, elections)
    recover_without_n2(stage, keys)
    stage.until(stage.ready)
    assert replica_values(stage, keys) == [[b"old", b"new", None]] * 3


def test_forced_recovery_replaces_snapshot_of_returning_node() -> None:
    stage = Stage(groups=1)
    keys = make_survivor_lag(stage, 2)
    while not any("snapshot-" in path for path in stage.cluster.disks["n2"].durable_paths()):
        stage.set(keys[0], b"lost" * 1000)
    stage.wait(0.5)
    recover_without_n2(stage, keys)
    stage.until(stage.ready)
    assert stage.read(keys[0], "n2").value == b"old"
    assert replica_values(stage, keys) == [[b"old", b"new", None]] * 3


def test_forced_recovery_snapshot_behind_commit_index_is_rejected() -> None:
    stage = Stage(groups=1)
    make_survivor_lag(stage, 2)
    raft = stage.node("n2").replicas[0].raft
    term = raft.log.term + SKIPPED_TERMS
    chunk = wire.SnapshotChunk(0, term, raft.commit_index - 1, term, term, b"", 0, b"", False)
    with pytest.raises(wire.WireError, match="start it without its data"):
        raft.on_message(SURVIVOR, chunk)


def test_repeated_force_recovery_is_rejected_after_restart() -> None:
    stage = Stage(groups=1)
    keys = make_survivor_lag(stage, 1)
    for name in ("n1", "n2"):
        stage.cluster.wipe(name)
    stage.cluster.start_all()
    stage.cluster.network.heal()
    stage.wait(2.0)
    stage.until(lambda: bool(stage.node(SURVIVOR).status().recovery_tokens))
    assert "n1 and n2 restarted without data" in (stage.node(SURVIVOR).not_ready_reason() or "")
    tokens = stage.node(SURVIVOR).status().recovery_tokens
    assert stage.node(SURVIVOR).forced_recovery.force(
        (), stage.node(SURVIVOR).forced_recovery.groups_of(tokens)
    )
    stage.until(stage.ready)
    stage.cluster.crash(SURVIVOR, power=False)
    stage.wait(2.0)
    assert stage.set(keys[1], b"new").status is Status.CREATED
    stage.isolate(SURVIVOR)
    stage.cluster.start(SURVIVOR)
    stage.wait(0.5)
    assert stage.node(SURVIVOR).status().recovery_tokens
    with pytest.raises(ValueError, match="an earlier request may have succeeded"):
        stage.node(SURVIVOR).forced_recovery.groups_of(tokens)


def test_follower_read_ignores_entries_lost_in_forced_recovery() -> None:
    """Node n2 has applied more entries than the new leader, so any read index is below its applied
    index.
    """
    stage = Stage(groups=1)
    keys = make_survivor_lag(stage, 20)
    stage.wait(0.3)
    stage.cluster.wipe("n1")
    stage.cluster.start("n1")
    stage.cluster.network.heal()
    stage.isolate("n2")
    stage.wait(3.0)
    stage.until(lambda: not stage.node(SURVIVOR).replicas[0].raft.has_leader)
    assert stage.node(SURVIVOR).forced_recovery.force() == [0]
    stage.until(lambda: stage.node("n1").not_ready_reason() is None, 20)
    stage.set(keys[0], b"new")
    stage.cluster.network.heal()
    node = stage.node("n2")
    reads = []
    for _ in range(300):
        reads.append(node.read(RequestContext(node.now() + 1), keys[0]))
        stage.wait(0.01)
    stage.wait(1.5)
    assert b"lost" not in {read.result().value for read in reads}


def test_forced_recovery_without_data_outranks_a_returning_replica() -> None:
    """The terms of the returning replica start at the Unix time in microseconds."""
    stage = Stage(size=4, groups=1, replication=3)
    cluster = stage.cluster
    survivor, blank, returning = stage.node().topology.placement[0]
    for _ in range(5):
        stage.set(b"k", b"lost")
    cluster.crash(returning, power=False)
    for name in (survivor, blank):
        cluster.wipe(name)
    cluster.start(survivor)
    cluster.start(blank)
    stage.wait(2.0)
    assert stage.node(survivor).forced_recovery.force() == [0]
    stage.until(lambda: stage.node(blank).not_ready_reason() is None, 20)
    assert stage.set(b"k", b"new", survivor).status is Status.CREATED
    cluster.crash(survivor, power=False)
    cluster.start(returning)
    stage.wait(3.0)
    cluster.start(survivor)
    stage.until(stage.ready, 20)
    assert replica_values(stage, [b"k"]) == [[b"new"]] * 3


def recover_alone(stage: Stage, survivor: str) -> list[str]:
    """Kill all other nodes, force recovery without them, and return their names."""
    excluded = [name for name in stage.cluster.names if name != survivor]
    for name in excluded:
        stage.cluster.crash(name, power=False)
    stage.wait(2.0)
    assert stage.node(survivor).forced_recovery.force(excluded) == [0, 1]
    stage.until(lambda: stage.node(survivor).not_ready_reason() is None)
    stage.wait(0.1)
    return excluded


def assert_converges(stage: Stage, keys: list[bytes], value: bytes) -> None:
    def restored() -> bool:
        replicas = [x for group in (0, 1) for _, x in stage.cluster.replicas(group)]
        return stage.ready() and sum(x.serves for x in replicas) == 6

    stage.until(restored, 20)
    for name in stage.cluster.names:
        assert [stage.read(key, name).value for key in keys] == [value] * len(keys)
        assert [stage.stale(key, name).value for key in keys] == [value] * len(keys)


@pytest.mark.parametrize("placement_lost", [False, True])
def test_forced_recovery_prevails_over_restarted_majority(placement_lost: bool) -> None:
    """The survivor also restarts, so it does not know which of its entries are committed."""
    stage = Stage(restart_wait=0.3)
    cluster = stage.cluster
    keys = [stage.key_of(0), stage.key_of(1)]
    if placement_lost:
        stage.node("n1").topology._file = None
    excluded = recover_alone(stage, "n1")
    for key in keys:
        assert stage.set(key, b"kept").status is Status.CREATED
    cluster.crash("n1", power=True)
    for name in excluded:
        cluster.start(name)
    stage.wait(3.0)
    for key in keys * 3:
        assert stage.set(key, b"lost", "n2").status <= Status.CREATED
    cluster.start("n1")
    assert_converges(stage, keys, b"kept")


@pytest.mark.parametrize("durable", [True, False])
def test_forced_recovery_prevails_over_running_majority(durable: bool) -> None:
    """The excluded nodes hold an election later than the survivor, and therefore issue higher
    versions.
    """
    stage = Stage(durable=durable)
    keys = [stage.key_of(0), stage.key_of(1)]
    for group in (0, 1):
        stage.lead(group, "n2")
    stage.isolate("n1")
    stage.wait(3.0)
    assert stage.node("n1").forced_recovery.force(["n2", "n3"]) == [0, 1]
    stage.wait(0.5)
    for key in keys:
        assert stage.set(key, b"kept").status is Status.CREATED
    stage.wait(1.0)
    stage.node("n2").replicas[1].raft.transfers.begin("n3")
    stage.wait(0.2)
    lost = stage.set(keys[1], b"lost", "n2")
    assert lost.version > stage.read(keys[1]).version
    stage.cluster.network.heal()
    stage.until(lambda: 1 not in stage.node("n3").replicas, 10)
    assert stage.set(keys[1], b"kept").version > lost.version
    assert_converges(stage, keys, b"kept")


def test_forced_recovery_ignores_terms_of_uninformed_peers() -> None:
    stage = Stage()
    stage.node("n2").reports._announce_recovery_terms = lambda: None  # type: ignore[method-assign]
    raft = stage.node("n1").replicas[0].raft
    stage.isolate("n1")
    stage.wait(3.0)
    assert stage.node("n1").forced_recovery.force(["n2", "n3"], [0]) == [0]
    stage.until(lambda: raft.leader_ready)
    stage.cluster.network.heal()
    stage.until(lambda: stage.node("n2").topology.configurations[0].recovery_term > 0, 10)
    stage.node("n2").peers.send("n1", wire.TermNotice(0, raft.log.term + 100))
    term = raft.log.term
    stage.wait(0.1)
    assert raft.log.term == term


def test_later_forced_recovery_prevails_over_earlier_one() -> None:
    stage = Stage()
    cluster = stage.cluster
    keys = [stage.key_of(0), stage.key_of(1)]
    for survivor, value in (("n3", b"lost"), ("n1", b"kept")):
        cluster.start(survivor)
        recover_alone(stage, survivor)
        for key in keys:
            assert stage.set(key, value, survivor).status is Status.CREATED
    cluster.start_all()
    assert_converges(stage, keys, b"kept")


def leave_only_discarded_replica(stage: Stage) -> bytes:
    """Discard the survivor's state, wipe the other nodes, and return a key with the value "old"."""
    for _ in range(60):  # compacts the log, so that new replicas need a snapshot
        stage.set(b"filler", b"x" * 2000)
    stage.wait(2.0)
    (key,) = make_survivor_lag(stage, 0)
    stage.node(SURVIVOR).hosted[0].raft.fail_stop.discard_state()
    for name in ("n1", "n2"):
        stage.cluster.wipe(name)
    stage.cluster.network.heal()
    stage.wait(5.0)
    return key


@pytest.mark.parametrize("already_forced", [False, True])
@pytest.mark.parametrize("durable", [True, False])
def test_discarded_survivor_recovers_after_restart(durable: bool, already_forced: bool) -> None:
    stage = Stage(durable=durable, groups=1)
    key = leave_only_discarded_replica(stage)
    stage.cluster.start_all()
    if already_forced:
        assert stage.node(SURVIVOR).forced_recovery.force() == [0]
    stage.wait(3.0)
    assert ("restart this node" in str(stage.node(SURVIVOR).not_ready_reason())) is durable
    stage.cluster.crash(SURVIVOR, power=False)
    stage.cluster.start(SURVIVOR)
    if durable or already_forced:
        force_recovery(stage)
    else:
        stage.cluster.bootstrap()
    stage.until(stage.ready)
    assert replica_values(stage, [key]) == [[b"old" if durable else None]] * 3


def test_skip_entry_rejects_discarded_state_that_is_on_disk() -> None:
    stage = Stage(groups=1, restart_wait=0.3)
    key = leave_only_discarded_replica(stage)
    node = stage.node(SURVIVOR)
    node.forced_recovery.force(("n1", "n2"))
    stage.wait(3.0)
    stop = node.hosted[0].raft.fail_stop.stop
    assert stop is not None
    with pytest.raises(ValueError, match="Restart n3"):
        node.replica_manager.skip_entry(0, stop.index, keep_partial=True, force=True)
    stage.cluster.crash(SURVIVOR, power=False)
    stage.cluster.start(SURVIVOR)
    stage.wait(3.0)
    assert stage.read(key, SURVIVOR).value == b"old"
