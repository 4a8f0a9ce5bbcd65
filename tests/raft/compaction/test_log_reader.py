"""Tests for catching up from the leader's disk, and for the waits that a backlog causes."""

import errno

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.compaction import log_reader, log_trimming
from raftcache.raft.group import MAX_READ_LAG
from raftcache.raft.options import RaftOptions
from raftcache.storage import group_log, paging, segments
from tests.support.raft.harness import RaftCluster

VALUES = [b"%03d" % number * 100 for number in range(60)]
OPTIONS = RaftOptions(log_recent_bytes=100, max_append_bytes=700, restart_wait_s=0.2)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 4096)
    monkeypatch.setattr(paging, "RESIDENT_BYTES", 0)
    monkeypatch.setattr(paging, "PAGE_BYTES", 1500)
    monkeypatch.setattr(log_reader, "WINDOW_BYTES", 3000)
    monkeypatch.setattr(log_trimming, "MAX_REQUIRED_BYTES", 2000)


def cluster_with_lagging_follower() -> RaftCluster:
    """Return a cluster in which ``c`` is down, and lacks entries that are only on disk."""
    c = RaftCluster(durable=True, options=OPTIONS)
    c.elect("a")
    c.crash("c")
    for value in VALUES:
        c.write("a", value)
    c.run_for(0.1)
    assert all(c[name].raft_log.bytes < 2000 for name in "ab")
    return c


def store_snapshot(c: RaftCluster, name: str) -> None:
    c[name].raft_log.request_snapshot()
    c.until(lambda: c[name].raft_log.has_snapshot_of(c[name].commit))


def entries_sent(c: RaftCluster, target: str) -> int:
    appends = [x for _, node, x in c.sent if node == target and isinstance(x, wire.Append)]
    return sum(len(append.entries) for append in appends)


@pytest.mark.parametrize("leader", "ab")
def test_follower_catches_up_from_disk_without_using_the_leaders_memory(leader: str) -> None:
    c = cluster_with_lagging_follower()
    store_snapshot(c, leader)
    log = c.elect(leader).raft_log
    before = log.bytes
    c.sent.clear()
    c.start("c")
    while c["c"].state != VALUES:
        c.hop()
        assert log.bytes <= before and c.now < 10
    assert c[leader].group.snapshots.sent == 0
    assert entries_sent(c, "c") < len(VALUES) + 5
    c.until(lambda: not any(c[name].raft_log.paged_entries for name in "abc"))


def test_catching_up_does_not_wait_for_timers() -> None:
    c = cluster_with_lagging_follower()
    c.start("c")
    c.until(lambda: len(c["c"].state) > 1)
    assert c.until(lambda: c["c"].state == VALUES) < 2 * OPTIONS.heartbeat_s


def test_leader_serves_while_a_read_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    c = cluster_with_lagging_follower()
    leader = c["a"]
    term = c["a"].term
    resumed = leader.runtime.future()
    read = leader.raft_log.read

    async def read_slowly(index: int) -> object:
        await resumed
        return await read(index)

    monkeypatch.setattr(leader.raft_log, "read", read_slowly)
    c.start("c")
    c.run_for(3.0)
    c.write("a", b"more")
    assert c["c"].state == [] and c["c"].group.has_leader and leader.term == term
    resumed.set_result(None)
    c.converge()


def test_reading_stops_without_acknowledgments() -> None:
    c = cluster_with_lagging_follower()
    c.start("c")
    c.until(lambda: len(c["c"].state) > 1)
    c.held = {("c", "a")}
    c.run_for(0.5)
    follower = c["a"].group.followers["c"]
    assert 5 < follower.sent - follower.match < 15


@pytest.mark.parametrize("change", ["congestion", "disconnect", "leadership"])
def test_entries_that_were_read_are_not_sent_after(change: str) -> None:
    c = cluster_with_lagging_follower()
    c.disks["a"].sync_seconds = (0.02, 0.02)
    c.start("c")
    c.until(lambda: c["a"].group.followers["c"].can_pipeline)
    c.hop()
    if change == "congestion":
        c["a"].group.on_congested("c", True)
    elif change == "disconnect":
        c.disconnect("a", "c")
    else:
        c["a"].group.engine.resign()
    c.sent.clear()
    c.pass_time(0.05)
    assert entries_sent(c, "c") == 0
    c["a"].group.on_congested("c", False)
    c.heal()
    c.converge()


@pytest.mark.parametrize("fault", ["flip", "error"])
@pytest.mark.parametrize("covered", [False, True])
def test_unreadable_entries_lead_to_a_snapshot(fault: str, covered: bool) -> None:
    c = cluster_with_lagging_follower()
    if covered:
        store_snapshot(c, "a")
    if fault == "flip":
        c.disks["a"].flip("/data/log/journal-0000000003", 2000, 0)
    else:
        c.disks["a"].errors["read"] = 1
    c.start("c")
    c.converge()
    assert c["c"].group.snapshots.received == 1
    c.run_for(1.5)
    c.crash("a")
    c.start("a")
    c.converge()
    c.elect("a")


