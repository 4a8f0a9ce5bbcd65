"""Tests that expiration follows log time, so expired keys stay expired across leaders and clock
changes.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.keyspace.store import PURGES_PER_BATCH
from raftcache.cache.ops import MAX_TTL_MS, Delete, Expire, Get, Incr, LogCommand, Set, Status
from tests.support.cache.machine import apply_command
from tests.support.cache.overlay import apply_entry
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import (
    configured,
    contents,
    logs,
    policies,
    simple,
    snapshot_of,
    written,
)

ALL = (b"", b"a", b"b", b"c", b"\x00\xff", b"key:0000000007", b"d" * 40)


def tick(machine: Machine, now_ms: int) -> None:
    assert apply_command(machine, LogCommand(now_ms, (), ())) == []


def test_entry_expires_exactly_at_its_deadline() -> None:
    machine = Machine()
    apply_command(machine, LogCommand(1000, (), (Set(b"k", b"v", ttl_ms=10),)))
    tick(machine, 1009)
    assert machine.reader.read(b"k").ttl_ms == 1
    tick(machine, 1010)
    assert machine.reader.read(b"k").status is Status.NOT_FOUND


@given(st.lists(st.integers(-(2**63), 2**64 - 1)))
def test_machine_time_never_decreases(readings: list[int]) -> None:
    machine = Machine()
    highest = 0
    for reading in readings:
        tick(machine, reading)
        assert machine.time_ms >= highest
        highest = machine.time_ms


@settings(deadline=None)
@given(policies, logs(simple, max_batches=20))
def test_expired_key_never_reappears_unless_written(policy: str, log: list[LogCommand]) -> None:
    machine = configured(policy)
    expired = set[bytes]()
    for batch in log:  # clock readings jump in both directions, as after leader changes
        results = apply_command(machine, batch)
        for op, result in zip(batch.ops, results, strict=True):
            if result.status <= Status.CREATED:
                expired.difference_update(written(op))
        for key in ALL:
            if machine.reader.read(key).status is Status.NOT_FOUND:
                expired.add(key)
            assert key not in expired or machine.reader.read(key).status is Status.NOT_FOUND


@pytest.mark.parametrize("encoded", [False, True])  # the C extension applies encoded operations
def test_expired_entry_is_missing_for_all_operations_before_purge(encoded: bool) -> None:
    machine = Machine()
    count = PURGES_PER_BATCH
    early = tuple(Set(b"0%06d" % n, b"1", ttl_ms=5) for n in range(count))
    late = tuple(Set(b"%d" % n, b"1", ttl_ms=6) for n in range(4))
    apply_command(machine, LogCommand(0, (), early + late))
    ops = Get(b"0"), Delete(b"0"), Expire(b"1", 9), Incr(b"2", 7), Set(b"3", b"")
    results = apply_entry(machine, LogCommand(6, (b"0",), ops), encoded)
    assert machine.stats.entries >= 4  # including at least 2 expired entries
    assert [result.status for result in results] == [
        *[Status.NOT_FOUND] * 3,
        *[Status.CREATED] * 2,
    ]
    assert results[3].number == 7
    assert results[3].ttl_ms == -1


def test_mass_expiration_is_spread_over_log_entries() -> None:
    machine = Machine()
    count = 2 * PURGES_PER_BATCH + 1
    apply_command(
        machine, LogCommand(0, (), tuple(Set(b"%d" % n, b"v", ttl_ms=50) for n in range(count)))
    )
    remaining = []
    while machine.stats.entries:
        assert machine.next_deadline_ms() == 50
        tick(machine, 60)
        remaining.append(machine.stats.entries)
    assert remaining == [PURGES_PER_BATCH + 1, 1, 0]
    assert machine.next_deadline_ms() is None
    assert machine.stats.expirations == count
    assert machine.stats.bytes == 0


@settings(deadline=None)
@given(policies, logs(simple, max_batches=25), st.integers(0, 3000))
def test_next_deadline_is_the_earliest_expiration(
    policy: str, log: list[LogCommand], budget: int
) -> None:
    machine = configured(policy, budget)
    for batch in log:
        apply_command(machine, batch)
        deadlines = [x.deadline for x in contents(machine).values() if x.deadline]
        if machine.cache.over_budget():  # a newly evictable entry is evicted immediately
            deadlines = [machine.cache.time_ms]
        assert machine.next_deadline_ms() == min(deadlines, default=None)


def test_max_ttl_at_max_time_is_exact() -> None:
    machine = Machine()
    apply_command(machine, LogCommand(2**64 - 1, (), (Set(b"k", b"v", ttl_ms=MAX_TTL_MS),)))
    restored = restore_machine(snapshot_of(machine))
    assert restored.reader.read(b"k").ttl_ms == machine.reader.read(b"k").ttl_ms == MAX_TTL_MS
