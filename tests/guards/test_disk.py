"""The log on disk, and a restart from it (guarantees 4 and 5).

How ``GroupLog`` does it is told in ``tests/storage/test_group_log.py``; here it is shown what
a cluster would lose without.
"""

from __future__ import annotations

import pytest

from jepsen_like.simulation.env.runtime import SimRuntime
from raftcache.raft.configuration import Configuration
from raftcache.raft.log_entries import COMMAND, CorruptJournalError, SnapshotHeader
from raftcache.raft.member_list import Founding
from raftcache.raft.proposals import Outcome
from raftcache.storage import group_log as durable
from raftcache.storage import segments
from raftcache.storage.data_directory import DataDirectory, Identity, StorageError
from raftcache.storage.group_log import GroupLog
from tests.support.raft.harness import GROUP, Cluster
from tests.support.raft.scenario import (
    broke,
    cluster,
    construction,
    lost,
    other_leader,
    scenario,
    slow_disk,
    tear_the_last_write,
)
from tests.support.storage import Machine, NodeMachine, commands, fill, fill_segments


def flip_bit_of(c: Cluster, name: str, payload: bytes) -> None:
    """One bit of what was written as ``payload`` is another now."""
    for path, data in c.disks[name].contents().items():
        at = data.find(payload)
        if at >= 0:
            c.disks[name].flip(path, at, 0)
            return
    raise AssertionError(f"{payload!r} is not on the disk of {name}")


@scenario("journal-checksums")
def test_a_flipped_bit_becomes_no_write_that_nobody_made(guarded: bool) -> None:
    """A sector of c's disk goes bad while c is down. Checksums tell; a log without them is
    applied as it reads."""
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
        with pytest.raises(CorruptJournalError, match="empty the data directory"):
            c.start("c")
        return
    c.start("c")
    c.flow(1.0)
    assert broke(c, "two commands at index")
    assert c["c"].state[2] == b"qayload-2", "nobody wrote that"


@scenario("journal-checksums")
def test_a_torn_write_is_no_write(guarded: bool) -> None:
    """The power fails while c writes an entry: its length reached the disk before all of its data.
    Checksums tell, and the tail is cut off; a log without them has an entry that nobody
    proposed, at an index and of a term at which a takes it for its own."""
    c = cluster("abc", guarded=guarded, durable=True)
    c.elect("a")
    c.write("a", b"before")
    c.converge()
    slow_disk(c, "c")
    tear_the_last_write(c, "c")
    c.write("a", b"x" * 1500)
    c.until(lambda: c["c"].journal.last_index == c["a"].journal.last_index)
    c.crash("c", power=True)
    slow_disk(c, "c", 0.001)
    c.start("c")
    assert (len(c["c"].log) < len(c["a"].log)) is guarded
    c.flow(1.0)
    assert broke(c, "two commands at index") is not guarded
    assert (c["c"].state == [b"before", b"x" * 1500]) is guarded


@scenario("corruption-refusal")
def test_a_node_with_a_damaged_journal_does_not_start_with_less(guarded: bool) -> None:
    """PySyncObj logs a corrupt dump, and goes on without. Cut at the damage, b's log lacks
    what b has acknowledged; a is away, and c never had it: b and c decide."""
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
        with pytest.raises(CorruptJournalError, match="empty the data directory"):
            c.start("b")
        return
    term = c["a"].term
    c.start("b")
    c.held.clear()
    c.isolate("a")
    survivor = c[other_leader(c, term)]
    c.write(survivor.name, b"y")
    assert lost(proposals, survivor.state), "acknowledged, and gone"


@construction("log-beside-snapshot")
def test_a_restart_from_a_snapshot_keeps_the_log_after_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """PySyncObj discards the whole journal when there is a dump beside it that the journal was
    not compacted for. All processes are killed; no disk loses anything."""
    monkeypatch.setattr(durable, "SNAPSHOT_AFTER_BYTES", 1000)
    c = Cluster("abc", durable=True)
    c.elect("a")
    proposals = []
    for i in range(120):
        proposals += c.write("a", b"payload-%03d" % i)
    c.flow(0.2)
    assert any("snapshot-" in path for path in c.disks["a"].contents())
    for name in "abc":
        c.crash(name)
    for name in "abc":
        c.start(name)
    survivor = c.elect()
    c.write(survivor.name, b"last")
    assert not lost(proposals, survivor.state), "acknowledged, and gone"


