"""Tests of ``Elements`` against a plain list as the model."""

from bisect import bisect_left
from collections.abc import Iterator
from random import Random

import pytest

from raftcache.cache.types.btree import Element, Elements, walk
from raftcache.native import core


@pytest.fixture
def elements() -> Iterator[Elements]:
    previous = core.set_knob("fanout", 4), core.set_knob("leaf_bytes", 48)
    yield Elements()
    core.set_knob("fanout", previous[0])
    core.set_knob("leaf_bytes", previous[1])


def random_bytes(random: Random) -> bytes:
    return bytes(random.choices(b"\0a\xff", k=random.randrange(6)))


def change_by_key(random: Random, elements: Elements, model: list[Element]) -> None:
    key = random_bytes(random)
    value = random_bytes(random)[:1]
    rank = bisect_left(model, (key, b""))
    old = dict(model).get(key)
    assert (elements.rank(key), elements.get(key)) == (rank, old)
    if random.random() < 0.7:
        assert elements.put(key, value) == old
        model[rank : rank + (old is not None)] = [(key, value)]
    else:
        assert elements.remove(key) == old
        del model[rank : rank + (old is not None)]


def change_by_rank(random: Random, elements: Elements, model: list[Element]) -> None:
    rank = random.randint(0, len(model))
    new = (random_bytes(random), random_bytes(random))
    draw = random.random()
    if draw < 0.6:
        elements.insert(rank, *new)
        model.insert(rank, new)
    elif draw < 0.7 and rank < len(model):
        elements.replace(rank, *new)
        model[rank] = new
    elif draw < 0.85:
        more = [(random_bytes(random), random_bytes(random)) for _ in range(random.randrange(30))]
        elements.extend([key for key, _ in more], [value for _, value in more])
        model += more
    else:
        stop = rank + random.choice((0, 1, 1, 5, 50))
        elements.delete(rank, stop)
        del model[rank:stop]


@pytest.mark.slow
@pytest.mark.parametrize("by_key", [True, False])
def test_elements_match_a_list_and_copies_are_independent(elements: Elements, by_key: bool) -> None:
    random = Random(1)
    model: list[Element] = []
    copies = []
    for _ in range(600):
        copies.append((elements, before := model))
        elements = elements.copy()
        model = model.copy()
        (change_by_key if by_key else change_by_rank)(random, elements, model)
        assert elements.changed == (model != before)
        assert len(elements) == len(model)
        assert elements.size == sum(len(key + value) for key, value in model)
        start, stop = (random.randrange(len(model) + 3) for _ in range(2))
        part = model[start:stop]
        key = random_bytes(random)
        assert elements.keys(start, stop) == [key for key, _ in part]
        assert elements.values(start, stop) == [value for _, value in part]
        assert list(walk(elements, start, stop)) == part
        assert list(walk(elements, start, stop, reverse=True)) == part[::-1]
        ranks = [start + index for index, element in enumerate(part) if element[0] == key] or [-1]
        assert elements.find(key, start, stop) == ranks[0]
        assert elements.find(key, start, stop, reverse=True) == ranks[-1]
        if start < len(model):
            assert elements.at(start) == model[start]
    assert len(model) > 100
    assert all(copy.items() == expected for copy, expected in copies)


def test_walk_iterates_over_a_point_in_time_copy(elements: Elements) -> None:
    elements.put(b"a")
    walking = walk(elements)
    elements.replace(0, b"b")
    assert list(walking) == [(b"a", b"")]


def test_out_of_range_ranks_raise_index_error(elements: Elements) -> None:
    elements.put(b"a")
    for rank in (-1, 1):
        with pytest.raises(IndexError):
            elements.at(rank)
        with pytest.raises(IndexError):
            elements.replace(rank, b"b")
        with pytest.raises(IndexError):
            elements.insert(2 * rank, b"b")
    with pytest.raises(IndexError):
        elements.delete(-1, 1)
    assert elements.items() == [(b"a", b"")]
