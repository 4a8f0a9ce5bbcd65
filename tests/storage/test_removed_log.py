"""Tests for atomically removing and recreating a replica, and for the ``state`` file."""

import contextlib
import itertools
from typing import Final

import pytest

from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log_entries import CorruptDataError
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.group_log import GroupLog
from raftcache.storage.state_file import LogState, read_state, write_state
from tests.support.storage import (
    DIRECTORY,
    IDENTITY,
    NodeStorageHost,
    commands,
    fill,
    fill_segments,
    open_settled_logs,
    snapshot_at,
)

STATE: Final = f"{DIRECTORY}/state"
COMMITTED: Final = Configuration(7, ("n1", "n4"))
PENDING: Final = Configuration(8, ("n1", "n4", "n5"))


def make_populated(seed: int = 1) -> tuple[NodeStorageHost, GroupLog, GroupLog]:
    """Create groups 0 and 1. Group 1 has a vote, a snapshot, and later entries in two segments."""
    machine = NodeStorageHost(seed, groups=2)
    other, old = open_settled_logs(machine)
    old.vote(5, "n2")
    fill(old, b"covered", term=5)
    machine.run()
    machine.snapshot_all(old)
    for _ in range(3):
        fill(old, b"old" * 500, term=5)
        machine.run(0.01)
    return machine, other, old


def remove(machine: NodeStorageHost, log: GroupLog) -> None:
    log.close()
    machine.directory.remove(log.group)


def recreate_log(machine: NodeStorageHost) -> GroupLog | None:
    """Create a new log for group 1 as soon as possible. Return None if the process has crashed."""
    for _ in range(1000):
        if not machine.runtime.process.alive:
            return None
        with contextlib.suppress(OSError):
            return machine.directory.group_log(1)
        machine.run(0.001)
    raise AssertionError("the removal did not finish")


def restart(machine: NodeStorageHost, *, power: bool = True) -> dict[int, GroupLog]:
    """Restart the node and return its recovered logs."""
    machine.runtime.process.crash(power)
    machine.runtime = machine.boot()
    machine.directory = directory = DataDirectory(machine.runtime, "/data", IDENTITY)
    machine.wal = directory.wal
    return {group: directory.group_log(group) for group in directory.groups}


def content(log: GroupLog) -> tuple[int, str | None, list[bytes]]:
    """Return the term, the vote and the commands after the snapshot."""
    return log.term, log.voted_for, commands(log)[2 if log.stored_snapshot else 0 :]


def test_removed_replica_leaves_only_state_file() -> None:
    machine, _, old = make_populated()
    assert len(machine.files()) == 2
    remove(machine, old)
    machine.run()
    assert machine.files() == ["state"]
    for _ in range(2):
        (other,) = restart(machine).values()
        assert other.group == 0 and commands(other) == [b"first"]
        machine.run()


def test_removal_releases_segments() -> None:
    machine, other, old = make_populated()
    fill_segments(machine, other, 2)
    machine.snapshot_all(other)
    assert len(machine.retained_segments()) > 2, "the old replica pins the segments"
    remove(machine, old)
    machine.run()
    assert len(machine.retained_segments()) == 1
    restart(machine)
    machine.run()
    other = restart(machine)[0]
    fill_segments(machine, other, 3)
    machine.snapshot_all(other)
    assert len(machine.retained_segments()) == 1
    assert [*restart(machine)] == [0]


def test_log_cannot_be_created_during_removal() -> None:
    machine, _, old = make_populated()
    remove(machine, old)
    with pytest.raises(BlockingIOError, match="still being removed"):
        machine.directory.group_log(1)
    new = recreate_log(machine)
    assert new is not None and new.may_have_lost_state and content(new) == (0, None, [])


def test_removal_deletes_snapshot_in_progress() -> None:
    machine, _, old = make_populated()
    machine.store(old, snapshot_at(old, old.last_index), b"state")
    machine.run_until(lambda: old.storing_snapshot)
    remove(machine, old)
    machine.run(0.5)
    assert machine.files() == ["state"]


@pytest.mark.parametrize("call", ["pwrite", "fdatasync", "rename", "unlink"])
def test_removal_retries_after_disk_errors(call: str) -> None:
    machine, _, old = make_populated()
    machine.disk.errors[call] = 2
    remove(machine, old)
    machine.run(1.0)
    assert machine.disk.failures and machine.files() == ["state"]
    assert [*restart(machine)] == [0]


