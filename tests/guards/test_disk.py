"""Scenarios for the WAL and for restarts from disk (guarantees 4 and 5).

``tests/storage/test_group_log.py`` tests the mechanisms. These scenarios show what a cluster would
lose without them.
"""

import pytest

from jepsen_like.simulation.env.runtime import SimRuntime
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log_entries import COMMAND, CorruptDataError, SnapshotHeader
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.member_list import BootstrapConfig
from raftcache.storage import group_log as durable
from raftcache.storage import segments
from raftcache.storage.data_directory import DataDirectory, DirectoryIdentity, StorageError
from raftcache.storage.group_log import GroupLog
from tests.support.raft.harness import GROUP, RaftCluster
from tests.support.raft.scenario import (
    avoided_defect,
    cluster,
    has_violation,
    lost_writes,
    scenario,
    slow_disk,
    tear_last_write,
    wait_for_new_leader,
    without_restart_check,
)
from tests.support.storage import NodeStorageHost, StorageHost, commands, fill, fill_segments


def flip_bit_of(c: RaftCluster, name: str, payload: bytes) -> None:
    """Flip one bit of ``payload`` on the disk of ``name``."""
    for path, data in c.disks[name].contents().items():
        offset = data.find(payload)
        if offset >= 0:
            c.disks[name].flip(path, offset, 0)
            return
    raise AssertionError(f"{payload!r} is not on the disk of {name}")


@scenario("wal-checksums")
def test_bit_flip_does_not_produce_phantom_write(guarded: bool) -> None:
    """A sector on c's disk is corrupted while c is down. Without checksums, c applies the data."""
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    for i in range(5):
        c.write("a", b"payload-%d" % i)
    c.converge()
    c.write("a", b"another block")
    c.converge()
    c.crash("c")
    flip_bit_of(c, "c", b"payload-2")
    if guarded:
        with pytest.raises(CorruptDataError, match="empty the data directory"):
            c.start("c")
        return
    c.start("c")
    c.run_for(1.0)
    assert has_violation(c, "two commands at index")
    assert c["c"].state[2] == b"qayload-2", "the corrupt value must have been applied"


@scenario("wal-checksums")
def test_torn_write_is_discarded(guarded: bool) -> None:
    """Node c loses power during a write whose length reaches the disk before all its data.

    With checksums, the tail is discarded. Without them, c has an entry that was never proposed but
    matches the leader's by index and term.
    """
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    c.write("a", b"before")
    c.converge()
    slow_disk(c, "c")
    tear_last_write(c, "c")
    c.write("a", b"x" * 1500)
    c.until(lambda: c["c"].raft_log.last_index == c["a"].raft_log.last_index)
    c.crash("c", power=True)
    slow_disk(c, "c", 0.001)
    c.start("c")
    assert (len(c["c"].log) < len(c["a"].log)) is guarded
    c.run_for(1.0)
    assert has_violation(c, "two commands at index") is not guarded
    assert (c["c"].state == [b"before", b"x" * 1500]) is guarded


@scenario("corruption-check")
@without_restart_check
def test_node_with_corrupt_wal_does_not_start(guarded: bool) -> None:
    """PySyncObj logs a corrupt dump and continues without it.

    If b's log were truncated at the corruption, it would lack acknowledged entries. With a
    isolated, b would elect a leader together with c, which never had them.
    """
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    c.isolate("c")
    proposals = []
    for i in range(5):
        proposals += c.write("a", b"payload-%d" % i)
    c.until(lambda: c["b"].commit == c["a"].commit)
    c.crash("b")
    flip_bit_of(c, "b", b"payload-1")
    if guarded:
        with pytest.raises(CorruptDataError, match="empty the data directory"):
            c.start("b")
        return
    term = c["a"].term
    c.start("b")
    c.held.clear()
    c.isolate("a")
    survivor = c[wait_for_new_leader(c, term)]
    c.write(survivor.name, b"y")
    assert lost_writes(proposals, survivor.state), "acknowledged write lost"


@avoided_defect("snapshot-keeps-log")
def test_restart_from_snapshot_keeps_later_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """PySyncObj discards the entire journal if it was not compacted for the existing dump.

    All processes are killed, and no disk loses data.
    """
    monkeypatch.setattr(durable, "SNAPSHOT_AFTER_BYTES", 1000)
    c = RaftCluster("abc", durable=True)
    c.elect("a")
    proposals = []
    for i in range(120):
        proposals += c.write("a", b"payload-%03d" % i)
    c.run_for(0.2)
    assert any("snapshot-" in path for path in c.disks["a"].contents())
    for name in "abc":
        c.crash(name)
    for name in "abc":
        c.start(name)
    survivor = c.elect()
    c.write(survivor.name, b"last")
    assert not lost_writes(proposals, survivor.state), "acknowledged write lost"


