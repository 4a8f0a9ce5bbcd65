"""Tests of work outside a command's meter: lazy replies, field expiration and string edits."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, Final

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, encode_entry
from raftcache.cache.commands import COMMANDS_BY_NAME, Args, operation_for
from raftcache.cache.commands.hashes import Hash
from raftcache.cache.commands.replies import encode_reply
from raftcache.cache.engine import execute, state_machine
from raftcache.cache.engine.draft import KeyCopy, Workspace
from raftcache.cache.errors import LimitError
from raftcache.cache.keyspace import store
from raftcache.cache.keyspace.table import DEFAULT_TABLE, AnyTable, Table
from raftcache.cache.ops import (
    POSTPONED,
    Append,
    Atomic,
    Export,
    Get,
    LogCommand,
    Move,
    Set,
    Status,
)
from raftcache.cache.types.meter import Meter, charge

LONG: Final = b"x" * 2**17
APPEND: Final = Append(b"k", b"y", 2**20)


@pytest.mark.parametrize(
    ("name", "field", "value", "parsed"),
    [("hkeys", b"f", LONG, ()), ("hvals", LONG, b"v", ()), ("hrandfield", b"f", LONG, [(-9, 0)])],
    ids=["hkeys", "hvals", "hrandfield"],
)
def test_lazy_reply_copies_only_what_it_returns(
    name: str, field: bytes, value: bytes, parsed: Any
) -> None:
    fields, meter = Hash(), Meter()
    fields.set(field, value, 0)
    meter.run(encode_reply, COMMANDS_BY_NAME[name].handler(fields, Args(), *parsed))
    assert meter.bytes < 1000


@pytest.mark.parametrize("at_ms", [1, 2**40 + 1, 2**48 - 1])
def test_next_expiration_time_does_not_copy_the_field(at_ms: int) -> None:
    fields, meter = Hash(), Meter()
    for field, deadline in ((LONG, at_ms), (b"f", at_ms + 1)):
        fields.set(field, b"v", 0)
        fields.set_deadline(field, deadline)
    assert meter.run(fields.next_expiry_ms) == at_ms
    assert meter.bytes < 1000


def test_log_entry_expires_a_bounded_size_of_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "_BYTES_PER_MEMBER", len(LONG) // store.PURGED_MEMBERS)
    machine, expire = Machine(), (b"PX", b"1", b"FIELDS", b"1", LONG, b"v")
    ops = tuple(
        operation_for(COMMANDS_BY_NAME["hsetex"], (key, *expire)) for key in (b"a", b"b", b"c")
    )
    machine.apply(LogCommand(1, (), ops))
    machine.apply(LogCommand(9, (), ()))
    assert len(machine.cache) == 2


@pytest.mark.parametrize("table_type", [Table, DEFAULT_TABLE])
@pytest.mark.parametrize(
    ("ops", "applied"),
    [
        ([APPEND, Get(b"k")], 8),
        ([Atomic((APPEND, Get(b"k")))], 4),
        ([APPEND, Get(b"other")], 40),  # only the first edit copies the value
    ],
)
def test_log_entry_ends_after_edits_that_copy(
    monkeypatch: pytest.MonkeyPatch, table_type: type[AnyTable], ops: list[Any], applied: int
) -> None:
    """The leader's estimate does not account for a value that an in-flight entry creates."""
    monkeypatch.setattr(state_machine, "MAX_APPLIED_WORK", 4 * len(LONG))
    machine, batch = Machine(table_type=table_type), CommandBatch(ops * 20)
    machine.apply(LogCommand(1, (), (Set(b"k", LONG),)))
    (results,) = machine.apply_payload(encode_entry(1, (), [batch], 0), [batch])
    assert results[0].status is Status.OK
    assert sum(result != POSTPONED for result in results) == applied


@pytest.mark.parametrize(("size", "steps"), [(2**20, 10**6), (2**27, 10**6), (2**29, 4 * 10**6)])
def test_step_limit_grows_with_max_work_bytes(size: int, steps: int) -> None:
    cache, meter = store.Cache(), Meter()
    cache.max_work_bytes = size
    cache.allow(meter)
    meter.run(charge, steps, 0)
    with pytest.raises(LimitError, match="max_work_steps"):
        meter.run(charge, 1, 0)


@pytest.mark.parametrize(
    ("line", "steps"),
    [
        ("geoadd k" + " 1 1 a" * 100, 800),
        ("geopos k" + " a" * 100, 800),
        ("geohash k" + " a" * 100, 800),
        ("geosearch k FROMLONLAT 9 9 BYRADIUS 1 m", 200),
        ("geosearchstore d k FROMLONLAT 1 1 BYBOX 9 9 km COUNT 1", 4000),
    ],
    ids=["add", "position", "hash", "empty search", "search"],
)
def test_geo_command_is_charged_for_its_arithmetic(line: str, steps: int) -> None:
    machine, (name, *args) = Machine(), line.encode().split()
    members = [arg for number in range(100) for arg in (b"1", b"1", b"%d" % number)]
    machine.apply(LogCommand(1, (), (operation_for(COMMANDS_BY_NAME["geoadd"], (b"k", *members)),)))
    call = Atomic((operation_for(COMMANDS_BY_NAME[name.decode()], args),))
    assert machine.apply(LogCommand(1, (), (call,)))[0].status is Status.OK
    assert machine.cache.meter.steps >= steps


@pytest.mark.parametrize("strings", [14, 16, 2**16])
def test_dump_of_stream_is_charged_for_fields(
    monkeypatch: pytest.MonkeyPatch, strings: int
) -> None:
    machine, dump = Machine(), Export(b"k")
    add = operation_for(COMMANDS_BY_NAME["xadd"], (b"k", b"*", *[b""] * strings))
    machine.apply(LogCommand(1, (), (add,)))
    assert machine.apply(LogCommand(1, (), (Atomic((dump,)),)))[0].status is Status.OK
    assert machine.cache.meter.steps > strings
    for limit, status in ((strings + 8, Status.WRONG_TYPE), (strings + 7, Status.LIMIT_EXCEEDED)):
        monkeypatch.setattr(execute, "MAX_DUMP_STEPS", limit)
        assert machine.query(CommandBatch([dump]), 1)[0][0].status is status


def test_copy_to_another_group_is_charged_for_elements(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_WORK_STEPS", 150)
    fields = Hash()
    fields.fill({b"%d" % number: b"" for number in range(100)})
    source: Any = SimpleNamespace(
        copy=lambda key: KeyCopy(fields, 1) if key == b"k" else KeyCopy(),
        in_one_group=lambda keys: False,
    )
    workspace = Workspace(source, 1)
    assert workspace.run([Move(b"k", b"a", copy=True)])[0].status is Status.CREATED
    with pytest.raises(LimitError, match="max_work_steps"):
        workspace.run([Move(b"k", b"b", copy=True)])
