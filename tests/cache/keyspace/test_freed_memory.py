"""Tests that memory is freed during snapshots, and without further writes."""

import gc
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import pytest

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import REMOVAL_BUCKETS, rows_in
from raftcache.cache.ops import Clear, Configure, Idempotent, Incr, LogCommand, Set
from tests.support.cache.machine import apply_command

ENTRIES = 2_000
TOLERANCE = ENTRIES // 2
"""Tolerance for unrelated allocations, in blocks."""

Holder = Callable[[Machine], object]


def blocks() -> int:
    """Return the number of allocated memory blocks. Each retained value uses at least one."""
    gc.collect()
    return sys.getallocatedblocks()


def rewrite(machine: Machine, number: int) -> None:
    """Overwrite every entry."""
    for start in range(0, ENTRIES, 50):
        keys = (b"key:%d" % each for each in range(start, start + 50))
        writes = tuple(Set(key, b"%d" % number * 30) for key in keys)
        apply_command(machine, LogCommand(number, (), writes))


def partial_snapshot(machine: Machine) -> Iterator[bytes]:
    """Return a partially consumed snapshot, as during a transfer to a slow follower."""
    chunks = machine.snapshot()
    assert len([*islice(chunks, 3)]) == 3
    return chunks


def finished_snapshot(machine: Machine) -> Iterator[bytes]:
    """Return a fully consumed snapshot that is still referenced."""
    chunks = machine.snapshot()
    assert sum(1 for _ in chunks) > 3
    return chunks


def finished_frozen_table(machine: Machine) -> object:
    """Return a fully read frozen table that is still referenced."""
    frozen = machine.cache.table.freeze()
    assert len([*rows_in(frozen)]) == ENTRIES
    return frozen


@pytest.mark.slow
@pytest.mark.parametrize("holder", [partial_snapshot, finished_snapshot, finished_frozen_table])
def test_overwrites_do_not_leak_during_iteration(holder: Holder) -> None:
    """This also holds while other snapshots start and finish."""
    machine = Machine()
    rewrite(machine, 0)
    held = holder(machine)
    used = []
    for number in range(1, 8):
        rewrite(machine, number)
        assert sum(map(len, machine.snapshot())) > ENTRIES
        rewrite(machine, number)
        used.append(blocks())
    assert max(used[1:]) < used[0] + TOLERANCE
    del held


def test_slow_snapshot_reader_sees_old_state_despite_later_snapshots() -> None:
    """An older snapshot takes over the values that it shares with a finished later one."""
    machine = Machine()
    expected = []
    readers = []
    for number in range(6):
        rewrite(machine, number)
        expected.append(b"".join(machine.snapshot()))
        readers.append(machine.snapshot())
    for number in (4, 1, 5, 0, 3, 2):
        rewrite(machine, 10 + number)
        assert b"".join(readers[number]) == expected[number]


def steps_to_free(machine: Machine) -> int:
    """Return the number of bounded steps needed to free all discarded objects."""
    for step in range(1000):
        if not machine.cache.discarded:
            return step
        before = sys.getallocatedblocks()
        machine.cache.reclaim(100)
        # The removal records, at most one per bucket, are freed together with their table.
        assert before - sys.getallocatedblocks() < 100 * 12 + REMOVAL_BUCKETS
    raise AssertionError("discarded objects were not freed")


def test_flushed_entries_are_freed_without_further_writes() -> None:
    """They are freed incrementally, along with the values that a snapshot retained."""
    machine = Machine()
    empty = blocks()
    apply_command(machine, LogCommand(0, (), (Configure(10**9, "allkeys-s3fifo", 10**6, 10**6),)))
    rewrite(machine, 0)
    held: Any = partial_snapshot(machine)
    apply_command(machine, LogCommand(0, (), (Clear(),)))
    for _ in range(100):
        machine.cache.reclaim(100)
    del held
    steps_to_free(machine)
    assert blocks() < empty + TOLERANCE


def test_state_replaced_by_snapshot_is_freed_incrementally() -> None:
    machine = Machine()
    rewrite(machine, 0)
    for number in range(ENTRIES):
        apply_command(machine, LogCommand(0, (), (Idempotent(b"%d" % number, 1, Incr(b"n")),)))
    restored = Machine()
    restored.replace(machine)
    del machine
    assert steps_to_free(restored) > ENTRIES // 500  # the C table frees whole chunks


@pytest.mark.parametrize("flushes", [1, 20])
def test_repeated_flushes_do_not_accumulate_tables(flushes: int) -> None:
    machine = Machine()
    for _ in range(200):
        apply_command(machine, LogCommand(0, (), (Set(b"key", b"value"), Clear()) * flushes))
        assert len(machine.cache.discarded) < 50 * flushes
