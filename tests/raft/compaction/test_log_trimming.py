"""Tests for log retention: entries are kept only for lagging replicas, and only up to a limit."""

import pytest

from raftcache.raft.log import log as log_module
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import TINY_LOG, RaftCluster, ShortLog, command

SHORT_RECENT_LOG = ShortLog(max_log_bytes=5_000, log_recent_bytes=100)


def fill(c: RaftCluster, name: str, numbers: range) -> None:
    """Write each number as a separate entry through the leader ``name``."""
    for number in numbers:
        c.write(name, b"%06d" % number)


@pytest.mark.parametrize("members", ["a", "abc"])
@pytest.mark.parametrize("durable", [False, True])
def test_fully_replicated_entries_are_trimmed_on_all_replicas(durable: bool, members: str) -> None:
    c = RaftCluster(members, options=SHORT_RECENT_LOG, durable=durable)
    c.elect("a")
    fill(c, "a", range(100))
    c.until(lambda: all(c[name].raft_log.bytes <= 150 for name in members))


@pytest.mark.parametrize("durable", [False, True])
def test_rejoining_follower_catches_up_from_log_after_leader_change(durable: bool) -> None:
    c = RaftCluster(options=SHORT_RECENT_LOG, durable=durable)
    c.elect("a")
    fill(c, "a", range(50))
    c.converge()
    c.isolate("c")
    fill(c, "a", range(50, 150))
    c.until(lambda: c["b"].commit >= c["a"].commit)
    c["a"].group.transfers.begin("b")
    c.until(lambda: c["b"].is_leader and c["b"].group.leader_ready)
    fill(c, "b", range(150, 200))
    c.reconnect("c")
    c.converge()
    assert c["c"].state == [b"%06d" % i for i in range(200)]
    assert c["a"].group.snapshots.sent == c["b"].group.snapshots.sent == 0
    fill(c, "b", range(200, 220))
    c.until(lambda: all(c[name].raft_log.bytes <= 150 for name in "abc"))


def test_trim_keeps_entries_needed_by_connected_follower() -> None:
    """A slightly lagging follower receives entries. Only a larger lag requires a snapshot."""
    c = RaftCluster(options=TINY_LOG)
    leader = c.elect("a")
    c.held = {("a", "c")}
    fill(c, "a", range(40))
    assert leader.raft_log.bytes > 200
    assert leader.raft_log.first_index <= leader.group.followers["c"].match
    c.held.clear()
    c.converge()
    assert leader.group.snapshots.sent == 0
    fill(c, "a", range(40))
    c.until(lambda: leader.raft_log.bytes <= 250)


def test_trim_ignores_disconnected_follower() -> None:
    c = RaftCluster(options=TINY_LOG)
    leader = c.elect("a")
    c.crash("c")
    fill(c, "a", range(100))
    c.until(lambda: leader.raft_log.bytes <= 260, limit_s=0.1)


def test_restarted_leader_with_a_conflicting_tail_catches_up_from_log() -> None:
    c = RaftCluster(options=SHORT_RECENT_LOG, durable=True)
    c.elect("a")
    fill(c, "a", range(50))
    c.run_for(0.1)
    c.isolate("a")
    c["a"].propose(b"lost", b"lost")
    c.run_for(0.05)
    c.crash("a")
    c.held.clear()
    fill(c, c.elect("b").name, range(5))
    c.elect("c")
    c.start("a")
    c.converge()
    assert c["a"].group.snapshots.received == 0


def test_conflicting_tail_needs_no_snapshot_after_a_restart_of_all_nodes() -> None:
    c = RaftCluster(durable=True, options=RaftOptions(restart_wait_s=0.2))
    c.elect("a")
    fill(c, "a", range(9))
    for name in "bc":
        c[name].raft_log.request_snapshot()
    c.until(lambda: all(c[name].raft_log.has_snapshot_of(2) for name in "bc"))
    c.isolate("a")
    c["a"].propose(b"lost", b"lost")
    c.run_for(0.05)
    c.crash("a")
    c.held.clear()
    c.elect()
    for name in "bc":
        c.crash(name)
    for name in "bc":
        c.start(name)
    c.elect()
    c.start("a")
    c.converge()
    assert c["a"].group.snapshots.received == 0


@pytest.mark.parametrize(("size", "per_step"), [(1, 16384), (1024**2, 16)])
def test_long_log_is_freed_in_steps(size: int, per_step: int) -> None:
    log = log_module.Log()
    entry = command(bytes(size - 1))
    for _ in range(3 * per_step):
        log.append(entry, 1)
    log.trim(log.last_index, 0, None)
    assert (len(log.entries), log.bytes) == (2 * per_step, 2 * per_step * size)
    assert [log_module.free_step(log.entries) for _ in range(2)] == [True, False]
