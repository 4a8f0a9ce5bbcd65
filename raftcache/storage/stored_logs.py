"""Read-only access to the snapshots and logs of a data directory that is not open."""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from raftcache.raft.log.log_entries import COMMAND, PAGED_OUT, SKIP, decode_skip
from raftcache.runtime.disk import Disk
from raftcache.runtime.effects import Runtime
from raftcache.storage.format import SEGMENTS
from raftcache.storage.replay import RecoveredLog, recover
from raftcache.storage.segments import segment_path
from raftcache.storage.snapshot_files import SnapshotFiles


class StoredLog(NamedTuple):
    """What a restart of one replica would load. Both parts are read on demand."""

    group: int
    snapshot: Iterable[bytes] | None
    commands: Iterator[bytes]
    """The payloads of the entries after the snapshot, whether or not they are committed."""


def read_logs(
    runtime: Runtime, wal_directory: str, seed: int, directories: Mapping[int, str]
) -> Iterator[StoredLog]:
    """Yield the logs of the groups in ``directories``, in ascending order."""
    disk = runtime.disk
    segments = SEGMENTS.numbers(disk.list(wal_directory))
    logs = recover(disk, wal_directory, segments, seed).groups
    for group in sorted(logs.keys() & directories.keys()):
        log = logs[group]
        snapshot = None
        if log.end.snapshot:
            stored, _ = SnapshotFiles(runtime, directories[group]).load(log.end.snapshot)
            snapshot = stored.chunks
        yield StoredLog(group, snapshot, _commands(disk, wal_directory, log))


def _commands(disk: Disk, wal_directory: str, log: RecoveredLog) -> Iterator[bytes]:
    skipped = {decode_skip(x).index for x, _, _ in log.entries if x.startswith(SKIP)}
    paged: dict[tuple[int, int], bytes] = {}
    for index, (command, _, term) in enumerate(log.entries, log.first_index):
        if command is PAGED_OUT:
            if (index, term) not in paged:
                page = log.records.page_at(index)
                path = segment_path(wal_directory, page.segment)
                entries = page.decode(path, disk.read(path, page.offset, page.size))
                paged = {entry[1:]: entry[0] for entry in entries}
            command = paged[index, term]
        if command.startswith(COMMAND) and index not in skipped:
            yield command[1:]
