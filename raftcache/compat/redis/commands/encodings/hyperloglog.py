"""HyperLogLog with Redis's format, hash function and estimator.

Values can be moved between Redis and raftcache and yield the same counts. A value consists of a
16-byte header and 16,384 registers. The *dense* encoding uses 6 bits per register. The *sparse*
encoding uses runs: ``00xxxxxx`` for up to 64 zeros, ``01xxxxxx yyyyyyyy`` for up to 16,384 zeros,
and ``1vvvvvxx`` for up to 4 registers with a value from 1 to 32. In this module, ``registers``
means one byte per register. Whole values are processed with slices, lookup tables and big integers,
because a loop over all registers would take milliseconds.

The estimator uses only basic arithmetic and square roots, which give identical results on all
processors.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from math import inf, sqrt
from struct import unpack_from
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.types.meter import charge

INDEX_BITS: Final = 14
REGISTERS: Final = 1 << INDEX_BITS
MAX_SPARSE_BYTES: Final = 3000
"""The default of Redis's ``hll-sparse-max-bytes``."""

_HEADER_BYTES: Final = 16
_DENSE_BYTES: Final = _HEADER_BYTES + REGISTERS * 6 // 8
_NO_COUNT: Final = bytes(10) + b"\x80"
"""The last 11 bytes of a HyperLogLog header, with the cached cardinality marked as invalid."""
_DENSE: Final = b"HYLL\0"
_SPARSE: Final = b"HYLL\1"
_MAX_SPARSE_VALUE: Final = 32
_MAX_RUN: Final = 4
_RUNS: Final = re.compile(rb"[\x40-\x7f].|.", re.DOTALL)
_EQUAL: Final = re.compile(rb"\0+|(.)\1{0,3}", re.DOTALL)
_CORRUPTED: Final = "INVALIDOBJ Corrupted HLL object detected"
_HASH_STEPS: Final = 4
_MERGE_STEPS: Final = 1000

EMPTY: Final = _SPARSE + _NO_COUNT + b"\x7f\xff"


def check(value: bytes) -> None:
    """Raise ``RedisError`` unless ``value`` has a valid HyperLogLog header."""
    sparse = value.startswith(_SPARSE) and len(value) >= _HEADER_BYTES
    if not (sparse or (value.startswith(_DENSE) and len(value) == _DENSE_BYTES)):
        raise RedisError("WRONGTYPE Key is not a valid HyperLogLog string value.")


def decoding_steps(value: bytes) -> int:
    return min(len(value), 2 * REGISTERS) // 4 if value.startswith(_SPARSE) else 0


def add(value: bytes, elements: Iterable[bytes]) -> bytes:
    """Return ``value`` with ``elements`` added, or ``value`` itself if no register changes."""
    updates = map(_index_and_rank, elements)
    if value.startswith(_SPARSE):
        sparse = _Sparse(value)
        for index, rank in updates:
            if not sparse.raise_to(index, rank):
                value = _add_dense(_dense(sparse.registers()), [(index, rank)])
                break
        else:
            return sparse.value() if sparse.changed else value
    return _add_dense(value, updates)


def union(values: Sequence[bytes]) -> bytes:
    """Return the registers of the union, which are the maximum of each register over ``values``."""
    greatest = 0
    tops = int.from_bytes(b"\x80" * REGISTERS, "big")
    for value in values:
        charge(_MERGE_STEPS + decoding_steps(value), 0)
        other = int.from_bytes(_registers(value), "big")
        # top bit set in each byte where greatest >= other
        keep_mask = ((greatest | tops) - other) & tops
        greatest = other ^ ((greatest ^ other) & (keep_mask - (keep_mask >> 7)))
    return greatest.to_bytes(REGISTERS, "big")


def merge(values: Sequence[bytes]) -> bytes:
    """Return the encoded union. It is sparse if all ``values`` are sparse and the result fits."""
    registers = union(values)
    if all(value.startswith(_SPARSE) for value in values):
        runs = (_run(equal[0][0], len(equal[0])) for equal in _EQUAL.finditer(registers))
        sparse = _SPARSE + _NO_COUNT + b"".join(runs)
        if len(sparse) <= MAX_SPARSE_BYTES:
            return sparse
    return _dense(registers)


