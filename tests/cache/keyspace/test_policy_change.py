"""Tests of changing the eviction policy of a full cache: bounded work per log entry, and correct
victims.
"""

import sys

import pytest

from raftcache.cache import Machine
from raftcache.cache.engine.state_machine import RECLASSIFIED_PER_OPERATION
from raftcache.cache.keyspace.eviction import RULES, EvictionScope
from raftcache.cache.keyspace.store import ENTRY_BYTES, PURGES_PER_BATCH
from raftcache.cache.ops import ConfigOverride, Configure, Get, LogCommand, Set, Status
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import at_pace, contents, pinned_keys, snapshot_of

ENTRIES = 6_000
COST = ENTRY_BYTES + 10 + 20
PACE = 100


def key(number: int) -> bytes:
    return b"key:%06d" % number


def write(machine: Machine, numbers: range, ttl_ms: int = 0) -> list[Status]:
    ops = tuple(Set(key(number), b"v" * 20, ttl_ms) for number in numbers)
    return [result.status for result in apply_command(machine, LogCommand(0, (), ops))]


def full_machine(policy: str = "allkeys-lru", ttl_ms: int = 0) -> Machine:
    """Return a machine whose budget is exactly used up by keys written in ascending order."""
    machine = Machine()
    settings = Configure(ENTRIES * COST, policy, 10_000, 10, cluster_version=CLUSTER_VERSION)
    apply_command(machine, LogCommand(0, (), (settings,)))
    write(machine, range(ENTRIES), ttl_ms)
    assert (len(machine.cache), machine.stats.bytes) == (ENTRIES, ENTRIES * COST)
    return machine


def change(machine: Machine, policy: str) -> None:
    apply_command(machine, LogCommand(0, (), (ConfigOverride(policy=policy),)))


@pytest.mark.slow
@pytest.mark.parametrize("policy", sorted(set(RULES) - {"allkeys-lru"}))
def test_policy_change_classifies_bounded_entries_per_log_entry(policy: str) -> None:
    """No entry is copied. An idle leader appends log entries until all entries are classified."""
    machine = full_machine()
    before = sys.getallocatedblocks()
    change(machine, policy)
    assert machine.settings.policy == policy
    remaining = machine.cache.table.unclassified
    assert remaining >= ENTRIES - PURGES_PER_BATCH - RECLASSIFIED_PER_OPERATION
    while remaining > 0:
        assert machine.next_deadline_ms() == machine.time_ms
        apply_command(machine, LogCommand(0, (), ()))
        remaining = max(0, remaining - PURGES_PER_BATCH)
        assert machine.cache.table.unclassified == remaining
    assert machine.next_deadline_ms() is None
    assert len(machine.cache) == ENTRIES
    assert sys.getallocatedblocks() < before + ENTRIES // 10
    pinned = (
        {} if RULES[policy][1] in (EvictionScope.ALL, EvictionScope.CACHE) else contents(machine)
    )
    assert pinned_keys(machine) == set(pinned)


@pytest.mark.parametrize(
    "policy", sorted({x for x in RULES if RULES[x][1] is EvictionScope.ALL} - {"allkeys-lru"})
)
def test_least_recently_used_keys_are_evicted_during_policy_change(policy: str) -> None:
    """The old order applies under any new policy, and keys accessed during the change survive."""
    machine = full_machine()
    with at_pace(PACE):
        change(machine, policy)
        apply_command(machine, LogCommand(0, (key(0),), (Get(key(1)), Set(key(2), b"v" * 20))))
        assert machine.cache.table.unclassified > 0
        for start in range(ENTRIES, ENTRIES + 1500, 50):
            write(machine, range(start, start + 50))
            assert machine.stats.bytes <= ENTRIES * COST
    expected = {key(number) for number in (0, 1, 2, *range(1503, ENTRIES + 1500))}
    assert set(contents(machine)) == expected


def test_switch_to_noeviction_stops_eviction_immediately() -> None:
    machine = full_machine()
    with at_pace(PACE):
        change(machine, "noeviction")
        for start in range(ENTRIES, ENTRIES + 500, 50):
            assert set(write(machine, range(start, start + 50))) == {Status.OUT_OF_MEMORY}
        assert machine.cache.table.unclassified > 0
        assert write(machine, range(10)) == [Status.OK] * 10
    assert len(machine.cache) == ENTRIES


@pytest.mark.parametrize(
    ("before", "after"), [("noeviction", "allkeys-lru"), ("allkeys-lru", "volatile-s3fifo")]
)
def test_writes_succeed_as_soon_as_new_policy_allows_eviction(before: str, after: str) -> None:
    machine = full_machine(before, ttl_ms=10**6)
    with at_pace(PACE):
        change(machine, after)
        for start in range(ENTRIES, ENTRIES + 2000, 50):
            assert set(write(machine, range(start, start + 50), 10**6)) == {Status.CREATED}
        assert set(contents(machine)) == {key(number) for number in range(2000, ENTRIES + 2000)}


def test_overlapping_policy_change_is_queued_and_survives_restore() -> None:
    machine = full_machine()
    change(machine, "allkeys-s3fifo")
    change(machine, "cache-lru")
    change(machine, "volatile-lru")
    restored = restore_machine(snapshot_of(machine))
    policies = []
    while machine.next_deadline_ms() is not None:
        policies.append(machine.cache.rule[0])
        for each in (machine, restored):
            apply_command(each, LogCommand(0, (), (Set(b"key", b"%d" % len(policies)),)))
        assert snapshot_of(restored) == snapshot_of(machine)
    assert [*dict.fromkeys(policies)] == ["allkeys-s3fifo", "volatile-lru"]
    assert machine.settings.policy == "volatile-lru"
    assert pinned_keys(machine) == set(contents(machine))
