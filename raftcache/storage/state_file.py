"""The file ``state`` in the directory of a group: whether its log has everything that this replica
has acknowledged, and the voters that it knew of then. Later ones are in the log and in snapshots.

The first line is the state. A block (``format``) with the configuration follows.
"""

from __future__ import annotations

import enum

import msgspec

from raftcache.raft.configuration import Configuration
from raftcache.raft.log_entries import WHAT_TO_DO, CorruptJournalError
from raftcache.runtime.disk import Disk
from raftcache.storage.format import encode_block, read_block


class State(enum.Enum):
    """How much the log of a replica has."""

    RECOVERING = b"recovering"
    """The replica has started without data and is still recovering from the others. A restart drops
    the log, and begins the recovery again."""
    WHOLE = b"whole"
    """The log has everything that this replica has acknowledged."""
    OUTDATED = b"outdated"
    """The replica has acknowledged more than the log has, for example because a backup was
    restored."""
    REMOVED = b"removed"
    """The group has gone on without this replica. What is left of its log does not count."""


def read_state(disk: Disk, directory: str) -> tuple[State | None, Configuration]:
    """The content of the file in ``directory``; ``None``: there is no file. Raises
    ``CorruptJournalError`` when it is damaged."""
    path = f"{directory}/state"
    try:
        content = disk.read(path)
    except FileNotFoundError:
        return None, Configuration()
    line, end, rest = content.partition(b"\n")
    known = [state.value for state in State]
    if line not in known or not end:
        raise CorruptJournalError(f"{path}: {content[:20]!r} is none of {known}; {WHAT_TO_DO}")
    block = read_block(rest, 0, 0)
    if block is None:
        raise CorruptJournalError(f"{path}: damaged; {WHAT_TO_DO}")
    return State(line), msgspec.msgpack.decode(block[1], type=Configuration)


def write_state(disk: Disk, directory: str, state: State, configuration: Configuration) -> None:
    """Replace the file in ``directory``, durably. Raises ``OSError``."""
    block = encode_block(0, 0, 0, msgspec.msgpack.encode(configuration))
    disk.replace(f"{directory}/state", state.value + b"\n" + block)
