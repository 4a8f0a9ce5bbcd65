"""Arbitrary-width integers within a string (https://redis.io/docs/latest/commands/bitfield/).

A ``BitFieldOp`` specifies the location of an integer and the action to perform on it.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple


class BitFieldAction(enum.IntEnum):
    """The action of a ``BITFIELD`` subcommand: read, set or increment an integer."""

    NONE = 0
    SET = 1
    ADD = 2


class OverflowMode(enum.IntEnum):
    """Overflow behavior of a ``BITFIELD`` subcommand (``BITFIELD ... OVERFLOW``)."""

    WRAP = 0
    """Store the low-order bits."""
    SATURATE = 1
    """Store the nearest representable number."""
    FAIL = 2
    """Store nothing and return null."""


class BitFieldOp(NamedTuple):
    """One ``BITFIELD`` subcommand, which addresses an integer of ``size`` bits within a value.

    ``size`` is at most 64 for signed and 63 for unsigned integers. ``offset`` is the position of
    the most significant bit. Bit 0 is the most significant bit of the first byte.
    """

    offset: int
    size: int
    signed: bool = False
    action: BitFieldAction = BitFieldAction.NONE
    number: int = 0
    """The number to store or add."""
    overflow: OverflowMode = OverflowMode.WRAP


Window = tuple[int, bytearray]
"""A mutable copy of a byte range of a value, with its start offset."""


def read_integer(value: bytes, op: BitFieldOp) -> int:
    """Return the integer that ``op`` addresses. Bits beyond the end of the value are 0."""
    first, end = op.offset // 8, (op.offset + op.size + 7) // 8
    return _integer(value[first:end].ljust(end - first, b"\0"), op)


def _integer(content: bytes | bytearray, op: BitFieldOp) -> int:
    number = int.from_bytes(content) >> _trailing_bits(op) & _mask(op)
    return _signed(number, op) if op.signed else number


def change_integer(window: Window, op: BitFieldOp) -> int | None:
    """Apply the ``BITFIELD`` subcommand ``op`` to ``window``, a copy of part of a string.

    Return the new integer for ``INCRBY``, the old one for ``GET`` and ``SET``, or None if
    ``OVERFLOW FAIL`` prevents the change.
    """
    begin, content = window
    first, end = op.offset // 8 - begin, (op.offset + op.size + 7) // 8 - begin
    old = _integer(content[first:end], op)
    if op.action is BitFieldAction.NONE:
        return old
    new = op.number + (old if op.action is BitFieldAction.ADD else 0)
    minimum = -(1 << op.size - 1) if op.signed else 0
    maximum = minimum + _mask(op)
    if not minimum <= new <= maximum:
        if op.overflow is OverflowMode.FAIL:
            return None
        if op.overflow is OverflowMode.SATURATE:
            new = max(minimum, min(new, maximum))
        else:
            new = _signed(new & _mask(op), op) if op.signed else new & _mask(op)
    changed = int.from_bytes(content[first:end]) ^ ((old ^ new) & _mask(op)) << _trailing_bits(op)
    content[first:end] = changed.to_bytes(end - first)
    return new if op.action is BitFieldAction.ADD else old


def windows_of(value: bytes, ops: Sequence[BitFieldOp]) -> dict[int, Window]:
    """Copy the byte ranges of ``value`` that ``ops`` address, and return them by operation index.

    Operations on overlapping or adjacent bytes share one copy. Bytes beyond the end of ``value``
    are zero.
    """
    windows: dict[int, Window] = {}
    begin = covered = -1
    content = bytearray()
    for offset, number in sorted([(op.offset, index) for index, op in enumerate(ops)]):
        first, end = offset // 8, (offset + ops[number].size + 7) // 8
        if first > covered:
            begin = covered = first
            content = bytearray()
        if end > covered:
            content += value[covered:end].ljust(end - covered, b"\0")
            covered = end
        windows[number] = begin, content
    return windows


def _mask(op: BitFieldOp) -> int:
    return (1 << op.size) - 1


def _trailing_bits(op: BitFieldOp) -> int:
    """Return the number of bits between the integer and the end of its last byte."""
    return -(op.offset + op.size) % 8


def _signed(number: int, op: BitFieldOp) -> int:
    """Interpret ``number`` as a two's complement integer of ``op.size`` bits."""
    return number - (number >> op.size - 1 << op.size)