def test_follower_catches_up_from_disk_after_an_earlier_read_failed() -> None:
    c = cluster_with_lagging_follower()
    c.disks["a"].errors["read"] = 1
    c.start("c")
    c.converge()
    c.crash("c")
    for value in VALUES:
        c.write("a", value)
    c.start("c")
    c.converge()
    assert c["a"].group.snapshots.sent == 1


def test_read_is_retried_without_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    c = cluster_with_lagging_follower()

    def read(*_: object) -> bytes:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(c["a"].runtime.disk, "read", read)
        c.start("c")
        c.run_for(1.0)
    c.converge()
    assert c["a"].group.snapshots.sent == 0


def test_log_keeps_a_limited_number_of_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    c = cluster_with_lagging_follower()
    monkeypatch.setattr(log_trimming, "MAX_LOG_ENTRIES", 50)
    c.until(lambda: len(c["a"].raft_log.entries) < 10)


def test_entries_of_a_stalled_follower_are_paged_out_before_a_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_trimming, "MAX_REQUIRED_BYTES", 100_000)
    c = RaftCluster(durable=True, options=OPTIONS)
    log = c.elect("a").raft_log
    c.isolate("c")
    c.write("a", *VALUES)
    c.run_for(0.1)
    assert not log.paged_entries
    store_snapshot(c, "a")
    assert log.bytes < 2000


def test_unreadable_unapplied_entries_stop_the_process() -> None:
    c = cluster_with_lagging_follower()
    c.crash("b")
    errors: list[BaseException] = []
    c.start("b").runtime.on_abort = errors.append
    c.disks["b"].errors["read"] = 1
    c.allow_violations = True
    c.until(lambda: bool(errors))
    assert isinstance(errors[0], OSError) and c["b"].state == []


def test_replay_stores_no_snapshot_until_it_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    c = cluster_with_lagging_follower()
    c.crash("b")
    c.disks["b"].sync_seconds = (0.02, 0.02)
    member = c.start("b")
    c.until(lambda: len(member.state) > 1)
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 1000)
    c.until(lambda: member.raft_log.has_snapshot_of(2))
    assert member.raft_log.has_snapshot_of(member.commit)


def test_replay_estimate_ignores_time_without_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    c = RaftCluster("a", durable=True)
    member = c.elect("a")
    clocks = {"cpu": 0.0, "waiting": 0.0}

    def advance(*_: object) -> bool:
        clocks["cpu"] += 0.25
        clocks["waiting"] += 2.0
        return True

    now = member.runtime.now
    monkeypatch.setattr(member.runtime, "cpu_time", lambda: clocks["cpu"])
    monkeypatch.setattr(member.runtime, "now", lambda: now() + clocks["waiting"])
    monkeypatch.setattr(member.machine, "advance", advance)
    c.write("a", b"x")
    assert member.raft_log.applying_s == 0.25


@pytest.mark.parametrize("count", [MAX_READ_LAG, MAX_READ_LAG + 1])
def test_throttling_pauses_only_a_follower_that_lags(count: int) -> None:
    c = RaftCluster(durable=True)
    c.elect("a")
    c["a"].group.apply_throttled = c["c"].group.apply_throttled = True
    c.isolate("c")
    c.write("a", *VALUES[:count])
    c.reconnect("c")
    c.run_for(2.0)
    assert c["c"].state == ([] if count > MAX_READ_LAG else VALUES[:count])
    c["c"].group.apply_throttled = False
    c.converge()


def test_throttled_follower_accepts_only_what_a_new_leader_needs() -> None:
    c = cluster_with_lagging_follower()
    c.start("c").group.throttled = True
    c.run_for(1.0)
    assert c["c"].state == []
    c.crash("a")
    c.elect("b")
    last_index = c["c"].raft_log.last_index
    (proposal,) = c["b"].propose(b"delayed")
    c.run_for(2.0)
    assert c["b"].is_leader and c["c"].raft_log.last_index == last_index
    c["c"].group.throttled = False
    c.until(lambda: proposal.outcome is not None)


@pytest.mark.parametrize("stopped", [False, True])
def test_new_leader_waits_for_a_large_wal_only_if_the_follower_can_shrink_it(
    stopped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    c = cluster_with_lagging_follower()
    monkeypatch.setattr(group_log.GroupLog, "wal_too_large", True)
    follower = c.start("c").group
    follower.throttled = True
    c.run_for(1.0)
    c.crash("a")
    if stopped:
        follower.fail_stop.discard_state()
    c.run_for(3.0)
    assert c["b"].is_leader and c["b"].group.leader_ready == stopped


def test_throttled_follower_accepts_the_entry_that_its_repair_needs() -> None:
    c = RaftCluster(durable=True)
    c.elect("a")
    c.write("a", b"x")
    c.converge()
    c.crash("b")
    c["c"].group.throttled = True
    c["c"].group.fail_stop.on_diverged()
    c.until(lambda: c["c"].group.fail_stop.stop is None)
