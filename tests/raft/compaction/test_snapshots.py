"""Tests for snapshot transfer to followers that need compacted entries.

PySyncObj's own transfer applies a deposed leader's uncommitted tail, acknowledges failed
installations, and overwrites newer state with older state.
"""

import gc
from collections.abc import Callable, Iterator

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.background import Background
from tests.support.raft.harness import (
    GROUP,
    TINY_LOG,
    ListSnapshotReader,
    Member,
    RaftCluster,
    ShortLog,
    outcomes,
)
from tests.support.raft.snapshots import hold_snapshot, reject_snapshots


def make_far_behind(c: RaftCluster, count: int = 100, tail: int = 2) -> tuple[Member, list]:
    """Leave the former leader a far behind, with ``tail`` unreplicated entries.

    The other nodes commit ``count`` entries and trim their logs.

    Returns:
        The new leader and a's pending proposals.
    """
    assert c.elect().name == "a"
    c.isolate("a")
    proposals = c["a"].propose(*[b"lost-%d" % i for i in range(tail)])
    term = c["a"].term
    c.until(lambda: c.leader is not None and c.leader.term > term and c.leader.group.leader_ready)
    leader = c.leader
    assert leader is not None
    for i in range(count):
        c.write(leader.name, b"entry-%d" % i)
    c.until(lambda: leader.raft_log.first_index > 10)
    return leader, proposals


def hold_all_chunks(c: RaftCluster, leader: Member) -> None:
    """Like ``hold_snapshot``, but continue until all chunks are in flight."""
    hold_snapshot(c, leader)
    while not any(chunk.last for chunk in c.pending(leader.name, "a", wire.SnapshotChunk)):
        c.pass_time(0.001)


@pytest.mark.parametrize("durable", [False, True])
def test_lagging_follower_receives_snapshot_then_entries(durable: bool) -> None:
    c = RaftCluster(options=TINY_LOG, durable=durable)
    leader, proposals = make_far_behind(c)
    c.reconnect("a")
    c.converge()
    assert c["a"].state == [b"entry-%d" % i for i in range(100)]
    assert c["a"].group.snapshots.received == 1
    c.write(leader.name, b"later")
    c.converge()
    assert ProposalOutcome.APPLIED not in outcomes(proposals)
    assert None not in outcomes(proposals)


@pytest.mark.parametrize("durable", [False, True])
def test_snapshot_is_sent_once(durable: bool) -> None:
    """After the snapshot is installed, only log entries follow."""
    c = RaftCluster(options=TINY_LOG, durable=durable)
    leader, _ = make_far_behind(c)
    c.reconnect("a")
    c.converge()
    c.run_for(0.2)
    assert leader.group.snapshots.sent == 1


def test_transfer_restarts_after_disconnect() -> None:
    """Chunks carry their offset, so data lost with a connection is not skipped."""
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_snapshot(c, leader)
    c.deliver(leader.name, "a", 1)
    c.connect(leader.name, "a")
    c.converge()
    assert c["a"].state == [b"entry-%d" % i for i in range(100)]


def test_ignored_chunks_are_resent() -> None:
    """A recovering replica ignores chunks while its connection stays open.

    Only the leader's keepalive reveals the loss.
    """
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_snapshot(c, leader)
    assert c.drop(leader.name, "a", wire.SnapshotChunk)
    c.converge()
    assert c["a"].state == [b"entry-%d" % i for i in range(100)]
    assert leader.group.snapshots.sent > 1


def test_ignored_last_chunk_is_resent() -> None:
    """The last chunk is empty, so no data appears to be missing (simulator seed 840072)."""
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_all_chunks(c, leader)
    c.deliver(leader.name, "a", len(c.pending(leader.name, "a")) - 1)
    assert [chunk.last for chunk in c.drop(leader.name, "a")] == [True]
    c.converge()
    assert leader.group.snapshots.sent == 1


def test_partial_snapshot_is_dropped_when_term_ends() -> None:
    """A partial snapshot can use as much memory as the cache itself."""
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_all_chunks(c, leader)
    gc.collect()
    before = sum(isinstance(each, ListSnapshotReader) for each in gc.get_objects())
    c.deliver(leader.name, "a", len(c.pending(leader.name, "a")) - 1)
    assert sum(isinstance(each, ListSnapshotReader) for each in gc.get_objects()) == before + 1
    c["a"].group.on_message(leader.name, wire.TermNotice(GROUP, leader.term + 1))
    c["a"].group.on_timer()
    assert sum(isinstance(each, ListSnapshotReader) for each in gc.get_objects()) == before


def test_transfer_in_progress_is_not_restarted() -> None:
    """Keepalives must not restart a transfer while chunks are arriving or being decoded."""
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_snapshot(c, leader)
    for _ in range(20):
        c.deliver(leader.name, "a", 1)
        c.pass_time(0.05)
    c.converge()
    assert (leader.group.snapshots.sent, c["a"].group.snapshots.received) == (1, 1)


