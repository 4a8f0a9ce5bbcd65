"""Tests that values of any size round-trip through backup pages and ``Restore``."""

from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache.engine import records
from raftcache.cache.engine.records import (
    HashRecord,
    ListRecord,
    SortedSetRecord,
    StreamConsumerRow,
    StreamEntryRow,
    StreamHeaderRow,
    StreamPendingRow,
    StreamRecord,
    StringRecord,
    decode_page,
    encode_page,
    pages,
)
from raftcache.cache.ops import Configure, Delete, Get, Restore, Status
from tests.support.cache.commands import Server
from tests.support.cache.records import contents, filled, pages_of
from tests.support.repetitions import EXAMPLES

ID = bytes(15) + b"\1"


def store(
    server: Server, page_list: Iterable[bytes], evict: bool = False
) -> list[tuple[Status, int]]:
    results = [server.apply(Restore(b"", page, evict)) for page in page_list]
    return [(result.status, result.number) for result in results]


@pytest.mark.parametrize("count", [3, 1500])
def test_all_types_round_trip(count: int) -> None:
    source = filled(count)
    target = Server()
    assert len(contents(source)) == 9
    assert {*store(target, pages_of(source))} == {(Status.OK, 0)}
    assert contents(target) == contents(source)
    assert target.machine.cache.table.used == source.machine.cache.table.used


def test_restoring_a_page_twice_is_idempotent() -> None:
    source = filled(1500)
    target = Server()
    assert {*store(target, [x for page in pages_of(source) for x in (page, page)])} == {(0, 0)}
    assert contents(target) == contents(source)


def test_pages_respect_limits_unless_they_have_one_row() -> None:
    server = Server()
    server.call("RPUSH", "list", *[bytes(200_000)] * 5, bytes(600_000), *range(3000))
    counts = [(len(page), len(decode_page(page)[0].rows)) for page in pages_of(server)]
    assert [count for _, count in counts] == [2, 2, 1, 1, 1024, 1024, 952]
    assert all(size <= records.PAGE_BYTES or count == 1 for size, count in counts)
    assert [*pages([None] * 3000)] == [encode_page([])] * 2


def test_restore_skips_expired_keys() -> None:
    source = filled(3)
    target = Server()
    target.time_ms = 10_000
    store(target, pages_of(source))
    assert target.apply(Get(b"string")).ttl_ms == 40_000
    late = Server()
    late.time_ms = 50_000
    store(late, pages_of(source))
    assert b"string" not in contents(late)


@pytest.mark.slow
@pytest.mark.parametrize("key", [b"list", b"set", b"hash", b"zset", b"stream"])
def test_restore_skips_and_counts_records_of_deleted_key(key: bytes) -> None:
    value = contents(filled(1100))[key][0]
    target = Server()
    first, *others = pages([(key, value, 0, 0)])
    store(target, [first])
    target.apply(Delete(key))
    assert {*store(target, others)} == {(Status.OK, 1)}
    assert not contents(target)


def test_restore_evicts_only_if_allowed() -> None:
    server = Server()
    server.apply(Configure(1000, "cache-lru", 0, 0))
    old, new = ([encode_page([StringRecord(key, 0, bytes(600))])] for key in (b"old", b"new"))
    assert store(server, old * 2 + new) == [(0, 0), (0, 0), (Status.OUT_OF_MEMORY, 0)]
    assert [*contents(server)] == [b"old"]
    assert store(server, new, evict=True) == [(Status.OK, 0)]
    assert [*contents(server)] == [b"new"]


@pytest.mark.parametrize(
    "record",
    [
        SortedSetRecord(b"k", 0, 0, 0, [(b"m", float("nan"))]),
        HashRecord(b"k", 0, 0, 0, [(b"f", b"v", -1)]),
        ListRecord(b"k", 0, 0, 0, [b""] * records.MAX_ROWS),
        StreamRecord(b"k", 0, 0, 0, [StreamEntryRow(ID, [b"f", b"v"])]),
        StreamRecord(
            b"k", 0, 0, 0, [StreamHeaderRow(ID, ID, 1), StreamEntryRow(ID, [b"f", b"v", b"f"])]
        ),
        StreamRecord(
            b"k", 0, 0, 0, [StreamHeaderRow(bytes(16), ID, 1), StreamEntryRow(ID, [b"", b""])]
        ),
        StreamRecord(
            b"k", 0, 0, 0, [StreamHeaderRow(ID, ID, 1), StreamConsumerRow(b"g", b"c", 0, 0)]
        ),
        StreamRecord(
            b"k", 0, 0, 0, [StreamHeaderRow(ID, ID, 1), StreamPendingRow(b"g", b"c", ID, 0, 0)]
        ),
    ],
)
def test_page_with_invalid_rows_changes_nothing(record: records.Record) -> None:
    server = Server()
    page = encode_page([StringRecord(b"fine", 0, b""), record])
    assert store(server, [page]) == [(Status.INVALID, 0)]
    assert not contents(server)


@settings(max_examples=EXAMPLES, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 999), st.integers(0, 255)), min_size=1, max_size=3))
def test_corrupt_page_is_rejected_or_yields_readable_values(
    damage: list[tuple[int, int]],
) -> None:
    (page,) = map(bytearray, pages_of(filled(3)))
    server = Server()
    for offset, byte in damage:
        page[offset % len(page)] = byte
    store(server, [bytes(page)])
    pages_of(server)
    server.call("XINFO", "STREAM", "stream", "FULL")
