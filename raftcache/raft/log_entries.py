"""Log entry and snapshot types."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

NO_OP: Final = b"\x01"
"""Command of the no-op entry with which PySyncObj starts every term."""
COMMAND: Final = b"\x40"
"""First byte of every proposed command. PySyncObj uses other values for its own entries."""
CONFIGURATION: Final = b"\x41"
"""First byte of a configuration entry (see ``configuration``)."""
SKIP: Final = b"\x42"
"""First byte of a ``Skip`` entry, an operator's decision not to apply an earlier entry."""
PAGED_OUT: Final = COMMAND + b"paged out"
"""Placeholder for a command that is still on disk after a restart. Compare it with ``is``."""

Entry = tuple[bytes, int, int]
"""A log entry as (command, index, term), the layout that the PySyncObj library expects."""


class Skip(msgspec.Struct, array_like=True, frozen=True):
    """An operator's decision to skip the log entry at ``index``, which the replicas fail to apply.

    See the ``fail_stop`` module. ``partial`` means that a failed attempt to apply the entry may
    have modified the state machine. The group then continues with the state of the leader that
    appended this decision, and all other replicas need a snapshot from that leader.
    """

    index: int
    partial: bool

    def encode(self) -> bytes:
        """Encode this ``Skip`` as the command of a log entry."""
        return SKIP + msgspec.msgpack.encode(self)


def decode_skip(command: bytes) -> Skip:
    """Decode the result of ``Skip.encode``. Raises ``ValueError`` if it is malformed."""
    try:
        return msgspec.msgpack.decode(command[1:], type=Skip)
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from None


class SnapshotHeader(msgspec.Struct, array_like=True, frozen=True):
    """Snapshot metadata.

    Attributes:
        index: Index of the last entry that the snapshot covers.
        term: Term of that entry.
        previous_term: Term of the preceding entry.
        command: Command of the last covered entry.
        configuration: Encoded configuration as of ``index``.
    """

    index: int
    term: int
    previous_term: int
    command: bytes
    configuration: bytes

    @property
    def last(self) -> Entry:
        """The last entry that the snapshot covers."""
        return (self.command, self.index, self.term)

    @property
    def previous(self) -> Entry:
        """Placeholder for the second-to-last entry that the snapshot covers.

        Installing the snapshot resets the log to this entry followed by ``last``. The oldest entry
        of a log is never sent to followers, so only its index and term matter, and its command is a
        no-op.
        """
        return (NO_OP, self.index - 1, self.previous_term)


class StoredSnapshot(msgspec.Struct, frozen=True):
    """A snapshot on disk. Iterating over ``chunks`` reads it, and can raise ``OSError``."""

    header: SnapshotHeader
    chunks: Iterable[bytes]


CORRUPTION_REMEDY: Final = (
    "empty the data directory so that this node recovers from the other members. (An older copy"
    " would lack writes that the node has since acknowledged.)"
)


class CorruptDataError(Exception):
    """Data on disk is corrupt. The message names the file and the remedy."""