def test_keepalive_before_first_chunk_does_not_restart_transfer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On a busy leader, the heartbeat timer fires before the background work runs."""
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    runtime = leader.group.runtime
    run = runtime.background.run
    monkeypatch.setattr(
        runtime.background, "run", lambda step: runtime.call_later(0.2, lambda: run(step))
    )
    c.reconnect("a")
    c.converge()
    assert (leader.group.snapshots.sent, c["a"].group.snapshots.received) == (1, 1)


def test_new_leader_waits_for_previous_snapshot_install() -> None:
    """The follower cannot accept another snapshot yet, so resending it would be wasted."""
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_snapshot(c, leader)
    c.disks["a"].sync_seconds = (3.0, 3.0)
    while not c["a"].group.snapshots.installing:
        c.deliver(leader.name, "a", 1)
        c.deliver("a", leader.name)
        c.pass_time(0.001)
    c.crash(leader.name)
    other = "c" if leader.name == "b" else "b"
    c.held = set()
    c.run_for(2.0)
    assert c[other].is_leader
    c.disks["a"].sync_seconds = (0.0002, 0.002)
    c.converge()
    assert c["a"].state == [b"entry-%d" % i for i in range(100)]
    assert c[other].group.snapshots.sent == 0, "the first leader's snapshot is installed"


def test_complete_snapshot_is_not_installed_after_a_forced_recovery() -> None:
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_snapshot(c, leader)
    c.disks["a"].sync_seconds = (1.0, 1.0)
    survivor = c["a"].group
    c.until(lambda: survivor.snapshots.installing)
    for name in "bc":
        c.crash(name)
    assert survivor.recovery.force_recovery(Configuration(1, ("a", "b")))
    c.until(lambda: not survivor.snapshots.installing)
    assert (survivor.snapshots.received, survivor.voters) == (0, ("a", "b"))


def test_out_of_order_chunk_is_ignored() -> None:
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_all_chunks(c, leader)
    chunks = c.pending(leader.name, "a", wire.SnapshotChunk)
    c.drop(leader.name, "a", wire.SnapshotChunk)
    before = c["a"].log
    for chunk in [*chunks[2:], chunks[0], chunks[-1]]:
        c["a"].group.on_message(leader.name, chunk)
        c.run_pending()
    c.pass_time(0.05)
    assert c["a"].log == before
    c.pass_time(1.0)
    for chunk in [chunks[0], *chunks[:-1], *chunks[1:]]:
        c["a"].group.on_message(leader.name, chunk)
        c.run_pending()
    c.pass_time(0.05)
    assert c["a"].group.snapshots.received == 1, "duplicate chunks must be consumed once"
    c.converge()


@pytest.mark.parametrize("on_first_chunk", [True, False])
def test_snapshot_is_resent_after_failed_install(on_first_chunk: bool) -> None:
    """A follower that fails to install a snapshot must eventually catch up."""
    c = RaftCluster(options=TINY_LOG)
    make_far_behind(c)
    rejected = reject_snapshots(c["a"], times=1, on_first_chunk=on_first_chunk)
    c.reconnect("a")
    c.until(lambda: bool(rejected))
    c.converge(limit_s=5.0)


def test_full_disk_delays_snapshot_install() -> None:
    c = RaftCluster(options=TINY_LOG, durable=True)
    make_far_behind(c)
    c.disks["a"].free_bytes = 300
    c.reconnect("a")
    c.run_for(1.0)
    assert not c["a"].state
    c.disks["a"].free_bytes = None
    c.converge(limit_s=5.0)


def test_snapshot_from_earlier_term_gets_term_notice() -> None:
    c = RaftCluster()
    c.elect()
    follower = c["b"]
    before = c["b"].log
    c.sent.clear()
    chunk = wire.SnapshotChunk(GROUP, follower.term - 1, 50, 1, 1, b"\x40x", 0, b"", True)
    follower.group.on_message("c", chunk)
    c.run_pending()
    assert [m for s, t, m in c.sent if (s, t) == ("b", "c")] == [
        wire.TermNotice(GROUP, follower.term)
    ]
    assert follower.log == before


def test_new_leader_replaces_interrupted_transfer() -> None:
    """Chunks from the old and new leaders must not be mixed."""
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_snapshot(c, leader)
    c.deliver(leader.name, "a", 1)
    old = c.pending(leader.name, "a")
    other = "c" if leader.name == "b" else "b"
    c.crash(leader.name)
    c.until(lambda: c[other].is_leader)
    late = [m for m in old if isinstance(m, wire.SnapshotChunk)]
    for chunk in late:
        c["a"].group.on_message(leader.name, chunk)
        c.run_pending()
    c.converge()
    assert c["a"].state == [b"entry-%d" % i for i in range(100)]


def test_follower_receiving_snapshot_counts_as_alive() -> None:
    """PySyncObj sends no heartbeats during a transfer.

    If the follower were needed for a quorum, the leader would step down and the follower would
    campaign.
    """
    c = RaftCluster(options=ShortLog(snapshot_window_bytes=64))
    leader, _ = make_far_behind(c, count=300)
    other = "c" if leader.name == "b" else "b"
    c.crash(other)
    term = leader.term
    campaigns = c["a"].group.election.campaigns
    hold_snapshot(c, leader)
    # At one chunk per 20 ms, the transfer takes longer than any election timeout.
    for _ in range(100):
        c.deliver(leader.name, "a", 1)
        c.pass_time(0.02)
        c.deliver("a", leader.name)
    assert leader.is_leader and leader.term == term
    assert c["a"].group.election.campaigns == campaigns
    c.converge()


def test_transfer_pins_following_log_entries() -> None:
    """The log must continue where the snapshot ends, even if it is trimmed during the transfer."""
    c = RaftCluster(options=TINY_LOG)
    leader, _ = make_far_behind(c)
    hold_snapshot(c, leader)
    to_a = (leader.name, "a")
    c.held = {to_a}
    index = c.pending(*to_a, wire.SnapshotChunk)[0].index
    for i in range(30):
        c.write(leader.name, b"meanwhile-%d" % i)
    assert leader.raft_log.first_index <= index
    c.held.clear()
    c.converge()
    assert leader.group.snapshots.sent == 1


@pytest.mark.slow
def test_snapshot_is_durable_before_acknowledgment() -> None:
    """Guarantee 4 for snapshots: a power failure must not undo an acknowledged installation."""
    for seed in range(20):
        c = RaftCluster(options=TINY_LOG, durable=True, seed=seed)
        leader, _ = make_far_behind(c, tail=150)
        c.disks["a"].sync_seconds = (0.001, 0.02)
        c.reconnect("a")
        rng = c.scheduler.make_rng("test")
        c.run_for(0.07 + 0.05 * rng.random())
        match = leader.group.followers["a"].match
        c.crash("a", power=True)
        member = c.start("a", connect=False)
        assert member.raft_log.last_index >= match
        assert match == 0 or member.raft_log.term_at(match) == leader.raft_log.term_at(match)
        for other in "bc":
            c.connect("a", other)
        c.converge()


def test_each_background_step_sends_one_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    c = RaftCluster(options=TINY_LOG)
    steps = list[Callable[[], object]]()
    leader, _ = make_far_behind(c)
    monkeypatch.setattr(Background, "run", lambda _, step: steps.append(step))
    c.reconnect("a")
    c.until(lambda: leader.group.snapshots.sent == 1)
    for count in (1, 2, 3):
        assert steps[-1]()
        assert len(c.pending(leader.name, "a", wire.SnapshotChunk)) == count


def test_snapshots_are_taken_lazily() -> None:
    """Chunks are produced as they are sent, while later entries are applied."""
    c = RaftCluster(options=ShortLog(snapshot_window_bytes=128))
    leader, _ = make_far_behind(c)
    chunk_sizes: list[int] = []
    snapshot = leader.machine.snapshot

    def lazy() -> Iterator[bytes]:
        for chunk in list(snapshot()):
            chunk_sizes.append(len(chunk))
            yield chunk

    leader.machine.snapshot = lazy  # type: ignore[method-assign]
    hold_snapshot(c, leader)
    c.pass_time(0.1)
    assert sum(chunk_sizes) <= 128 + 64, "unacknowledged data must not exceed the window"
    c.converge()


def test_follower_writes_snapshot_while_it_arrives_and_deletes_an_abandoned_one() -> None:
    c = RaftCluster(options=TINY_LOG, durable=True)
    leader, _ = make_far_behind(c)
    hold_all_chunks(c, leader)
    c.held = {(leader.name, "a")}
    c.deliver(leader.name, "a", len(c.queues[leader.name, "a"]) // 2)
    c.pass_time(0.05)
    assert c["a"].raft_log.storing_snapshot and not c["a"].group.snapshots.installing
    c["a"].group.snapshots.close()
    c.until(lambda: not c["a"].raft_log.storing_snapshot)
    c.held = set()
    c.converge()
    assert c["a"].state == leader.state


def test_rejected_snapshots_are_deleted_from_disk() -> None:
    """Each retry has a higher index, so the files would fill the disk."""
    c = RaftCluster(durable=True, options=TINY_LOG)
    leader, _ = make_far_behind(c)
    rejected = reject_snapshots(c["a"], times=3)
    c.reconnect("a")
    for count in (1, 2, 3):
        c.until(lambda count=count: len(rejected) == count)  # type: ignore[misc]
        c.write(leader.name, b"more")
        assert not [path for path in c.disks["a"].contents() if "snapshot" in path]
    c.converge()
    c.run_for(0.1)
    c.crash("a", power=True)
    assert c.start("a").state == leader.state
