"""Tests that replicas that apply the same log are byte-identical, and that no operation raises."""

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.ops import (
    Configure,
    Expire,
    Get,
    Idempotent,
    Incr,
    LogCommand,
    Set,
    encode_command,
)
from tests.support.cache.machine import apply_command, apply_payload
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import logs, snapshot_of, wild_logs
from tests.support.native.codecs import decode_command

no_deadline = settings(deadline=None)

anything = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=5)
    | st.binary(max_size=20),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=3), inner),
    max_leaves=25,
)
almost_valid_batches = st.tuples(
    st.integers(-5, 5),
    st.lists(st.binary(max_size=3), max_size=2),
    st.lists(st.tuples(st.integers(0, 9), anything, anything) | anything, max_size=4),
)


@no_deadline
@given(logs())
def test_replicas_match_whether_or_not_the_entry_is_decoded(
    log: list[LogCommand],
) -> None:
    leader = Machine()
    follower = Machine()
    for batch in log:
        apply_command(leader, batch)
        apply_payload(follower, encode_command(batch))
        assert snapshot_of(leader) == snapshot_of(follower)


@no_deadline
@given(logs())
@example(
    [
        LogCommand(
            0, (), (Configure(0, "cache-s3fifo", 1, 1), Idempotent(b"s", 0, Incr(b"n")), Get(b"n"))
        )
    ]
)
@example(
    # Setting a TTL makes ``a`` evictable, and the budget then requires its eviction.
    [
        LogCommand(
            1,
            (),
            (
                Set(b"k", bytes(400)),
                Set(b"a", b""),
                Configure(300, "volatile-lru", 0, 1),
                Expire(b"a", 5),
                Get(b"a"),
            ),
        )
    ]
)
def test_replicas_match_regardless_of_batching(log: list[LogCommand]) -> None:
    whole = Machine()
    split = Machine()
    for batch in log:
        apply_command(split, LogCommand(batch.now_ms, batch.touched, ()))
        parts = [apply_command(split, LogCommand(batch.now_ms, (), (op,)))[0] for op in batch.ops]
        assert apply_command(whole, batch) == parts
        assert snapshot_of(whole) == snapshot_of(split)


@no_deadline
@given(wild_logs())
def test_decodable_batch_gets_one_result_per_operation(log: list[LogCommand]) -> None:
    machine = Machine()
    for batch in log:
        assert len(apply_command(machine, decode_command(encode_command(batch)))) == len(batch.ops)
        machine.next_deadline_ms()
    assert snapshot_of(restore_machine(snapshot_of(machine))) == snapshot_of(machine)


@no_deadline
@given(
    st.binary(max_size=200) | st.one_of(anything, almost_valid_batches).map(msgspec.msgpack.encode)
)
@example(b"\x91" * 100_000)
@example(b"\x93\x00\x90\x90")
def test_undecodable_entry_is_rejected_without_effect(payload: bytes) -> None:
    machine = Machine()
    apply_command(machine, LogCommand(1, (), (Set(b"k", b"v"),)))
    before = snapshot_of(machine)
    if decodes(payload):
        apply_payload(machine, payload)
    else:
        with pytest.raises(ValueError, match="cannot decode"):
            apply_payload(machine, payload)
        assert snapshot_of(machine) == before


def decodes(payload: bytes) -> bool:
    try:
        msgspec.msgpack.decode(payload, type=LogCommand)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return False
    fields = msgspec.msgpack.decode(payload, type=list[msgspec.Raw])
    return len(fields) == len(LogCommand.__struct_fields__)  # every encoder writes all of them


@given(wild_logs(), st.integers(0, 300), st.integers(0, 255))
def test_corrupt_but_decodable_entry_never_raises(
    log: list[LogCommand], offset: int, byte: int
) -> None:
    machine = Machine()
    for batch in log:
        payload = bytearray(encode_command(batch))
        payload[offset % len(payload)] = byte
        if decodes(bytes(payload)):
            apply_payload(machine, bytes(payload))
    assert snapshot_of(restore_machine(snapshot_of(machine))) == snapshot_of(machine)
