"""Tests that work estimates reflect the actual cost of applying operations."""

from typing import Any

import pytest
from msgspec.structs import fields

from raftcache.cache import ops
from raftcache.cache.engine.cost import ENTRY_WORK, WorkEstimator
from raftcache.cache.engine.staging import STAGE_ITEMS
from raftcache.cache.ops import (
    Append,
    Atomic,
    Decide,
    Effects,
    Get,
    Idempotent,
    Incr,
    Prepare,
    Set,
    SetMany,
)

MAX_BYTES = 2**23
LONG = 2**20
append = Append(b"long", b"1234", MAX_BYTES)
touch = Append(b"long", b"", MAX_BYTES)


def work_of(*operations: Any) -> list[int]:
    """Return the work of each operation in excess of ``ENTRY_WORK``."""
    work = WorkEstimator(lambda key: LONG if key == b"long" else 0)
    return [work.estimate(each) - ENTRY_WORK for each in operations]


def test_first_edit_and_edit_after_read_are_charged_for_a_copy() -> None:
    edits = [touch, touch, append, append, Get(b"other"), touch, Get(b"long"), touch]
    assert work_of(*edits) == [LONG, 0, 4, 4, 0, 0, 0, LONG + 8]


@pytest.mark.parametrize(
    ("op", "entries"),
    [
        (Atomic((Incr(b"a"),) * 7, watched=((b"b", 1),)), 8),
        (Idempotent(b"session", 1, Atomic((Incr(b"a"),) * 7)), 7),
        (Prepare(b"t", (), 0, Atomic((Incr(b"a"),) * 7)), 7),
        (SetMany(((b"a", b""), (b"b", b""))), 2),
        (Decide(b"t", 0, commit=True), 6),
        (Effects(0, 0, 0, 0, staged=(7, 2)), 1 + 2 * STAGE_ITEMS),
    ],
    ids=lambda each: type(each).__name__,
)
def test_every_affected_entry_is_charged(op: Any, entries: int) -> None:
    assert WorkEstimator(lambda key: 0, lambda txn: 5).estimate(op) == entries * ENTRY_WORK


def test_every_operation_has_a_work_estimate() -> None:
    """This also covers operations that are added later."""
    plain = Set(b"a", b"")
    field_values = {"op": plain, "part": Atomic((plain,)), "ops": (plain,), "items": ((b"a", b""),)}
    field_values |= {"key": b"a", "keys": (b"a",), "value": b"", "by": b""}
    for kind in (*ops.Write.__args__, *ops.Read.__args__):
        needed = [field.name for field in fields(kind) if field.required]
        assert (
            WorkEstimator(lambda key: 0).estimate(
                kind(*(field_values.get(name, 1) for name in needed))
            )
            >= ENTRY_WORK
        )
