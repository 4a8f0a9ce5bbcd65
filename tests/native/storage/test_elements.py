"""Tests of ``Elements``: equivalence with a list, the journal, and memory usage."""

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from raftcache.cache.errors import LimitError
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.types.btree import Elements
from raftcache.cache.types.meter import Meter
from raftcache.native import core
from tests.support.native.elements import ListElements
from tests.support.native.memory import live_blocks
from tests.support.reference.effects import apply_splices

SMALL_KNOBS = {"leaf_bytes": 48, "fanout": 4, "tree_free_bytes": 0}
CLEARING_SPLICE = b"\0\x80\x80\x80\x80\x10\0"


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    """Yield an exit stack on which tests register the restoration of knobs."""
    with ExitStack() as stack:
        yield stack


def random_bytes(random: Random) -> bytes:
    """Return random bytes that often share their first 8 bytes.

    Some results are longer than a leaf, or than a 16-bit offset can address.
    """
    length = random.choices((0, 8, 40, 600, 70_000), (500, 400, 80, 10, 1))[0]
    return bytes(length) + bytes(random.choices(b"\0a\xff", k=random.randrange(6)))


def random_call(random: Random, length: int, by_key: bool) -> tuple[Any, ...]:
    """Return a random method name and its arguments."""
    rank = random.choice((0, length, length - 1, *random.choices(range(-1, length + 2), k=3)))
    stop = rank + random.choices((-1, 0, 1, 3, 40, 2**70), (5, 5, 200, 40, 4, 1))[0]
    key = random_bytes(random)
    value = random_bytes(random)
    calls: list[tuple[Any, ...]] = [("delete", rank, stop), ("at", rank), ("items", rank, stop)]
    calls += [("find", key, rank, rank + 50, random.random() < 0.5)]
    calls += [(random.choice(("keys", "values", "size_between")), rank, stop)]
    if by_key:
        calls += [("put", key, value)] * 6 + [("put", key), ("remove", key)]
        calls += [
            ("get", key),
            ("rank", key),
            ("has", key),
            ("assign", key, value),
            ("discard", key),
        ]
    else:
        calls += [("insert", rank, key, value)] * 3 + [("replace", rank, key, value)]
        calls += [("extend", [key, value], [value] * random.randint(1, 2))]
    return random.choice(calls)


def outcome(elements: Elements, name: str, *arguments: Any) -> object:
    meter = Meter()
    meter.allow(100, 70_020)
    try:
        result = meter.run(getattr(elements, name), *arguments)
    except (IndexError, ValueError, LimitError) as error:
        result = type(error)
    return result, len(elements), elements.size, elements.changed, meter.steps, meter.bytes


def compare(seed: int, steps: int, cleanup: ExitStack) -> None:
    """Compare random calls on trees that share nodes, changing the knobs at some point."""
    random = Random(seed)
    before = live_blocks()
    pairs = [(Elements(), ListElements())]
    for step in range(steps):
        if step == (0, steps // 2, steps)[seed % 3]:
            for name, value in SMALL_KNOBS.items():
                cleanup.callback(core.set_knob, name, core.set_knob(name, value))
        native, model = random.choice(pairs)
        if random.random() < 0.02:
            pairs.append((native.copy(), model.copy()))
            if len(pairs) > 3:
                native, model = pairs.pop(random.randrange(4))
                assert native.items() == model.items()
        invocation = random_call(random, len(model), by_key=seed % 2 == 0)
        assert outcome(native, *invocation) == outcome(model, *invocation), (seed, step)
    assert all(native.items() == model.items() for native, model in pairs)
    del pairs, native
    assert live_blocks() == before


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_elements_match_a_list(seed: int, cleanup: ExitStack) -> None:
    compare(seed, 3_000, cleanup)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(6, 12))
def test_elements_match_a_list_exhaustive(seed: int, cleanup: ExitStack) -> None:
    compare(seed, 20_000, cleanup)


def filled_elements(count: int) -> Elements:
    elements = Elements()
    elements.extend([b"%013d" % number for number in range(count)], [b""] * count)
    return elements


