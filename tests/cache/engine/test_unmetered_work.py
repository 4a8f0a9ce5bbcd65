"""Tests of work outside a command's meter: lazy replies and string edits."""

from typing import Any, Final

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, encode_entry
from raftcache.cache.engine import state_machine
from raftcache.cache.ops import POSTPONED, Append, Atomic, Get, LogCommand, Set, Status
from raftcache.cache.types.hashes import Hash
from raftcache.cache.types.meter import Meter
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, Args, operation_for
from raftcache.compat.redis.commands.replies import encode_reply
from raftcache.compat.redis.evaluation.overlay import overlay_on
from tests.support.cache import overlay
from tests.support.cache.machine import apply_command, apply_payload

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
    fields = Hash()
    meter = Meter()
    fields.put(field, value)
    meter.run(encode_reply, COMMANDS_BY_NAME[name].handler(fields, Args(), *parsed))
    assert meter.bytes < 1000


@pytest.mark.parametrize("shortcuts", [False, True])
@pytest.mark.parametrize(
    ("ops", "applied"),
    [
        ([APPEND, Get(b"k")], 8),
        ([Atomic((APPEND, Get(b"k")))], 4),
        ([APPEND, Get(b"other")], 40),  # only the first edit copies the value
    ],
)
def test_log_entry_ends_after_edits_that_copy(
    monkeypatch: pytest.MonkeyPatch, shortcuts: bool, ops: list[Any], applied: int
) -> None:
    """The leader's estimate does not account for a value that an in-flight entry creates."""
    monkeypatch.setattr(state_machine, "MAX_APPLIED_WORK", 4 * len(LONG))
    machine = Machine(shortcuts=shortcuts)
    batch = CommandBatch(ops * 20)
    apply_command(machine, LogCommand(1, (), (Set(b"k", LONG),)))
    (results,) = apply_payload(machine, encode_entry(1, (), [batch], 0), [batch])
    assert results[0].status is Status.OK
    assert sum(result != POSTPONED for result in results) == applied


@pytest.mark.parametrize(
    ("line", "steps"),
    [
        ("geoadd k" + " 1 1 a" * 100, 800),
        ("geopos k" + " a" * 100, 800),
        ("geohash k" + " a" * 100, 800),
        ("geosearch k FROMLONLAT 9 9 BYRADIUS 1 m", 200),
        ("geosearchstore d k FROMLONLAT 1 1 BYBOX 9 9 km COUNT 1", 2500),
    ],
    ids=["add", "position", "hash", "empty search", "search"],
)
def test_geo_command_is_charged_for_its_arithmetic(line: str, steps: int) -> None:
    machine = Machine()
    name, *args = line.encode().split()
    members = [arg for number in range(100) for arg in (b"1", b"1", b"%d" % number)]
    add = operation_for(COMMANDS_BY_NAME["geoadd"], (b"k", *members))
    overlay.apply(machine, LogCommand(1, (), (add,)))
    view = overlay_on(machine, 1)
    call = operation_for(COMMANDS_BY_NAME[name.decode()], args)
    assert view.evaluate(Atomic((call,))).status is Status.OK
    assert view.cache.meter.steps >= steps
