"""Batches of operations for one group, and their results.

The drop-in replacements in the C extension store encoded bytes, and create Python objects only on
access.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftcache.cache.memory_errors import MEMORY_ERRORS
from raftcache.cache.ops import (
    Delete,
    Expire,
    Get,
    Incr,
    LogCommand,
    Op,
    Query,
    Read,
    ReadUnchanged,
    Result,
    Set,
    Status,
    Write,
    decode_command,
    encode_command,
)
from raftcache.native import ENABLED, core

LIGHT: Final = frozenset((Get, Set, Delete, Incr, Expire))
"""Cheap operation types, which read or change at most one short value."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_requests: Final = msgspec.msgpack.Decoder(list[Read | Write]).decode
_decode_results: Final = msgspec.msgpack.Decoder(list[Result]).decode

core.set_operations(
    _encode,
    Get,
    ReadUnchanged,
    Query,
    LIGHT,
    msgspec.msgpack.Decoder(Op).decode,
    msgspec.msgpack.Decoder(Read | Write).decode,
    Result,
    tuple(Status),
    msgspec.msgpack.Decoder(Result).decode,
)


class PythonCommandBatch(list[Op]):
    """Pure Python implementation of ``CommandBatch``: an ordered list of operations."""

    @property
    def size(self) -> int:
        """Encoded size in bytes. The C implementation omits operations added from Python."""
        return len(self.encode())

    @property
    def heavy(self) -> int:
        """Number of operations whose type is not in ``LIGHT``.

        The C implementation also exempts the reads and the wrappers of ``LIGHT`` operations that it
        has decoded, and counts their parts as ``changes``. No result may depend on the difference.
        """
        return sum(type(op) not in LIGHT for op in self)

    @property
    def changes(self) -> int:
        """Number of ``LIGHT`` operations."""
        return len(self) - self.heavy

    @property
    def writes(self) -> int:
        return sum(type(op) not in (Get, ReadUnchanged, Query) for op in self)

    def encode(self) -> bytes:
        """Encode the operations as MessagePack for ``decode_commands``."""
        return _encode(self)


class PythonResults(list[Result]):
    """Pure Python implementation of ``Results``: one result per operation of a batch, in order."""

    @property
    def locked(self) -> int:
        """Number of operations that the router must resubmit."""
        return sum(result.status in (Status.LOCKED, Status.CROSS_GROUP) for result in self)

    @property
    def has_memory_error(self) -> bool:
        """Whether any result has the status ``OUT_OF_MEMORY`` or ``TOO_LARGE``."""
        return any(result.status in MEMORY_ERRORS for result in self)

    @property
    def size(self) -> int:
        """Total size of the result values in bytes."""
        return _size_of(self)

    def encode(self) -> bytes:
        """Encode the results as MessagePack for ``decode_results``."""
        return _encode(self)


if TYPE_CHECKING or ENABLED:  # type-check against the C classes, which have fewer methods
    CommandBatch = core.CommandBatch
    Results = core.Results
else:
    CommandBatch = PythonCommandBatch
    Results = PythonResults


def _size_of(results: Iterable[Result]) -> int:
    size = 0
    for result in results:
        if result.value is not None:
            size += len(result.value)
        if result.parts:
            size += _size_of(result.parts)
    return size


def total_value_bytes(results: Iterable[Result]) -> int:
    """Return the size of the values, which dominate the size of results."""
    return results.size if isinstance(results, Results) else _size_of(results)


def decode_commands(data: bytes, /) -> CommandBatch:
    """Decode the output of ``CommandBatch.encode``, or raise ``ValueError``."""
    try:
        return CommandBatch(_decode_requests(data))
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None


def decode_results(data: bytes, /) -> Results:
    """Decode the output of ``Results.encode``, or raise ``ValueError``."""
    try:
        return Results(_decode_results(data))
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None


def find_locked(commands: CommandBatch, locks: Mapping[Any, object], /) -> Sequence[int]:
    """Return the indexes of a superset of the operations that need one of ``locks``."""
    ops: Iterable[Any] = commands
    return [index for index, op in enumerate(ops) if type(op) not in LIGHT or op.key in locks]


def find_prefixed_writes(commands: CommandBatch, prefixes: tuple[bytes, ...], /) -> Sequence[int]:
    """Return the indexes of a superset of the operations that write a key with such a prefix."""
    ops: Iterable[Any] = commands
    return [
        index
        for index, op in enumerate(ops)
        if type(op) not in LIGHT or (type(op) is not Get and op.key.startswith(prefixes))
    ]


EntryFields = tuple[int, tuple[bytes, ...], CommandBatch, int, int, bytes]
"""The fields of a ``LogCommand``, in order."""


def encode_entry(
    now_ms: int,
    touched: tuple[bytes, ...],
    batches: list[CommandBatch],
    clock_origin_ms: int,
    min_version: int = 0,
    receipts: bytes = b"",
    /,
) -> bytes:
    """Encode a log entry (``LogCommand``) that contains the operations of all ``batches``."""
    ops = tuple(chain.from_iterable(batches))
    return encode_command(LogCommand(now_ms, touched, ops, clock_origin_ms, min_version, receipts))


def decode_entry(
    payload: bytes | memoryview, batches: list[CommandBatch] | None = None
) -> EntryFields:
    """Decode a log entry, or raise ``ValueError``. ``batches`` are its source."""
    entry = core.decode_entry(payload, batches)
    if entry is not None:
        return entry
    with suppress(msgspec.MsgspecError, ValueError, RecursionError):
        fields = msgspec.structs.astuple(decode_command(payload))
        now_ms, touched, ops, clock_origin_ms, min_version, receipts = fields
        return now_ms, touched, CommandBatch(ops), clock_origin_ms, min_version, receipts
    raise ValueError("cannot decode the log entry")


if ENABLED:
    decode_commands = core.decode_commands
    decode_results = core.decode_results
    encode_entry = core.encode_entry
    find_locked = core.find_locked
    find_prefixed_writes = core.find_prefixed_writes
