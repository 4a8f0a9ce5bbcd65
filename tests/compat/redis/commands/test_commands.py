"""Tests of how the state machine executes declared commands."""

import pytest

from raftcache.cache import Machine
from raftcache.cache.ops import (
    Atomic,
    Configure,
    Execute,
    Idempotent,
    LogCommand,
    Op,
    Result,
    Set,
    Status,
)
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, Args, CommandSpec, StringUpdate
from tests.support.cache import overlay


@pytest.fixture
def machine() -> Machine:
    return Machine()


def apply_ops(machine: Machine, *ops: Op) -> list[Result]:
    return overlay.apply(machine, LogCommand(1000, (), ops))


def call(machine: Machine, line: str) -> str:
    """Execute ``name key arguments...`` and return the reply on one line."""
    name, key, *args = line.encode().split()
    (result,) = apply_ops(machine, Execute(name.decode(), key, tuple(args)))
    assert result.value is not None
    return result.value.decode().strip().replace("\r\n", " ")


@pytest.mark.parametrize(
    ("value", "line", "reply", "after"),
    [
        (None, "increx k", "*2 :1 :1", b"1"),
        (b"5", "increx k byint -7", "*2 :-2 :-7", b"-2"),
        (b"99", "increx k byint 5 ubound 100", "*2 :99 :0", b"99"),
        (b"99", "increx k byint 5 ubound 100 saturate", "*2 :100 :1", b"100"),
        (b"9223372036854775807", "increx k", "*2 :9223372036854775807 :0", b"9223372036854775807"),
        (b"-9223372036854775808", "increx k lbound 1 saturate", "ERR applied increment", None),
        (b"abc", "increx k", "ERR value is not an integer", None),
        (b"1", "increx k lbound 5 ubound 1", "ERR LBOUND can't be greater than UBOUND", None),
        (b"1", "increx k enx", "ERR ENX flag requires an expiration", None),
        (b"1", "increx k ex 0", "ERR invalid expire time in 'increx' command", None),
        (b"1", "increx k byint", "ERR syntax error", None),
        (b"1", "increx k ex 1 px 1", "ERR syntax error", None),
        (b"v", "delex k", ":1", b""),
        (b"v", "delex k ifeq w", ":0", b"v"),
        (b"v", "delex k ifne w", ":1", b""),
        (None, "delex k ifne w", ":0", b""),
        (b"v", "delex k ifeq", "ERR wrong number of arguments for 'delex' command", None),
        (b"v", "delifeq k v", ":1", b""),
    ],
)
def test_increx_and_conditional_deletes(
    machine: Machine, value: bytes | None, line: str, reply: str, after: bytes | None
) -> None:
    """``after`` is the expected value, or None if the value and version must be unchanged."""
    if value is not None:
        apply_ops(machine, Set(b"k", value))
    version = machine.cache.table.version
    assert call(machine, line).startswith(reply)
    if after is None:
        assert (machine.reader.read(b"k").value, machine.cache.table.version) == (value, version)
    else:
        assert (machine.reader.read(b"k").value or b"") == after


def test_increx_enx_keeps_the_first_expiration(machine: Machine) -> None:
    limited = "increx k ubound 2 px 1000 enx"
    assert [call(machine, limited) for _ in range(3)] == ["*2 :1 :1", "*2 :2 :1", "*2 :2 :0"]
    assert call(machine, "increx k byint 0 px 9000 enx") == "*2 :2 :0"
    assert machine.reader.read(b"k", 1400).ttl_ms == 600
    assert call(machine, "increx k px 5000") == "*2 :3 :1"
    assert machine.reader.read(b"k").ttl_ms == 5000
    assert call(machine, "increx k") == "*2 :4 :1"
    assert machine.reader.read(b"k").ttl_ms == 5000
    assert call(machine, "increx k persist") == "*2 :5 :1"
    assert machine.reader.read(b"k").ttl_ms == -1
    assert call(machine, "increx k pxat 1") == "*2 :6 :1"
    assert machine.reader.read(b"k").status is Status.NOT_FOUND


def test_idempotent_retry_returns_first_reply(machine: Machine) -> None:
    idempotent = Idempotent(b"session", 1, Execute("increx", b"k"))
    assert [apply_ops(machine, idempotent)[0].value for _ in range(2)] == [
        b"*2\r\n:1\r\n:1\r\n"
    ] * 2


def test_denyoom_command_is_rejected_when_memory_is_full(machine: Machine) -> None:
    apply_ops(machine, Configure(400, "noeviction", 1000, 10), Set(b"full", bytes(250)))
    rejected, deleted, counted = apply_ops(
        machine,
        Execute("increx", b"k"),
        Execute("delex", b"full"),
        Execute("increx", b"k"),
    )
    assert rejected == Result(Status.OUT_OF_MEMORY)
    assert deleted.value == b":1\r\n" and counted.status is Status.OK


@pytest.fixture
def double_command(monkeypatch: pytest.MonkeyPatch) -> str:
    """Register a command that doubles a value starting with a digit, and return its name."""

    def double(value: bytes | None, args: Args) -> StringUpdate:
        assert value is not None
        return StringUpdate(int(value[:1]), value * 2)

    spec = CommandSpec("string", "double", 2, "write denyoom", bytes, summary="", handler=double)
    monkeypatch.setitem(COMMANDS_BY_NAME, spec.name, spec)
    return spec.name


def test_handler_bug_does_not_crash_the_replica(machine: Machine, double_command: str) -> None:
    apply_ops(machine, Set(b"good", b"1"), Set(b"bad", b"x"))
    good, *others = apply_ops(
        machine,
        Execute(double_command, b"good"),
        Execute(double_command, b"bad"),
        Execute(double_command, b"missing"),
        Execute(double_command, b"good", (b"more",)),
        Execute("get", b"good"),
    )
    assert good.value == b":1\r\n" and machine.reader.read(b"good").value == b"11"
    assert {each.status for each in others} == {Status.INVALID}
    assert machine.reader.read(b"bad").value == b"x"


def test_transaction_copy_limit_aborts_the_batch(machine: Machine, double_command: str) -> None:
    apply_ops(machine, Set(b"k", b"1" * 2**22))
    (result,) = apply_ops(machine, Atomic((Execute(double_command, b"k"),) * 10, independent=True))
    assert 2 < [part.status for part in result.parts].index(Status.LIMIT_EXCEEDED) < 6
    assert machine.reader.read(b"k").value == b"1" * 2**22


def test_command_name_must_be_unique() -> None:
    with pytest.raises(ValueError, match="is already declared"):
        CommandSpec("string", "get", 2, "write", bytes, summary="")(lambda value, args: None)
