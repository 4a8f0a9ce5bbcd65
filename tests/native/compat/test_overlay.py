"""Tests that C evaluates operations on an overlay exactly as Python does."""

import gc
import sys
from itertools import product
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.engine.effects import build_changes
from raftcache.cache.engine.fiber import Fiber
from raftcache.cache.errors import CrossGroupError, KeyLockedError
from raftcache.cache.ops import (
    Append,
    Atomic,
    Change,
    Condition,
    Configure,
    Delete,
    Effects,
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
from raftcache.cache.types.allowance import Allowance, Claim
from raftcache.cache.types.collection import pack
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.compat.redis.commands import COMMANDS_BY_NAME
from raftcache.compat.redis.evaluation.cross_group_overlay import ClusterOverlay, KeyReader
from raftcache.compat.redis.evaluation.overlay import Overlay, overlay_on
from raftcache.native import core
from tests.support.native.shortcuts import comparing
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
    """Return the result of ``op`` with the keys and bytes that it wrote, or its exception."""
    overlay.changed = []
    written = overlay.written
    try:
        return overlay.evaluate(op), overlay.changed, overlay.written - written
    except (KeyLockedError, CrossGroupError) as error:
        return type(error), error.args


def changes_of(machine: Machine, effects: Effects) -> set[Change]:
    """Return the changes with the contents of each collection in place of its splices.

    C and Python insert the fields in a different order when a hash becomes large.
    """
    entries: Any = build_changes(machine.cache, effects)
    return {
        replace(each, splices=(), value=pack(entries[each.key].value)) if each.kind else each
        for each in effects.changes
    }


@pytest.mark.parametrize("seed", seeds(6, 16))
@comparing(Overlay._evaluate, Overlay._change_of)
def test_shortcut_overlay_results_and_effects_match_python(seed: int) -> None:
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
        machine.apply(LogCommand(now_ms, (), tuple(first), CLOCK_ORIGIN_MS))
        native, python = (overlay_on(machine, now_ms + 2, owns=b"foreign".__ne__) for _ in range(2))
        assert native._native
        python._native = None
        native.run_script = python.run_script = run_script
        for op in [operation(random) for _ in range(random.randint(1, 12))]:
            assert outcome(native, op) == outcome(python, op), op
        effects = native.effects()
        expected = python.effects()
        # A rollback reorders the changes, and C has nothing to roll back after an exception.
        assert changes_of(machine, effects) == changes_of(machine, expected)
        assert effects == replace(expected, changes=effects.changes)
        assert machine.apply(LogCommand(now_ms + 2, (), (effects,))) == [Result(Status.OK)]


@pytest.mark.parametrize("ends", [(), *product((b"LEFT", b"RIGHT"), repeat=2)])
def test_shortcut_list_move_matches_python(ends: tuple[bytes, ...]) -> None:
    name = "lmove" if ends else "rpoplpush"
    native, python = (overlay_on(Machine(), 1) for _ in range(2))
    python._native = None
    move = ExecuteMany(name, b"a", (b"a", b"b", *ends))
    read = Query("lrange", b"b", (b"0", b"-1"))
    with comparing(COMMANDS_BY_NAME[name]):
        for op in Execute("rpush", b"a", (b"1", b"2")), move, move, move, read:
            assert outcome(native, op) == outcome(python, op), op


def test_membership_test_matches_python() -> None:
    slots = SlotMap(3, ["bull:*:"])
    for key in (*KEYS, b"bull:mail:1", b"{a}b"):
        groups = [group for group in range(3) if slots.membership_test(group)(key)]
        assert groups == [slots.table[slots.slot_of(key)]]


@pytest.mark.parametrize("seed", seeds(3, 16))
def test_cluster_overlay_reads_match_python(seed: int) -> None:
    """A read from the leader returns another value, which reveals where a key came from."""

    def submit(context: RequestContext, ops: Any, finish: Any, read_kind: Any) -> None:
        missing = Result(Status.NOT_FOUND)
        found = Result(Status.OK, 999, b"remote")
        finish([missing if int(op.key) % 2 else found for op in ops])

    def new_machine() -> Machine:
        machine = Machine()
        strings = [Set(key, random.randbytes(4), random.choice((0, 500))) for key in keys[::3]]
        hashes = [Execute("hset", key, (b"f", random.randbytes(4))) for key in keys[1::3]]
        overlay = overlay_on(machine, 1, CLOCK_ORIGIN_MS)
        overlay.evaluate(Atomic((*strings, *hashes)))
        machine.apply(LogCommand(1, (), (overlay.effects(),), CLOCK_ORIGIN_MS))
        machine.participant.locks.update(dict.fromkeys(random.sample(keys, 20), b"txn"))
        return machine

    def new_overlay() -> ClusterOverlay:
        reader = KeyReader(transactions, replicas, RequestContext(0.0))
        reader.prefetch(keys[:40])
        return ClusterOverlay(reader, Machine().cache, CLOCK_ORIGIN_MS, Claim(Allowance()))

    def compare() -> None:
        native = new_overlay()
        python = new_overlay()
        assert native._native
        python._native = None
        for key in random.choices(keys, k=400):
            replica = replicas[random.randrange(2)]
            replica.applying = random.random() < 0.2
            replica.machine = random.choice(machines)
            op = random.choice((Get(key), Delete(key), Execute("hset", key, (b"g", b"1"))))
            assert native.evaluate(op) == python.evaluate(op), op
        assert native.parts() == python.parts()

    random = Random(seed)
    keys = [b"%d" % number for number in range(200)]
    machines = [new_machine(), new_machine()]
    transactions = Mock(slots=SlotMap(3))
    transactions.router.submit = submit
    transactions.router.limits.work.size = 2**30
    replicas = {
        group: Mock(machine=machine, applying=False, clock=Mock(now_ms=lambda: 2))
        for group, machine in enumerate(machines)
    }
    for group, replica in replicas.items():
        replica.arc = transactions.slots.arcs[group]
    fiber = Fiber(Mock(exhausted=False), compare)
    fiber.start()
    assert fiber.dead


def test_overlay_evaluates_common_operations_in_c() -> None:
    ops = (
        *(Set(b"s", b"1", 1000, condition=Condition(Match.ABSENT)), Incr(b"s"), Get(b"s")),
        *(Execute("hset", b"h", (b"f", b"v")), Expire(b"h", 1000), Query("hget", b"h", (b"f",))),
        *(Execute("rpush", b"l", (b"x",)), ExecuteMany("rpoplpush", b"l", (b"l", b"m"))),
        *(Inspect(b"s"), Delete(b"s"), Delete(b"s")),
    )
    overlay = overlay_on(Machine(), 1)
    assert all(core.evaluate(overlay, op) for op in (*ops, Atomic(ops)))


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
