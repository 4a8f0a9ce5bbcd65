"""Operations on long string values."""

from __future__ import annotations

from typing import Any

from raftcache.cache import Machine
from raftcache.cache.ops import BitField, Bits, Change, LogCommand, Result

SIZE = 2**20
MOST = 8 * SIZE


def bit(key: bytes, offset: int, number: int = 1) -> BitField:
    return BitField(key, (Bits(offset, 1, False, Change.SET, number),), MOST)


def do(machine: Machine, *ops: Any) -> list[Result]:
    return machine.apply(LogCommand(0, (), ops))