def remove_and_recreate(machine: NodeStorageHost, other: GroupLog, old: GroupLog) -> bool:
    """Remove ``old`` while both groups write, and then fill a new log for its group.

    The process may crash at any point.

    Returns:
        Whether the new log has finished its recovery.
    """
    fill(other, b"meanwhile")
    fill(old, b"unwritten", term=5)
    machine.run(0.0001)
    remove(machine, old)
    if (new := recreate_log(machine)) is None:
        return False
    new.vote(9, "n3")
    fill(new, b"new" * 500, b"new" * 500, term=9)
    machine.run()
    return machine.runtime.process.alive and new.end_recovery() and machine.runtime.process.alive


@pytest.mark.parametrize("power", [True, False])
def test_crash_during_removal_leaves_old_new_or_no_replica(
    power: bool,
) -> None:
    old_commands = [b"old" * 500] * 3
    expected = {
        "old": [(5, "n2", old_commands), (5, "n2", [*old_commands, b"unwritten"])],
        "new": [(9, "n3", [b"new" * 500] * 2)],
        "blank": [(0, None, [])],
    }
    seen = set()
    for changes in itertools.count():
        machine, other, old = make_populated(seed=changes)
        process = machine.runtime.process
        machine.disk.crash_after(changes, lambda process=process: process.crash(power))
        recovered = remove_and_recreate(machine, other, old)
        machine.disk.crash_after(-1, lambda: None)
        logs = restart(machine, power=power)
        assert commands(logs[0])[:1] == [b"first"], changes
        if 1 in logs:
            (outcome,) = [name for name, kinds in expected.items() if content(logs[1]) in kinds]
            assert logs[1].may_have_lost_state is (outcome == "blank"), changes
            assert (logs[1].stored_snapshot is not None) is (outcome == "old"), changes
            assert outcome == "new" or not recovered, changes
        else:
            outcome = "none"
            recreated = recreate_log(machine)
            assert recreated is not None and content(recreated) == (0, None, []), changes
            assert recreated.may_have_lost_state and machine.files() == ["state"], changes
        seen.add(outcome)
        machine.run()
        assert commands(restart(machine)[0])[:1] == [b"first"], changes
        if recovered:
            break
    assert seen == {"none", *expected}


# -- state file


def test_recovered_configuration_survives_restart() -> None:
    """The configuration of a newly bootstrapped group is only in the state file, not in its log."""
    machine = NodeStorageHost(groups=2)
    log = machine.open_all()[1]
    log.configurations.on_committed(COMMITTED)
    assert log.end_recovery()
    assert restart(machine)[1].configurations.latest == COMMITTED


def test_logged_configuration_is_active_but_uncommitted_after_restart() -> None:
    machine, _, log = make_populated()
    log.configurations.on_committed(COMMITTED)
    assert log.end_recovery()
    fill(log, PENDING.encode(), term=5)
    machine.run()
    found = restart(machine)[1].configurations
    assert (found.committed, found.latest, found.settled) == (COMMITTED, PENDING, False)


@pytest.mark.parametrize("state", LogState)
def test_state_file_round_trips_and_detects_bit_flips(state: LogState) -> None:
    machine = NodeStorageHost(groups=2)
    machine.open_all()
    disk = machine.runtime.disk
    write_state(disk, DIRECTORY, state, COMMITTED)
    assert read_state(disk, DIRECTORY) == (state, COMMITTED)
    for offset, bit in itertools.product(range(len(disk.read(STATE))), range(8)):
        machine.disk.flip(STATE, offset, bit)
        with pytest.raises(CorruptDataError, match="state"):
            read_state(disk, DIRECTORY)
        machine.disk.flip(STATE, offset, bit)


def test_state_file_without_configuration_is_rejected() -> None:
    machine, _, _ = make_populated()
    machine.disk.put(STATE, b"whole\n")
    with pytest.raises(CorruptDataError, match="state: corrupt"):
        restart(machine)


def test_log_without_state_file_is_rejected() -> None:
    machine, _, _ = make_populated()
    machine.runtime.disk.delete(STATE)
    with pytest.raises(CorruptDataError, match="state: missing"):
        restart(machine, power=False)  # a power failure could undo the deletion
