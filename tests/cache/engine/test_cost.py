"""Tests that work estimates reflect the actual cost of applying operations."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import fields

from raftcache.cache import ops
from raftcache.cache.engine.apply import DIGIT_WORK
from raftcache.cache.engine.cost import ENTRY_WORK, WorkEstimator
from raftcache.cache.ops import (
    Append,
    Atomic,
    BitField,
    BitFieldAction,
    BitFieldOp,
    Decide,
    Execute,
    Get,
    Idempotent,
    Incr,
    IncrFloat,
    Move,
    Prepare,
    Set,
    SetMany,
    SetRange,
)

MAX_BYTES = 2**23
LONG = 2**20
BIT = BitFieldOp(0, 1, False, BitFieldAction.SET, 1)
FAR = BitFieldOp(8 * MAX_BYTES - 8, 8, False, BitFieldAction.SET, 1)
append, setbit = Append(b"long", b"1234", MAX_BYTES), BitField(b"long", (BIT,), MAX_BYTES)


def work_of(*operations: Any) -> list[int]:
    """Return the work of each operation in excess of ``ENTRY_WORK``."""
    work = WorkEstimator(lambda key: LONG if key == b"long" else 0)
    return [work.estimate(each) - ENTRY_WORK for each in operations]


def test_first_edit_and_edit_after_read_are_charged_for_a_copy() -> None:
    edits = [setbit, setbit, append, append, Get(b"other"), setbit, Get(b"long"), setbit]
    assert work_of(*edits) == [LONG, 0, 4, 4, 0, 0, 0, LONG + 8]


def test_declared_command_is_charged_for_the_whole_value() -> None:
    command = Execute("delifeq", b"long", (b"value",))
    assert work_of(append, command, append, command) == [LONG + 4, LONG + 4, LONG + 8, LONG + 8]


def test_zero_padding_is_charged() -> None:
    far = SetRange(b"new", MAX_BYTES - 1, b"x", MAX_BYTES)
    assert work_of(far, far, Move(b"new", b"moved"), SetRange(b"moved", 0, b"x", MAX_BYTES)) == [
        MAX_BYTES,
        0,
        ENTRY_WORK,
        MAX_BYTES,
    ]
    assert work_of(BitField(b"new", (FAR,), MAX_BYTES)) == [MAX_BYTES]
    assert work_of(SetRange(b"new", 2**40, b"x", MAX_BYTES)) == [MAX_BYTES], (
        "the charge is capped, because this write is rejected"
    )


@pytest.mark.parametrize(
    ("op", "entries"),
    [
        (Atomic((Incr(b"a"),) * 7, watched=((b"b", 1),)), 8),
        (Idempotent(b"session", 1, Atomic((Incr(b"a"),) * 7)), 7),
        (Prepare(b"t", (), 0, Atomic((Incr(b"a"),) * 7)), 7),
        (SetMany(((b"a", b""), (b"b", b""))), 2),
        (BitField(b"a", (BitFieldOp(0, 1),) * 9, MAX_BYTES), 9),
        (IncrFloat(b"a", b"1" * 160), 11),
        (Decide(b"t", 0, commit=True), 6),
    ],
    ids=lambda each: type(each).__name__,
)
def test_every_affected_entry_is_charged(op: Any, entries: int) -> None:
    assert DIGIT_WORK * 160 == 10 * ENTRY_WORK
    assert WorkEstimator(lambda key: 0, lambda txn: 5).estimate(op) == entries * ENTRY_WORK


def test_every_operation_has_a_work_estimate() -> None:
    """This also covers operations that are added later."""
    plain = Set(b"a", b"")
    field_values = {"op": plain, "part": Atomic((plain,)), "ops": (plain,), "items": ((b"a", b""),)}
    field_values |= {"key": b"a", "keys": (b"a",), "value": b"", "by": b"", "integers": (BIT,)}
    for kind in (*ops.Write.__args__, *ops.Read.__args__):
        needed = [field.name for field in fields(kind) if field.required]
        assert (
            WorkEstimator(lambda key: 0).estimate(
                kind(*(field_values.get(name, 1) for name in needed))
            )
            >= ENTRY_WORK
        )
