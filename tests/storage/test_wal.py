"""Journals that share a log keep what they call durable, with one write and fdatasync for all."""

from __future__ import annotations

import contextlib
import itertools
import random

import pytest
from structlog.testing import capture_logs

from jepsen_like.simulation.env.disk import SECTOR
from jepsen_like.simulation.env.runtime import SimRuntime
from raftcache.raft.configuration import Configuration
from raftcache.raft.log import Log
from raftcache.raft.log_entries import CorruptJournalError, SnapshotHeader
from raftcache.storage import group_log, segments
from raftcache.storage.format import (
    HEADER_BYTES,
    SEGMENTS,
    Payload,
    Record,
    encode_block,
    encode_payload,
)
from raftcache.storage.group_log import GroupLog
from raftcache.storage.replay import recover
from raftcache.storage.segments import segment_path
from raftcache.storage.state_file import State, write_state
from raftcache.storage.wal import WriteAheadLog
from tests.support.raft.harness import GROUP, Cluster
from tests.support.storage import (
    LOG,
    VOTERS,
    NodeMachine,
    PowerCutError,
    commands,
    fill,
    fill_segments,
    install,
    settled,
    snapshot_at,
)


@pytest.fixture
def machine() -> NodeMachine:
    return NodeMachine()


# -- one write for all


def test_what_all_journals_have_in_one_turn_takes_one_write_and_one_sync(
    machine: NodeMachine,
) -> None:
    journals = settled(machine)
    done = machine.watch()
    for journal in journals:
        fill(journal, b"x", b"y")
        journal.vote(2, "n2")
    machine.run()
    assert [journal.durable_index for journal in journals] == [3, 3, 3]
    assert all(journal.vote_durable for journal in journals)
    assert done == [("write", segment_path(LOG, 1)), ("sync", segment_path(LOG, 1))]


@pytest.mark.parametrize("size", [100, 1500])
def test_a_group_with_much_to_write_does_not_hold_up_the_others(
    machine: NodeMachine, size: int
) -> None:
    """Not even with entries that make a block each."""
    journals = settled(machine)
    machine.disk.sync_seconds = (0.001, 0.001)
    fill(journals[0], *[b"x" * size] * 200)
    fill(journals[1], b"y")
    journals[2].vote(2, "n2")
    machine.run(0.005)
    assert journals[1].durable_index == 2 and journals[2].vote_durable
    assert journals[0].durable_index < journals[0].last_index
    machine.run(0.5)
    assert journals[0].durable_index == journals[0].last_index


@pytest.mark.parametrize("power", [False, True])
def test_every_group_finds_its_own_after_a_restart(machine: NodeMachine, power: bool) -> None:
    journals = settled(machine)
    added = [[b"first"], [b"first"], [b"first"]]
    for i in range(60):
        added[i % 3].append(b"%d " % i * 50)
        fill(journals[i % 3], added[i % 3][-1])
        machine.run(0.005)
    for group, journal in enumerate(journals):
        journal.vote(group + 5, f"n{group}")
    machine.run()
    assert len(machine.kept()) > 2
    journals = machine.restart_all(power=power)
    assert [commands(journal) for journal in journals] == added
    assert [journal.term for journal in journals] == [5, 6, 7]
    assert [journal.voted_for for journal in journals] == ["n0", "n1", "n2"]


def test_votes_of_all_groups_are_written_while_an_entry_of_one_waits_for_space(
    machine: NodeMachine,
) -> None:
    """A full disk: every group still has a leader."""
    journals = settled(machine)
    machine.disk.free_bytes = 0
    fill(journals[0], b"L" * 20_000)
    machine.run(1.0)
    assert journals[0].durable_index == 1 and not journals[1].has_room
    for journal in journals:
        journal.vote(7, "n3")
        if journal is not journals[0]:
            fill(journal, b"\x01", term=7)
    machine.run()
    assert all(journal.vote_durable for journal in journals)
    assert [journal.durable_index for journal in journals] == [1, 2, 2]
    journals = machine.restart_all()
    assert [journal.voted_for for journal in journals] == ["n3"] * 3
    assert [journal.last_index for journal in journals] == [1, 2, 2]


