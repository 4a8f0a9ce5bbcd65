"""Tests of fencing tokens, and of the operations that locks and rate limits use."""

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, decode_results
from raftcache.cache.engine.state_machine import SnapshotRestorer
from raftcache.cache.ops import (
    Append,
    Atomic,
    Check,
    Condition,
    Decide,
    Delete,
    Expire,
    Get,
    Incr,
    LogCommand,
    Match,
    Move,
    Op,
    Prepare,
    Result,
    Set,
    SetMany,
    Status,
    encode_command,
)
from tests.support.cache.machine import apply_payload
from tests.support.cache.snapshots import restore_machine

LONG = b"v" * 5000
"""A value that the C table edits in place."""


@pytest.fixture(params=[False, True], ids=["python", "default"])
def machine(request: pytest.FixtureRequest) -> Machine:
    """A state machine in which ``lock`` has the fencing token 1 and the version 2."""
    machine = Machine(shortcuts=request.param)
    run(machine, Set(b"lock", b"1", 100))
    run(machine, Expire(b"lock", 100))
    return machine


def run(machine: Machine, op: Op, now_ms: int = 0) -> Result:
    """Apply ``op`` as a leader does, and return the result as another node decodes it."""
    payload = encode_command(LogCommand(now_ms, (), (op,)))
    (results,) = apply_payload(machine, payload, [CommandBatch([op])])
    return decode_results(results.encode())[0]


def holding(token: int) -> Condition:
    return Condition(Match.FENCING_TOKEN, (token,))


@pytest.mark.parametrize(
    "op",
    [
        Expire(b"lock", 500),
        Expire(b"lock", 0),
        Expire(b"lock", 0, at_ms=500),
        Expire(b"lock", 500, holding(1)),
        Set(b"lock", LONG, condition=holding(1)),
        Incr(b"lock", 1, holding(1)),
        Atomic((Expire(b"lock", 5), Expire(b"lock", 500), Get(b"lock"))),
    ],
    ids=lambda op: type(op).__name__,
)
def test_fencing_token_survives_renewal_and_snapshot(machine: Machine, op: Op) -> None:
    result = run(machine, op)
    assert {each.fencing_token for each in result.parts or (result,)} == {1}
    restorer = SnapshotRestorer()
    restorer.add(b"".join(machine.snapshot()))
    restored = restorer.finish()
    read = run(restored, Get(b"lock"))
    assert (read.fencing_token, read.version > 2) == (1, True)
    assert run(restored, Delete(b"lock", holding(1))).status is Status.OK


@pytest.mark.parametrize(
    "ops",
    [
        [Set(b"lock", b"2", keep_ttl=True)],
        [Set(b"lock", b"2", condition=Condition(Match.VERSION_IN, (2,)))],
        [Incr(b"lock")],
        [Atomic((Incr(b"lock"),))],
        [SetMany(((b"lock", b"2"),))],
        [Set(b"lock", LONG, condition=holding(1)), Append(b"lock", b"!", 10_000)],
        [Move(b"lock", b"other"), Move(b"other", b"lock")],
        [Delete(b"lock"), Set(b"lock", b"1")],
    ],
    ids=lambda ops: type(ops[-1]).__name__,
)
def test_fencing_token_increases_with_any_other_write(machine: Machine, ops: list[Op]) -> None:
    for op in ops:
        run(machine, op)
    read = run(machine, Get(b"lock"))
    assert read.fencing_token == read.version > 2
    assert run(machine, Delete(b"lock", holding(1))).status is Status.PRECONDITION_FAILED


def test_fencing_token_is_rejected_after_expiration(machine: Machine) -> None:
    renewal = Set(b"lock", b"1", 100, condition=holding(1))
    assert run(machine, renewal, now_ms=100) == Result(Status.PRECONDITION_FAILED)


def test_fencing_token_survives_rollback_and_two_phase_commit(machine: Machine) -> None:
    failing = Atomic((Set(b"lock", b"2"), Check(b"missing", Condition(Match.EXISTS))))
    assert run(machine, failing).status is Status.PRECONDITION_FAILED
    renewal = Atomic((Expire(b"lock", 500, holding(1)),))
    assert run(machine, Prepare(b"txn", ((0, 50),), 50, renewal)).status is Status.OK
    restored = restore_machine(b"".join(machine.snapshot()))
    run(restored, Decide(b"txn", 50, commit=True))
    read = run(restored, Get(b"lock"))
    assert (read.fencing_token, read.ttl_ms) == (1, 500)


def test_check_guards_a_transaction_without_modifying_its_key(machine: Machine) -> None:
    def write_if(token: int) -> Result:
        return run(machine, Atomic((Incr(b"data"), Check(b"lock", holding(token)))))

    assert write_if(2).parts == (Result(Status.ABORTED), Result(Status.PRECONDITION_FAILED, 2))
    assert write_if(1).parts[1] == Result(Status.OK, 2, token=1)
    assert (machine.reader.read(b"data").value, machine.reader.read(b"lock").version) == (b"1", 2)


def test_check_locks_its_key_until_the_transaction_ends(machine: Machine) -> None:
    run(machine, Prepare(b"txn", ((0, 500),), 500, Atomic((Check(b"lock", holding(1)),))))
    acquire = Set(b"lock", b"2", condition=Condition(Match.ABSENT))
    assert run(machine, acquire, now_ms=200).status is Status.LOCKED


@pytest.mark.parametrize("atomic", [False, True])
def test_incr_sets_ttl_only_on_creation(machine: Machine, atomic: bool) -> None:
    def incr(key: bytes, now_ms: int) -> tuple[int, int]:
        op = Incr(key, ttl_ms=60)
        result = (
            run(machine, Atomic((op,)), now_ms).parts[0] if atomic else run(machine, op, now_ms)
        )
        return result.number, result.ttl_ms

    assert [incr(b"rate", now_ms) for now_ms in (0, 59, 60)] == [(1, 60), (2, 1), (1, 60)]
    run(machine, Set(b"total", b"5"))
    assert incr(b"total", 60) == (6, -1)
