"""Arbitrary-width integers within a string (https://redis.io/docs/latest/commands/bitfield/)."""

import enum
from collections.abc import Sequence
from typing import NamedTuple


class BitFieldAction(enum.IntEnum):
    NONE = 0
    SET = 1
    ADD = 2


class OverflowMode(enum.IntEnum):
    WRAP = 0
    """Store the low-order bits."""
    SATURATE = 1
    """Store the nearest representable number."""
    FAIL = 2
    """Store nothing and return null."""


class BitFieldOp(NamedTuple):
    """A subcommand on the integer of ``size`` bits whose highest bit is at ``offset``."""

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
    first = op.offset // 8
    end = (op.offset + op.size + 7) // 8
    return _integer(value[first:end].ljust(end - first, b"\0"), op)


def _integer(content: bytes | bytearray, op: BitFieldOp) -> int:
    number = int.from_bytes(content) >> _trailing_bits(op) & _mask(op)
    return _signed(number, op) if op.signed else number


def change_integer(window: Window, op: BitFieldOp) -> int | None:
    """Apply ``op``. Return the sum for ``INCRBY``, else the old integer, or None on failure."""
    begin, content = window
    first = op.offset // 8 - begin
    end = (op.offset + op.size + 7) // 8 - begin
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
    """Copy the zero-padded bytes of each operation. Overlapping operations share a copy."""
    windows: dict[int, Window] = {}
    begin = covered = -1
    content = bytearray()
    for offset, number in sorted([(op.offset, index) for index, op in enumerate(ops)]):
        first = offset // 8
        end = (offset + ops[number].size + 7) // 8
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