def test_a_sync_that_fails_costs_nobody_anything(machine: NodeMachine) -> None:
    """All that was in the block is written again, with what has come since."""
    journals = settled(machine)
    machine.disk.errors["fdatasync"] = 1
    for journal in journals[:2]:
        fill(journal, b"x")
    machine.run_until(lambda: not machine.disk.errors["fdatasync"])
    fill(journals[2], b"x")
    machine.run()
    assert [journal.durable_index for journal in journals] == [2, 2, 2]
    assert all(journal.has_room for journal in journals)
    fill(journals[0], b"y")
    machine.run()
    journals = machine.restart_all()
    assert [commands(journal)[1:] for journal in journals] == [[b"x", b"y"], [b"x"], [b"x"]]


def test_one_group_that_recovers_anew_leaves_the_others_theirs(machine: NodeMachine) -> None:
    """What the log has of it from before an unfinished recovery counts no more, and cannot come
    back."""
    journals = settled(machine)
    journals[1].vote(9, "n2")
    fill_segments(machine, journals[1], 2)
    machine.cover(journals[1])
    fill(journals[1], b"old")
    machine.run()
    write_state(machine.runtime.disk, "/data/group-0001", State.RECOVERING, Configuration())
    journals = machine.restart_all()
    assert [commands(journal) for journal in journals] == [[b"first"], [], [b"first"]]
    assert journals[1].term == 0
    fill(journals[1], b"anew")
    machine.run()
    for power in (False, True):
        journals = machine.restart_all(power=power)
        assert [commands(journal) for journal in journals] == [[b"first"], [b"anew"], [b"first"]]


# -- segments that are not needed any more


def test_a_segment_goes_only_when_the_snapshots_of_all_groups_cover_it(
    machine: NodeMachine,
) -> None:
    journals = settled(machine)
    added = fill_segments(machine, journals[0], 2)
    machine.cover(journals[0])
    assert machine.kept() == [1, 2, 3], "the others have their first entries there"
    fill(journals[1], b"x")
    fill(journals[2], b"x")
    machine.run()
    machine.cover(journals[1])
    assert machine.kept() == [1, 2, 3], "and one still does"
    machine.cover(journals[2])
    assert machine.kept() == [3]
    journals = machine.restart_all()
    assert commands(journals[0])[-1:] == added[-1:]
    assert [commands(journal)[-1] for journal in journals[1:]] == [b"x", b"x"]


def all_busy(machine: NodeMachine, journals: list[GroupLog], rounds: int) -> None:
    """Entries for all groups, and snapshots now and then."""
    for i in range(rounds):
        for journal in journals:
            fill(journal, b"%d " % journal.last_index * 30)
        machine.run(0.005)
        if i % 20 == 19:
            for journal in journals:
                machine.cover(journal)


def test_an_old_segment_is_written_over(machine: NodeMachine) -> None:
    """Rather than that another one is allocated; and what it held counts no more."""
    journals = settled(machine)
    all_busy(machine, journals, 60)
    done = machine.watch()
    begun = machine.kept()[-1]
    all_busy(machine, journals, 100)
    assert machine.kept()[-1] > begun + 5
    assert not [path for what, path in done if what == "allocate"]
    before = [(journal.last_index, commands(journal)[-1]) for journal in journals]
    journals = machine.restart_all()
    assert [(journal.last_index, commands(journal)[-1]) for journal in journals] == before


@pytest.mark.parametrize("power", [False, True])
def test_a_disk_with_room_is_never_called_full_after_a_restart(
    machine: NodeMachine, power: bool
) -> None:
    """The segments that wait to be written over are still there when their turn comes."""
    journals = settled(machine)
    all_busy(machine, journals, 60)
    with capture_logs() as logs:
        for _ in range(3):
            journals = machine.restart_all(power=power)
            for _ in range(60):
                all_busy(machine, journals, 1)
                assert journals[0].has_room
    assert not logs


def test_the_files_of_a_log_with_snapshots_do_not_grow_in_number(
    machine: NodeMachine,
) -> None:
    journals = settled(machine)
    most = segments.MAX_REUSABLE + 6
    for _ in range(5):
        all_busy(machine, journals, 60)
        assert len(machine.segments()) <= most
        journals = machine.restart_all()


# -- a quiet group


@pytest.fixture
def small_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that a few segments are more than the groups' own logs would take."""
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 5000)


def quiet_and_busy(machine: NodeMachine) -> tuple[GroupLog, GroupLog]:
    """The first has three entries in the first segment, and a snapshot of two."""
    quiet, busy = machine.open_all()
    fill(quiet, b"1", b"2", b"3")
    machine.store(quiet, snapshot_at(quiet, 2), b"state")
    machine.run()
    return quiet, busy


