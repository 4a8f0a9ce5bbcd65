"""Evaluation on an overlay, and the validation and installation of its effects."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.engine.effects import rebase
from raftcache.cache.errors import CrossGroupError, KeyLockedError
from raftcache.cache.ops import (
    KEEP_TTL,
    Append,
    Atomic,
    Change,
    Configure,
    Decide,
    Delete,
    Effects,
    Eval,
    Expire,
    Get,
    Idempotent,
    Incr,
    LogCommand,
    Move,
    Prepare,
    Result,
    Set,
    Status,
    encode_command,
)
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.compat.redis.evaluation import overlay as overlay_module
from raftcache.compat.redis.evaluation.overlay import overlay_on
from tests.support.cache.machine import apply_command, apply_payload
from tests.support.cache.operations import apply_ops
from tests.support.cache.overlay import evaluate
from tests.support.cache.strategies import snapshot_of

LONG = bytes(range(256)) * 400


def command(line: str) -> Any:
    name, *args = line.encode().split()
    return operation_for(COMMANDS_BY_NAME[name.decode()], args, 0, False)


def entry_for(machine: Machine, *ops: Any, now_ms: int = 0) -> LogCommand:
    return evaluate(machine, LogCommand(now_ms, (), ops))[0]


def status_of(machine: Machine, entry: LogCommand) -> Status:
    return apply_command(machine, entry)[0].status


@pytest.mark.parametrize(
    "ops",
    [
        [command("rpush list a"), command("lpop list")] * 10,
        [Move(b"list", b"other"), command("lpop other"), Move(b"other", b"copy", copy=True)],
        [Expire(b"list", 50), Expire(b"long", 50)],
        [Append(b"long", b"x", 2**20), command("setbit long 9 1"), Get(b"long")] * 3,
        [Append(b"long", b"x", 2**20), Expire(b"long", 9), Move(b"long", b"other")],
        [command("hincrby counters field 1")] * 1000,
    ],
    ids=["queue", "rename", "expire", "edit", "edit and rename", "counter"],
)
def test_effects_contain_only_differences(ops: list[Any]) -> None:
    machine = Machine()
    expected = Machine()
    for each in (machine, expected):
        apply_ops(each, command("rpush list" + " element" * 5000), Set(b"long", LONG))
    entry = entry_for(machine, *ops)
    assert len(encode_command(entry)) < 400 and status_of(machine, entry) is Status.OK
    for op in ops:
        apply_ops(expected, op)
    for key in (b"list", b"long", b"other", b"copy", b"counters"):
        assert machine.cache.table.get(key) == expected.cache.table.get(key)


@pytest.mark.parametrize(
    ("op", "other"),
    [
        (Incr(b"k"), Set(b"k", b"5")),
        (Get(b"k"), Delete(b"k")),
        (Get(b"missing"), Set(b"missing", b"")),
        (Idempotent(b"s", 1, Incr(b"a")), Idempotent(b"s", 1, Incr(b"b"))),
        (
            Atomic((Incr(b"k"),), watched=((b"missing", ~1),)),
            Atomic((Set(b"missing", b""), Delete(b"missing"))),
        ),
    ],
    ids=["write", "read", "missing", "session", "watch"],
)
def test_outdated_effects_change_nothing(op: Any, other: Any) -> None:
    machine = Machine()
    apply_ops(machine, Set(b"k", b"1"))
    entry = entry_for(machine, op, Set(b"new", b""))
    apply_ops(machine, other)
    before = snapshot_of(machine)
    assert status_of(machine, entry) is Status.PRECONDITION_FAILED
    assert snapshot_of(machine) == before


def test_effects_after_an_unrelated_write_get_later_versions() -> None:
    machine = Machine()
    entry, (result,) = evaluate(machine, LogCommand(0, (), (Incr(b"k"),)))
    apply_ops(machine, Set(b"other", b""))
    (installed,) = apply_command(machine, entry)
    assert rebase(result, 0, installed.number).version == machine.reader.read(b"k").version == 2


@pytest.mark.parametrize("change", [None, Set(b"c", b"1"), Configure(150, "allkeys-lru", 1, 1)])
@pytest.mark.parametrize("limit", ["MAX_LISTED_READS", "MAX_LISTED_BYTES"])
def test_large_read_set_requires_an_unchanged_group(
    change: Any, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overlay_module, limit, 1)
    machine = Machine()
    apply_ops(machine, Set(b"gone", b"", 1), Set(b"b", b""), Set(b"a", b""))
    entry = entry_for(machine, Get(b"a"), Get(b"b"), Get(b"c"), now_ms=0 if change else 5)
    if change is not None:
        apply_ops(machine, change)
    assert status_of(machine, entry) is (Status.PRECONDITION_FAILED if change else Status.OK)


def test_effects_are_installed_before_keys_expire() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"short", b"v", 5), command("hset h other v"))
    entry = entry_for(machine, Get(b"short"), command("hincrby h n 1"), now_ms=1)
    assert status_of(machine, replace(entry, now_ms=9)) is Status.OK
    assert apply_ops(machine, command("hlen h"), now_ms=9)[0].value == b":2\r\n"


@pytest.mark.parametrize("shortcuts", [True, False])
@pytest.mark.parametrize("form", ["effects", "epoch", "transaction"])
def test_key_that_exists_only_within_one_entry_is_reported_as_changed(
    shortcuts: bool, form: str
) -> None:
    """The reader may be a client with ``CLIENT TRACKING``, which needs an invalidation."""
    machine = Machine(shortcuts=shortcuts)
    ops = (Set(b"k", b"v"), Get(b"k"), Delete(b"k"))
    machine.cache.table.changed = []
    epoch = Prepare(b"txn", ((0, 1000),), 1000, Atomic(ops)), Decide(b"txn", 1000, commit=True)
    logged: Any = {"effects": entry_for(machine, *ops).ops, "epoch": epoch}.get(
        form, (Atomic(ops),)
    )
    apply_payload(machine, encode_command(LogCommand(0, (), logged)))
    assert machine.cache.table.changed == [b"k"]


def test_memory_is_refused_per_command() -> None:
    machine = Machine()
    apply_ops(machine, Configure(1000, "cache-lru", 1, 1))
    cached = [Set(b"%d" % number, bytes(200)) for number in range(20)]
    push = [command(f"rpush {key} " + "x" * 300) for key in "abc"]
    entry, results = evaluate(machine, LogCommand(0, (), (*cached, *push, Delete(b"a"), push[2])))
    refused = [index for index, each in enumerate(results) if each.status is Status.OUT_OF_MEMORY]
    assert refused == [22] and status_of(machine, entry) is Status.OK
    assert machine.stats.bytes <= 1000 and b"b" in machine.cache.table


@pytest.mark.parametrize("error", [KeyLockedError, CrossGroupError])
def test_script_is_rolled_back_if_a_key_is_unavailable(error: type[Exception]) -> None:
    machine = Machine()
    apply_ops(machine, Prepare(b"txn", ((0, 9),), 9, Atomic((Get(b"locked"),))))
    overlay = overlay_on(machine, 0, owns=lambda key: key != b"foreign")
    unavailable = Get(b"locked" if error is KeyLockedError else b"foreign")
    commands = Delete(b"x"), Incr(b"k"), unavailable
    overlay.run_script = lambda *_: Result(Status.OK, parts=tuple(map(overlay.evaluate, commands)))
    overlay.evaluate(Incr(b"k"))
    with pytest.raises(error):
        overlay.evaluate(Eval(b"k", b""))
    effects = overlay.effects()
    assert [(each.key, each.value) for each in effects.changes] == [(b"k", b"1")]
    assert (effects.steps, effects.missed) == (1, ())


@pytest.mark.parametrize(
    "fields",
    [
        {"step": 2},
        {"flags": -1},
        {"ttl_ms": 2**60},
        {"ttl_ms": KEEP_TTL},
        {"token": 2**62},
        {"key": bytes(2**16)},
        {"source": b"missing"},
        {"source": b"list"},
        {"edits": ((-1, b"x"),)},
        {"kind": 99},
        {"kind": 2},
        {"kind": 2, "splices": (b"",)},
        {"kind": 2, "splices": (b"\x01\x00\x02\x00k",)},
        {"kind": 2, "splices": (b"\x00\x00\x7f\x00k",), "source": b"list"},
    ],
    ids=lambda fields: "-".join(fields),
)
def test_malformed_effects_are_invalid(fields: dict[str, Any]) -> None:
    machine = Machine()
    apply_ops(machine, command("rpush list a"))
    before = snapshot_of(machine)
    change = replace(Change(b"k", 0, 1), **fields)
    effects = Effects(1, 1, 0, 0, (Change(b"good", 0, 1), change))
    assert status_of(machine, LogCommand(0, (), (effects,))) is Status.INVALID
    assert snapshot_of(machine) == before


@pytest.mark.parametrize("op", [command("rpush k a"), command("llen k"), Eval(b"k", b"")])
def test_logged_command_is_invalid(op: Any) -> None:
    machine = Machine()
    ops = op, Atomic((Incr(b"n"), op)), Prepare(b"txn", ((0, 9),), 9, Atomic((op,)))
    assert apply_command(machine, LogCommand(0, (), ops)) == [Result(Status.INVALID)] * 3
    assert not machine.cache
