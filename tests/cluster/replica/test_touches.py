"""Which reads are noted, and how many of them an entry of the log tells replicas."""

from __future__ import annotations

from collections.abc import Iterable

from raftcache.cache.keyspace.eviction import Ghosts
from raftcache.cache.keyspace.table import BEST, Entry, Table
from raftcache.cluster.replica.touches import MAX_TOGETHER, MAX_WAITING, Recency, TokenBucket

INTERVAL_S = 0.25


class Clock:
    def __init__(self) -> None:
        self.now_s = 100.0

    def now(self) -> float:
        return self.now_s


def table(*keys: int) -> Table:
    """A table with these keys."""
    made = BEST("lru", Ghosts())
    store(made, keys)
    return made


def store(to: Table, keys: Iterable[int]) -> None:
    for key in keys:
        to.store(b"%d" % key, Entry(b"v", 1), False, False)


def read(recency: Recency, stored: Table, keys: range) -> None:
    recency.age(stored)
    for key in keys:
        recency.note(stored, b"%d" % key)


def test_a_few_uses_wait_for_the_interval_and_many_do_not() -> None:
    clock = Clock()
    recency, stored = Recency(clock.now, INTERVAL_S, TokenBucket(INTERVAL_S)), table(*range(2000))
    read(recency, stored, range(3))
    assert not recency.due
    clock.now_s += INTERVAL_S
    assert recency.due
    assert recency.take() == (b"0", b"1", b"2")
    assert not recency.due
    read(recency, stored, range(3, 3 + MAX_TOGETHER))
    assert recency.due


def test_an_entry_takes_a_bounded_number_and_the_next_goes_on() -> None:
    clock = Clock()
    recency, stored = Recency(clock.now, INTERVAL_S, TokenBucket(INTERVAL_S)), table(*range(2000))
    read(recency, stored, range(2 * MAX_TOGETHER + 1))
    taken = [recency.take() for _ in range(4)]
    assert [len(keys) for keys in taken] == [MAX_TOGETHER, MAX_TOGETHER, 1, 0]
    assert [int(key) for keys in taken for key in keys] == list(range(2 * MAX_TOGETHER + 1))


def test_a_key_that_is_stored_anew_is_noted_anew() -> None:
    clock = Clock()
    recency, stored = Recency(clock.now, INTERVAL_S, TokenBucket(INTERVAL_S)), table(*range(2000))
    read(recency, stored, range(3))
    assert len(recency.take()) == 3
    stored.remove(b"1")
    store(stored, [1])
    read(recency, stored, range(3))
    assert recency.take() == (b"1",)


def test_a_key_is_noted_again_once_an_eighth_of_the_cache_was_replaced() -> None:
    clock = Clock()
    recency, stored = Recency(clock.now, INTERVAL_S, TokenBucket(INTERVAL_S)), table(*range(2000))
    read(recency, stored, range(3))
    noted = [len(recency.take())]
    for number in range(8):
        store(stored, range(10_000 + number * 42, 10_000 + number * 42 + 42))
        read(recency, stored, range(3))
        noted.append(len(recency.take()))
    assert noted == [3, 0, 0, 0, 0, 0, 0, 0, 3]


def test_all_groups_of_a_node_share_what_may_be_noted_and_it_comes_back_with_time() -> None:
    clock = Clock()
    bucket = TokenBucket(INTERVAL_S)
    stored, others = (table(*range(3 * MAX_WAITING)) for _ in range(2))
    one, other = (Recency(clock.now, INTERVAL_S, bucket) for _ in range(2))
    read(one, stored, range(MAX_WAITING - 100))
    read(other, others, range(1000))
    assert sum(map(len, one.messages())) == MAX_WAITING - 100
    assert sum(map(len, other.messages())) == 100
    read(one, stored, range(MAX_WAITING, 2 * MAX_WAITING))
    assert list(one.messages()) == []
    clock.now_s += INTERVAL_S / 2
    read(other, others, range(MAX_WAITING, 3 * MAX_WAITING))
    assert sum(map(len, other.messages())) == MAX_WAITING // 2