@pytest.mark.parametrize("drop_all", [True, False])
def test_bulk_deletion_frees_elements_incrementally(drop_all: bool) -> None:
    cache = Cache()
    empty = live_blocks()
    elements = filled_elements(50_000)
    remaining = [live_blocks() - empty]
    if drop_all:
        del elements
    else:
        elements.delete(1, len(elements) - 1)
    for _ in range(50):
        remaining.append(core.count_blocks() - empty)
        cache.reclaim(100)
    assert remaining[0] > 800 and remaining[-1] < 10
    assert max(earlier - later for earlier, later in pairwise(remaining)) < 40


def test_deferred_frees_do_not_accumulate() -> None:
    """This holds even if ``Cache.reclaim`` is never called."""
    empty = live_blocks()
    elements = filled_elements(10_000)
    blocks_per_tree = live_blocks() - empty
    for _ in range(10):
        elements = filled_elements(len(elements))
    assert core.count_blocks() - empty <= 2 * blocks_per_tree


def test_modifying_copy_allocates_only_one_path() -> None:
    elements = filled_elements(50_000)
    before = live_blocks()
    copy = elements.copy()
    copy.remove(b"%013d" % 20_000)
    assert live_blocks() - before <= 4


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["queue", "stack", "middle", "thinned"])
def test_element_overhead_is_small_for_any_access_pattern(pattern: str) -> None:
    elements = filled_elements(20_000 if pattern == "thinned" else 1_000)
    for number in range(1_000):
        if pattern == "thinned":
            elements.delete(number + 1, number + 20)
        else:
            rank = {"queue": len(elements), "stack": 0, "middle": 60 + number}[pattern]
            elements.insert(rank, bytes(13))
    count = len(elements)
    _ = live_blocks()
    memory_before = core.slab_block_bytes()
    if not memory_before:
        pytest.skip("slabs are disabled under AddressSanitizer")
    del elements
    live_blocks()
    assert 13 < (memory_before - core.slab_block_bytes()) / count < 13 + 8


@pytest.mark.parametrize("seed", range(6))
def test_journal_reproduces_changes(seed: int) -> None:
    random = Random(seed)
    original = Elements()
    original.extend([b"%d" % number for number in range(300)], [bytes(seed * 100)] * 300)
    versions = [original.tracked(b"key")]
    for _ in range(150):
        elements = random.choice(versions[-3:]).copy()  # as after a rollback
        name, *args = random_call(random, len(elements), by_key=False)
        with suppress(IndexError, ValueError):
            getattr(elements, name)(*args)
        for origin in (b"key", None):
            meter = Meter()
            splices = meter.run(elements.splices, origin)
            model = original.items()
            apply_splices(model, splices)
            assert model == elements.items()
            if origin is not None and elements.origin == origin:
                assert (meter.steps, meter.bytes) == (0, len(splices))
            else:
                assert splices.startswith(CLEARING_SPLICE) and meter.steps == 0
                assert meter.bytes == len(splices) - len(CLEARING_SPLICE)
        versions.append(elements)
    for splices in map(versions[-1].splices, (b"key", None)):
        patched = original.copy()
        assert patched.patch(splices, patched.patch(splices, 0, 3)) == len(splices)
        assert patched.items() == versions[-1].items() and patched.origin is None


def test_tracking_stops_when_the_journal_outgrows_the_elements() -> None:
    elements = filled_elements(18).tracked(b"key")
    for number in range(21):  # 17 bytes for each splice, and 19 allowed for each element
        assert elements.origin == b"key"
        elements.replace(0, b"x%012d" % number)
    assert elements.origin is None


def test_malformed_splices_are_rejected() -> None:
    random = Random(1)
    accepted = 0
    for _ in range(2000):
        splices = bytes(random.choices(b"\0\0\0\1\1\2\x80\xff", k=random.randrange(12)))
        elements = Elements()
        model = list[tuple[bytes, bytes]]()
        try:
            apply_splices(model, splices)
        except ValueError:
            with pytest.raises(ValueError, match="invalid splice"):
                elements.patch(splices)
        else:
            assert (elements.patch(splices), elements.items()) == (len(splices), model), splices
            accepted += 1
    assert 100 < accepted < 1900
