"""What is counted for an operation is what applying it takes, whatever it looks like."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import fields

from raftcache.cache import ops
from raftcache.cache.engine.apply import DIGIT_WORK
from raftcache.cache.engine.cost import ENTRY_WORK, Work
from raftcache.cache.ops import (
    Append,
    Atomic,
    BitField,
    Bits,
    Change,
    Decide,
    Execute,
    Get,
    Incr,
    IncrFloat,
    Move,
    Once,
    Prepare,
    Set,
    SetMany,
    SetRange,
)

MOST = 2**23
LONG = 2**20
BIT = Bits(0, 1, False, Change.SET, 1)
FAR = Bits(8 * MOST - 8, 8, False, Change.SET, 1)
append, setbit = Append(b"long", b"1234", MOST), BitField(b"long", (BIT,), MOST)


def work_of(*operations: Any) -> list[int]:
    """Beside that for the entries."""
    work = Work(lambda key: LONG if key == b"long" else 0)
    return [work.of(each) - ENTRY_WORK for each in operations]


def test_the_first_edit_may_copy_the_value_and_so_may_one_after_a_read() -> None:
    edits = [setbit, setbit, append, append, Get(b"other"), setbit, Get(b"long"), setbit]
    assert work_of(*edits) == [LONG, 0, 4, 4, 0, 0, 0, LONG + 8]


def test_a_declared_command_may_go_through_the_whole_value() -> None:
    command = Execute(1, b"long", (b"value",))
    assert work_of(append, command, append, command) == [LONG + 4, LONG + 4, LONG + 8, LONG + 8]


def test_zeros_before_what_is_written_count() -> None:
    far = SetRange(b"new", MOST - 1, b"x", MOST)
    assert work_of(far, far, Move(b"new", b"moved"), SetRange(b"moved", 0, b"x", MOST)) == [
        MOST,
        0,
        ENTRY_WORK,
        MOST,
    ]
    assert work_of(BitField(b"new", (FAR,), MOST)) == [MOST]
    assert work_of(SetRange(b"new", 2**40, b"x", MOST)) == [MOST], "that is refused"


@pytest.mark.parametrize(
    ("op", "entries"),
    [
        (Atomic((Incr(b"a"),) * 7, watched=((b"b", 1),)), 8),
        (Once(b"session", 1, Atomic((Incr(b"a"),) * 7)), 7),
        (Prepare(b"t", (), 0, Atomic((Incr(b"a"),) * 7)), 7),
        (SetMany(((b"a", b""), (b"b", b""))), 2),
        (BitField(b"a", (Bits(0, 1),) * 9, MOST), 9),
        (IncrFloat(b"a", b"1" * 160), 11),
        (Decide(b"t", 0, commit=True), 6),
    ],
    ids=lambda each: type(each).__name__,
)
def test_every_entry_that_an_operation_concerns_counts(op: Any, entries: int) -> None:
    assert DIGIT_WORK * 160 == 10 * ENTRY_WORK
    assert Work(lambda key: 0, lambda txn: 5).of(op) == entries * ENTRY_WORK


def test_any_operation_has_work() -> None:
    """Also one that somebody adds."""
    plain = Set(b"a", b"")
    filled = {"op": plain, "part": Atomic((plain,)), "ops": (plain,), "items": ((b"a", b""),)}
    filled |= {"key": b"a", "value": b"", "by": b"", "integers": (BIT,)}
    for kind in (*ops.Write.__args__, *ops.Read.__args__):
        needed = [field.name for field in fields(kind) if field.required]
        assert Work(lambda key: 0).of(kind(*(filled.get(name, 1) for name in needed))) >= ENTRY_WORK