@scenario("compaction-order")
def test_a_process_that_dies_while_its_log_is_compacted_loses_nothing(guarded: bool) -> None:
    """PySyncObj rewrites its journal in place. Here the snapshot is complete, and what follows
    it is about to take the place of the old log, when the process is killed."""
    machine = Machine()
    journal = machine.open()
    written = [COMMAND + b"%d" % i for i in range(12)]
    fill(journal, *written)
    machine.run()
    entry, before = journal.at(8), journal.at(7)
    assert entry is not None and before is not None and journal.durable_index == 12
    header = SnapshotHeader(8, entry[2], before[2], entry[0], Configuration(0, ("n1",)).encode())
    machine.store(journal, header, b"state", ended=machine.runtime.process.crash)
    machine.scheduler.run(machine.scheduler.now + 1.0)
    assert not machine.runtime.process.alive
    machine.runtime = machine.boot()
    journal = machine.open()
    assert (commands(journal)[-4:] == written[-4:]) is guarded, "on disk, and gone"
    assert journal.may_have_lost_state is not guarded


@scenario("shared-segments")
def test_the_snapshots_of_one_group_cost_no_other_its_log(
    guarded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The journals of a node's groups share their segments. The first one has x, which is
    acknowledged, of a group that is quiet from then on; another one goes on and on, and has a
    snapshot of all that it has there."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 4096)
    machine = NodeMachine()
    busy, quiet, _ = machine.open_all()
    fill(quiet, COMMAND + b"first", COMMAND + b"x")
    machine.run()
    assert quiet.durable_index == 2
    for _ in range(3):
        fill_segments(machine, busy, 2)
        machine.cover(busy)
    if guarded:
        assert commands(machine.restart_all()[1]) == [COMMAND + b"first", COMMAND + b"x"]
        return
    with pytest.raises(CorruptJournalError, match="of group 1 begins after entry 2, and what was"):
        machine.restart_all()
    assert not any(b"@x" in data for data in machine.disk.contents().values()), "and gone"


class InDataDirectories(Cluster):
    """Journals in data directories that say whose they are."""

    def make_journal(self, runtime: SimRuntime) -> GroupLog:
        identity = Identity("cluster", runtime.process.name, Founding(self.names, GROUP + 1, 3))
        return DataDirectory(runtime, "/data", identity).group_log(GROUP)


def copy_disk(c: Cluster, source: str, target: str) -> None:
    """A careless operator does it."""
    c.disks[target].restore(c.disks[source].contents())


@scenario("data-directory")
def test_a_node_does_not_start_with_another_nodes_log(guarded: bool) -> None:
    """a and b have x, which is acknowledged; c was away. Then a is given the directory of c: it has
    x no more and does not know it; b is away, a and c decide."""
    c = InDataDirectories("abc", durable=True, crippled=not guarded)
    c.elect("a")
    c.isolate("c")
    proposals = c.write("a", b"x")
    c.flow(0.1)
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
    survivor = c[other_leader(c, term)]
    c.write(survivor.name, b"y")
    assert lost(proposals, survivor.state), "acknowledged, and gone"


def test_acknowledged_writes_survive_a_power_failure_of_everybody() -> None:
    """Guarantees 2 to 4 together: whatever was un-synced is lost, everywhere, at any moment."""
    for seed in range(30):
        c = Cluster("abc", durable=True, seed=seed)
        c.elect()
        draw = c.scheduler.generator("test")
        proposals = []
        for i in range(10):
            leader = c.leader
            if leader is not None:
                proposals += leader.propose(b"%d" % i)
            c.flow(draw.choice([0.001, 0.002, 0.004]))
        before = [p.payload for p in proposals if p.outcome is Outcome.APPLIED]
        for name in c.names:
            c.crash(name, power=True)
        for name in c.names:
            c.start(name)
        c.elect()
        c.converge()
        assert [x for x in c["a"].state if x in before] == before, f"seed {seed}"
