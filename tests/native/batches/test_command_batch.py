"""Tests that the C and Python encodings of operations and results are interchangeable."""

from __future__ import annotations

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
    ReadUnchanged,
    Result,
    Set,
    Status,
    decode_command,
)
from raftcache.native import core
from tests.support.cache.strategies import keys, operations
from tests.support.native.pure_python import load_pure_python
from tests.support.repetitions import EXAMPLES

python_module = load_pure_python()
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
def test_command_batch_round_trips_between_c_and_python(ops: list[Op]) -> None:
    for first, second in (core, python_module), (python_module, core):
        sent = first.CommandBatch(ops)
        received = second.decode_commands(sent.encode())
        assert [*received] == ops == [*sent]
        assert (received.writes, received.size) == (sent.writes, len(sent.encode()))
        assert [*first.decode_commands(received.encode())] == ops


@settings(deadline=None, max_examples=EXAMPLES)
@given(results)
def test_results_round_trip_between_c_and_python(expected: list[Result]) -> None:
    for first, second in (core, python_module), (python_module, core):
        sent = first.Results(expected)
        received = second.decode_results(sent.encode())
        assert [*received] == expected == [*sent]
        assert (received.size, received.locked) == (sent.size, sent.locked)
        assert received.has_memory_error == sent.has_memory_error
        assert received[1:] == expected[1:]
        assert [*first.decode_results(received.encode())] == expected


@settings(deadline=None, max_examples=EXAMPLES)
@given(client_ops, client_ops, st.lists(st.binary(max_size=9), max_size=3).map(tuple))
def test_encode_entry_matches_python(
    ops: list[Op], others: list[Op], touched: tuple[bytes, ...]
) -> None:
    written = []
    for module in core, python_module:
        # One batch is from local clients, the other is forwarded by another node.
        batches = [
            module.CommandBatch(ops),
            module.decode_commands(python_module.CommandBatch(others).encode()),
        ]
        written.append(decode_command(module.encode_entry(5, touched, batches, 7, 2**51)))
    assert written == [LogCommand(5, touched, (*ops, *others), 7, 2**51)] * 2


@settings(deadline=None, max_examples=4 * EXAMPLES)
@given(
    st.one_of(
        st.builds(python_module.CommandBatch, client_ops), st.builds(python_module.Results, results)
    ),
    st.data(),
)
def test_decoding_corrupt_bytes_matches_python(sent: object, data: st.DataObject) -> None:
    corrupted = bytearray(sent.encode())  # type: ignore[attr-defined]
    for index in data.draw(st.lists(st.integers(0, len(corrupted) - 1), max_size=3)):
        corrupted[index] = data.draw(st.integers(0, 255))
    for name in "decode_commands", "decode_results":
        found = []
        for module in core, python_module:
            try:
                found.append([*getattr(module, name)(bytes(corrupted))])
            except ValueError:
                found.append(None)
        assert found[0] == found[1]


def test_decode_commands_rejects_leader_only_operations() -> None:
    sent = msgspec.msgpack.encode([Get(b"k"), Configure(0, "cache-lru", 0, 0)])
    for module in core, python_module:
        with pytest.raises(ValueError):
            module.decode_commands(sent)


def test_failed_transaction_does_not_leak_value() -> None:
    machine = Machine()

    def apply(op: Op) -> Result:
        batch = core.CommandBatch([op])
        entry = core.encode_entry(1, (), [batch], 0)
        return machine.apply_payload(entry, [batch])[0][0]

    apply(Set(b"long", bytes(100_000)))
    entry = machine.cache.table.find(b"long")
    assert entry is not None
    before = sys.getrefcount(entry.value)
    assert apply(Atomic((Get(b"long"), Incr(b"long")))).status is Status.NOT_AN_INTEGER
    after = sys.getrefcount(entry.value)  # outside the ``assert``, which adds a reference
    assert after == before
