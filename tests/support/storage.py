"""Storage test helpers: a simulated host whose disk can lose power at any point."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log_entries import SnapshotHeader
from raftcache.raft.member_list import BootstrapConfig
from raftcache.runtime.disk import Disk
from raftcache.storage.data_directory import DataDirectory, DirectoryIdentity
from raftcache.storage.format import SEGMENTS, read_blocks
from raftcache.storage.group_log import GroupLog
from raftcache.storage.segments import segment_path
from raftcache.storage.wal import WriteAheadLog

LOG = "/data/log"
DIRECTORY = "/data/group-0001"
VOTERS = Configuration(0, ("n1",)).encode()
"""Placeholder configuration for snapshot headers in tests that do not depend on membership."""
IDENTITY = DirectoryIdentity("cluster", "n1", BootstrapConfig(("n1",), 1))


class PowerCutError(BaseException):
    """Simulated power failure during a file operation."""


class CountingDisk(SimDisk):
    """A disk that counts modifications and loses power once ``limit`` is reached."""

    changes = 0
    limit: int | None = None

    def change(self) -> None:
        if self.limit is not None and self.changes >= self.limit:
            raise PowerCutError
        self.changes += 1
        super().change()


class StorageHost:
    """A simulated host that stores the log of a single group, group 1."""

    def __init__(self, seed: int | str = 1) -> None:
        self.scheduler = Scheduler(seed)
        self.network = Network(self.scheduler)
        self.disk = CountingDisk(self.scheduler.make_rng("disk"))
        self.runtime = self.boot()

    def boot(self) -> SimRuntime:
        return SimRuntime(self.scheduler, self.network, self.disk, "n1")

    def recover(self) -> GroupLog:
        """Open the log as found on disk, without completing recovery from possible state loss."""
        self.wal = WriteAheadLog.open(self.runtime, LOG)
        return GroupLog.open(self.runtime, self.wal, 1, DIRECTORY)

    def open(self) -> GroupLog:
        """Recover the log as a Raft group does, and move the stored snapshot to ``snapshot``."""
        group_log = self.recover()
        while group_log.may_have_lost_state and not group_log.end_recovery():
            self.run(0.001)
        self.snapshot, group_log.stored_snapshot = group_log.stored_snapshot, None
        return group_log

    def close(self, group_log: GroupLog) -> None:
        group_log.close()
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
        group_log: GroupLog,
        header: SnapshotHeader,
        state: bytes,
        on_done: Callable[[], None] = lambda: None,
    ) -> asyncio.Task[None]:
        """Start a task that stores a snapshot and compacts the log, as a Raft group does."""

        async def store() -> None:
            if await group_log.store_snapshot(header, iter([state[:3], state[3:]])):
                group_log.compact(header.index)
            on_done()

        return self.runtime.spawn(store(), "store")

    def files(self) -> list[str]:
        return self.runtime.disk.list(DIRECTORY)

    def segments(self) -> list[str]:
        """Return the paths of the WAL segments."""
        return [f"{LOG}/{name}" for name in self.runtime.disk.list(LOG)]

    def log_end(self) -> tuple[int, int]:
        return log_end(self.runtime.disk, LOG, self.wal.seed)


class NodeStorageHost(StorageHost):
    """A simulated host with the data directory of a node that has several groups."""

    def __init__(self, seed: int | str = 1, groups: int = 3) -> None:
        self.groups = groups
        super().__init__(seed)

    def open_all(self) -> list[GroupLog]:
        """Open the data directory and recover the log of every group, as a node does at startup."""
        self.directory = DataDirectory(self.runtime, "/data", IDENTITY)
        self.wal = self.directory.wal
        group_logs = [self.directory.group_log(group) for group in range(self.groups)]
        for group_log in group_logs:
            while (
                group_log.may_have_lost_state
                and not group_log.end_recovery()
                and self.runtime.process.alive
            ):
                self.run(0.001)
            group_log.stored_snapshot = None
        return group_logs

    def restart_all(self, *, power: bool = True) -> list[GroupLog]:
        self.runtime.process.crash(power)
        self.runtime = self.boot()
        return self.open_all()

    def record_io(self) -> list[tuple[str, str]]:
        """Return a list that records each later write, sync, allocation and truncation with its
        path.
        """
        operations: list[tuple[str, str]] = []
        disk = self.disk
        write = disk.write
        sync = disk.sync
        resize = disk.resize

        def path_of(file: object) -> str:
            return next(path for path, each in disk.entries.items() if each is file)

        def recording_write(file: Any, data: memoryview, offset: int) -> int:
            operations.append(("write", path_of(file)))
            return write(file, data, offset)

        def recording_sync(file: Any) -> None:
            operations.append(("sync", path_of(file)))
            sync(file)

        def recording_resize(file: Any, size: int) -> None:
            operations.append(("allocate" if size > len(file.data) else "cut", path_of(file)))
            resize(file, size)

        disk.write = recording_write  # type: ignore[method-assign]
        disk.sync = recording_sync  # type: ignore[method-assign]
        disk.resize = recording_resize  # type: ignore[method-assign]
        return operations

    def retained_segments(self) -> list[int]:
        """Return the numbers of the retained WAL segments."""
        return [segment.number for segment in self.wal.segments.retained]

    def snapshot_all(self, group_log: GroupLog) -> None:
        """Store a snapshot that covers every entry of ``group_log``."""
        self.store(group_log, snapshot_at(group_log, group_log.last_index), b"state")
        self.run()


def log_end(disk: Disk, directory: str, seed: int = 0) -> tuple[int, int]:
    """Return the number of the newest segment with a valid block, and the end offset of its last
    one.
    """
    for number in sorted(SEGMENTS.numbers(disk.list(directory)), reverse=True):
        blocks = list(read_blocks(disk.read(segment_path(directory, number)), number, seed))
        if blocks:
            return number, blocks[-1][1]
    return 0, 0


def fill(group_log: GroupLog, *commands: bytes, term: int = 1) -> None:
    for command in commands:
        group_log.append(command, term)


def install(group_log: GroupLog, header: SnapshotHeader) -> None:
    """Install a snapshot received from the leader."""
    group_log.install(header)


def commands(group_log: GroupLog) -> list[bytes]:
    return [entry[0] for entry in group_log.entries]


def snapshot_at(group_log: GroupLog, index: int) -> SnapshotHeader:
    entry = group_log.entry_at(index)
    before = group_log.entry_at(index - 1)
    assert entry is not None and before is not None
    return SnapshotHeader(index, entry[2], before[2], entry[0], VOTERS)


def open_settled_logs(host: NodeStorageHost) -> list[GroupLog]:
    """Open all group logs, append one entry to each, and wait for segment preallocation."""
    group_logs = host.open_all()
    for group_log in group_logs:
        fill(group_log, b"first")
    host.run()
    return group_logs


def fill_segments(host: NodeStorageHost, group_log: GroupLog, count: int) -> list[bytes]:
    """Append entries until ``count`` more segments have been started, and return their commands."""
    added: list[bytes] = []
    target_segment = host.retained_segments()[-1] + count
    while host.retained_segments()[-1] < target_segment:
        added.append(b"%d " % group_log.last_index * 100)
        fill(group_log, added[-1])
        host.run(0.01)
    return added


def fail_writes(host: StorageHost, count: int) -> list[OSError]:
    """Make the next ``count`` WAL writes of the process fail, and return the pending errors."""
    write = host.runtime.write_durably
    errors = [OSError("injected")] * count

    def fail() -> None:
        raise errors.pop()

    host.runtime.write_durably = lambda file, data, offset: (  # type: ignore[method-assign]
        host.runtime.in_thread(fail) if errors else write(file, data, offset)
    )
    return errors


def contents(directory: Path) -> dict[Path, tuple[int, bytes | None]]:
    """Return the modification time and the bytes of everything in a directory."""
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else None)
        for path in (directory, *directory.rglob("*"))
    }
