"""Eviction can be suspended while other code uses the table."""

from collections.abc import Iterator

import pytest

from raftcache.cache.engine.fiber import in_steps
from raftcache.cache.keyspace.eviction import ORDERS
from raftcache.cache.keyspace.table import Edit, Entry, Ghosts, Table, rows
from raftcache.native import core

KEYS = tuple(b"%05d" % number for number in range(3000))


@pytest.fixture(autouse=True)
def moving_all_entries() -> Iterator[None]:
    previous = core.set_knob("move_only_sparse", 0)
    yield
    core.set_knob("move_only_sparse", previous)


def full(policy: str) -> Table:
    table = Table(policy, Ghosts())
    for key in KEYS:
        table.store(key, Entry(b"", 1, 5), False, True)
    table.store(b"k", Entry(bytes(5000), 1, 5), False, True)
    table.budget = table.used
    return table


@pytest.mark.parametrize("policy", ORDERS)
def test_suspended_edit_tolerates_readers_and_defragmentation(policy: str) -> None:
    table = full(policy)
    edit = Edit(((16_999, b"x"),), 17_000, 2)
    seen = []
    for _ in in_steps(lambda _: table.edit(b"k", edit, False, False), None):
        assert table.defragment(10**9), "the pass must continue"
        seen.append((len(table), table.find(b"k").value))
    assert seen == [(3001 - 1024, bytes(5000)), (3001 - 2048, bytes(5000))]
    edited = b"k", Entry(bytes(16_999) + b"x", 2, 5)
    assert [*rows(table)] == [*((key, Entry(b"", 1, 5)) for key in KEYS[2400:]), edited]


def test_table_is_not_freed_before_a_suspended_change_has_unwound() -> None:
    table = full("lru")
    edit = Edit(((16_999, b"x"),), 17_000, 2)
    steps = in_steps(lambda _: table.edit(b"k", edit, False, False), None)
    next(steps)
    assert table.drop(10**9) is None and table.find(b"k") is not None
    steps.close()
    assert table.drop(10**9) is not None


def test_aborted_eviction_stops_sparing_its_keys() -> None:
    table = full("lru")
    steps = in_steps(lambda _: table.evict_for(table.used, KEYS[:1]), None)
    next(steps)
    steps.close()
    table.touch((*KEYS[1:], b"k"))
    table.evict_for(table.budget - table.used + 1, ())
    assert table.find(KEYS[0]) is None


def test_s3fifo_searches_for_victim_in_steps() -> None:
    table = full("s3fifo")
    table.remove(b"k")
    for _ in ("small queue", "main queue"):
        table.touch(2 * KEYS)
        assert (
            len([*in_steps(lambda _: table.evict_for(table.budget - table.used + 1, ()), None)])
            >= 2
        )
