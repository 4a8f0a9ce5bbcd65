"""Tests of incremental rehashing in the C table's index."""

from __future__ import annotations

import multiprocessing

import pytest

from raftcache.cache import Machine
from raftcache.cache.ops import Delete, LogCommand, Set

KEY_COUNT = 20_000
REMAINING_KEYS = 21
"""Number of keys that remain: one third of the smallest index."""


def shrink_then_insert() -> None:
    machine = Machine()
    keys = [b"key:%d" % number for number in range(KEY_COUNT)]
    machine.apply(LogCommand(1, (), tuple(Set(key, b"v") for key in keys)))
    machine.apply(LogCommand(1, (), tuple(map(Delete, keys[REMAINING_KEYS:]))))
    for number in range(2 * KEY_COUNT):
        key = b"passing:%d" % number
        machine.apply(LogCommand(1, (), (Set(key, b"v"), Delete(key))))
    assert [key for key in keys if machine.read(key).value] == keys[:REMAINING_KEYS]


@pytest.mark.slow
def test_index_accepts_inserts_after_most_keys_are_deleted() -> None:
    """Regression test for an infinite probe loop.

    A small index filled up with new keys before rehashing from the large one had finished. Signals
    cannot interrupt that loop, so the test runs in a subprocess.
    """
    process = multiprocessing.get_context("spawn").Process(target=shrink_then_insert)
    process.start()
    process.join(60.0)
    process.kill()
    assert process.exitcode == 0
