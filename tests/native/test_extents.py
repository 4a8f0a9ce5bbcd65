"""Tests of a server's allocator. Each runs in its own process, since it cannot be uninstalled."""

import ctypes
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from random import Random

import pytest

from raftcache.cache import Machine, SnapshotRestorer
from raftcache.cache.ops import LogCommand, Set
from raftcache.native import core
from raftcache.runtime.process import resident_bytes
from tests.support.cache.machine import apply_command
from tests.support.paths import ROOT

MB = 1024**2
UNSUPPORTED = 77


def released_by(step: Callable[[], object]) -> int:
    """Run ``step`` to its end, check that each call releases little, and return the total."""
    start = resident = resident_bytes() or 0
    more: object = True
    while more:
        before = resident
        more = step()
        resident = resident_bytes() or 0
        assert before - resident < 8 * MB
    return start - resident


def preserves_contents_across_threads() -> None:
    python = ctypes.CDLL(None)
    pointer = ctypes.c_void_p
    size_t = ctypes.c_size_t
    calloc = ctypes.CFUNCTYPE(pointer, size_t, size_t)(("PyMem_RawCalloc", python))
    realloc = ctypes.CFUNCTYPE(pointer, pointer, size_t)(("PyMem_RawRealloc", python))
    free = ctypes.CFUNCTYPE(None, pointer)(("PyMem_RawFree", python))

    def churn(seed: int) -> None:
        random = Random(seed)
        blocks = [(None, b"")] * 200
        for step in range(5000):
            number = random.randrange(len(blocks))
            size = random.getrandbits(random.randrange(18)) if step % 2000 else 9 * MB
            block, content = blocks[number]
            if random.getrandbits(1):
                block = realloc(block, size)
                content = content[:size]
            else:
                free(block)
                block = calloc(1, size)
                content = bytes(size)
            assert block and block % 16 == 0 and ctypes.string_at(block, len(content)) == content
            blocks[number] = block, random.randbytes(1) * size
            ctypes.memmove(block, blocks[number][1], size)
            if step % 20 == 0:
                core.release_extents(0)

    with ThreadPoolExecutor() as pool:
        [*pool.map(churn, range(2))]


def releases_memory_in_steps() -> None:
    values = [b"x" * size for size in [3000] * 30_000]
    survivors = values[::20]
    released_by(values.clear)
    assert released_by(lambda: core.release_extents(0)) > 70 * MB
    assert {*survivors} == {b"x" * 3000}
    for size in range(30, 34):
        values.append(b"x" * size * MB)
        released_by(values.clear)
    assert 25 * MB < released_by(core.release_huge) < 40 * MB


def releases_small_objects_around_survivors() -> None:
    start = resident_bytes() or 0
    objects = [b"%200d" % number for number in range(400_000)]
    survivors = objects[::4000]  # about one in each arena of pymalloc
    assert (resident_bytes() or 0) > start + 80 * MB
    del objects
    released_by(lambda: core.release_slabs(32))
    assert (resident_bytes() or 0) < start + 20 * MB
    assert [*map(int, survivors)] == [*range(0, 400_000, 4000)]


def preserves_small_objects_that_are_resized() -> None:
    random = Random(1)
    buffers = [(bytearray(), b"")] * 200
    for _ in range(20_000):
        number = random.randrange(len(buffers))
        buffer, content = buffers[number]
        assert buffer == content
        buffer = buffer if content else bytearray()
        kept = random.randrange(700)
        added = random.randbytes(random.randrange(200))
        del buffer[kept:]
        buffer += added
        buffers[number] = buffer, content[:kept] + added


def releases_huge_blocks_before_it_grows() -> None:
    huge = b"x" * (60 * MB)
    start = resident_bytes() or 0
    del huge
    values = [b"x" * size for size in [3000, 400] * 15_000]
    assert (resident_bytes() or 0) < start + 10 * MB
    del values


def releases_extents_as_the_slabs_grow() -> None:
    values = [b"x" * size for size in [3000] * 20_000]
    start = resident_bytes() or 0
    values.clear()
    values += [b"x" * size for size in [400] * 100_000]
    assert (resident_bytes() or 0) < start + 10 * MB


def frees_a_partial_snapshot_in_steps() -> None:
    machine = Machine()
    apply_command(
        machine, LogCommand(1, (), tuple(Set(b"%d" % n, b"v", 1000) for n in range(10_000)))
    )
    blocks = core.count_blocks()
    restorer = SnapshotRestorer()
    restorer.add(b"".join(islice(machine.snapshot(), 10)))
    del restorer
    assert len([*iter(lambda: core.free_dropped(1000), False)]) > 5
    assert core.count_blocks() == blocks


@pytest.mark.slow
@pytest.mark.parametrize(
    "check",
    [
        preserves_contents_across_threads,
        releases_memory_in_steps,
        releases_small_objects_around_survivors,
        preserves_small_objects_that_are_resized,
        releases_huge_blocks_before_it_grows,
        releases_extents_as_the_slabs_grow,
        frees_a_partial_snapshot_in_steps,
    ],
)
def test_allocator(check: Callable[[], None]) -> None:
    command = [sys.executable, "-m", "tests.native.test_extents", check.__name__]
    status = subprocess.run(command, cwd=ROOT).returncode
    if status == UNSUPPORTED:
        pytest.skip("needs Linux, without a debugging allocator")
    assert status == 0


if __name__ == "__main__":
    sys.exit(globals()[sys.argv[1]]() if core.install_allocator() else UNSUPPORTED)
