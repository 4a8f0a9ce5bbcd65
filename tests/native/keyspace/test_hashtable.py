"""The index of the table in C, which grows and shrinks little by little."""

from __future__ import annotations

import multiprocessing

from raftcache.cache import Machine
from raftcache.cache.ops import Delete, LogCommand, Set

MANY = 20_000
LEFT = 21
"""A third of the smallest index."""


def shrink_and_go_on() -> None:
    machine = Machine()
    keys = [b"key:%d" % number for number in range(MANY)]
    machine.apply(LogCommand(1, (), tuple(Set(key, b"v") for key in keys)))
    machine.apply(LogCommand(1, (), tuple(map(Delete, keys[LEFT:]))))
    for number in range(2 * MANY):
        key = b"passing:%d" % number
        machine.apply(LogCommand(1, (), (Set(key, b"v"), Delete(key))))
    assert [key for key in keys if machine.read(key).value] == keys[:LEFT]


def test_a_cache_that_has_lost_nearly_all_its_keys_goes_on_taking_new_ones() -> None:
    """A small index was full of new keys before it had taken over the few of a large one, and the
    search for a free slot never ended. No signal ends that, so it has a process of its own."""
    process = multiprocessing.get_context("spawn").Process(target=shrink_and_go_on)
    process.start()
    process.join(60.0)
    process.kill()
    assert process.exitcode == 0
