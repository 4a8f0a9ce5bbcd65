"""The state machine's side of a split: ``Divide``, the sweep and ``Detach``."""

from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.keyspace import store
from raftcache.cache.keyspace.divided import SWEEP_BYTES, DividedTable
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.keyspace.ring import arc_of, parent_of
from raftcache.cache.keyspace.table import Table
from raftcache.cache.ops import (
    Adopt,
    Atomic,
    Clear,
    Configure,
    Delete,
    Detach,
    Divide,
    Idempotent,
    Incr,
    LogCommand,
    Prepare,
    Set,
    Status,
    TakeRefreshLease,
)
from raftcache.cluster.replica.demand import usage
from raftcache.cluster.slots import SlotMap
from tests.support.cache import strategies
from tests.support.cache.machine import apply_command
from tests.support.cache.operations import apply_ops
from tests.support.cache.overlay import apply, call
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import at_pace, configured, contents, logs, snapshot_of

KEYS = [b"key-%d" % number for number in range(60)]
MOVED = [key for key in KEYS if SlotMap(2).group_of(key)]


def detach(machine: Machine) -> Machine:
    """Complete the sweep and return the child."""
    assert machine.cache.outgoing is not None
    while apply_ops(machine, Detach(1))[0].status is not Status.OK:
        assert machine.cache.table.unclassified
    return machine.detach(Detach(1))


def split(machine: Machine, *colocate_prefixes: str) -> Machine:
    apply_ops(machine, Divide(colocate_prefixes))
    return detach(machine)


@given(strategies.configures, logs(max_batches=3), logs(strategies.operations | st.just(Clear())))
def test_replicas_stay_identical(
    settings: Configure, before: list[LogCommand], during: list[LogCommand]
) -> None:
    machines = [Machine(), Machine(shortcuts=False)]
    for machine in machines:
        machine.cache.set_seed(7)
    fill = LogCommand(0, (), (settings, *(Set(key, key) for key in KEYS[:30])))
    for command in (fill, *before, LogCommand(0, (), ()), LogCommand(0, (), (Divide(),))):
        apply(machines[0], command, encoded=True, followers=machines[1:])
    with at_pace(1), patch.object(store, "SWEEP_KEYS", 1):
        for command in during:
            machines[2:] = [restore_machine(snapshot_of(machines[-1]))]
            apply(machines[0], command, encoded=True, followers=machines[1:])
            assert len({*map(snapshot_of, machines)}) == 1
    children = [*map(detach, machines)]
    assert len({*map(snapshot_of, machines)}) == len({*map(snapshot_of, children)}) == 1
    for group, machine in enumerate((machines[0], children[0])):
        assert all(SlotMap(2).group_of(key) == group for key in contents(machine))


@given(st.lists(strategies.sets), st.lists(strategies.simple | strategies.executes, max_size=20))
def test_sweep_is_invisible(before: list[Any], during: list[Any]) -> None:
    whole = configured()
    divided = configured()
    for machine in (whole, divided):
        apply_ops(machine, *(Set(key, key) for key in KEYS[:10]), *before)
        machine.cache.table.changed = []
    with at_pace(1), patch.object(store, "SWEEP_KEYS", 1):
        apply_ops(divided, Divide())
        for op in during:
            assert apply_ops(divided, op) == apply_ops(whole, op)
            assert divided.stats == whole.stats
            assert divided.cache.table.databases() == whole.cache.table.databases()
    child = detach(divided)
    assert set(divided.cache.table.changed or ()) == set(whole.cache.table.changed or ())
    versions = whole.cache.table.versions([*contents(whole)])
    assert {key: x.version for key, x in (contents(divided) | contents(child)).items()} == versions


def test_divided_table_has_interface_of_table() -> None:
    used_on_halves = {"add", "change_policy", "defragment", "drop", "forget", "load"}
    used_on_halves |= {"evict_unclassified", "survey", "unclassified_pinned"}
    used_on_halves |= {"ghosts", "older_bytes", "removals", "unclassified_pinned_bytes"}
    used_on_halves |= {"on_eviction", "unreported_evictions"}
    missing = {name for name in dir(Table) if name[0] != "_"} - {*dir(DividedTable)}
    assert missing == used_on_halves | {"copy_records", "oldest"}


