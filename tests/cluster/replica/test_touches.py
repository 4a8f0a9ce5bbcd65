"""Recording, batching and rate limiting of touches."""

from collections.abc import Iterable

from raftcache.cache.keyspace.table import Entry, Ghosts, Table
from raftcache.cluster.replica.touches import (
    MAX_MESSAGE_BYTES,
    MAX_TOUCHES_PER_ENTRY,
    MAX_WAITING,
    Recency,
    TokenBucket,
)

INTERVAL_S = 0.25


class Clock:
    def __init__(self) -> None:
        self.now_s = 100.0

    def now(self) -> float:
        return self.now_s


def table(*keys: int) -> Table:
    """Return a table with the given keys."""
    result = Table("lru", Ghosts())
    store(result, keys)
    return result


def store(target: Table, keys: Iterable[int]) -> None:
    for key in keys:
        target.store(b"%d" % key, Entry(b"v", 1), False, False)


def read(recency: Recency, stored: Table, keys: range) -> None:
    recency.age(stored)
    for key in keys:
        recency.record(stored, b"%d" % key)


def test_touches_are_due_after_interval_or_when_many() -> None:
    clock = Clock()
    recency = Recency(clock.now, INTERVAL_S, TokenBucket(INTERVAL_S))
    stored = table(*range(2000))
    read(recency, stored, range(3))
    assert not recency.due
    clock.now_s += INTERVAL_S
    assert recency.due
    assert recency.take() == (b"0", b"1", b"2")
    assert not recency.due
    read(recency, stored, range(3, 3 + MAX_TOUCHES_PER_ENTRY))
    assert recency.due


def test_touches_per_log_entry_are_bounded() -> None:
    clock = Clock()
    recency = Recency(clock.now, INTERVAL_S, TokenBucket(INTERVAL_S))
    stored = table(*range(2000))
    read(recency, stored, range(2 * MAX_TOUCHES_PER_ENTRY + 1))
    taken = [recency.take() for _ in range(4)]
    assert [len(keys) for keys in taken] == [MAX_TOUCHES_PER_ENTRY, MAX_TOUCHES_PER_ENTRY, 1, 0]
    assert [int(key) for keys in taken for key in keys] == list(
        range(2 * MAX_TOUCHES_PER_ENTRY + 1)
    )


def test_touch_is_recorded_again_for_recreated_key() -> None:
    clock = Clock()
    recency = Recency(clock.now, INTERVAL_S, TokenBucket(INTERVAL_S))
    stored = table(*range(2000))
    read(recency, stored, range(3))
    assert len(recency.take()) == 3
    stored.remove(b"1")
    store(stored, [1])
    read(recency, stored, range(3))
    assert recency.take() == (b"1",)


def test_touch_is_recorded_again_after_cache_turnover() -> None:
    clock = Clock()
    recency = Recency(clock.now, INTERVAL_S, TokenBucket(INTERVAL_S))
    stored = table(*range(2000))
    read(recency, stored, range(3))
    recorded = [len(recency.take())]
    for number in range(8):
        store(stored, range(10_000 + number * 42, 10_000 + number * 42 + 42))
        read(recency, stored, range(3))
        recorded.append(len(recency.take()))
    assert recorded == [3, 0, 0, 0, 0, 0, 0, 0, 3]


def test_touch_budget_is_shared_by_groups_and_refills() -> None:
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


def test_touches_of_long_keys_are_limited_by_size() -> None:
    recency = Recency(Clock().now, INTERVAL_S, TokenBucket(INTERVAL_S))
    recency.age(table())
    recency.add([bytes([n]) * 32_768 for n in range(40)])
    assert recency.capacity == 0
    assert sum(map(len, recency.take())) == MAX_MESSAGE_BYTES
