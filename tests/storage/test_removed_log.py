"""A replica is removed from a data directory and made again, while other groups go on: it is there
as it was, or not at all; and the file ``state``, which decides that."""

from __future__ import annotations

import contextlib
import itertools
from typing import Final

import pytest

from raftcache.raft.configuration import Configuration
from raftcache.raft.log_entries import CorruptJournalError
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.group_log import GroupLog
from raftcache.storage.state_file import State, read_state, write_state
from tests.support.storage import (
    DIRECTORY,
    IDENTITY,
    NodeMachine,
    commands,
    fill,
    fill_segments,
    settled,
    snapshot_at,
)

STATE: Final = f"{DIRECTORY}/state"
HEARD: Final = Configuration(7, ("n1", "n4"))
LATER: Final = Configuration(8, ("n1", "n4", "n5"))


def used(seed: int = 1) -> tuple[NodeMachine, GroupLog, GroupLog]:
    """Groups 0 and 1. The latter has a vote, a snapshot, and entries after it in two segments."""
    machine = NodeMachine(seed, groups=2)
    other, old = settled(machine)
    old.vote(5, "n2")
    fill(old, b"covered", term=5)
    machine.run()
    machine.cover(old)
    for _ in range(3):
        fill(old, b"old" * 500, term=5)
        machine.run(0.01)
    return machine, other, old


def remove(machine: NodeMachine, log: GroupLog) -> None:
    log.close()
    machine.directory.remove(log.group)


def made_again(machine: NodeMachine) -> GroupLog | None:
    """A new log of group 1, as soon as that is possible. ``None``: the process has died."""
    for _ in range(1000):
        if not machine.runtime.process.alive:
            return None
        with contextlib.suppress(OSError):
            return machine.directory.group_log(1)
        machine.run(0.001)
    raise AssertionError("the removal does not end")


def restart(machine: NodeMachine, *, power: bool = True) -> dict[int, GroupLog]:
    """The logs that a node finds."""
    machine.runtime.process.crash(power)
    machine.runtime = machine.boot()
    machine.directory = directory = DataDirectory(machine.runtime, "/data", IDENTITY)
    machine.wal = directory.wal
    return {group: directory.group_log(group) for group in directory.groups}


def content(log: GroupLog) -> tuple[int, str | None, list[bytes]]:
    """Term, vote, and the commands after the snapshot."""
    return log.term, log.voted_for, commands(log)[2 if log.stored else 0 :]


def test_a_removed_replica_leaves_nothing_but_its_state() -> None:
    machine, _, old = used()
    assert len(machine.files()) == 2
    remove(machine, old)
    machine.run()
    assert machine.files() == ["state"]
    for _ in range(2):
        (other,) = restart(machine).values()
        assert other.group == 0 and commands(other) == [b"first"]
        machine.run()


def test_its_segments_are_freed_and_hold_up_no_others() -> None:
    machine, other, old = used()
    fill_segments(machine, other, 2)
    machine.cover(other)
    assert len(machine.kept()) > 2, "the old group needs them"
    remove(machine, old)
    machine.run()
    assert len(machine.kept()) == 1
    restart(machine)
    machine.run()
    other = restart(machine)[0]
    fill_segments(machine, other, 3)
    machine.cover(other)
    assert len(machine.kept()) == 1
    assert [*restart(machine)] == [0]


def test_no_log_is_made_while_the_earlier_one_is_being_removed() -> None:
    machine, _, old = used()
    remove(machine, old)
    with pytest.raises(BlockingIOError, match="still being removed"):
        machine.directory.group_log(1)
    new = made_again(machine)
    assert new is not None and new.may_have_lost_state and content(new) == (0, None, [])


def test_a_snapshot_that_is_being_written_is_removed_too() -> None:
    machine, _, old = used()
    machine.store(old, snapshot_at(old, old.last_index), b"state")
    machine.run_until(lambda: old.storing)
    remove(machine, old)
    machine.run(0.5)
    assert machine.files() == ["state"]


@pytest.mark.parametrize("call", ["pwrite", "fdatasync", "rename", "unlink"])
def test_a_removal_goes_on_after_errors_of_the_disk(call: str) -> None:
    machine, _, old = used()
    machine.disk.errors[call] = 2
    remove(machine, old)
    machine.run(1.0)
    assert machine.disk.failures and machine.files() == ["state"]
    assert [*restart(machine)] == [0]


