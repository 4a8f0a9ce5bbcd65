"""Tests of the encodings of operations, results and log entries, with msgspec as the model."""

import sys

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache.engine.state_machine import Machine
from raftcache.cache.ops import (
    Atomic,
    Configure,
    Get,
    Incr,
    LogCommand,
    Op,
    Query,
    ReadUnchanged,
    Result,
    Set,
    Status,
)
from raftcache.native import core
from tests.support.cache.machine import apply_payload
from tests.support.cache.strategies import keys, operations
from tests.support.native.codecs import assert_batches_decode_like_msgspec, decode_command
from tests.support.repetitions import EXAMPLES

encode = msgspec.msgpack.encode
unchanged = st.builds(
    ReadUnchanged, st.lists(keys, min_size=1, max_size=2).map(tuple), st.integers(0, 2**63 - 1)
)
client_ops = st.lists(
    (operations | unchanged).filter(lambda op: type(op) is not Configure), max_size=8
)
simple_results = st.builds(
    Result,
    st.sampled_from(Status),
    st.integers(0, 2**63 - 1),
    st.one_of(st.none(), st.binary(max_size=9), st.integers(4000, 5000).map(bytes)),
    st.integers(-1, 2**53),
    st.integers(0, 2**32 - 1),
    st.integers(-(2**63), 2**63 - 1),
)
results = st.lists(
    simple_results
    | st.builds(
        Result,
        st.just(Status.OK),
        parts=st.tuples(simple_results) | st.tuples(simple_results, simple_results),
    ),
    max_size=8,
)


@settings(deadline=None, max_examples=EXAMPLES)
@given(client_ops)
def test_command_batch_round_trips_through_msgspec(ops: list[Op]) -> None:
    sent = core.CommandBatch(ops)
    received = core.decode_commands(encode(ops))
    assert [*received] == ops == [*sent]
    assert received.size == len(encode(ops))
    writes = sum(type(op) not in (Get, ReadUnchanged, Query) for op in ops)
    for batch in sent, received:
        assert batch.writes == writes
        assert msgspec.msgpack.decode(batch.encode(), type=list[Op]) == ops


@settings(deadline=None, max_examples=EXAMPLES)
@given(results)
def test_results_round_trip_through_msgspec(expected: list[Result]) -> None:
    statuses = [each.status for each in expected]
    size = sum(len(x.value or b"") for each in expected for x in (each, *each.parts))
    for found in core.Results(expected), core.decode_results(encode(expected)):
        assert [*found] == expected and found[1:] == expected[1:]
        assert found.size == size
        assert found.locked == statuses.count(Status.LOCKED) + statuses.count(Status.CROSS_GROUP)
        assert found.has_memory_error == bool(
            {Status.OUT_OF_MEMORY, Status.TOO_LARGE} & {*statuses}
        )
        assert msgspec.msgpack.decode(found.encode(), type=list[Result]) == expected


@settings(deadline=None, max_examples=EXAMPLES)
@given(client_ops, client_ops, st.lists(st.binary(max_size=9), max_size=3).map(tuple))
def test_encode_entry_matches_msgspec(
    ops: list[Op], others: list[Op], touched: tuple[bytes, ...]
) -> None:
    # One batch is from local clients, the other is forwarded by another node.
    batches = [core.CommandBatch(ops), core.decode_commands(encode(others))]
    written = decode_command(core.encode_entry(5, touched, batches, 7, 2**51))
    assert written == LogCommand(5, touched, (*ops, *others), 7, 2**51)


@settings(deadline=None, max_examples=EXAMPLES)
@given(st.lists(operations, max_size=8), st.integers(-(2**63), 2**64 - 1))
def test_decode_entry_accepts_every_encoded_entry(ops: list[Op], number: int) -> None:
    entry = LogCommand(number, (b"read",), (*ops,), number, number, b"receipts")
    now_ms, touched, batch, *rest = core.decode_entry(encode(entry))
    assert LogCommand(now_ms, touched, (*batch,), *rest) == entry


@settings(deadline=None, max_examples=4 * EXAMPLES)
@given(client_ops | results, st.data())
def test_decoding_corrupt_bytes_matches_msgspec(sent: object, data: st.DataObject) -> None:
    corrupted = bytearray(encode(sent))
    for index in data.draw(st.lists(st.integers(0, len(corrupted) - 1), max_size=3)):
        corrupted[index] = data.draw(st.integers(0, 255))
    assert_batches_decode_like_msgspec(bytes(corrupted))


def test_decode_commands_rejects_leader_only_operations() -> None:
    with pytest.raises(ValueError):
        core.decode_commands(encode([Get(b"k"), Configure(0, "cache-lru", 0, 0)]))


def test_failed_transaction_does_not_leak_value() -> None:
    machine = Machine()

    def apply(op: Op) -> Result:
        batch = core.CommandBatch([op])
        entry = core.encode_entry(1, (), [batch], 0)
        return apply_payload(machine, entry, [batch])[0][0]

    apply(Set(b"long", bytes(100_000)))
    entry = machine.cache.table.find(b"long")
    assert entry is not None
    before = sys.getrefcount(entry.value)
    assert apply(Atomic((Get(b"long"), Incr(b"long")))).status is Status.NOT_AN_INTEGER
    after = sys.getrefcount(entry.value)  # outside the ``assert``, which adds a reference
    assert after == before
