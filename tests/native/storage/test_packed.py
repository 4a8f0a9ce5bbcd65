"""Tests that both tables pack collections identically, and that packing is not observable."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Iterator
from random import Random

import pytest

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import Entry, Ghosts, Table, rows_in
from raftcache.cache.ops import Expire, Get, LogCommand, Set
from raftcache.cache.types import packed
from raftcache.cache.types.collection import TYPES, Collection
from raftcache.cache.types.hashes import Hash
from raftcache.cache.types.packed import Packed
from raftcache.native import core
from tests.support.cache import overlay
from tests.support.cache.commands import Server
from tests.support.cache.snapshots import restore_machine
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
        assert core.inline_form(collection) == packed.inline_form(collection)
        assert collection.size == in_python.size == in_python.unpack().size
        assert in_python.unpack() == collection


def decoded(decode: Callable[[bytes], Collection], data: bytes) -> Collection | None:
    try:
        return decode(data)
    except ValueError:
        return None


def test_corrupt_inline_forms_are_rejected_like_in_python() -> None:
    random = Random(1)
    outcomes = Counter[bool]()
    while outcomes.total() < 3000:
        collection = random_collection(random)
        if (form := core.inline_form(collection)) is None:
            continue
        assert core.from_inline_form(form) == collection == packed.from_inline_form(form)
        damaged = [form + b"\0", form[:-1]]
        for offset, old in enumerate(form[:16]):
            values = 0, 255, old ^ 1, old ^ 1 << random.randrange(8)
            damaged += [form[:offset] + bytes([new]) + form[offset + 1 :] for new in values]
            damaged.append(form[:offset])
        for data in damaged:
            in_c = decoded(core.from_inline_form, data)
            assert in_c == decoded(packed.from_inline_form, data)
            outcomes[in_c is None] += 1
    assert min(outcomes[False], outcomes[True]) > 500


@pytest.mark.parametrize(("size", "valid"), [(508, True), (509, False), (65_535, False)])
def test_oversized_inline_part_is_rejected(size: int, valid: bool) -> None:
    data = struct.pack("<3B4H", Hash.number, 1, 0, 1, size, 0, 0) + bytes(size)
    for decode in (core.from_inline_form, packed.from_inline_form):
        assert (decoded(decode, data) is not None) is valid


@pytest.mark.usefixtures("inline_bytes")
def test_snapshot_has_inline_forms_however_collections_are_stored() -> None:
    random = Random(2)
    snapshots = set[bytes]()
    collections = [random_collection(random) for _ in range(20)]
    for table_type, python_parts in ((core.Table, False), (core.Table, True), (Table, True)):
        machine = Machine(table_type=table_type)
        for number, collection in enumerate(collections):
            if python_parts:
                collection.convert_to_python()
            machine.cache.store(b"%d" % number, Entry(collection, 1))
        snapshots.add(b"".join(machine.snapshot()))
    (data,) = snapshots
    forms = [*filter(None, map(packed.inline_form, collections))]
    assert 0 < len(forms) < len(collections) and all(form in data for form in forms)
    table = restore_machine(data).cache.table
    assert [table.get(b"%d" % number).value for number in range(20)] == collections


@pytest.mark.parametrize(("length", "inline"), [(508, True), (509, False)])
def test_part_is_inline_up_to_the_threshold(length: int, inline: bool) -> None:
    table = core.Table("lru", Ghosts())
    collection = Hash()
    table.store(b"other", Entry(b"", 1), False, False)
    before = live_blocks()
    collection.large.put(bytes(length))
    table.store(b"key", Entry(collection, 2), False, False)
    assert bool(Packed.of(collection).roots) != inline
    del collection
    assert live_blocks() - before == (1 if inline else 2)


@pytest.mark.slow
def test_tables_return_stored_collections_and_free_them(inline_bytes: int) -> None:
    random = Random(inline_bytes)
    before = live_blocks()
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
            expected = dict(stored)
            views = [table.freeze() for table in tables]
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
    command = LogCommand(
        server.time_ms, (), (Expire(b"k", 5000),), clock_origin_ms=server.clock_origin_ms
    )
    overlay.apply(server.machine, command, encoded=True)
    assert table.get(b"k").value == before.value and table.get(b"k").deadline
