"""Tests that both tables pack collections identically, and that packing is not observable."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import pytest

from raftcache.cache import Machine
from raftcache.cache.keyspace.eviction import Ghosts
from raftcache.cache.keyspace.table import Entry, Table, rows_in
from raftcache.cache.ops import Expire, Get, LogCommand, Set
from raftcache.cache.types import packed
from raftcache.cache.types.collection import TYPES, Collection
from raftcache.cache.types.hashes import Hash
from raftcache.cache.types.packed import Packed
from raftcache.native import core
from tests.support.cache import overlay
from tests.support.cache.commands import Server
from tests.support.native.memory import live_blocks


@pytest.fixture(params=[(512, 1024), (512, 16), (40, 64), (0, 1024)], ids=str)
def inline_bytes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Set the size of inline parts in both implementations, and that of the C tree's leaves."""
    limit, leaf_bytes = request.param
    monkeypatch.setattr(packed, "INLINE_PART_BYTES", limit)
    before = core.set_knob("inline_part_bytes", limit), core.set_knob("leaf_bytes", leaf_bytes)
    yield limit
    core.set_knob("inline_part_bytes", before[0])
    core.set_knob("leaf_bytes", before[1])


def random_collection(random: Random) -> Collection:
    collection = TYPES[random.randrange(1, 6)]()
    for part in collection.parts:
        longest = random.choice((0, 3, 30, 600))
        for _ in range(random.choice((0, 0, 1, 2, 15, 129))):
            key, value = (random.randbytes(random.randint(0, longest)) for _ in range(2))
            part.insert(random.randint(0, len(part)), key, value)
    return collection


def test_packed_form_and_size_match_python(inline_bytes: int) -> None:
    random = Random(inline_bytes)
    for _ in range(100):
        collection = random_collection(random)
        in_python = Packed.of(collection.copy())
        assert core.inline_form(collection) == in_python.data
        assert collection.size == in_python.size == in_python.unpack().size
        assert in_python.unpack() == collection


@pytest.mark.parametrize(("length", "inline"), [(508, True), (509, False)])
def test_part_is_inline_up_to_the_threshold(length: int, inline: bool) -> None:
    table, collection = core.Table("lru", Ghosts()), Hash()
    table.store(b"other", Entry(b"", 1), False, False)
    before = live_blocks()
    collection.large.put(bytes(length))
    table.store(b"key", Entry(collection, 2), False, False)
    assert bool(Packed.of(collection).roots) != inline
    del collection
    assert live_blocks() - before == (1 if inline else 2)


@pytest.mark.slow
def test_tables_return_stored_collections_and_free_them(inline_bytes: int) -> None:
    random, before = Random(inline_bytes), live_blocks()
    tables = [core.Table("lru", Ghosts()), Table("lru", Ghosts())]
    stored: dict[bytes, Collection] = {}
    for version in range(1, 61):
        key = b"%d" % random.randrange(8)
        stored[key] = random_collection(random)
        for table in tables:
            table.store(key, Entry(stored[key].copy(), version), False, False)
            table.get(key).value.parts[0].insert(0, b"not stored")
            assert table.get(key).value == stored[key]
        assert tables[0].used == tables[1].used
        if version == 30:
            expected, views = dict(stored), [table.freeze() for table in tables]
    assert all({key: entry.value for key, entry in rows_in(x)} == expected for x in views)
    del tables, table, views, stored, expected
    assert live_blocks() == before


def test_string_of_equal_size_replaces_packed_collection() -> None:
    server = Server()
    server.call("RPUSH", "k", bytes(300), bytes(300))
    value = b"x" * server.machine.cache.size(b"k")
    server.apply(Set(b"k", value))
    assert server.apply(Get(b"k")).value == value


@pytest.mark.usefixtures("inline_bytes")
def test_expire_on_fast_path_keeps_packed_collection() -> None:
    server = Server(Machine())
    server.call("ZADD", "k", *(each for number in range(200) for each in (number, number)))
    table = server.machine.cache.table
    before = table.get(b"k")
    command = LogCommand(server.time_ms, (), (Expire(b"k", 5000),), epoch_ms=server.epoch_ms)
    overlay.apply(server.machine, command, encoded=True)
    assert table.get(b"k").value == before.value and table.get(b"k").deadline