def live_again(machine: NodeMachine, other: GroupLog, old: GroupLog) -> bool:
    """Remove ``old`` while both groups write, and fill a new log in its place. Returns whether that
    has ended its recovery. The process may die at any point."""
    fill(other, b"meanwhile")
    fill(old, b"unwritten", term=5)
    machine.run(0.0001)
    remove(machine, old)
    if (new := made_again(machine)) is None:
        return False
    new.vote(9, "n3")
    fill(new, b"new" * 500, b"new" * 500, term=9)
    machine.run()
    return machine.runtime.process.alive and new.end_recovery() and machine.runtime.process.alive


@pytest.mark.parametrize("power", [True, False])
def test_whenever_the_node_dies_a_replica_is_the_old_or_the_new_one_or_none(
    power: bool,
) -> None:
    olds = [b"old" * 500] * 3
    lives = {
        "old": [(5, "n2", olds), (5, "n2", [*olds, b"unwritten"])],
        "new": [(9, "n3", [b"new" * 500] * 2)],
        "blank": [(0, None, [])],
    }
    seen = set()
    for changes in itertools.count():
        machine, other, old = used(seed=changes)
        process = machine.runtime.process
        machine.disk.crash_after(changes, lambda process=process: process.crash(power))
        recovered = live_again(machine, other, old)
        machine.disk.crash_after(-1, lambda: None)
        logs = restart(machine, power=power)
        assert commands(logs[0])[:1] == [b"first"], changes
        if 1 in logs:
            (life,) = [name for name, kinds in lives.items() if content(logs[1]) in kinds]
            assert logs[1].may_have_lost_state is (life == "blank"), changes
            assert (logs[1].stored is not None) is (life == "old"), changes
            assert life == "new" or not recovered, changes
        else:
            life, again = "none", made_again(machine)
            assert again is not None and content(again) == (0, None, []), changes
            assert again.may_have_lost_state and machine.files() == ["state"], changes
        seen.add(life)
        machine.run()
        assert commands(restart(machine)[0])[:1] == [b"first"], changes
        if recovered:
            break
    assert seen == {"none", *lives}


# -- the file ``state``


def test_the_voters_that_a_replica_has_recovered_with_outlive_its_process() -> None:
    """Its log may have none: those of a group that began from nothing are only here."""
    machine = NodeMachine(groups=2)
    log = machine.open_all()[1]
    log.configurations.on_committed(HEARD)
    assert log.end_recovery()
    assert restart(machine)[1].configurations.latest == HEARD


def test_a_configuration_in_the_log_counts_after_a_restart_but_not_as_committed() -> None:
    machine, _, log = used()
    log.configurations.on_committed(HEARD)
    assert log.end_recovery()
    fill(log, LATER.encode(), term=5)
    machine.run()
    found = restart(machine)[1].configurations
    assert (found.committed, found.latest, found.settled) == (HEARD, LATER, False)


@pytest.mark.parametrize("state", State)
def test_a_state_comes_back_as_it_was_and_any_flipped_bit_is_refused(state: State) -> None:
    machine = NodeMachine(groups=2)
    machine.open_all()
    disk = machine.runtime.disk
    write_state(disk, DIRECTORY, state, HEARD)
    assert read_state(disk, DIRECTORY) == (state, HEARD)
    for at, bit in itertools.product(range(len(disk.read(STATE))), range(8)):
        machine.disk.flip(STATE, at, bit)
        with pytest.raises(CorruptJournalError, match="state"):
            read_state(disk, DIRECTORY)
        machine.disk.flip(STATE, at, bit)


def test_state_file_without_configuration_is_rejected() -> None:
    machine, _, _ = used()
    machine.disk.put(STATE, b"whole\n")
    with pytest.raises(CorruptJournalError, match="state: damaged"):
        restart(machine)


def test_log_without_state_file_is_rejected() -> None:
    machine, _, _ = used()
    machine.runtime.disk.delete(STATE)
    with pytest.raises(CorruptJournalError, match="state: missing"):
        restart(machine)
