"""Tests that resident memory is collapsed into huge pages and sparsely used memory is not."""

import asyncio
import ctypes
import mmap
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.huge_pages import HUGE_BYTES, HugePages, candidate_addresses

MAPS = """\
55d0c0000000-55d0c0400000 r--p 00000000 fe:00 123                        /usr/bin/python3.11
55d0c1100000-55d0c1700000 rw-p 00000000 00:00 0                          [heap]
7f0000000000-7f0000400000 rw-p 00000000 00:00 0 
7f0000500000-7f00008fffff rw-p 00000000 00:00 0 
7f0001000000-7f0001400000 rw-s 00000000 00:01 9                          /dev/zero (deleted)
7f0002000000-7f0002400000 ---p 00000000 00:00 0 
7ffc00000000-7ffc00400000 rw-p 00000000 00:00 0                          [stack]
"""  # noqa: W291


def test_candidates_are_aligned_private_anonymous_regions() -> None:
    assert [hex(address) for address in candidate_addresses(MAPS)] == [
        "0x55d0c1200000",
        "0x55d0c1400000",
        "0x7f0000000000",
        "0x7f0000200000",
        "0x7f0000600000",
    ]


class Memory:
    """A mapping the size of a few huge pages, with ``used`` out of every 10 small pages
    resident.
    """

    def __init__(self, used: int) -> None:
        length = 5 * HUGE_BYTES
        self._map = mmap.mmap(-1, length, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.start = ctypes.addressof(ctypes.c_char.from_buffer(self._map))
        self.end = self.start + length
        for number, offset in enumerate(range(0, length, mmap.PAGESIZE)):
            if number % 10 < used:
                self._map[offset] = 1
        # Keep the kernel from merging adjacent mappings into one area.
        self._map.madvise(mmap.MADV_DONTFORK if used == 10 else mmap.MADV_DONTDUMP)

    def huge(self) -> int:
        """Return the number of bytes of this mapping that are in huge pages."""
        found = 0
        inside = False
        for line in Path("/proc/self/smaps").read_text().splitlines():
            if area := re.match(r"([0-9a-f]+)-([0-9a-f]+) ", line):
                inside = int(area[1], 16) < self.end and self.start < int(area[2], 16)
            elif inside and line.startswith("AnonHugePages:"):
                found += int(line.split()[1]) * 1024
        return found


@pytest.fixture
async def pages() -> AsyncIterator[HugePages]:
    runtime = AsyncioRuntime()
    pages = HugePages(runtime)
    if not pages.is_supported():
        pytest.skip("MADV_COLLAPSE is unsupported or huge pages are disabled")
    yield pages
    pages.stop()
    runtime.close()


@pytest.mark.slow
async def test_only_mostly_resident_memory_is_collapsed(pages: HugePages) -> None:
    full = Memory(10)
    sparse = Memory(9)
    before = full.huge(), sparse.huge()
    for _ in range(100):
        list(pages.collapse_pages())
        if full.huge() - before[0] >= 4 * HUGE_BYTES:
            break
    assert full.huge() - before[0] >= 4 * HUGE_BYTES
    assert sparse.huge() == before[1]


async def test_collapsing_repeats_until_stopped(
    pages: HugePages, monkeypatch: pytest.MonkeyPatch
) -> None:
    passes = 0

    def count_pass() -> Iterator[float]:
        nonlocal passes
        yield 0.001
        passes += 1

    monkeypatch.setattr("raftcache.runtime.huge_pages.INTERVAL_S", 0.001)
    monkeypatch.setattr(pages, "collapse_pages", count_pass)
    pages.start()
    async with asyncio.timeout(10):
        while passes < 3:
            await asyncio.sleep(0.001)
    pages.stop()
    await asyncio.sleep(0.01)
    done = passes
    await asyncio.sleep(0.02)
    assert passes == done


async def test_kernel_cannot_refill_sparse_memory_between_collapses(pages):
    sparse = Memory(1)
    address = -(-sparse.start // HUGE_BYTES) * HUGE_BYTES
    status = ctypes.CDLL(None).madvise(ctypes.c_void_p(address), ctypes.c_size_t(HUGE_BYTES), 25)
    assert (status, sparse.huge()) == (-1, 0)
