"""Tests of the C table's hash table."""

import multiprocessing
from collections.abc import Iterator
from itertools import count, islice
from random import Random

import pytest

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import Entry, Ghosts, Table, rows, rows_in
from raftcache.cache.ops import Delete, LogCommand, Set
from raftcache.cache.types.hashing import hash_of
from raftcache.native import core
from tests.support.native.table import DictTable

KEY_COUNT = 20_000
REMAINING_KEYS = 21
"""Number of keys that remain: one third of the smallest index."""
MAX_SLOTS = 512
"""The size of the largest hash table in the model test."""
KEY_LIMITS = (20, 190, 5, 47, 100, 12, 150, 2)
"""The number of keys that fit the budget in each phase of the model test."""
PHASE_STEPS = 500


@pytest.fixture(params=[4, 16], ids="step{}".format)
def predictable_index(request: pytest.FixtureRequest) -> Iterator[None]:
    """A ``rehash_step`` of 4 prolongs growth, but only a larger one lets the table shrink."""
    knobs = {
        "random_hash_seed": 0,
        "min_index_slots": 4,
        "rehash_step": request.param,
        "move_only_sparse": 0,
    }
    previous = {name: core.set_knob(name, value) for name, value in knobs.items()}
    yield
    for name, value in previous.items():
        core.set_knob(name, value)


def colliding_keys(spread: int) -> list[bytes]:
    """Return keys whose probe sequences start in the last ``spread`` slots, and so wrap around."""
    candidates = (b"%d" % number for number in count())
    keys = (key for key in candidates if hash_of(key, 0) % MAX_SLOTS >= MAX_SLOTS - spread)
    return [*islice(keys, 250)]


def change(table: Table | DictTable, key: bytes, entry: Entry, draw: float) -> None:
    if draw < 0.15:
        table.remove(key)
    elif draw < 0.2:
        table.touch((key,))
    elif draw < 0.25:
        if type(table) is Table:
            table.shrink(1)
    elif draw < 0.3 and key not in table:
        table.add(key, entry, False, 0, 0)
    else:
        table.store(key, entry, False, False)
    table.expire(1)
    table.evict(3)
    if type(table) is Table:
        table.defragment(400)


@pytest.mark.usefixtures("predictable_index")
def test_colliding_keys_wrap_around() -> None:
    """Otherwise, the model test would no longer test collisions."""
    table = core.Table("lru", Ghosts())
    keys = colliding_keys(1)[:150]
    for key in keys:
        table.store(key, Entry(b"", 1), False, False)
    assert len({table.random_key(slot) for slot in range(149)}) == 149


@pytest.mark.usefixtures("predictable_index")
@pytest.mark.parametrize("spread", [1, 40, MAX_SLOTS])
def test_hash_table_equals_a_dict(spread: int) -> None:
    rng = Random(spread)
    keys = colliding_keys(spread)
    native = core.Table("lru", Ghosts())
    model = DictTable()
    for phase, limit in enumerate(KEY_LIMITS):
        snapshot = native.freeze()
        snapshot_rows = [*model.entries.items()]
        for step in range(phase * PHASE_STEPS, (phase + 1) * PHASE_STEPS):
            key = rng.choice(keys)
            deadline = rng.choice((0, 0, step + 200))
            entry = Entry(bytes(rng.randrange(3)), step + 1, deadline)
            draw = rng.random()
            for table in (native, model):
                table.entry_bytes = 1000
                table.budget = limit * 1010
                table.time_ms = step
                change(table, key, entry, draw)
            assert len(native) == len(model.entries)
            assert native.versions(keys) == dict.fromkeys(keys, 0) | {
                name: x.version for name, x in model.entries.items()
            }
            sampled = native.random_key(rng.randrange(MAX_SLOTS))
            assert sampled is None or model.get(sampled) is not None
            if step % 50 == 0:
                assert native.walk(False, 0, b"", len(keys)) == model.walk(False, 0, b"", len(keys))
                assert native.walk(True, 0, b"", len(keys)) == model.walk(True, 0, b"", len(keys))
            if step % PHASE_STEPS == PHASE_STEPS // 2:
                assert [*rows_in(snapshot)] == snapshot_rows
        assert [*rows(native)] == [*model.entries.items()]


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
