"""Tests of the inline form of collections, and that packing is not observable."""

import struct
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate, chain
from random import Random

import pytest

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import Entry, Ghosts, Table, rows_in
from raftcache.cache.ops import Expire, Get, LogCommand, Set
from raftcache.cache.types.collection import TYPES, Collection
from raftcache.cache.types.hashes import Hash
from raftcache.native import core
from tests.support.cache import overlay
from tests.support.cache.commands import Server
from tests.support.cache.snapshots import restore_machine
from tests.support.native.memory import live_blocks
from tests.support.reference.sizes import value_bytes


@pytest.fixture(params=[(512, 1024), (512, 16), (40, 64), (0, 1024)], ids=str)
def inline_bytes(request: pytest.FixtureRequest) -> Iterator[int]:
    """Set the size of inline parts, and that of the tree's leaves."""
    limit, leaf_bytes = request.param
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


def expected_form(collection: Collection) -> bytes | None:
    """Return the inline form that ``native/storage/packed.h`` specifies."""
    mask = 0
    body = b""
    for index, part in enumerate(collection.parts):
        if part.size + 4 * len(part) > 512:
            return None
        if strings := [*chain.from_iterable(part.items())]:
            mask |= 1 << index
            numbers = len(part), part.size, *accumulate(map(len, strings[:-1]), initial=0)
            body += struct.pack(f"<{len(numbers)}H", *numbers) + b"".join(strings)
    return bytes((collection.number, mask, 0)) + body


def test_inline_form_and_size_match_their_specification(inline_bytes: int) -> None:
    random = Random(inline_bytes)
    for _ in range(100):
        collection = random_collection(random)
        assert core.inline_form(collection) == expected_form(collection)
        assert collection.size == value_bytes(collection)


def decoded(data: bytes) -> Collection | None:
    try:
        return core.from_inline_form(data)
    except ValueError:
        return None


def test_corrupt_inline_forms_are_rejected_unless_they_are_the_form_of_another_collection() -> None:
    random = Random(1)
    outcomes = Counter[bool]()
    while outcomes.total() < 3000:
        collection = random_collection(random)
        if (form := core.inline_form(collection)) is None:
            continue
        assert core.from_inline_form(form) == collection
        damaged = [form + b"\0", form[:-1]]
        for offset, old in enumerate(form[:16]):
            values = 0, 255, old ^ 1, old ^ 1 << random.randrange(8)
            damaged += [form[:offset] + bytes([new]) + form[offset + 1 :] for new in values]
            damaged.append(form[:offset])
        for data in damaged:
            found = decoded(data)
            assert found is None or expected_form(found) == data
            outcomes[found is None] += 1
    assert min(outcomes[False], outcomes[True]) > 500


@pytest.mark.parametrize(("size", "valid"), [(508, True), (509, False), (65_535, False)])
def test_oversized_inline_part_is_rejected(size: int, valid: bool) -> None:
    data = struct.pack("<3B4H", Hash.number, 1, 0, 1, size, 0, 0) + bytes(size)
    assert (decoded(data) is not None) is valid


@pytest.mark.usefixtures("inline_bytes")
def test_snapshot_has_inline_forms_however_collections_are_stored() -> None:
    random = Random(2)
    collections = [random_collection(random) for _ in range(20)]
    machine = Machine()
    for number, collection in enumerate(collections):
        machine.cache.store(b"%d" % number, Entry(collection, 1))
    data = b"".join(machine.snapshot())
    forms = [*filter(None, map(expected_form, collections))]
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
    assert (core.inline_form(collection) is not None) == inline
    del collection
    assert live_blocks() - before == (1 if inline else 2)


@pytest.mark.slow
def test_table_returns_stored_collections_and_frees_them(inline_bytes: int) -> None:
    random = Random(inline_bytes)
    before = live_blocks()
    table = Table("lru", Ghosts())
    stored: dict[bytes, Collection] = {}
    for version in range(1, 61):
        key = b"%d" % random.randrange(8)
        stored[key] = random_collection(random)
        table.store(key, Entry(stored[key].copy(), version), False, False)
        table.get(key).value.parts[0].insert(0, b"not stored")
        assert table.get(key).value == stored[key]
        assert table.used == sum(len(name) + value_bytes(x) for name, x in stored.items())
        if version == 30:
            expected = dict(stored)
            view = table.freeze()
    assert {key: entry.value for key, entry in rows_in(view)} == expected
    del table, view, stored, expected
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
