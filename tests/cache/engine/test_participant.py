"""Tests of the locks that a group holds for a cross-group transaction."""

import random
from typing import Any

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, decode_commands, find_locked
from raftcache.cache.engine.participant import Participant
from raftcache.cache.engine.transaction import apply_changes
from raftcache.cache.ops import (
    Atomic,
    Condition,
    Configure,
    Decide,
    Delete,
    Expire,
    Get,
    Idempotent,
    Incr,
    Inspect,
    LogCommand,
    Match,
    Prepare,
    Result,
    Set,
    Status,
    TakeRefreshLease,
    encode_command,
)
from tests.support.cache.machine import apply_command, apply_payload
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import snapshot_of
from tests.support.native.shortcuts import comparing


def apply_op(machine: Machine, op: Any) -> Result:
    return apply_command(machine, LogCommand(0, (), (op,)))[0]


def prepared() -> Machine:
    machine = Machine()
    part = Atomic((Set(b"k", b"v"),))
    vote = Prepare(b"txn", ((0, 1000), (1, 1000)), 1000, part, session=(b"s", 0, bytes(16)))
    assert apply_op(machine, vote).status is Status.OK
    return machine


def test_session_lock_does_not_collide_with_keys() -> None:
    machine = prepared()
    for key in (b"s", b"session\0s"):
        assert apply_op(machine, Incr(key)).status is Status.CREATED
    assert apply_op(machine, Idempotent(b"s", 1, Incr(b"n"))).status is Status.LOCKED
    assert apply_op(machine, Decide(b"txn", 1000, commit=True)).status is Status.OK
    assert apply_op(machine, Idempotent(b"s", 1, Incr(b"n"))).status is Status.CREATED


def test_session_lock_survives_snapshot_restore() -> None:
    snapshot = snapshot_of(prepared())
    restored = restore_machine(snapshot)
    assert snapshot_of(restored) == snapshot
    assert apply_op(restored, Idempotent(b"s", 1, Incr(b"n"))).status is Status.LOCKED
    assert apply_op(restored, Decide(b"txn", 1000, commit=True)).status is Status.OK
    assert not restored.participant.locks


def random_op(rng: random.Random) -> Any:
    key = b"k%d" % rng.randrange(12)
    ttl_ms = rng.choice((0, 0, 3, 50))
    absent = rng.choice((None, None, Condition(Match.ABSENT)))
    value = rng.choice((b"1", b"x" * 40, b"y" * 5000))
    choices = (Set(key, value, ttl_ms, 0, absent), Incr(key), Delete(key), Expire(key, ttl_ms))
    return rng.choice((*choices, Get(key), Inspect(key)))


def random_entry(rng: random.Random, number: int) -> tuple[Any, ...]:
    """Return a vote, decisions on earlier votes, and operations that may find their keys locked."""
    parts = tuple(random_op(rng) for _ in range(rng.randrange(1, 5)))
    part = Atomic(parts, rng.random() < 0.8, (), rng.choice((0, 30, 10_000)))
    session = (b"s", number, bytes(16)) if rng.random() < 0.2 else None
    reply_bytes = rng.choice((0, part.max_reply_bytes // 2, part.max_reply_bytes))
    ops = [
        Prepare(b"%d" % number, (), 10_000, part, False, session, reply_bytes),
        Decide(b"%d" % (number - 2), 10_000, rng.random() < 0.9),
        random_op(rng),
        Atomic((random_op(rng), random_op(rng)), True),
        Idempotent(b"s", number, Incr(b"counter")),
        TakeRefreshLease(b"k0", 0, 5),
    ]
    rng.shuffle(ops)
    return tuple(ops)


@pytest.mark.parametrize(
    "policy", ["allkeys-lru", pytest.param("noeviction", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("budget_bytes", [pytest.param(0, marks=pytest.mark.slow), 12_000])
@comparing(Participant._reserve, apply_changes)
def test_two_phase_commit_is_identical_in_c_and_python(policy: str, budget_bytes: int) -> None:
    rng = random.Random(budget_bytes)
    machines = (Machine(), Machine(shortcuts=False))
    for machine in machines:
        assert apply_op(machine, Configure(budget_bytes, policy, 1000, 10)).status is Status.OK
    for number in range(400):
        ops = random_entry(rng, number)
        payload = encode_command(LogCommand(number, (), ops))
        native, python = ([*apply_payload(x, payload, [CommandBatch(ops)])[0]] for x in machines)
        assert native == python
        assert snapshot_of(machines[0]) == snapshot_of(machines[1])
        participant = machines[0].participant
        for batch in (CommandBatch(ops), decode_commands(CommandBatch(ops).encode())):
            blocked = {index for index, op in enumerate(ops) if participant.blocks(op)}
            assert blocked <= {*find_locked(batch, participant.locks)}


def test_find_locked_rules_out_operations_on_other_keys() -> None:
    ops = CommandBatch([Get(b"a"), Set(b"k", b""), Incr(b"b"), Delete(b"k")])
    for batch in (ops, decode_commands(ops.encode())):
        assert find_locked(batch, prepared().participant.locks) == [1, 3]
