"""Tests of the C table's index."""

import tracemalloc
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import product
from random import Random

import pytest
from msgspec import msgpack

from raftcache.cache import Machine
from raftcache.cache.command_batch import decode_entry
from raftcache.cache.databases import PREFIXES
from raftcache.cache.keyspace.table import Entry, Ghosts, Table, index_item, rows, rows_in
from raftcache.cache.ops import Delete, LogCommand, Set, encode_command
from raftcache.native import core
from tests.support.native.memory import live_blocks
from tests.support.native.table import DictTable

ENTRY = Entry(b"", 1)
KEY_LIMITS = (20, 190, 5, 47, 100, 12, 150, 2)
"""The number of keys that fit the budget in each phase of the model test."""
PHASE_STEPS = 400


@pytest.fixture(params=[4, 40], ids="page{}".format)
def small_pages(request: pytest.FixtureRequest) -> Iterator[None]:
    knobs = {"page_items": request.param, "chunk_slots": 2, "move_only_sparse": 0}
    previous = {name: core.set_knob(name, value) for name, value in knobs.items()}
    yield
    for name, value in previous.items():
        core.set_knob(name, value)


def load(table: Table, payload: bytes, pinned: bool = False) -> int:
    return table.load(memoryview(payload), {}, pinned, (0, 0, 0, 2**40))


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
    source, model = core.Table("lru", Ghosts()), DictTable()
    for key, table in product(keys, (source, model)):
        table.add(key, Entry(key, 1, len(key) % 4), len(key) == 9, 0, 0)
    native = core.Table("lru", Ghosts())
    frozen = source.freeze()
    for pinned in (False, True):
        while frame := frozen.encode(pinned, 100, 2**20):
            load(native, frame[0], pinned)
    assert [*rows(native)] == [*rows(source)]
    tables = native, model
    assert_indexed(native)
    for key, table in product(keys[::3], tables):
        table.remove(key)
    assert_indexed(native)
    span = (0, b"a"), (15, b"\xff\xff"), 20, 12
    assert native.survey(*span) == model.survey(*span)
    assert_same_expirations(native, model)