def keep_busy(
    machine: NodeMachine, journal: GroupLog, count: int, quiet: GroupLog | None = None
) -> None:
    """Begin ``count`` more segments for one group, with snapshots whenever they are due; or less,
    when one of the ``quiet`` group is due."""
    last = machine.kept()[-1] + count
    while machine.kept()[-1] < last and not (quiet is not None and quiet.snapshot_due):
        fill(journal, b"busy" * 100)
        machine.run(0.01)
        if journal.snapshot_due:
            machine.cover(journal)


@pytest.mark.usefixtures("small_logs")
def test_a_quiet_group_that_holds_up_old_segments_is_asked_for_a_snapshot() -> None:
    machine = NodeMachine(groups=2)
    quiet, busy = quiet_and_busy(machine)
    keep_busy(machine, busy, 1)
    assert not quiet.snapshot_due, "the log is no longer than two would be"
    keep_busy(machine, busy, 20, quiet)
    assert quiet.snapshot_due and machine.kept()[0] == 1 and len(machine.kept()) < 6
    machine.cover(quiet)
    assert machine.kept()[0] > 1 and not quiet.snapshot_due
    keep_busy(machine, busy, 20)
    assert not quiet.snapshot_due, "it has nothing there any more"
    assert commands(machine.restart_all()[0])[-1] == b"3"


@pytest.mark.usefixtures("small_logs")
def test_what_no_snapshot_can_cover_yet_is_said_again_at_the_end_of_the_log() -> None:
    """The third entry is not committed, and may not be for days. Meanwhile the log must not
    grow."""
    machine = NodeMachine(groups=2)
    quiet, busy = quiet_and_busy(machine)
    for _ in range(10):
        keep_busy(machine, busy, 20, quiet)
        assert quiet.snapshot_due and len(machine.kept()) < 6
        oldest = machine.kept()[0]
        machine.store(quiet, snapshot_at(quiet, 2), b"state")
        machine.run()
        assert not quiet.snapshot_due
        keep_busy(machine, busy, 3)
        assert machine.kept()[0] > oldest
        quiet, busy = machine.restart_all()
        assert commands(quiet)[1:] == [b"2", b"3"] and quiet.durable_index <= 3


@pytest.mark.usefixtures("small_logs")
def test_a_crash_at_every_step_of_saying_it_again_loses_nothing() -> None:
    steps = 0
    while True:
        machine = NodeMachine(steps, groups=2)
        quiet, busy = quiet_and_busy(machine)
        keep_busy(machine, busy, 20, quiet)
        machine.disk.limit = machine.disk.changes + steps
        cut = False
        try:
            machine.store(quiet, snapshot_at(quiet, 2), b"state")
            machine.run()
            fill(busy, b"more")
            machine.cover(busy)
        except PowerCutError:
            cut = True
        machine.disk.limit = None
        for power in (steps % 2 == 0, True):
            assert commands(machine.restart_all(power=power)[0])[1:] == [b"2", b"3"]
        if not cut:
            break
        steps += 1
    assert steps >= 5


@pytest.mark.usefixtures("small_logs")
def test_old_segments_stay_while_what_was_said_again_is_in_doubt() -> None:
    """A killed process left it in the page cache, and the disk does not take it: until it is
    written elsewhere only an old segment has it."""
    doubtful = 0
    for seed in range(40):
        machine = NodeMachine(seed, groups=2)
        quiet, busy = quiet_and_busy(machine)
        keep_busy(machine, busy, segments.MAX_REUSABLE + 4)
        machine.cover(busy)
        stored = machine.store(quiet, snapshot_at(quiet, 2), b"state")
        machine.run_until(stored.done)
        machine.run(0.0)  # its record is on its way to the disk
        quiet, busy = machine.restart_all(power=False)
        disk = machine.runtime.disk
        doubt = recover(disk, LOG, SEGMENTS.numbers(disk.list(LOG)), machine.wal.seed).doubt
        doubtful += doubt is not None and [record.group for record in doubt.records] == [0]
        machine.disk.errors["fdatasync"] = 1
        last = busy.last_index
        fill(busy, *[b"more" * 300] * 3)
        while busy.durable_index == last:
            machine.run(0.0001)
        machine.run(0.0006)
        machine.disk.errors.clear()
        assert commands(machine.restart_all()[0])[1:] == [b"2", b"3"], f"seed {seed}"
    assert doubtful > 10