# -- hashing

_MULTIPLIER: Final = 0xC6A4A7935BD1E995
_MASK: Final = 2**64 - 1
_HASHED_WORDS: Final = 1024
"""Number of 8-byte words that a command hashes before it lets the event loop run."""


def _murmur(data: bytes) -> int:
    """Compute MurmurHash64A with Redis's seed. ``mmh3`` provides only MurmurHash3."""
    word_count, rest = divmod(len(data), 8)
    state = 0xADC83B19 ^ (len(data) * _MULTIPLIER & _MASK)
    charge(_HASH_STEPS, 0)
    for start in range(0, word_count, _HASHED_WORDS):
        count = min(_HASHED_WORDS, word_count - start)
        charge(count, 0)
        for word in unpack_from(f"<{count}Q", data, 8 * start):
            mixed = word * _MULTIPLIER & _MASK
            state = (state ^ (mixed ^ mixed >> 47) * _MULTIPLIER) * _MULTIPLIER & _MASK
    if rest:
        state = (state ^ int.from_bytes(data[-rest:], "little")) * _MULTIPLIER & _MASK
    state = (state ^ state >> 47) * _MULTIPLIER & _MASK
    return state ^ state >> 47


def _index_and_rank(element: bytes) -> tuple[int, int]:
    """Return an element's register, and the 1-based lowest set bit of the remaining hash."""
    rest, index = divmod(_murmur(element) | 1 << 64, REGISTERS)
    return index, (rest & -rest).bit_length()


# -- dense encoding


def _add_dense(value: bytes, updates: Iterable[tuple[int, int]]) -> bytes:
    data = bytearray(value) + b"\0"  # pad, since registers are read as 2 bytes
    changed = False
    for index, rank in updates:
        at, shift = divmod(_HEADER_BYTES * 8 + index * 6, 8)
        both = data[at] | data[at + 1] << 8
        if rank > both >> shift & 63:
            data[at + 1], data[at] = divmod(both & ~(63 << shift) | rank << shift, 256)
            changed = True
    return _DENSE + _NO_COUNT + data[_HEADER_BYTES:-1] if changed else value


