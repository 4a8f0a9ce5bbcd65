"""Tests that the memory budget holds after every batch, and that a failed batch evicts nothing."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.engine.registry import keys_used
from raftcache.cache.engine.state_machine import EVICTIONS_PER_OPERATION
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.keyspace.store import PURGES_PER_BATCH, RENAME_SLACK_DIVISOR
from raftcache.cache.ops import (
    Atomic,
    Configure,
    Delete,
    Expire,
    Get,
    Incr,
    LogCommand,
    Move,
    Set,
    Status,
)
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import (
    ALLKEYS,
    atomics,
    bit_fields,
    configured,
    contents,
    floats,
    idempotent_writes,
    keys,
    logs,
    policies,
    simple,
    snapshot_of,
    values,
)
from tests.support.repetitions import EXAMPLES

each_policy = pytest.mark.parametrize("policy", ALLKEYS)


@pytest.mark.slow
@each_policy
@settings(deadline=None, max_examples=40)
@given(
    log=logs(st.one_of(simple, atomics, idempotent_writes), max_ops=10, max_batches=25),
    budget=st.integers(1, 5000),
)
def test_budget_holds_and_usage_is_accurate(
    policy: str, log: list[LogCommand], budget: int
) -> None:
    machine = configured(policy, budget)
    for batch in log:
        apply_command(machine, batch)
        entries = contents(machine)
        assert machine.stats.bytes <= budget
        assert machine.stats.bytes == sum(
            machine.cache.cost(key, len(entry.value)) for key, entry in entries.items()
        )
        assert machine.stats.entries == len(entries)


@pytest.mark.slow
@pytest.mark.parametrize("policy", sorted(RULES))
@settings(deadline=None, max_examples=20)
@given(
    log=logs(
        st.one_of(simple, floats, bit_fields, atomics, idempotent_writes),
        max_ops=10,
        max_batches=25,
    ),
    budget=st.integers(300, 5000),
)
def test_budget_holds_under_every_policy(policy: str, log: list[LogCommand], budget: int) -> None:
    """This holds for all operations, whether or not the entries are evictable."""
    machine = configured(policy, budget)
    for batch in log:
        apply_command(machine, batch)
        assert machine.stats.bytes <= budget + budget // RENAME_SLACK_DIVISOR


def test_renames_to_long_names_stay_near_budget() -> None:
    machine = configured("noeviction", 50_000)
    names = [b"%d" % number for number in range(300)]
    apply_command(machine, LogCommand(0, (), tuple(Set(name, b"") for name in names)))
    renamed = [Move(name, name + bytes(1000)) for name in names]
    results = apply_command(machine, LogCommand(0, (), tuple(renamed)))
    assert {result.status for result in results} == {Status.CREATED, Status.OUT_OF_MEMORY}
    assert machine.stats.entries == len(names)
    assert machine.stats.bytes <= 50_000 * (1 + 1 / RENAME_SLACK_DIVISOR)


@each_policy
def test_oversized_value_is_rejected_and_evicts_nothing(policy: str) -> None:
    machine = configured(policy, 3000)
    apply_command(machine, LogCommand(0, (), (Set(b"a", b"1"), Set(b"n", b"1", ttl_ms=10))))
    before = snapshot_of(machine)
    results = apply_command(
        machine,
        LogCommand(
            0, (), (Set(b"b", bytes(3000)), Set(b"a", bytes(3000)), Set(b"n", bytes(2950), 5))
        ),
    )
    assert [result.status for result in results] == [Status.TOO_LARGE] * 3
    assert snapshot_of(machine) == before


@each_policy
def test_entry_as_large_as_budget_evicts_all_others(policy: str) -> None:
    machine = configured(policy)
    apply_command(machine, LogCommand(0, (), (Set(b"k", bytes(5000)),)))
    whole = machine.stats.bytes
    machine = configured(policy, whole)
    apply_command(
        machine, LogCommand(0, (), (Set(b"a", b"1"), Set(b"b", b"1"), Set(b"k", bytes(5000))))
    )
    assert list(contents(machine)) == [b"k"]


@each_policy
@given(first=st.integers(0, 9), log=st.lists(st.tuples(st.integers(0, 9), st.integers(0, 1200))))
def test_key_just_written_is_never_evicted(
    policy: str, first: int, log: list[tuple[int, int]]
) -> None:
    machine = configured(policy, 3000)
    for number, size in [(first, 0), *log]:
        key = b"%d" % number
        apply_command(machine, LogCommand(0, (), (Set(key, bytes(size)),)))
        assert machine.reader.read(key).value == bytes(size)


@settings(deadline=None, max_examples=EXAMPLES)
@given(
    policy=policies,
    budget=st.integers(500, 4000),
    log=logs(simple),
    op=st.lists(simple, max_size=6).map(tuple).map(Atomic),
)
def test_atomic_batch_is_all_or_nothing(
    policy: str, budget: int, log: list[LogCommand], op: Atomic
) -> None:
    machine = configured(policy, budget)
    for batch in log:
        apply_command(machine, batch)
    before = snapshot_of(machine)
    [result] = apply_command(machine, LogCommand(0, (), (op,)))
    assert len(result.parts) == len(op.ops)
    if result.status is Status.OK:
        unlimited = restore_machine(before)
        apply_command(unlimited, LogCommand(0, (), (Configure(0, policy, 10_000, 1000), op)))
        for key in {part.key for part in op.ops if type(part) in (Set, Incr)}:
            assert machine.reader.read(key) == unlimited.reader.read(key), (
                "evicted by its own batch"
            )
    else:
        expected = restore_machine(before)
        if result.status not in (Status.INVALID, Status.OUT_OF_MEMORY):
            expected.cache.touch(key for part in op.ops for key in keys_used(part))
        assert snapshot_of(machine) == snapshot_of(expected), "only the eviction order may change"
        failed = [part.status for part in result.parts if part.status is not Status.ABORTED]
        # No single operation is marked as the cause if the batch as a whole does not fit.
        together = result.status is Status.OUT_OF_MEMORY
        assert failed == [result.status] * (len(op.ops) if together else 1)


@given(st.lists(st.one_of(simple), max_size=8))
def test_successful_atomic_batch_matches_individual_operations(
    ops: list[Any],
) -> None:
    together = Machine()
    alone = Machine()
    [result] = apply_command(together, LogCommand(5, (), (Atomic(tuple(ops)),)))
    if result.status is Status.OK:
        assert list(result.parts) == apply_command(alone, LogCommand(5, (), tuple(ops)))
        for key in (b"", b"a", b"b", b"c"):
            # The missing-since version may be exact or somewhat later, so ignore it.
            both = together.reader.read(key), alone.reader.read(key)
            assert replace(both[0], number=0) == replace(both[1], number=0)


def test_atomic_batch_reports_the_failed_operation() -> None:
    machine = Machine()
    [result] = apply_command(
        machine,
        LogCommand(0, (), (Atomic((Set(b"n", b"x"), Delete(b"none"), Incr(b"n"), Get(b"n"))),)),
    )
    assert result.status is Status.NOT_AN_INTEGER
    assert [part.status for part in result.parts] == [
        Status.ABORTED,
        Status.ABORTED,
        Status.NOT_AN_INTEGER,
        Status.ABORTED,
    ]
    assert machine.reader.read(b"n").status is Status.NOT_FOUND


def test_atomic_batch_tolerates_missing_keys() -> None:
    ops = (Get(b"x"), Delete(b"x"), Expire(b"x", 5), Set(b"y", b"1"))
    [result] = apply_command(Machine(), LogCommand(0, (), (Atomic(ops),)))
    assert result.status is Status.OK
    assert [part.status for part in result.parts] == [Status.NOT_FOUND] * 3 + [Status.CREATED]


@each_policy
def test_atomic_batch_larger_than_budget_is_rejected(policy: str) -> None:
    machine = configured(policy, 3000)
    apply_command(machine, LogCommand(0, (), (Set(b"old", b"1"),)))
    before = snapshot_of(machine)
    ops = tuple(Set(b"%d" % n, bytes(700)) for n in range(4))
    [result] = apply_command(machine, LogCommand(0, (), (Atomic(ops),)))
    assert result.status is Status.TOO_LARGE
    assert snapshot_of(machine) == before


@each_policy
def test_atomic_batch_can_grow_one_entry_and_shrink_another(policy: str) -> None:
    machine = configured(policy, 3000)
    apply_command(machine, LogCommand(0, (), (Set(b"a", b""), Set(b"b", bytes(1500)))))
    [result] = apply_command(
        machine, LogCommand(0, (), (Atomic((Set(b"a", bytes(1500)), Set(b"b", b""))),))
    )
    assert result.status is Status.OK
    assert set(contents(machine)) == {b"a", b"b"}


@each_policy
def test_reduced_budget_is_reached_over_several_batches(policy: str) -> None:
    machine = configured(policy)
    count = 3 * PURGES_PER_BATCH
    apply_command(machine, LogCommand(0, (), tuple(Set(b"%04d" % n, b"v") for n in range(count))))
    budget = machine.stats.bytes // count * 10
    used = machine.stats.bytes
    reduced = replace(machine.settings, budget_bytes=budget)
    apply_command(machine, LogCommand(0, (), (reduced, Set(b"new.", b"v"))))
    assert machine.stats.entries >= count - PURGES_PER_BATCH - 2 * EVICTIONS_PER_OPERATION
    while machine.stats.bytes > budget:
        assert machine.next_deadline_ms() == 0
        apply_command(machine, LogCommand(0, (), ()))
        assert machine.stats.bytes < used
        used = machine.stats.bytes
    assert machine.next_deadline_ms() is None
    assert machine.stats.entries >= 9


@given(policies, st.lists(st.tuples(keys, values), max_size=30))
def test_evictions_are_counted(policy: str, writes: list[tuple[bytes, bytes]]) -> None:
    machine = configured(policy, 2500)
    created = 0
    for key, value in writes:
        [result] = apply_command(machine, LogCommand(0, (), (Set(key, value),)))
        created += result.status is Status.CREATED
    assert machine.stats.evictions == created - machine.stats.entries