@pytest.mark.usefixtures("small_logs")
def test_a_group_without_a_leader_does_not_let_the_log_grow_for_ever() -> None:
    """It has no snapshot, and after a restart nothing that it knows to be committed."""
    c = Neighbours("abc", durable=True)
    c.elect("a")
    c.write("a", b"1", b"2")
    c.converge()
    for name in "abc":
        c.crash(name)
    member = c.start("a")
    busy = c.busy
    for _ in range(300):
        fill(busy, b"busy" * 100)
        c.flow(0.02)
        if busy.snapshot_due:
            member.runtime.spawn(store(busy, snapshot_at(busy, busy.last_index)), "store")
    assert len(member.runtime.disk.list(LOG)) < 10 + segments.MAX_REUSABLE
    c.crash("a", power=True)
    assert [payload for _, payload in c.start("a").log][-2:] == [b"1", b"2"]


class Neighbours(Cluster):
    """In the log of each node there is another group. ``busy``: its journal at the node that was
    started last."""

    def make_journal(self, runtime: SimRuntime) -> Log:
        wal = WriteAheadLog.open(runtime, LOG)
        self.busy = GroupLog.open(runtime, wal, GROUP + 1, "/data/busy")
        return GroupLog.open(runtime, wal, GROUP, "/data/group")


async def store(journal: GroupLog, header: SnapshotHeader) -> None:
    if await journal.store(header, [b"state"]):
        journal.compact(header.index)


# -- damage


@pytest.mark.parametrize("at", [5, 25, 130, 145])
def test_damage_before_its_end_is_refused(machine: NodeMachine, at: int) -> None:
    journals = settled(machine)
    for i in range(4):
        fill(journals[0], b"%d" % i)
        machine.run()
    machine.runtime.process.crash(False)
    machine.disk.flip(segment_path(LOG, 1), at, 3)
    machine.runtime = machine.boot()
    with pytest.raises(CorruptJournalError, match="before its end; empty the data directory"):
        machine.open_all()
    SimRuntime(machine.scheduler, machine.network, machine.disk, "n1").disk.lock("/data/lock")()


def test_what_an_old_segment_held_is_no_damage(machine: NodeMachine) -> None:
    """The next one is full of good blocks, each where it was written, under another number."""
    settled(machine)
    machine.runtime.process.crash(False)
    file, at = machine.disk.file(segment_path(LOG, 2)), 0
    for number in range(5):
        payload = encode_payload(Payload([Record(0, 7, "n3", 0, 0, [])]))
        block = encode_block(1, at, number, payload, machine.wal.seed)
        machine.disk.write(file, block, at)
        at += len(block)
    machine.runtime = machine.boot()
    assert [commands(journal) for journal in machine.open_all()] == [[b"first"]] * 3


