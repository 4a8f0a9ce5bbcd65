"""Tests that logs and retained values stay within the memory reserve, and that followers still
catch up.
"""

import itertools
from unittest.mock import AsyncMock, Mock

import pytest

from raftcache.cache.ops import Clear, ConfigOverride, Result, Set, Status
from raftcache.cluster.messages import BackupReply, BackupRequest, BackupStep
from raftcache.cluster.replica import reserve
from raftcache.cluster.request_context import RequestContext
from raftcache.config import memory
from raftcache.raft.compaction import log_reader, log_trimming
from raftcache.raft.compaction.snapshot_transfer import RETRY_S
from raftcache.raft.group import RaftGroup
from tests.support.cluster.stage import Stage

MB = 1024**2
RESERVE = 4 * MB
"""With a ``max_memory`` of 24 MB, the capacity is 12 MB."""
VALUE = bytes(50_000)


@pytest.fixture(autouse=True)
def small_reserve(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "MIN_RESERVE_BYTES", RESERVE)
    # The ratio of this rate to the reserve is the same as with a reserve of 64 MB.
    monkeypatch.setattr(reserve, "MIN_PROGRESS_BYTES_PER_S", RESERVE // 64)
    monkeypatch.setattr(memory, "MIN_HISTORY_BYTES", 0)
    monkeypatch.setattr(log_trimming, "MAX_REQUIRED_BYTES", RESERVE // 8)
    monkeypatch.setattr(log_reader, "WINDOW_BYTES", RESERVE // 16)


def make_stage(groups: int = 1, *, durable: bool = False) -> Stage:
    settings = {"max_memory": 24 * MB, "leader_placement": "follow"}
    stage = Stage(durable=durable, groups=groups, native=True, real_retention=True, **settings)
    for group in range(groups):
        stage.lead(group, "n1")
    return stage


def raft_of(stage: Stage, name: str = "n1") -> RaftGroup:
    return stage.node(name).hosted[0].raft


def overwrite(stage: Stage, count: int, via: str = "n1") -> None:
    """Like ``write``, but to 40 keys, and check the memory of all logs."""
    for number in range(count):
        result = stage.set(stage.key_of(0, number % 40), VALUE, via)
        assert result.status in (Status.OK, Status.CREATED)
        stage.wait(0.002)
        assert all(log_memory(stage, name) < RESERVE + MB for name in stage.cluster.nodes)


def transfer(stage: Stage, name: str) -> None:
    """Unlike ``Stage.lead``, this does not need all nodes to be ready."""
    if (leader := stage.leader(0)) != name:
        raft_of(stage, leader).transfers.begin(name)
    stage.until(lambda: raft_of(stage, name).leader_ready)


def wait_until_applied(stage: Stage, name: str) -> None:
    index = max(raft_of(stage, each).commit_index for each in stage.cluster.nodes)
    stage.until(lambda: raft_of(stage, name).applied_index >= index, 30.0)


def log_memory(stage: Stage, name: str = "n1") -> int:
    return sum(replica.raft.log.memory for replica in stage.node(name).hosted.values())


def write(stage: Stage, count: int, group: int = 0) -> None:
    """Write ``count`` values of 50 KB at up to 25 MB/s."""
    for number in range(count):
        assert stage.set(stage.key_of(group, number), VALUE).status in (Status.OK, Status.CREATED)
        stage.wait(0.002)


def retain(stage: Stage, name: str, size: int) -> None:
    """Make a node measure ``size`` bytes of retained memory whenever it may hold any."""
    node = stage.node(name)

    def allocated_bytes() -> int:
        busy = node.backups.frozen.held or any(
            x.raft.snapshots.active for x in node.hosted.values()
        )
        charged = sum(replica.machine.cache.table.used for replica in node.hosted.values())
        return 12 * MB + size if busy else charged

    node.reserve.allocated_bytes = allocated_bytes
    stage.wait(0.1)


def test_reserve_gives_all_log_retention_to_the_only_busy_group() -> None:
    stage = make_stage(groups=4)
    stage.isolate("n3")
    write(stage, 25)
    stage.cluster.network.heal()
    stage.until(lambda: stage.stale(stage.key_of(0, 24), "n3").value == VALUE)
    assert stage.node().replicas[0].raft.snapshots.sent == 0


def test_reserve_limits_the_logs_of_all_groups_together() -> None:
    stage = make_stage(groups=4)
    stage.cluster.crash("n3", power=False)
    for group in range(4):
        write(stage, 25, group)
    stage.wait(0.1)
    assert all(MB < log_memory(stage, name) <= reserve.HIGH * RESERVE for name in ("n1", "n2"))


def test_reserve_delays_writes_so_that_one_snapshot_suffices() -> None:
    stage = make_stage()
    stage.cluster.crash("n3", power=False)
    write(stage, 200)
    stage.cluster.network.delay("n3", "n1", 0.05)  # snapshots progress at about 20 MB/s
    stage.cluster.start("n3")
    leader = stage.node().replicas[0].raft
    stage.until(lambda: leader.snapshots.sent > 0)
    for number in itertools.count():
        assert stage.set(stage.key_of(0, number % 200), VALUE).status is Status.OK
        assert leader.snapshots.sent == 1 and log_memory(stage) <= RESERVE
        if leader.followers["n3"].match > leader.log.last_index - 20:
            break
        stage.wait(0.002)


def test_spare_entries_give_way_to_retained_values_without_delaying_writes() -> None:
    stage = make_stage()
    raft = stage.node().replicas[0].raft
    retain(stage, "n1", RESERVE // 4)
    stage.cluster.crash("n3", power=False)
    raft.snapshots.storing += 1
    for _ in range(80):
        raft.snapshots.progress_bytes += len(VALUE)
        write(stage, 1)
        assert not raft.throttled and log_memory(stage) < RESERVE * 3 // 4


def test_stopped_follower_limits_its_log_while_its_snapshots_stall() -> None:
    stage = make_stage()
    write(stage, 1)
    follower = stage.node("n3").hosted[0].raft
    follower.snapshots._decode_next = lambda: False  # type: ignore[method-assign]
    follower.fail_stop.discard_state()
    for _ in range(200):
        write(stage, 1)
        assert all(log_memory(stage, name) < RESERVE + MB for name in stage.cluster.names)


def fill_log_during_failing_repair(patch: pytest.MonkeyPatch, step: str) -> Stage:
    stage = make_stage(durable=step == "store")
    write(stage, 1)
    follower = stage.node("n3").hosted[0].raft
    if step == "decode":
        reader = Mock(add=Mock(side_effect=MemoryError))
        patch.setattr(follower.snapshots, "_machine", Mock(snapshot_reader=lambda: reader))
    elif step == "store":
        patch.setattr(follower.log, "store_snapshot", AsyncMock(return_value=False))
    else:
        patch.setattr(follower.fail_stop, "install", Mock(return_value=False))
    follower.fail_stop.discard_state()
    for _ in range(200):
        write(stage, 1)
        stage.wait(0.03)
        assert all(log_memory(stage, name) < RESERVE + MB for name in stage.cluster.names)
    return stage


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "crashed"), [("decode", None), ("store", "n1"), ("install", "n2")]
)
def test_stopped_follower_limits_its_log_until_a_repair_succeeds(
    step: str, crashed: str | None
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        stage = fill_log_during_failing_repair(patch, step)
        if crashed:
            stage.cluster.crash(crashed, power=False)
            stage.wait(5.0)
    follower = stage.node("n3").hosted[0].raft
    stage.until(lambda: follower.caught_up and not follower.throttled)
    assert stage.stale(stage.key_of(0, 0), "n3").value == VALUE


def start_transfer_with_full_reserve(*, durable: bool = False) -> Stage:
    stage = make_stage(durable=durable)
    stage.cluster.crash("n3", power=False)
    write(stage, 200)
    raft_of(stage).log.drop_paged(raft_of(stage).applied_index)
    retain(stage, "n1", 2 * RESERVE)
    stage.cluster.network.delay("n3", "n1", 0.02)
    stage.cluster.start("n3")
    stage.until(lambda: stage.node().replicas[0].raft.snapshots.sent > 0)
    return stage


@pytest.mark.parametrize("durable", [False, True])
def test_aborted_snapshot_transfer_is_retried_after_a_delay(durable: bool) -> None:
    stage = start_transfer_with_full_reserve(durable=durable)
    snapshots = stage.node().replicas[0].raft.snapshots
    for _ in range(100):
        stage.node().write(RequestContext(stage.node().now() + 5.0), Set(stage.key_of(0), b"new"))
        stage.wait(4 * RETRY_S / 100)
    assert 1 < snapshots.sent <= 5
    stage.node().reserve.allocated_bytes = None
    stage.until(lambda: len(stage.node("n3").hosted[0].machine.cache) == 200)


def test_snapshot_transfer_that_a_quorum_needs_is_not_aborted() -> None:
    stage = start_transfer_with_full_reserve()
    stage.cluster.crash("n2", power=False)
    assert stage.set(stage.key_of(0), b"new").status is Status.OK


@pytest.mark.parametrize("groups", [1, 3])
def test_reserve_abandons_a_stalled_follower_without_delaying_writes(groups: int) -> None:
    stage = make_stage(groups)
    stage.isolate("n3")
    leaders = [replica.raft for replica in stage.node().replicas.values()]
    for number in range(200):
        write(stage, 1, number % groups)
        assert not any(leader.throttled for leader in leaders) and log_memory(stage) < RESERVE + MB
    assert stage.node().peers.connected("n3")
    assert any(leader.log.first_index > leader.followers["n3"].match for leader in leaders)


def test_reserve_frees_the_entries_of_an_abandoned_follower() -> None:
    stage = make_stage()
    stage.isolate("n3")
    write(stage, 120)
    stage.wait(0.1)
    assert stage.node().peers.connected("n3")
    assert log_memory(stage) <= reserve.LOW * RESERVE


@pytest.mark.slow
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("retained", [0, RESERVE // 2])
def test_follower_discards_old_state_only_if_snapshot_does_not_fit(
    durable: bool, retained: int
) -> None:
    stage = make_stage(durable=durable)
    stage.set(b"old", b"value")
    retain(stage, "n3", retained)
    stage.isolate("n3")
    stage.until(lambda: not stage.node().peers.connected("n3"), 10.0)
    write(stage, 90)
    leader = stage.node().replicas[0].raft
    leader.log.drop_paged(leader.applied_index)
    stage.cluster.network.heal()
    stage.cluster.network.delay("n3", "n1", 0.05)
    follower = stage.node("n3").hosted[0]
    stage.until(lambda: follower.raft.snapshots.received > 0 or not len(follower.machine.cache))
    assert follower.raft.fail_stop.discarded is bool(retained)
    assert stage.node("n3").status().stopped == ()
    assert stage.read(b"old", "n3").value == b"value"
    stage.until(stage.ready)
    assert len(follower.machine.cache) == 91 and follower.raft.fail_stop.stops == 0


def test_follower_without_state_votes_and_is_repaired_by_the_next_leader() -> None:
    stage = make_stage()
    stage.set(b"old", b"value")
    retain(stage, "n3", RESERVE // 2)
    stage.isolate("n3")
    stage.until(lambda: not stage.node().peers.connected("n3"), 10.0)
    write(stage, 90)
    stage.cluster.network.heal()
    stage.cluster.network.delay("n3", "n1", 0.05)
    follower = stage.node("n3").hosted[0]
    stage.until(lambda: follower.raft.fail_stop.discarded)
    stage.cluster.crash("n1", power=False)
    stage.until(lambda: stage.cluster.leader(0) == "n2")
    assert stage.set(b"new", b"value", "n2").status is Status.CREATED
    stage.until(lambda: len(follower.machine.cache) == 92)


def test_backup_is_aborted_when_retained_values_exceed_the_reserve() -> None:
    stage = make_stage()
    replies = list[BackupReply]()
    retain(stage, "n1", 2 * RESERVE)
    backups = stage.node().backups.frozen
    backups.on_request(BackupRequest(1, "b", BackupStep.FREEZE, 0, pause_ms=100), replies.append)
    stage.until(lambda: not backups.held, 0.1)
    backups.on_request(BackupRequest(2, "b", BackupStep.CONFIRM, 0), replies.append)
    assert "exceed the memory reserved for them" in repr(replies[-1])


def test_idle_leader_releases_large_last_entries() -> None:
    stage = make_stage(groups=4)
    stage.batch([Set(stage.key_of(0, number), VALUE) for number in range(12)], atomic=True)
    stage.until(lambda: all(log_memory(stage, name) < 400_000 for name in stage.cluster.names))


def test_shrunk_group_takes_a_snapshot_when_a_restart_would_not_fit() -> None:
    stage = make_stage(durable=True)
    stage.set(b"key", b"value")
    raft = stage.node().replicas[0].raft
    raft.snapshots.peak_bytes = 14 * MB
    stage.until(lambda: raft.snapshots.peak_bytes < MB)


@pytest.mark.parametrize("work", ["snapshot", "deletion"])
def test_full_reserve_delays_writes_until_slow_local_work_ends(
    work: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = make_stage(durable=True)
    write(stage, 5)
    node = stage.node()
    results = list[Result]()
    replica = node.replicas[0]
    resumed = node.runtime.future()

    async def store_slowly(*_: object) -> bool:
        await resumed
        return False

    with monkeypatch.context() as patch:
        if work == "snapshot":
            patch.setattr(replica.raft.log, "store_snapshot", store_slowly)
            node.runtime.spawn(replica.raft.snapshots.store(), "snapshot")
        else:
            patch.setattr(type(replica.machine), "reclaim", lambda *_: None)
            stage.submit(Clear(), 0)
        stage.wait(3.0)
        node.reserve.allocated_bytes = lambda: 12 * MB + 2 * RESERVE
        stage.wait(0.6)  # an idle node checks its reserve twice per second
        node.submit(RequestContext(node.now() + 5.0), (Set(b"key", VALUE),), results.extend)
        stage.wait(2 * reserve.MAX_DELAY_S)
        assert not results
    resumed.set_result(None)
    stage.until(lambda: bool(results))
    assert results[0].status is Status.CREATED


def test_stalled_local_snapshots_are_logged_and_do_not_block_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = make_stage(durable=True)
    log = Mock()
    monkeypatch.setattr(reserve, "_log", log)
    write(stage, 5)
    for name, node in stage.cluster.nodes.items():
        raft = node.replicas[0].raft
        retain(stage, name, 2 * RESERVE)
        monkeypatch.setattr(raft.log, "store_snapshot", Mock(return_value=node.runtime.future()))
        node.runtime.spawn(raft.snapshots.store(), "snapshot")
    stage.wait(10.0)
    assert log.warning.call_count == 3
    assert all(stage.read(stage.key_of(0), name).value == VALUE for name in stage.cluster.names)


@pytest.mark.slow
@pytest.mark.parametrize("leader", ["n1", "n2"])
@pytest.mark.parametrize(("missed", "copies"), [(4 * RESERVE, 0), (8 * RESERVE, 1)])
def test_follower_catches_up_from_disk_within_the_history(
    leader: str, missed: int, copies: int
) -> None:
    """The history is twice the capacity, or 6 times the reserve."""
    stage = make_stage(durable=True)
    stage.cluster.crash("n3", power=False)
    retain(stage, "n1", RESERVE * 7 // 8)
    raft_of(stage).snapshots.storing += 1
    overwrite(stage, missed // len(VALUE))
    raft_of(stage).snapshots.storing -= 1
    assert raft_of(stage).log.has_snapshot_of(raft_of(stage).applied_index // 2)
    transfer(stage, leader)
    stage.cluster.start("n3")
    stage.until(lambda: "n3" in stage.cluster.nodes)
    wait_until_applied(stage, "n3")
    assert raft_of(stage, "n3").snapshots.received == copies
    stage.wait(2.0)
    for node in stage.cluster.nodes.values():
        assert node.data is not None and not node.hosted[0].raft.log.paged_entries
        assert sum(segment.size for segment in node.data.wal.segments.retained) < 6 * MB


@pytest.mark.slow
@pytest.mark.parametrize("missed", [100, 600])
def test_slow_follower_catches_up_from_disk_under_faster_writes(missed: int) -> None:
    """It receives about 2 MB/s, and first a snapshot if it has missed more than the history."""
    stage = make_stage(durable=True)
    write(stage, 200)
    stage.cluster.crash("n3", power=False)
    overwrite(stage, missed)
    stage.cluster.network.delay("n3", "n1", 0.2)
    stage.cluster.start("n3")
    leader = raft_of(stage)
    stage.until(lambda: leader.is_responsive("n3"))
    pipeline = [Set(stage.key_of(0, number), VALUE) for number in range(8)]
    for _ in range(400):
        assert {result.status for result in stage.batch(pipeline)} == {Status.OK}
        stage.wait(0.01)
        if leader.followers["n3"].match > leader.log.last_index - 10:
            break
    else:
        pytest.fail("the follower has not caught up")
    assert leader.snapshots.sent == (missed == 600)


def test_history_survives_entries_that_exceed_the_reserve() -> None:
    stage = make_stage(groups=2, durable=True)
    stage.cluster.crash("n3", power=False)
    log = raft_of(stage).log
    missing_index = log.last_index + 1
    for group in (0, 1) * 3:
        stage.set(stage.key_of(group), bytes(RESERVE // 2))
        stage.wait(0.1)
    assert log.first_index < missing_index


def test_history_grows_with_maxmemory() -> None:
    stage = make_stage(durable=True)
    stage.submit(ConfigOverride(100 * MB), 0)
    data = stage.node("n2").data
    assert data is not None
    stage.until(lambda: data.wal.max_history_bytes == 200 * MB)


@pytest.mark.slow
def test_history_survives_large_entries_beside_retained_values() -> None:
    stage = make_stage(durable=True)
    stage.cluster.crash("n3", power=False)
    overwrite(stage, 60)
    log = raft_of(stage).log
    first_index = log.first_index
    retain(stage, "n1", RESERVE * 7 // 8)
    raft_of(stage).snapshots.storing += 1
    stage.set(b"large", bytes(600_000))
    stage.wait(0.2)
    assert log.first_index == first_index


@pytest.mark.slow
def test_stalled_follower_does_not_delay_writes_for_entries_on_disk() -> None:
    stage = make_stage(durable=True)
    stage.isolate("n3")
    for _ in range(150):
        overwrite(stage, 1)
        assert not raft_of(stage).throttled
    assert stage.node().peers.connected("n3") and raft_of(stage).log.paged_entries


@pytest.mark.slow
def test_catching_up_waits_for_snapshots_if_the_wal_is_too_large(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = make_stage(durable=True)
    stage.cluster.crash("n3", power=False)
    overwrite(stage, 400)
    stage.cluster.start("n3")
    stage.until(lambda: "n3" in stage.cluster.nodes)
    follower = raft_of(stage, "n3")
    data = stage.node("n3").data
    assert data is not None
    data.wal.max_history_bytes = 4 * MB
    stage.cluster.network.delay("n3", "n1", 0.01)
    resumed = stage.node("n3").runtime.future()
    with monkeypatch.context() as patch:
        patch.setattr(follower.log, "store_snapshot", Mock(return_value=resumed))
        patch.setattr(follower.log, "defers_snapshot", lambda *_: bool(follower.snapshots.storing))
        stage.wait(3.0)
        assert 5 * MB < sum(segment.size for segment in data.wal.segments.retained) < 8 * MB
    resumed.set_result(False)
    wait_until_applied(stage, "n3")
    assert follower.snapshots.received == 0


def backlog_bytes(raft: RaftGroup) -> int:
    return (raft.log.last_index - raft.applied_index) * len(VALUE)


@pytest.mark.slow
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("crashed", [None, "n1"])
def test_stopped_follower_limits_its_log_if_no_leader_takes_a_snapshot(
    durable: bool, crashed: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = make_stage(durable=durable)
    write(stage, 1)
    follower = raft_of(stage, "n3")
    with monkeypatch.context() as patch:
        for name in ("n1", "n2"):
            patch.setattr(raft_of(stage, name).snapshots, "take", lambda: None)
        follower.fail_stop.discard_state()
        for leader in ("n1", "n2", "n1"):
            transfer(stage, leader)
            overwrite(stage, 100, leader)
            assert backlog_bytes(follower) < 8 * MB
    if crashed:  # the next leader needs the follower in order to commit
        stage.cluster.crash(crashed, power=False)
    stage.until(lambda: follower.caught_up and not follower.throttled, 10.0)
    assert stage.set(b"new", b"value", "n3").status is Status.CREATED


@pytest.mark.slow
@pytest.mark.parametrize("durable", [False, True])
def test_follower_that_cannot_keep_up_with_applying_limits_its_backlog(
    durable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = make_stage(durable=durable)
    write(stage, 1)
    follower = raft_of(stage, "n3")
    term = raft_of(stage).log.term
    with monkeypatch.context() as patch:
        patch.setattr(follower, "_apply", lambda: None)
        overwrite(stage, 300)
        assert RESERVE // 2 < backlog_bytes(follower) < 8 * MB
    wait_until_applied(stage, "n3")
    assert follower.log.term == term and follower.snapshots.received == (not durable)


@pytest.mark.slow
def test_backlog_waits_for_a_snapshot_that_fills_the_reserve() -> None:
    stage = make_stage(durable=True)
    write(stage, 1)
    follower = raft_of(stage, "n3")
    term = raft_of(stage).log.term
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(follower, "_apply", lambda: None)
        overwrite(stage, 60)
        retain(stage, "n3", 2 * RESERVE)
        follower.snapshots.storing += 1
        stage.wait(0.1)
    applied = follower.applied_index
    stage.wait(3.0)
    assert follower.applied_index == applied and follower.log.term == term
    assert stage.read(stage.key_of(0, 39), "n3").value == VALUE
    follower.snapshots.storing -= 1
    wait_until_applied(stage, "n3")