def _lanes(pattern: bytes) -> int:
    """Return a mask that repeats the 4-byte ``pattern`` for every 4 registers."""
    return int.from_bytes(pattern * (REGISTERS // 4), "little")


def _dense(registers: bytes) -> bytes:
    spread = int.from_bytes(registers, "little")
    first = _lanes(b"\x3f\0\0\0")
    packed = sum((spread >> 8 * lane & first) << 6 * lane for lane in range(4))
    data = bytearray(packed.to_bytes(REGISTERS, "little"))
    del data[3::4]
    return _DENSE + _NO_COUNT + data


def _registers(value: bytes) -> bytes:
    if value.startswith(_SPARSE):
        return _Sparse(value).registers()
    data = bytearray(REGISTERS)
    for lane in range(3):
        data[lane::4] = value[_HEADER_BYTES + lane :: 3]
    packed = int.from_bytes(data, "little")
    first = _lanes(b"\x3f\0\0\0")
    spread = sum((packed >> 6 * lane & first) << 8 * lane for lane in range(4))
    return spread.to_bytes(REGISTERS, "little")


# -- sparse encoding


def _run(rank: int, length: int) -> bytes:
    if rank:
        return bytes([0x80 | (rank - 1) << 2 | length - 1])
    return bytes([length - 1]) if length <= 64 else (0x4000 | length - 1).to_bytes(2, "big")


def _rank_of(run: bytes) -> int:
    return (run[0] >> 2 & 31) + 1 if run[0] & 0x80 else 0


class _Lengths(dict[bytes, int]):
    """Cache of the number of registers in each encoded run. Only 16,640 runs exist."""

    def __missing__(self, run: bytes) -> int:
        bits = int.from_bytes(run, "big")
        length = self[run] = (bits & (3 if run[0] & 0x80 else 0x3FFF)) + 1
        return length


_LENGTHS: Final = _Lengths()
_RANKS: Final = [bytes([_rank_of(bytes([first]))]) for first in range(256)]


class _Sparse:
    """A sparse HyperLogLog, whose runs are split and merged exactly as in Redis."""

    def __init__(self, value: bytes) -> None:
        if len(value) > _HEADER_BYTES + 2 * REGISTERS:
            raise RedisError(_CORRUPTED)
        self._runs: list[bytes] = _RUNS.findall(value, _HEADER_BYTES)
        self._starts = list(accumulate(map(_LENGTHS.__getitem__, self._runs), initial=0))
        """The first register of each run, followed by the register count."""
        if self._starts[-1] != REGISTERS:
            raise RedisError(_CORRUPTED)
        self._bytes = len(value)
        self.changed = False

    def value(self) -> bytes:
        return _SPARSE + _NO_COUNT + b"".join(self._runs)

    def registers(self) -> bytes:
        return b"".join([_RANKS[run[0]] * _LENGTHS[run] for run in self._runs])

    def raise_to(self, index: int, rank: int) -> bool:
        """Raise a register to at least ``rank``. Return False if the result must be dense."""
        at = bisect_right(self._starts, index) - 1
        old = _rank_of(self._runs[at])
        start = self._starts[at]
        stop = self._starts[at + 1]
        if rank <= old:
            return True
        if rank > _MAX_SPARSE_VALUE:
            return False
        segments = [(old, start, index), (rank, index, index + 1), (old, index + 1, stop)]
        runs = {first: _run(value, end - first) for value, first, end in segments if first < end}
        growth = sum(map(len, runs.values())) - len(self._runs[at])
        if growth > 0 and self._bytes + growth > MAX_SPARSE_BYTES:
            return False
        self._runs[at : at + 1] = runs.values()
        self._starts[at : at + 1] = runs.keys()
        self._bytes += growth
        self.changed = True
        self._merge_runs(max(0, at - 1))
        return True

    def _merge_runs(self, at: int) -> None:
        """Merge adjacent runs that have the same nonzero value, starting at ``at``."""
        runs = self._runs
        starts = self._starts
        for _ in range(5):
            if at + 1 >= len(runs):
                return
            rank = _rank_of(runs[at])
            length = starts[at + 2] - starts[at]
            if length <= _MAX_RUN and rank and rank == _rank_of(runs[at + 1]):
                runs[at : at + 2] = [_run(rank, length)]
                del starts[at + 1]
                self._bytes -= 1
            else:
                at += 1


# -- estimation: Ertl, "New cardinality estimation algorithms for HyperLogLog sketches", 2017

_ALPHA: Final = 0.721347520444481703680
_MAX_RANK: Final = 64 - INDEX_BITS + 1


def count(registers: bytes) -> int:
    """Return the estimated number of distinct elements."""
    histogram = list(_histogram(registers))
    total = REGISTERS * _tau((REGISTERS - histogram[_MAX_RANK]) / REGISTERS)
    for rank in range(_MAX_RANK - 1, 0, -1):
        total = (total + histogram[rank]) * 0.5
    total += REGISTERS * _sigma(histogram[0] / REGISTERS)
    estimate = _ALPHA * REGISTERS * REGISTERS / total if total else inf
    return int(min(estimate + 0.5, 2**63 - 1))


def _histogram(registers: bytes) -> Iterator[int]:
    for rank in range(_MAX_RANK + 1):
        before = len(registers)
        registers = registers.translate(None, bytes([rank]))
        yield before - len(registers)


def _sigma(fraction: float) -> float:
    if fraction == 1:
        return inf
    weight = 1.0
    total = fraction
    before = -1.0
    while total != before:
        fraction *= fraction
        before, total = total, total + fraction * weight
        weight += weight
    return total


def _tau(fraction: float) -> float:
    if fraction in (0, 1):
        return 0.0
    weight = 1.0
    total = 1 - fraction
    before = -1.0
    while total != before:
        fraction = sqrt(fraction)
        weight *= 0.5
        before, total = total, total - (1 - fraction) * (1 - fraction) * weight
    return total / 3
