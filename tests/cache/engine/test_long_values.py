"""Tests that a small edit of a long value is cheap and does not affect earlier reads."""

import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest

from raftcache.cache import Machine
from raftcache.cache.ops import (
    Append,
    Atomic,
    Configure,
    Execute,
    Expire,
    Get,
    LogCommand,
    Move,
    Set,
    Status,
    encode_command,
)
from raftcache.compat.redis.evaluation.overlay import overlay_on
from tests.support.cache.long_values import MAX_BYTES, SIZE, apply_ops, bit, set_range
from tests.support.cache.strategies import snapshot_of

both_paths = pytest.mark.parametrize("shortcuts", [False, True])


def peak_allocation(action: Callable[[], object]) -> int:
    """Return the peak memory that ``action`` allocates, in bytes."""
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


EDITS = [
    bit(b"long", 12_345),
    Execute("bitfield", b"long", (*b"INCRBY i8 8 1 SET i64 0 -1".split(),)),
    set_range(b"long", 5000, b"new"),
    Append(b"long", b"", MAX_BYTES),
    Atomic((set_range(b"long", 0, b""), Append(b"long", b"", MAX_BYTES))),
]


@both_paths
@pytest.mark.parametrize("policy", ["cache-lru", "noeviction"])
@pytest.mark.parametrize("edit", EDITS, ids=lambda each: type(each).__name__)
def test_edit_does_not_copy_the_value(shortcuts: bool, policy: str, edit: Any) -> None:
    machine = Machine(shortcuts=shortcuts)
    apply_ops(machine, Configure(2**30, policy, 1000, 10), Set(b"long", bytes(SIZE)))
    allowed = SIZE // 50
    assert peak_allocation(lambda: all(apply_ops(machine, edit) for _ in range(20))) < allowed
    # An edit that follows another in one evaluation needs the uncommitted value, which is a copy.
    assert peak_allocation(lambda: apply_ops(machine, *[edit] * 20)) < allowed + SIZE * 5 // 4


@both_paths
def test_transaction_copies_an_edited_value_at_most_once(
    shortcuts: bool,
) -> None:
    machine = Machine(shortcuts=shortcuts)
    apply_ops(machine, Set(b"long", bytes(SIZE)))
    edits = Atomic((bit(b"long", 1), bit(b"long", 2), set_range(b"long", 3, b"x")) * 100)
    allowed = SIZE * 5 // 4
    assert peak_allocation(lambda: apply_ops(machine, edits)) < allowed
    assert (machine.reader.read(b"long").value or b"")[:4] == b"\x60\0\0x"


@both_paths
def test_edit_does_not_affect_earlier_reads(shortcuts: bool) -> None:
    machine = Machine(shortcuts=shortcuts)
    old = bytes(SIZE)
    apply_ops(machine, Set(b"long", bytes(SIZE)), Expire(b"long", 50))
    read = apply_ops(machine, Get(b"long"))[0]
    old_hash = hash(machine.reader.read(b"long").value)
    snapshot = machine.snapshot()
    before = snapshot_of(machine)
    (copied,) = apply_ops(machine, Move(b"long", b"copy", copy=True))
    assert copied.status is Status.CREATED
    for index in range(3):
        apply_ops(
            machine,
            set_range(b"long", 10 * index, b"new"),
            Append(b"long", b"end", MAX_BYTES),
        )
    assert read.value == old == machine.reader.read(b"copy").value
    assert b"".join(snapshot) == before
    value = b"new".ljust(10, b"\0") * 2 + b"new".ljust(SIZE - 20, b"\0") + b"end" * 3
    now = machine.reader.read(b"long")
    assert (now.value, now.ttl_ms, now.version) == (value, 50, 9)
    assert old_hash == hash(old) != hash(now.value) == hash(bytes(bytearray(value)))


def test_effects_contain_only_the_edited_ranges() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"long", bytes(SIZE), 50, 3))
    overlay = overlay_on(machine, 0, 0, 0, lambda key: True)
    for op in (bit(b"long", 9), Get(b"long"), Append(b"long", b"end", MAX_BYTES)):
        overlay.evaluate(op)
    overlay.evaluate(set_range(b"long", SIZE + 5, b"x"))
    effects = overlay.effects()
    assert len(encode_command(LogCommand(0, (), (effects,)))) < 200
    assert apply_ops(machine, effects)[0].status is Status.OK
    now = machine.reader.read(b"long")
    assert now.value == b"\0\x40".ljust(SIZE, b"\0") + b"end\0\0x"
    assert (now.ttl_ms, now.flags) == (50, 3)
