"""Tests that an overlay gives the same results if Python wraps the rules and commands in C."""

import gc
import sys
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.errors import CrossGroupError, KeyLockedError
from raftcache.cache.ops import (
    Append,
    Atomic,
    Condition,
    Configure,
    Delete,
    Eval,
    Execute,
    ExecuteMany,
    Expire,
    Get,
    Incr,
    Inspect,
    LogCommand,
    Match,
    Move,
    Query,
    Result,
    Set,
    Status,
    TakeRefreshLease,
)
from raftcache.cluster.slots import SlotMap
from raftcache.compat.redis.evaluation.overlay import Overlay, overlay_on
from tests.support.cache.machine import apply_command
from tests.support.repetitions import seeds

CLOCK_ORIGIN_MS = 1_800_000_000_000
KEYS = [b"a", b"b", b"c", b"d", b"e", b"f"] * 20 + [b"locked", b"foreign", bytes(70_000)]
VALUES = [b"1", b"-5", b"%d" % (2**63 - 1), b"", b"text", bytes(127), bytes(128), bytes(900)]


def simple(random: Random) -> Any:
    """Return a random operation. Most are ones that C supports, or differ from them in a field."""

    def rarely(usual: Any, *others: Any) -> Any:
        return random.choice(others) if random.random() < 0.1 else usual

    key = random.choice(KEYS)
    value = random.choice(VALUES)
    field = b"%d" % random.randrange(3)
    ttl_ms = rarely(random.choice((0, 5, 1000)), -1, 2**53, 2**53 + 1)
    at_ms = rarely(0, 1, CLOCK_ORIGIN_MS + 10**6)
    get = rarely(False, True)
    condition = rarely(None, *map(Condition, (Match.EXISTS, Match.ABSENT, Match.PERSISTENT)))
    lease = Condition(Match.REFRESH_LEASE, tuple(range(500)))
    flags = rarely(0, 7, 2**32)
    keep_ttl = rarely(False, True)
    pair = key, random.choice(KEYS)
    ends = random.choice((b"left", b"RIGHT")), rarely(b"Left", b"right", b"up")
    return random.choice(
        (
            ExecuteMany("rpoplpush", key, pair),
            ExecuteMany(rarely("lmove", "smove", "rpoplpush"), key, (*pair, *ends), True),
            Execute("lpush", key, (value, field, b"\r\n")),
            Get(key),
            Inspect(key),
            Set(key, value, ttl_ms, flags, condition, keep_ttl, get, at_ms),
            Set(key, value, condition=random.choice((Condition(Match.ABSENT), lease))),
            Delete(key, condition, get),
            Incr(key, rarely(1, -(2**63), 2**63), condition, ttl_ms, rarely(None, 0)),
            Expire(key, ttl_ms, condition, get, at_ms),
            Execute("hset", key, (field, value)),
            Execute("hdel", key, (field,)),
            Execute("rpush", key, (value,)),
            Execute("lpop", key, (), True),
            Query("hgetall", key),
            rarely(Query("llen", key), Execute("llen", key), Query("lpop", key)),
            rarely(Delete(key), Append(key, b"x", 10_000), Move(key, random.choice(KEYS))),
        )
    )


def operation(random: Random) -> Any:
    parts = tuple(simple(random) for _ in range(random.choice((0, 1, 2, 2, 3, 6))))
    atomic = Atomic(parts, random.random() < 0.7, (), random.choice((0, 200, 2**20)))
    script = Eval(b"a", b"%d" % random.getrandbits(32))
    return random.choice((simple(random), simple(random), atomic, script))


def run_script(op: Eval, overlay: Overlay) -> Result:
    """Evaluate random operations, and sometimes roll them back."""
    random = Random(op.sha)
    parts = tuple(overlay.evaluate(simple(random)) for _ in range(random.randrange(5)))
    if random.random() < 0.3:
        overlay.roll_back(overlay.script_savepoint)
    return Result(Status.OK, parts=parts)


def outcome(overlay: Overlay, op: Any) -> Any:
    """Return the result of ``op``, or its exception."""
    try:
        return overlay.evaluate(op)
    except (KeyLockedError, CrossGroupError) as error:
        return type(error), error.args


def overlay_with(machine: Machine, now_ms: int, *, shortcuts: bool) -> Overlay:
    machine.cache.shortcuts = shortcuts
    overlay = overlay_on(machine, now_ms, owns=b"foreign".__ne__)
    overlay.run_script = run_script
    return overlay


@pytest.mark.parametrize("seed", seeds(6, 16))
def test_direct_evaluation_matches_wrapped_one(seed: int) -> None:
    random = Random(seed)
    machine = Machine()
    machine.participant.locks[b"locked"] = b"txn"
    for now_ms in range(1, 400, 3):
        first: list[Any] = []
        if now_ms % 60 == 1:
            budget = random.choice((0, 10**6, 1500))
            policy = ("noeviction", "allkeys-lru")
            first.append(Configure(budget, random.choice(policy), 1000, 10))
        if random.random() < 0.1:
            entry = machine.cache.table.get(key := random.choice(KEYS))
            first.append(TakeRefreshLease(key, 0 if entry is None else entry.version, 20))
        apply_command(machine, LogCommand(now_ms, (), tuple(first), CLOCK_ORIGIN_MS))
        wrapped = overlay_with(machine, now_ms + 2, shortcuts=False)
        direct = overlay_with(machine, now_ms + 2, shortcuts=True)
        for op in [operation(random) for _ in range(random.randint(1, 12))]:
            assert outcome(direct, op) == outcome(wrapped, op), op
        effects = direct.effects()
        expected = wrapped.effects()
        assert {*effects.changes} == {*expected.changes}  # a rollback reorders them
        assert effects == replace(expected, changes=effects.changes)
        assert apply_command(machine, LogCommand(now_ms + 2, (), (effects,))) == [Result(Status.OK)]


def test_membership_test_matches_python() -> None:
    slots = SlotMap(3, ["bull:*:"])
    for key in (*KEYS, b"bull:mail:1", b"{a}b"):
        groups = [group for group in range(3) if slots.membership_test(group)(key)]
        assert groups == [slots.table[slots.slot_of(key)]]


def test_overlay_evaluates_common_operations_in_c() -> None:
    ops = (
        *(Set(b"s", b"1", 1000, condition=Condition(Match.ABSENT)), Incr(b"s"), Get(b"s")),
        *(Execute("hset", b"h", (b"f", b"v")), Expire(b"h", 1000), Query("hget", b"h", (b"f",))),
        *(Execute("rpush", b"l", (b"x",)), Execute("rpop", b"l")),
        *(Inspect(b"s"), Delete(b"s"), Delete(b"s")),
    )
    overlay = overlay_on(Machine(), 1)
    overlay._evaluate_in_python = None
    assert all(map(overlay.evaluate, (*ops, Atomic(ops))))


def test_overlay_leaks_no_references() -> None:
    random = Random(1)
    machine = Machine()
    ops = [operation(random) for _ in range(500)]

    def blocks_after_evaluation() -> int:
        overlay = overlay_on(machine, 1)
        overlay.run_script = run_script
        for op in ops:
            outcome(overlay, op)
        overlay.effects()
        del overlay
        gc.collect()
        return sys.getallocatedblocks()

    counts = [blocks_after_evaluation() for _ in range(4)]
    assert counts[3] - counts[2] < 10
