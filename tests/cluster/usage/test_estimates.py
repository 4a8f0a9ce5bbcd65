"""The figures of the usage report, compared with exact counts. All seeds are fixed."""

import tracemalloc
from collections.abc import Iterable, Sequence
from random import Random
from typing import Any

import pytest

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.databases import PREFIXES
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import Get, Result, Set, SetMany, Status
from raftcache.cluster.batches import PartialResults
from raftcache.cluster.usage.reporter import POINTS
from raftcache.cluster.usage.requests import sample, sample_batch
from raftcache.cluster.usage.summary import Summary
from raftcache.cluster.usage.traffic import EVICTIONS, FIGURES, HITS, MISSES, WRITES, Traffic

HIT = Result(Status.OK, 1)
MISS = Result(Status.NOT_FOUND)
CALLERS: Any = None


@pytest.fixture
def traffic() -> Traffic:
    return Traffic(Random(1).random, 0.0)


def ignore(results: Sequence[Result]) -> None:
    pass


def summarize(traffic: Traffic, now: float = 0.0) -> Summary:
    summary = Summary(0, b"")
    for samples in traffic.samples(now):
        summary.add_traffic(b"", *samples)
        summary.trim()
    return summary


def rows_of(traffic: Traffic, now: float = 0.0) -> dict[bytes, list[int]]:
    return dict(summarize(traffic, now).prefixes(20))


def survey(cache: Cache, items: Iterable[tuple[bytes, int]], prefix: bytes = b"") -> Summary:
    for key, size in items:
        cache.store(key, Entry(bytes(size), 1))
    summary = Summary(0, prefix)
    for _ in summary.add_keys((prefix,) if prefix else PREFIXES, cache, POINTS):
        summary.trim()
    return summary


@pytest.mark.parametrize("period", [10, 16])
def test_periodic_reads_among_distinct_prefixes(traffic: Traffic, period: int) -> None:
    for start in range(0, 160_000, 80):
        numbers = range(start, start + 80)
        ops = [Get(b"%x:k" % x if x % period else b"7th:%d" % x) for x in numbers]
        results = [HIT if x % (5 * period) else MISS for x in numbers]
        sample_batch(traffic, CommandBatch(ops), CALLERS, ignore)(results)
        traffic.advance(start / 10_000)
    row = rows_of(traffic, 16.0)[b"7th:"]
    assert traffic.reads.stride > 10
    # The standard deviation is up to 9%, because the samples cover only 16 s.
    assert row[HITS] + row[MISSES] == pytest.approx(160_000 / period, rel=0.25)
    assert row[HITS] / (row[HITS] + row[MISSES]) == pytest.approx(0.8, rel=0.1)
    assert {counts for _, counts in summarize(traffic, 16.0).hottest()} == {(1, 0)}


def test_rare_large_writes_among_small_ones(traffic: Traffic) -> None:
    large = SetMany(tuple((b"large:%d" % x, b"") for x in range(5000)))
    for _ in range(4):
        for _ in range(450):
            sample(traffic, [Set(b"small:1", b"")] * 100, ignore)([HIT] * 100)
        sample(traffic, [large], ignore)([HIT])
    assert rows_of(traffic)[b"large:"][WRITES] == pytest.approx(20_000, rel=0.1)
    assert summarize(traffic).hottest()[0] == (b"small:1", (0, pytest.approx(180_000, rel=0.1)))


def test_evictions_of_a_tenth_of_the_keys(traffic: Traffic) -> None:
    cache = Cache()
    cache.table.budget = 2000
    cache.table.on_eviction = traffic.on_eviction
    for number in range(50_000):
        cache.store(b"%b:%d" % (b"a" if number % 10 else b"b", number), Entry(b"", 1))
    assert traffic.evictions.stride > 10
    assert rows_of(traffic)[b"b:"][EVICTIONS] == pytest.approx(5000, rel=0.1)


def test_partial_results_count_once_and_rejections_never(traffic: Traffic) -> None:
    ops = CommandBatch([Get(b"a:"), Get(b"b:"), Get(b"c:")])
    finish = sample_batch(traffic, ops, CALLERS, ignore)
    finish(PartialResults([MISS], [1]))
    finish(PartialResults([HIT, Result(Status.UNAVAILABLE)], [0, 2]))
    found = {name: (row[HITS], row[MISSES]) for name, row in rows_of(traffic).items()}
    assert found == {b"a:": (1, 0), b"b:": (0, 1)}


