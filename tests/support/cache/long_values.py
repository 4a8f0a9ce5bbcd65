"""Operations on long string values."""

from typing import Any

from raftcache.cache import Machine
from raftcache.cache.ops import Execute, LogCommand, Result
from tests.support.cache import overlay

SIZE = 2**20
MAX_BYTES = 8 * SIZE


def bit(key: bytes, offset: int, number: int = 1) -> Execute:
    return Execute("setbit", key, (b"%d" % offset, b"%d" % number))


def set_range(key: bytes, offset: int, value: bytes) -> Execute:
    return Execute("setrange", key, (b"%d" % offset, value))


def apply_ops(machine: Machine, *ops: Any) -> list[Result]:
    return overlay.apply(machine, LogCommand(0, (), ops))