@pytest.mark.parametrize("prefix", [b"", b"user:", b"{tag}" * 8, b"x" * 245])
@pytest.mark.parametrize("deadline_step", [0, 1, 2**30])
def test_full_pages_sort_by_deadline_and_key(prefix: bytes, deadline_step: int) -> None:
    rng = Random(1)
    native, model = core.Table("lru", Ghosts()), DictTable()
    for number in range(2500):
        key = prefix + bytes(rng.choices(b"\0a\xff", k=rng.randrange(12)))
        entry = Entry(b"", 1, 1 + deadline_step * (number // 5 + rng.choice((0, 0, 400))))
        native.store(key, entry, False, False)
        model.add(key, entry, False)
    assert_indexed(native)
    assert_same_expirations(native, model)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("ttls_ms", [(0,), (0, 500, 1000)])
def test_prefetched_batch_equals_single_writes(ttls_ms: tuple[int, ...]) -> None:
    rng = Random(1)
    batched, single = Machine(), Machine()
    for now_ms in range(100):
        keys = [b"%d" % rng.randrange(3000) for _ in range(rng.randrange(60))]
        ops = [Set(x, b"v", rng.choice(ttls_ms)) if rng.random() < 0.9 else Delete(x) for x in keys]
        for machine, part in [(batched, ops), *((single, [op]) for op in ops)]:
            payload = encode_command(LogCommand(now_ms, (), tuple(part)))
            machine.apply_entry(decode_entry(payload, None), len(payload), None)
    assert len(batched.cache) > 1000
    assert [*rows(batched.cache.table)] == [*rows(single.cache.table)]


@pytest.mark.parametrize("policy", ["lru", "s3fifo"])
def test_frame_is_the_messagepack_form_of_the_columns(policy: str) -> None:
    rng = Random(1)
    source = core.Table(policy, Ghosts())
    numbers = [0, 0, 0, 1, 127, 128, 255, 256, 2**16 - 1, 2**16, 2**32 - 1]
    for number in range(300):
        version, deadline, date, token = rng.choices([*numbers, 2**32, 2**62], k=4)
        value = bytes(rng.choice((0, 255, 256, 5000, 2**16)))
        entry = Entry(value, version, deadline, rng.choice(numbers), date, token)
        source.store(b"%d" % number * rng.choice((1, 200)), entry, False, False)
        source.touch([b"%d" % rng.randrange(300)])
    columns, frames = source.freeze(), source.freeze()
    target = core.Table(policy, Ghosts())
    while frame := frames.encode(False, 20, 300_000):
        assert frame == (msgpack.encode(columns.read(False, 20, 300_000)), [])
        load(target, frame[0])
    assert [*rows(target)] == [*rows(source)]


def test_malformed_frame_is_rejected() -> None:
    columns = [[b"a", b"b"], [b"", b"x"], [1, 2], [0, 5], [], [(1, 7)], [], []]
    payload = msgpack.encode(columns)
    assert load(core.Table("lru", Ghosts()), payload) == 2
    payloads = [payload + b"\0", *(payload[:end] for end in range(len(payload)))]
    for index, column in (
        (0, [b"a", b"a"]),
        (0, [b"a", bytes(2**16)]),
        (2, [1]),
        (3, [0, -1]),
        (4, [0, 1]),
        (5, [(2, 7)]),
        (5, [(1, 2**32)]),
    ):
        payloads.append(msgpack.encode([*columns[:index], column, *columns[index + 1 :]]))
    for each in payloads:
        with pytest.raises(ValueError, match=r"malformed frame|duplicate key|invalid mark"):
            load(core.Table("lru", Ghosts()), each)


@cache
def keys_of(family: str) -> list[bytes]:
    if family == "colliding":  # pairs with equal ranks, and the keys around them in hash order
        items = sorted(index_item(b"%d" % number, True, 0) for number in range(100_000))
        equal = [x for x in range(2, len(items) - 2) if items[x][0] == items[x + 1][0]]
        assert len(equal) > 10
        return sorted({key for x in equal for _, key in items[x - 2 : x + 4]})
    prefix = {"short": b"", "same head": b"{tag}" * 8, "long": b"x" * 254}[family]
    return [prefix + b"%d" % number + bytes(number % 3) for number in range(250)]


def change(table: Table | DictTable, key: bytes, entry: Entry, draw: float) -> None:
    if draw < 0.15:
        table.remove(key)
    elif draw < 0.2:
        table.touch((key,))
    elif draw < 0.3 and key not in table:
        table.add(key, entry, False, 0, 0)
    else:
        table.store(key, entry, False, False)
    table.expire(1)
    table.evict(3)


def assert_same_expirations(native: Table, model: DictTable) -> None:
    """Expire all entries that have a TTL, and compare the order."""
    due = sorted((x.deadline, key) for key, x in model.entries.items() if x.deadline)
    assert native.volatile == len(due)
    native.events = []
    native.time_ms = model.time_ms = 2**40
    for table in (native, model):
        table.expire(len(due))
    assert native.events == [("expired", key) for _, key in due]
    assert native.next_deadline() == 0


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("family", ["short", "same head", "long", "colliding"])
def test_table_equals_a_dict(family: str) -> None:
    rng = Random(family)
    keys = keys_of(family)
    native, model = tables = core.Table("lru", Ghosts()), DictTable()
    for phase, limit in enumerate(KEY_LIMITS):
        snapshot = native.freeze()
        snapshot_rows = [*model.entries.items()]
        for step in range(phase * PHASE_STEPS, (phase + 1) * PHASE_STEPS):
            key = rng.choice(keys)
            shared_deadline = (phase + 1) * PHASE_STEPS
            deadline = rng.choice((0, step + 200, step + rng.randrange(1, 900), shared_deadline))
            entry = Entry(bytes(rng.randrange(2)), step + 1, deadline, rng.choice((0, 0, step)))
            draw = rng.random()
            for table in tables:
                table.entry_bytes = 10_000 + phase
                table.budget = limit * 10_300
                table.time_ms = step
                change(table, key, entry, draw)
            native.defragment(400)
            assert (len(native), native.find(key)) == (len(model.entries), model.entries.get(key))
            deadlines = filter(None, (x.deadline for x in model.entries.values()))
            assert native.next_deadline() == min(deadlines, default=0)
            sampled = native.random_key(rng.getrandbits(63))
            assert sampled is None or model.get(sampled) is not None
            if step % 20 == 0:
                assert {*filter(native.find, keys)} == model.entries.keys()
                assert native.used == model.used
            if step % PHASE_STEPS == PHASE_STEPS // 2:
                assert [*rows_in(snapshot)] == snapshot_rows
        assert [*rows(native)] == [*model.entries.items()]
        assert_indexed(native)
        if phase % 3 == 1:
            assert_same_expirations(native, model)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("small_pages", [20], indirect=True)  # smaller pages never grow
@pytest.mark.parametrize("failing", [1, 100], ids=["once", "lasting"])
def test_write_without_memory_raises_and_changes_nothing(failing: int) -> None:
    hooks = pytest.importorskip("_testcapi")
    rng = Random(1)
    blocks = live_blocks()
    native, model = core.Table("lru", Ghosts()), DictTable()
    failures = Counter[str]()
    for step in range(12_000):
        key = b"%d" % rng.randrange(300)
        entry = Entry(bytes(step // 700 % 2), step, rng.choice((0, 50, step + 1)))
        number = rng.randrange(3)
        stores = step % 3000 < 2000
        old = model.entries.get(key)
        failed = True
        with suppress(MemoryError):
            hooks.set_nomemory(number, number + failing)
            try:
                native.store(key, entry, True, False) if stores else native.remove(key)
                failed = False
            finally:
                hooks.remove_mem_hooks()
        if not stores:
            assert not failed
            model.remove(key)
        elif not failed:
            model.add(key, entry, True)
        elif old is None:
            failures["new key"] += 1
        else:
            failures["in place" if old.value == entry.value else "replacement"] += 1
        assert native.find(key) == model.entries.get(key)
        if step % 3000 == 1999:
            assert dict(rows(native)) == model.entries
            assert_indexed(native)
            assert_same_expirations(native, model)
            native.time_ms = model.time_ms = 0
            native.events = None
    assert len(failures) == 3
    del native
    assert live_blocks() <= blocks


@pytest.mark.usefixtures("small_pages")
def test_random_key_finds_every_key_whatever_group_the_draw_selects() -> None:
    table = core.Table("lru", Ghosts())
    keys = keys_of("short")[:64]
    for key in keys:
        table.store(key, ENTRY, False, False)
    assert {table.random_key(4 * draw) for draw in range(5000)} == {*keys}


@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
@pytest.mark.parametrize("kept_one_in", [1, 3, 20])
def test_memory_of_the_key_order_is_bounded(order: str, kept_one_in: int) -> None:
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
    assert 6 < (used[1] - used[0]) / len(table) <= 9


def test_dropped_table_lists_no_freed_entries() -> None:
    table = core.Table("lru", Ghosts())
    for number in range(3000):
        table.store(b"%d" % number, ENTRY, False, False)
    assert table.drop(1)
    assert table.walk(False, 0, b"", 10) == []