def test_light_traffic_is_exact_soon_after_a_burst(traffic: Traffic) -> None:
    sample(traffic, [Get(b"burst:")] * 1_000_000, ignore)([HIT] * 1_000_000)
    for second in range(21):
        traffic.advance(second)
    sample(traffic, [Get(b"a:")] * 7, ignore)([HIT] * 7)
    assert rows_of(traffic, 20)[b"a:"][HITS] == 7


def test_window_is_one_minute(traffic: Traffic) -> None:
    for second in range(123):
        traffic.advance(second)
        traffic.add(WRITES, b"a:", 10)
    assert rows_of(traffic, 123)[b"a:"][WRITES] == 600
    assert rows_of(traffic, 185) == {}


def test_memory_is_bounded_with_long_distinct_prefixes(traffic: Traffic) -> None:
    rng = Random(1)
    tracemalloc.start()
    try:
        for number in range(50_000):
            traffic.add(rng.choice(FIGURES[HITS:]), rng.randbytes(150) + b":" * 1000, 1000)
            traffic.advance(number / 500)
        summarize(traffic, 100)
        assert tracemalloc.get_traced_memory()[1] < 4_000_000
    finally:
        tracemalloc.stop()


def test_long_keys_with_equal_starts_stay_apart(traffic: Traffic) -> None:
    for end in b"aab":
        traffic.add(HITS, b"k" * 1000 + bytes([end]), 1)
    assert [counts for _, counts in summarize(traffic).hottest()] == [(2, 0), (1, 0)]


def test_skewed_sizes_are_exact_among_distinct_prefixes() -> None:
    cache = Cache()
    items = [(b"m%d:k" % x, 100) for x in range(30_000)]
    items += [(b"m5_%d" % x, 0) for x in range(3000)]
    items += [(b"m7/1", 700_000), (b"m7/2", 1), (b"lock:1", 5)]
    summary = survey(cache, items)
    for prefix in b"m5_", b"m7/", b"lock:":
        costs = [cache.cost(*item) for item in items if item[0].startswith(prefix)]
        expected = [len(costs), sum(costs), sum(costs) * (prefix == b"lock:")]
        assert dict(summary.prefixes(3))[prefix][:3] == expected
    assert summary.usage.total[:2] == [len(items), cache.table.used]
    assert summary.usage.largest[0] == (cache.cost(b"m7/1", 700_000), b"m7/1")
    assert not summary.usage.exact


def test_growing_key_is_listed_once() -> None:
    cache = Cache()
    summary = Summary(0, b"")
    cache.store(b"a:1", Entry(b"", 1))
    for _ in summary.add_keys(PREFIXES, cache, POINTS):
        cache.store(b"a:1", Entry(b"longer", 2))
    assert summary.usage.largest == [(cache.table.used, b"a:1")]


@pytest.mark.parametrize(
    ("opened", "keys", "expected"),
    [
        (b"", b"user:1 user:2:cart plain", {b"user:": 2}),
        (b"user:", b"user: user:1 user:2:a user:2:b users:3:a", {b"user:2:": 2}),
        (
            b"",
            b":1:a:1 :1:a:2 :1:views.page.1 :1:views.page.2",
            {b":1:a:": 2, b":1:views.page.": 2},
        ),
        (b"", b"{user:1}:a {user:2}:a {jobs}:1", {b"{user:": 2, b"{jobs}:": 1}),
        (b"", b"rate_limit:1 rate_limit:2 /a/1 /a/2", {b"rate_limit:": 2, b"/a/": 2}),
        (b"", b"\xff:\xff \xff:\n \xff\xff \0db1:a:1 \0db1:b", {b"\xff:": 2, b"\0db1:": 2}),
        (b"\0db1:", b"a:1 \0db1:a:1 \0db2:a:1", {b"\0db1:a:": 1}),
        (b"", b"a" * 300 + b":1", {}),
    ],
    ids=["plain", "opened", "Django", "hash tags", "shared", "binary", "database", "long"],
)
def test_prefixes_are_found(opened: bytes, keys: bytes, expected: dict[bytes, int]) -> None:
    summary = survey(Cache(), [(key, 1) for key in keys.split(b" ")], opened)
    assert {name: row[0] for name, row in summary.prefixes(20)} == expected
    assert summary.usage.exact
