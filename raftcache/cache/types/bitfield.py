"""Integers of any number of bits within a value (https://redis.io/docs/latest/commands/bitfield/).

``Bits`` says where one is, and what becomes of it.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftcache.cache.ops import Bits, Change, Excess, Result, Status

Window = tuple[int, bytearray]
"""Some bytes of a value, behind the place where they begin."""


def read_integer(value: bytes, place: Bits) -> int:
    """The integer at a place. Bits beyond the end of the value are 0."""
    first, end = place.offset // 8, (place.offset + place.size + 7) // 8
    return _integer(value[first:end].ljust(end - first, b"\0"), place)


def _integer(content: bytes | bytearray, place: Bits) -> int:
    number = int.from_bytes(content) >> _below(place) & _mask(place)
    return _signed(number, place) if place.signed else number


def change_integer(window: Window, place: Bits) -> Result:
    """Change the integer at a place, which the window has. The result is that of one part of a
    ``BitField``."""
    begin, content = window
    first, end = place.offset // 8 - begin, (place.offset + place.size + 7) // 8 - begin
    old = _integer(content[first:end], place)
    if place.change is Change.NONE:
        return Result(Status.OK, number=old)
    new = place.number + (old if place.change is Change.ADD else 0)
    least = -(1 << place.size - 1) if place.signed else 0
    most = least + _mask(place)
    if not least <= new <= most:
        if place.excess is Excess.FAIL:
            return Result(Status.OVERFLOW)
        if place.excess is Excess.SATURATE:
            new = max(least, min(new, most))
        else:
            new = _signed(new & _mask(place), place) if place.signed else new & _mask(place)
    changed = int.from_bytes(content[first:end]) ^ ((old ^ new) & _mask(place)) << _below(place)
    content[first:end] = changed.to_bytes(end - first)
    return Result(Status.OK, number=new if place.change is Change.ADD else old)


def windows_of(value: bytes, places: Sequence[Bits]) -> dict[int, Window]:
    """The bytes that have the integers at these places, by number of the place. Zeros follow the
    end of the value. No byte is in two windows."""
    windows: dict[int, Window] = {}
    begin = have = -1
    content = bytearray()
    for offset, number in sorted([(place.offset, at) for at, place in enumerate(places)]):
        first, end = offset // 8, (offset + places[number].size + 7) // 8
        if first > have:
            begin = have = first
            content = bytearray()
        if end > have:
            content += value[have:end].ljust(end - have, b"\0")
            have = end
        windows[number] = begin, content
    return windows


def _mask(place: Bits) -> int:
    return (1 << place.size) - 1


def _below(place: Bits) -> int:
    """Number of bits between the integer and the end of its last byte."""
    return -(place.offset + place.size) % 8


def _signed(number: int, place: Bits) -> int:
    """A number in two's complement."""
    return number - (number >> place.size - 1 << place.size)