def forged_blocks() -> bytes:
    """A value that a client made of blocks, one for each place where it may come to lie, and all
    that three times."""
    value = bytearray()
    for segment, before in [*itertools.product((1, 2, 3), range(400))] * 3:
        at = before + len(value)
        value += encode_block(segment, at, at // HEADER_BYTES, b"x")
    return bytes(value)


@pytest.mark.parametrize("segment_bytes", [4096, 2**20])
def test_a_torn_write_of_a_value_that_looks_like_blocks_is_no_damage(
    segment_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither in a segment of its own nor behind other blocks. It is cut off like any torn write,
    and what was acknowledged before is there."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", segment_bytes)
    machine = NodeMachine()
    journals = settled(machine)
    fill(journals[0], b"acknowledged")
    machine.run()
    value = forged_blocks()
    fill(journals[0], value)
    machine.run()
    machine.runtime.process.crash()
    path = next(path for path, data in machine.disk.contents().items() if value in data)
    assert (path == segment_path(LOG, 1)) is (segment_bytes > len(value))
    file = machine.disk.file(path)
    middle = (file.data.index(value) + len(value) // 2) // SECTOR * SECTOR
    machine.disk.write(file, memoryview(bytes(SECTOR)), middle)
    machine.runtime = machine.boot()
    assert commands(machine.open_all()[0]) == [b"first", b"acknowledged"]


# -- the law


class Story:
    """What one group did to its log, and what it was told is durable."""

    def __init__(self, journal: GroupLog) -> None:
        self.number = 0
        self.ever: set[tuple[int, bytes]] = set()
        self.votes: dict[int, str | None] = {0: None}
        self.committed = 0
        self.goes_on(journal)

    def goes_on(self, journal: GroupLog) -> None:
        """From what was found."""
        self.journal = journal
        self.committed = min(self.committed, journal.last_index)

    def add(self, draw: random.Random) -> None:
        self.number += 1
        command = b"%d " % self.number * draw.choice((1, 20, 200))
        fill(self.journal, command, term=self.journal.term)
        self.ever.add((self.journal.last_index, command))

    def step(self, machine: NodeMachine, draw: random.Random) -> None:
        journal = self.journal
        for _ in range(draw.choice((0, 1, 1, 4))):
            self.add(draw)
        if draw.random() < 0.05 and journal.last_index > max(self.committed, journal.first_index):
            first = max(self.committed + 1, journal.last_index - draw.randint(0, 3))
            journal.truncate(max(first, journal.first_index + 1))
        if draw.random() < 0.05:
            term = journal.term + 1
            self.votes[term] = draw.choice((None, "n1", "n2"))
            journal.vote(term, self.votes[term])
        if draw.random() < 0.1 or journal.snapshot_due:
            self.store(machine, draw)
        if draw.random() < 0.05:
            journal.trim(min(self.committed, journal.durable_index), 10, None)
        if draw.random() < 0.03:
            index = max(self.committed + 3, journal.last_index + draw.randint(-3, 5))
            machine.runtime.spawn(self.install(index), "install")

    def store(self, machine: NodeMachine, draw: random.Random) -> None:
        """A snapshot of what is committed: at times no more than was before."""
        journal = self.journal
        if draw.random() < 0.5:
            self.committed = max(self.committed, journal.durable_index)
        if journal.at(self.committed) is not None and journal.at(self.committed - 1) is not None:
            machine.store(journal, snapshot_at(journal, self.committed), b"state")

    async def install(self, index: int) -> None:
        """A snapshot of the leader's, with whose log ours does not agree."""
        journal, command = self.journal, b"installed"
        header = SnapshotHeader(index, journal.term, 0, command, VOTERS)
        self.ever.add((index, command))
        if await journal.store(header, [b"state"]) and self.committed < index - 1:
            self.committed = index
            install(journal, header)

    def promised(self) -> tuple[dict[int, bytes], int]:
        """Entries and a term that a crash must not take away."""
        journal = self.journal
        entries = {
            i: command for command, i, _ in journal.entries[1:] if i <= journal.durable_index
        }
        return entries, journal.term if journal.vote_durable else 0

    def check(self, promised: tuple[dict[int, bytes], int]) -> None:
        """What was found after it."""
        journal, (entries, term) = self.journal, promised
        found = {index: command for command, index, _ in journal.entries[1:]}
        for index, command in entries.items():
            assert index < journal.first_index + 1 or found.get(index) == command, "acknowledged"
        assert found.items() <= self.ever, "nobody added that"
        assert journal.term >= term
        assert journal.voted_for == self.votes[journal.term]


@pytest.mark.parametrize("seed", range(60))
def test_nothing_durable_is_lost_whenever_the_machine_stops(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Kills and power failures at any change of any file, failing syncs, snapshots that let old
    segments go, groups that hold them up, and starts that are cut short themselves."""
    draw = random.Random(seed)
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", draw.choice((2000, 5000, 1_000_000)))
    machine = NodeMachine(seed)
    stories = [Story(journal) for journal in machine.open_all()]
    for _ in range(6):
        lively = draw.sample(stories, draw.randint(1, 3))
        machine.disk.errors["fdatasync"] = draw.choice((0, 0, 0, 1))
        for _ in range(draw.randint(1, 30)):
            for story in lively:
                story.step(machine, draw)
            if draw.random() < 0.05:
                machine.disk.errors["fdatasync"] = 1
            machine.run(draw.choice((0.0, 0.001, 0.01)))
        promised = [story.promised() for story in stories]
        machine.disk.errors["fdatasync"] = 0
        power = draw.random() < 0.7
        machine.runtime.process.crash(power)
        if draw.random() < 0.5:
            machine.disk.limit = machine.disk.changes + draw.randint(0, 12)
            machine.runtime = machine.boot()
            with contextlib.suppress(PowerCutError):
                machine.open_all()
            machine.disk.limit = None
            machine.runtime.process.crash(True)
        machine.runtime = machine.boot()
        for story, journal, promise in zip(stories, machine.open_all(), promised, strict=True):
            story.goes_on(journal)
            story.check(promise)