def test_repeated_splits_follow_ring_and_keep_lru_order() -> None:
    machines = [configured(budget=100_000)]
    keys = [*KEYS, *(b"job:" + key for key in KEYS)]
    apply_ops(machines[0], *(Set(key, key) for key in keys))
    for child in range(1, 7):
        machines.append(split(machines[parent_of(child)], "job:"))
    slots = SlotMap(7, ["job:"])
    for group, machine in enumerate(machines):
        assert restore_machine(snapshot_of(machine)).cache.arc == arc_of(group, 7)
        assert [*contents(machine)] == [key for key in keys if slots.group_of(key) == group]
        assert machine.stats.bytes < machine.settings.budget_bytes
    assert sum(machine.settings.budget_bytes for machine in machines) == 100_000


@pytest.mark.parametrize("policy", sorted({*RULES} - {"noeviction"}))
def test_full_group_accepts_writes_during_sweep(policy: str) -> None:
    machine = configured(policy, budget=200_000)
    apply_ops(machine, *(Set(b"old%d" % n, b"", 1000) for n in range(3000)), Divide())
    for result in apply_ops(machine, *(Set(key, bytes(1000), 2000) for key in KEYS)):
        assert result.status is Status.CREATED
    assert 198_000 < machine.stats.bytes <= 200_000
    assert {*KEYS} <= {*contents(machine)}


def test_sweep_step_is_bounded_by_bytes() -> None:
    machine = configured()
    apply_ops(machine, *(Set(key, bytes(SWEEP_BYTES // 8)) for key in KEYS), Divide())
    remaining = machine.cache.table.unclassified
    apply_command(machine, LogCommand(0, (), ()))
    assert machine.cache.table.unclassified == remaining - 8


def test_child_inherits_state() -> None:
    parent = configured()
    increment = Idempotent(b"session", 1, Incr(MOVED[0], 1))
    apply_command(parent, LogCommand(500, (), (), 1_000_000))
    first, lease, deleted, *_ = apply_ops(
        parent,
        increment,
        TakeRefreshLease(MOVED[1], 0, 1000),
        Set(MOVED[2], b""),
        Delete(MOVED[2]),
        call("rpush", MOVED[3], *KEYS * 20),
        Divide(),
        replace(parent.settings, policy="allkeys-s3fifo"),
    )
    child = detach(parent)
    assert (child.time_ms, child.cache.clock_origin_ms) == (500, 1_000_000)
    assert parent.cache.table.policy == child.cache.table.policy == "s3fifo"
    assert apply_ops(child, increment) == [first]
    assert child.sessions.clients.records.version == parent.sessions.clients.records.version > 0
    assert child.cache.refresh_leases.token(MOVED[1], 500) == lease.number
    assert child.cache.table.missing_since(MOVED[2]) >= deleted.version
    assert len(contents(child)[MOVED[3]].value) == 20 * len(KEYS)
    assert apply_ops(child, Set(MOVED[2], b""))[0].version > parent.cache.table.version


def test_steps_are_rejected_out_of_turn() -> None:
    machine = configured()
    vote = Prepare(b"txn", ((0, 100),), 100, Atomic((Set(MOVED[0], b""),)))
    results = apply_ops(machine, Adopt((0, 128)), Detach(1), Divide(), Divide(), vote, Detach(1))
    assert [x.status is Status.OK for x in results] == [False, False, True, False, True, False]
    assert machine.arc_change is None


def test_child_has_own_copy_of_idempotency_records() -> None:
    parent = Machine()
    writes = [Idempotent(b"%d" % n, 1, Set(MOVED[0], bytes(20 * n), get=True)) for n in range(600)]
    results = apply_ops(parent, *writes[:300])
    child = split(parent)
    assert child.sessions.used == parent.sessions.used
    results += apply_ops(child, *writes[300:])
    assert apply_ops(child, *writes) == results
    assert (parent.sessions.count, child.sessions.count) == (300, 600)


@pytest.mark.parametrize("shrinks", [False, True])
def test_eviction_does_not_advance_sweep(shrinks: bool) -> None:
    machine = Machine()
    old = [b"old%04d" % n for n in range(1700)]
    settings = replace(machine.settings, budget_bytes=200_000)
    apply_ops(machine, settings, Set(b"lock:a", b""), *(Set(key, b"") for key in old))
    pinned_bytes = machine.cache.table.pinned_bytes
    apply_ops(machine, Divide())
    assert usage(machine)[1] == pinned_bytes > 0
    apply_ops(machine, Set(old[-1], b"used"))
    evicted = machine.cache.table.evicted = []
    grow = Set(old[700], bytes(100_000))
    apply_ops(machine, replace(settings, budget_bytes=100_000) if shrinks else grow)
    table = machine.cache.table
    assert table.budget - 200 < table.used <= table.budget
    assert shrinks or old[700] not in evicted
    assert table.unclassified > len(table) - 10
    assert {b"lock:a", *old[900:]} <= {*contents(machine)}
