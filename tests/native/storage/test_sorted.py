"""Tests of the C table's ordered index."""

import tracemalloc
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from random import Random

import pytest

from raftcache.cache.databases import PREFIXES
from raftcache.cache.keyspace.table import Entry, Ghosts, Table, index_item, rows
from raftcache.native import core
from tests.support.native.table import DictTable

ENTRY = Entry(b"", 1)


@pytest.fixture
def small_pages() -> Iterator[None]:
    knobs = {"page_items": 36, "chunk_slots": 2, "move_only_sparse": 0}
    previous = {name: core.set_knob(name, value) for name, value in knobs.items()}
    yield
    for name, value in previous.items():
        core.set_knob(name, value)


def assert_indexed(table: Table) -> None:
    for hashed in (False, True):
        expected = sorted(index_item(key, hashed, 0) for key, _ in rows(table))
        assert table.walk(hashed, 0, b"", 10**6) == expected


@pytest.mark.usefixtures("small_pages")
def test_index_equals_a_sorted_list() -> None:
    rng = Random(1)
    native, model = tables = core.Table("lru", Ghosts()), DictTable()
    for step in range(6000):
        key = rng.choice(PREFIXES[::15]) + bytes(rng.choices(b"\0a\xff", k=rng.randrange(7)))
        entry = Entry(bytes(rng.randrange(3)), step, rng.choice((0, step + 300)))
        draw = rng.random()
        for table in tables:
            table.time_ms = step
            table.budget = 3000 if step % 2000 < 1800 else 20
            if draw < 0.1:
                table.remove(key)
            elif draw < 0.2 and key not in table:
                table.add(key, entry, False, 0, 0)
            else:
                table.store(key, entry, draw > 0.99, False)
            table.expire(1)
            table.evict(5)
        native.defragment(100)
        if step % 500 == 0:
            assert_indexed(native)
            _frozen = native.freeze()  # makes writes replace the entries
        for hashed in (False, True):
            query = hashed, *index_item(key, hashed, 0), rng.randrange(50)
            assert native.walk(*query) == model.walk(*query)
        if step % 5 == 0:
            end = rng.choice((0, 15, 16)), rng.choice((b"a", key + b"a"))
            span = index_item(key, False, 0), end, rng.randint(1, 20), rng.randrange(12)
            assert native.survey(*span) == model.survey(*span)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
@pytest.mark.parametrize("count", [1, 40, 3000])
def test_loaded_index_equals_a_sorted_list(order: str, count: int) -> None:
    rng = Random(1)
    names = (bytes(rng.choices(b"\0a\xff", (1, 9, 1), k=rng.randrange(24))) for _ in range(count))
    keys = sorted({rng.choice(PREFIXES[::15]) + x for x in names}, reverse=order == "descending")
    if order == "random":
        rng.shuffle(keys)
    native, model = tables = core.Table("lru", Ghosts()), DictTable()
    native.expected = len(keys)
    for key, table in product(keys, tables):
        table.add(key, Entry(key, 1), len(key) == 9, 0, 0)
    assert native.expected == 0
    assert_indexed(native)
    for key, table in product(keys[::3], tables):
        table.remove(key)
    assert_indexed(native)
    span = (0, b"a"), (15, b"\xff\xff"), 20, 12
    assert native.survey(*span) == model.survey(*span)


@pytest.mark.usefixtures("small_pages")
def test_index_stays_consistent_when_allocations_fail() -> None:
    hooks = pytest.importorskip("_testcapi")
    rng = Random(1)
    table = core.Table("lru", Ghosts())
    failures = 0
    for step in range(6000):
        key = b"%d" % rng.randrange(300)
        number = rng.randrange(4)
        adds = step % 2000 < 1000
        with suppress(MemoryError):
            hooks.set_nomemory(number, number + 1)
            try:
                table.store(key, ENTRY, False, False) if adds else table.remove(key)
            finally:
                hooks.remove_mem_hooks()
        if (key in table) != adds:
            assert adds
            failures += 1
            assert_indexed(table)
    assert failures > 10
    assert_indexed(table)


@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
@pytest.mark.parametrize("kept_one_in", [1, 3, 20])
def test_index_uses_no_more_memory_than_is_charged(order: str, kept_one_in: int) -> None:
    keys = sorted((b"%d" % x for x in range(20_000)), reverse=order == "descending")
    if order == "random":
        Random(1).shuffle(keys)
    removed = [key for x, key in enumerate(keys) if x % kept_one_in]
    used = []
    for indexed in (False, True):
        table = core.Table("lru", Ghosts(), indexed)
        tracemalloc.start()
        for key in keys:
            table.store(key, ENTRY, False, False)
        for key in removed:
            table.remove(key)
        used.append(tracemalloc.get_traced_memory()[0])
        tracemalloc.stop()
    assert 16 < (used[1] - used[0]) / len(table) <= 20


def test_dropped_table_lists_no_freed_entries() -> None:
    table = core.Table("lru", Ghosts())
    for number in range(3000):
        table.store(b"%d" % number, ENTRY, False, False)
    assert table.drop(1)
    assert table.walk(False, 0, b"", 10) == []