@scenario("compaction-order")
def test_crash_during_compaction_loses_nothing(guarded: bool) -> None:
    """PySyncObj rewrites its journal in place.

    Here the process is killed after the snapshot is complete and before the compaction is recorded.
    """
    machine = StorageHost()
    log = machine.open()
    written = [COMMAND + b"%d" % i for i in range(12)]
    fill(log, *written)
    machine.run()
    entry = log.entry_at(8)
    before = log.entry_at(7)
    assert entry is not None and before is not None and log.durable_index == 12
    header = SnapshotHeader(8, entry[2], before[2], entry[0], Configuration(0, ("n1",)).encode())
    machine.store(log, header, b"state", on_done=machine.runtime.process.crash)
    machine.scheduler.run(machine.scheduler.now + 1.0)
    assert not machine.runtime.process.alive
    machine.runtime = machine.boot()
    log = machine.open()
    assert (commands(log)[-4:] == written[-4:]) is guarded, "durable entries lost"
    assert log.may_have_lost_state is not guarded


@scenario("shared-segments")
def test_snapshot_of_one_group_keeps_entries_of_others(
    guarded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The groups on a node share WAL segments.

    The first segment has the acknowledged entry x of a group that then goes idle. Another group
    keeps writing and takes snapshots that cover all its own entries in that segment.
    """
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 4096)
    machine = NodeStorageHost()
    busy, quiet, _ = machine.open_all()
    fill(quiet, COMMAND + b"first", COMMAND + b"x")
    machine.run()
    assert quiet.durable_index == 2
    for _ in range(3):
        fill_segments(machine, busy, 2)
        machine.snapshot_all(busy)
    if guarded:
        assert commands(machine.restart_all()[1]) == [COMMAND + b"first", COMMAND + b"x"]
        return
    with pytest.raises(CorruptDataError, match="of group 1 starts after index 2, and earlier"):
        machine.restart_all()
    assert not any(b"@x" in data for data in machine.disk.contents().values()), "x must be lost"


class DataDirectoryCluster(RaftCluster):
    """A cluster whose logs are in data directories with an identity file."""

    def make_log(self, runtime: SimRuntime) -> GroupLog:
        identity = DirectoryIdentity(
            "cluster", runtime.process.name, BootstrapConfig(self.names, 3)
        )
        return DataDirectory(runtime, "/data", identity).group_log(GROUP)


def copy_disk(c: RaftCluster, source: str, target: str) -> None:
    """Replace the disk contents of ``target`` with those of ``source``, as an operator might."""
    c.disks[target].restore(c.disks[source].contents())


@scenario("data-directory")
@without_restart_check
def test_node_does_not_start_with_log_of_other_node(guarded: bool) -> None:
    """Nodes a and b acknowledge x while c is isolated. Then a gets c's data directory.

    Node a has silently lost x, and with b isolated, a and c would elect a leader.
    """
    c = DataDirectoryCluster("abc", durable=True, allow_violations=not guarded)
    c.elect("a")
    c.isolate("c")
    proposals = c.write("a", b"x")
    c.run_for(0.1)
    term = c["a"].term
    c.crash("a")
    copy_disk(c, "c", "a")
    if guarded:
        with pytest.raises(StorageError, match="belongs to node 'c', not 'a'"):
            c.start("a")
        return
    c.start("a")
    c.held.clear()
    c.isolate("b")
    survivor = c[wait_for_new_leader(c, term)]
    c.write(survivor.name, b"y")
    assert lost_writes(proposals, survivor.state), "acknowledged write lost"


def test_acknowledged_writes_survive_cluster_wide_power_failure() -> None:
    """Guarantees 2 to 4 combined: all nodes lose their unsynced data at a random time."""
    for seed in range(30):
        c = RaftCluster("abc", durable=True, seed=seed)
        c.elect()
        rng = c.scheduler.make_rng("test")
        proposals = []
        for i in range(10):
            leader = c.leader
            if leader is not None:
                proposals += leader.propose(b"%d" % i)
            c.run_for(rng.choice([0.001, 0.002, 0.004]))
        before = [p.payload for p in proposals if p.outcome is ProposalOutcome.APPLIED]
        for name in c.names:
            c.crash(name, power=True)
        for name in c.names:
            c.start(name)
        c.elect()
        c.converge()
        assert [x for x in c["a"].state if x in before] == before, f"seed {seed}"
