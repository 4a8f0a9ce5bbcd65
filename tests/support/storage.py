"""What the tests of storage share: a computer with a disk whose power can fail at any moment."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.raft.configuration import Configuration
from raftcache.raft.log_entries import SnapshotHeader
from raftcache.raft.member_list import Founding
from raftcache.runtime.disk import Disk
from raftcache.storage.data_directory import DataDirectory, Identity
from raftcache.storage.format import SEGMENTS, read_blocks
from raftcache.storage.group_log import GroupLog
from raftcache.storage.segments import segment_path
from raftcache.storage.wal import WriteAheadLog

LOG = "/data/log"
DIRECTORY = "/data/group-0001"
VOTERS = Configuration(0, ("n1",)).encode()
"""The configuration for snapshot headers in tests that do not depend on it."""
IDENTITY = Identity("cluster", "n1", Founding(("n1",), 8, 1))


class PowerCutError(BaseException):
    """The machine stops in the middle of a file operation."""


class CountingDisk(SimDisk):
    """A disk that counts changes and can stop the machine at any one of them."""

    changes = 0
    limit: int | None = None

    def change(self) -> None:
        if self.limit is not None and self.changes >= self.limit:
            raise PowerCutError
        self.changes += 1
        super().change()


class Machine:
    """One computer with the log of one group, number 1, on its disk."""

    def __init__(self, seed: int | str = 1) -> None:
        self.scheduler = Scheduler(seed)
        self.network = Network(self.scheduler)
        self.disk = CountingDisk(self.scheduler.generator("disk"))
        self.runtime = self.boot()

    def boot(self) -> SimRuntime:
        return SimRuntime(self.scheduler, self.network, self.disk, "n1")

    def recover(self) -> GroupLog:
        """What is on the disk, whether it can be relied on or not."""
        self.wal = WriteAheadLog.open(self.runtime, LOG)
        return GroupLog.open(self.runtime, self.wal, 1, DIRECTORY)

    def open(self) -> GroupLog:
        """Recover as a Raft group does it: it takes the state from the snapshot, and the log as it
        is."""
        journal = self.recover()
        while journal.may_have_lost_state and not journal.end_recovery():
            self.run(0.001)
        self.snapshot, journal.stored = journal.stored, None
        return journal

    def close(self, journal: GroupLog) -> None:
        journal.close()
        self.wal.close()

    def restart(self, *, power: bool = True) -> GroupLog:
        self.runtime.process.crash(power)
        self.runtime = self.boot()
        return self.open()

    def run(self, seconds: float = 0.05) -> None:
        self.scheduler.run(self.scheduler.now + seconds)
        assert not self.scheduler.violations, self.scheduler.violations

    def run_until(self, predicate: Callable[[], object]) -> None:
        assert self.scheduler.run_until(lambda: bool(predicate()), self.scheduler.now + 1)

    def store(
        self,
        journal: GroupLog,
        header: SnapshotHeader,
        state: bytes,
        ended: Callable[[], None] = lambda: None,
    ) -> asyncio.Task[None]:
        """What a group does when a snapshot is due."""

        async def store() -> None:
            if await journal.store(header, iter([state[:3], state[3:]])):
                journal.compact(header.index)
            ended()

        return self.runtime.spawn(store(), "store")

    def files(self) -> list[str]:
        return self.runtime.disk.list(DIRECTORY)

    def segments(self) -> list[str]:
        """Paths of the files of the log."""
        return [f"{LOG}/{name}" for name in self.runtime.disk.list(LOG)]

    def log_end(self) -> tuple[int, int]:
        return log_end(self.runtime.disk, LOG, self.wal.seed)


class NodeMachine(Machine):
    """One computer with the data directory of a node, which has several groups."""

    def __init__(self, seed: int | str = 1, groups: int = 3) -> None:
        self.groups = groups
        super().__init__(seed)

    def open_all(self) -> list[GroupLog]:
        """As a node does it."""
        self.directory = DataDirectory(self.runtime, "/data", IDENTITY)
        self.wal = self.directory.wal
        journals = [self.directory.group_log(group) for group in range(self.groups)]
        for journal in journals:
            while (
                journal.may_have_lost_state
                and not journal.end_recovery()
                and self.runtime.process.alive
            ):
                self.run(0.001)
            journal.stored = None
        return journals

    def restart_all(self, *, power: bool = True) -> list[GroupLog]:
        self.runtime.process.crash(power)
        self.runtime = self.boot()
        return self.open_all()

    def watch(self) -> list[tuple[str, str]]:
        """Writes, syncs, allocations and cuts from now on, each with the path of the file."""
        done: list[tuple[str, str]] = []
        disk = self.disk
        write, sync, resize = disk.write, disk.sync, disk.resize

        def path_of(file: object) -> str:
            return next(path for path, each in disk.entries.items() if each is file)

        def noted_write(file: Any, data: memoryview, offset: int) -> int:
            done.append(("write", path_of(file)))
            return write(file, data, offset)

        def noted_sync(file: Any) -> None:
            done.append(("sync", path_of(file)))
            sync(file)

        def noted_resize(file: Any, size: int) -> None:
            done.append(("allocate" if size > len(file.data) else "cut", path_of(file)))
            resize(file, size)

        disk.write = noted_write  # type: ignore[method-assign]
        disk.sync = noted_sync  # type: ignore[method-assign]
        disk.resize = noted_resize  # type: ignore[method-assign]
        return done

    def kept(self) -> list[int]:
        """Numbers of the segments that are still needed."""
        return [segment.number for segment in self.wal.segments.kept]

    def cover(self, journal: GroupLog) -> None:
        """Store a snapshot of all that the journal has."""
        self.store(journal, snapshot_at(journal, journal.last_index), b"state")
        self.run()


def log_end(disk: Disk, directory: str, seed: int = 0) -> tuple[int, int]:
    """The newest segment that has a good block, and where the last of these ends."""
    for number in sorted(SEGMENTS.numbers(disk.list(directory)), reverse=True):
        blocks = list(read_blocks(disk.read(segment_path(directory, number)), number, seed))
        if blocks:
            return number, blocks[-1][1]
    return 0, 0


def fill(journal: GroupLog, *commands: bytes, term: int = 1) -> None:
    for command in commands:
        journal.append(command, term)


def install(journal: GroupLog, header: SnapshotHeader) -> None:
    """A snapshot of the leader's is stored."""
    journal.install(header)


def commands(journal: GroupLog) -> list[bytes]:
    return [entry[0] for entry in journal.entries]


def snapshot_at(journal: GroupLog, index: int) -> SnapshotHeader:
    entry, before = journal.at(index), journal.at(index - 1)
    assert entry is not None and before is not None
    return SnapshotHeader(index, entry[2], before[2], entry[0], VOTERS)


def settled(machine: NodeMachine) -> list[GroupLog]:
    """Open all journals and add an entry to each. All segments needed are allocated."""
    journals = machine.open_all()
    for journal in journals:
        fill(journal, b"first")
    machine.run()
    return journals


def fill_segments(machine: NodeMachine, journal: GroupLog, count: int) -> list[bytes]:
    """Add entries until ``count`` more segments have begun. Returns what was added."""
    added: list[bytes] = []
    until = machine.kept()[-1] + count
    while machine.kept()[-1] < until:
        added.append(b"%d " % journal.last_index * 100)
        fill(journal, added[-1])
        machine.run(0.01)
    return added
