"""Log entry and snapshot types."""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

import msgspec

NO_OP: Final = b"\x01"
"""Command of the no-op entry with which PySyncObj starts every term."""
COMMAND: Final = b"\x40"
"""First byte of every proposed command. PySyncObj uses other values for its own entries."""
CONFIGURATION: Final = b"\x41"
SKIP: Final = b"\x42"
PAGED_OUT: Final = COMMAND + b"paged out"
"""Stands for a command that is only on disk. Compare it with ``is``."""

Entry = tuple[bytes, int, int]
"""A log entry as (command, index, term), the layout that the PySyncObj library expects."""


@lru_cache(maxsize=16)
def placeholder(term: int) -> Entry:
    """Return a paged-out entry. It has no index, so that all those of a term share one object."""
    return (PAGED_OUT, 0, term)


class Skip(msgspec.Struct, array_like=True, frozen=True):
    """An operator's decision to skip the entry at ``index`` (see ``fail_stop``).

    ``partial`` means that the failed attempt may have modified the state. The group then continues
    with the proposer's state, and all other replicas need a snapshot of it.
    """

    index: int
    partial: bool

    def encode(self) -> bytes:
        return SKIP + msgspec.msgpack.encode(self)


def decode_skip(command: bytes) -> Skip:
    """Decode the result of ``Skip.encode``. Raises ``ValueError`` if it is malformed."""
    try:
        return msgspec.msgpack.decode(command[1:], type=Skip)
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from None


class SnapshotHeader(msgspec.Struct, array_like=True, frozen=True):
    """The last entry that a snapshot covers, and the encoded configuration at that entry."""

    index: int
    term: int
    previous_term: int
    command: bytes
    configuration: bytes

    @property
    def last(self) -> Entry:
        return (self.command, self.index, self.term)

    @property
    def previous(self) -> Entry:
        """Placeholder for the entry before ``last``. A log's oldest entry is never sent."""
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
