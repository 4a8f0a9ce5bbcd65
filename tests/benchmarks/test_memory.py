"""Tests that the memory charged for each type and size is close to the memory allocated."""

import sys
import tracemalloc

import pytest

from benchmarks.measuring.shapes import SHAPES, charged_bytes, configured, fill
from raftcache.cache import Machine
from raftcache.native import core
from tests.support.native.memory import live_blocks

REDIS_BYTES = {"hash, 3 fields": 142, "set, 1": 235, "sorted set, 2": 142, "list, 1": 219}
"""Bytes per key in Redis 7.0, as the growth of ``used_memory``."""


def allocated_bytes() -> int:
    """Return the size of the traced memory blocks, with the rounding of the allocators."""
    live_blocks()
    # The interpreter's method cache retains a varying number of names that C code has looked up.
    sys._clear_internal_caches()
    sizes = [trace.size for trace in tracemalloc.take_snapshot().traces]
    return sum((size + 8 * (size > 512) + 15) // 16 * 16 for size in sizes)


@pytest.mark.parametrize("shape", [name for name in SHAPES if "0,000" not in name])
def test_charge_is_within_20_percent_of_allocated_memory(shape: str) -> None:
    commands = SHAPES[shape]()
    machine = configured(Machine())
    keys = 1 + min(700, 200_000 // charged_bytes(commands), 8000 // len(commands))
    live_blocks()
    slab_bytes = core.slab_block_bytes()
    tracemalloc.start()
    try:
        fill(machine, commands, keys)
        allocated = allocated_bytes() + core.slab_block_bytes() - slab_bytes
    finally:
        tracemalloc.stop()
    assert 0.8 <= machine.stats.bytes / allocated <= 1.2
    assert allocated / keys <= 1.3 * REDIS_BYTES.get(shape, allocated)
