"""A replica's ``state`` file, which records whether its log has all entries that it acknowledged.

The first line is a ``LogState`` value. It is followed by a block (see ``format``) with the Raft
configuration at the time of writing. Later configurations are in the log and in snapshots.
"""

import enum

import msgspec

from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log_entries import CORRUPTION_REMEDY, CorruptDataError
from raftcache.runtime.disk import Disk
from raftcache.storage.format import encode_block, read_block


class LogState(enum.Enum):
    """Completeness of a replica's log. The values are part of the on-disk format."""

    RECOVERING = b"recovering"
    """The replica started without data and is recovering. A restart discards the partial log."""
    COMPLETE = b"whole"
    """The log contains everything that this replica has acknowledged."""
    OUTDATED = b"outdated"
    """The log lacks acknowledged entries, for example because it was restored from a backup."""
    REMOVED = b"removed"
    """The replica has been removed from its group. Any remaining log data is invalid."""


def read_state(disk: Disk, directory: str) -> tuple[LogState | None, Configuration]:
    """Read the file. The state is None if it is missing. May raise ``CorruptDataError``."""
    path = f"{directory}/state"
    try:
        content = disk.read(path)
    except FileNotFoundError:
        return None, Configuration()
    line, newline, rest = content.partition(b"\n")
    valid = [state.value for state in LogState]
    if line not in valid or not newline:
        raise CorruptDataError(
            f"{path}: invalid state {content[:20]!r}, expected one of {valid}; {CORRUPTION_REMEDY}"
        )
    block = read_block(rest, 0, 0)
    if block is None:
        raise CorruptDataError(f"{path}: corrupt; {CORRUPTION_REMEDY}")
    return LogState(line), msgspec.msgpack.decode(block[1], type=Configuration)


def write_state(disk: Disk, directory: str, state: LogState, configuration: Configuration) -> None:
    """Atomically and durably replace the state file. Raises ``OSError`` on failure."""
    block = encode_block(0, 0, 0, msgspec.msgpack.encode(configuration))
    disk.replace(f"{directory}/state", state.value + b"\n" + block)
