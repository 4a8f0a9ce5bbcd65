"""Tests that pinned entries are never evicted, and that writes that need their memory are
rejected.
"""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.keyspace.eviction import RULES, EvictionScope
from raftcache.cache.ops import (
    Append,
    Atomic,
    Condition,
    Configure,
    Delete,
    Execute,
    Expire,
    Get,
    Idempotent,
    Incr,
    LogCommand,
    Match,
    Move,
    Set,
    SetMany,
    Status,
)
from tests.support.cache.long_values import set_range
from tests.support.cache.machine import apply_command
from tests.support.cache.operations import apply_ops
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import (
    ALLKEYS,
    configured,
    contents,
    logs,
    no_evict_prefixes,
    operations,
    pinned_keys,
    policies,
    simple,
    snapshot_of,
)
from tests.support.repetitions import EXAMPLES

NEW = Condition(Match.ABSENT)
FULL = Status.OUT_OF_MEMORY


def write_pages(machine: Machine, count: int) -> list[Status]:
    """Write ``count`` values of 1 KB and return the statuses."""
    return [apply_ops(machine, Set(b"page:%d" % n, bytes(1000)))[0].status for n in range(count)]


@pytest.mark.parametrize("policy", sorted(set(RULES) - {"noeviction"}))
def test_protected_lock_survives_memory_pressure(
    policy: str,
) -> None:
    machine = configured(policy, 100_000, prefixes=(b"lock:",))
    apply_ops(machine, Set(b"lock:a", b"ann", ttl_ms=600_000, condition=NEW))
    apply_ops(machine, *(Set(b"other:%d" % n, bytes(1000), ttl_ms=9) for n in range(300)))
    write_pages(machine, 300)
    assert machine.stats.evictions > 0
    [result] = apply_ops(machine, Set(b"lock:a", b"bob", ttl_ms=600_000, condition=NEW))
    assert result.status is Status.PRECONDITION_FAILED
    assert machine.reader.read(b"lock:a").value == b"ann"


@pytest.mark.parametrize("policy", sorted(set(RULES) - {"noeviction"}))
def test_pinned_entries_are_bounded_by_the_budget(policy: str) -> None:
    machine = configured(policy, 100_000, prefixes=(b"lock:",))
    apply_ops(machine, *(Set(b"page:%d" % n, bytes(1000), ttl_ms=9000) for n in range(50)))
    statuses = [apply_ops(machine, Set(b"lock:%d" % n, bytes(1000)))[0].status for n in range(200)]
    created = statuses.count(Status.CREATED)
    assert 50 < created < 100
    assert statuses == [Status.CREATED] * created + [FULL] * (200 - created)
    assert machine.stats.bytes <= 100_000
    assert all(machine.reader.read(b"lock:%d" % n).value is not None for n in range(created))
    assert machine.next_deadline_ms() is None


@pytest.mark.parametrize(
    "policy", sorted(n for n, (_, s) in RULES.items() if s is EvictionScope.VOLATILE)
)
def test_volatile_policies_evict_only_keys_with_ttl(policy: str) -> None:
    machine = configured(policy, 100_000)
    apply_ops(machine, *(Set(b"persistent:%d" % n, bytes(1000)) for n in range(30)))
    apply_ops(machine, *(Set(b"passing:%d" % n, bytes(1000), ttl_ms=9000) for n in range(500)))
    assert machine.stats.evictions == machine.stats.evictions_early > 400
    assert all(machine.reader.read(b"persistent:%d" % n).value is not None for n in range(30))
    apply_ops(machine, Expire(b"persistent:0", 1), Expire(b"passing:499", 0))
    apply_ops(machine, *(Set(b"passing:%d" % n, bytes(1000), ttl_ms=9000) for n in range(500)))
    assert machine.reader.read(b"persistent:0").value is None
    assert machine.reader.read(b"passing:499").value is not None


def full_machine() -> Machine:
    """Return a full ``noeviction`` machine with a one-digit counter and a value without a TTL."""
    machine = configured("noeviction", 50_000)
    apply_ops(machine, Set(b"counter", b"1"), Set(b"value", bytes(100)), Set(b"passing", b"v", 50))
    assert write_pages(machine, 60)[-1] is FULL
    while (
        apply_ops(machine, Set(b"rest:%d" % machine.cache.table.version, b""))[0].status
        is Status.CREATED
    ):
        pass
    return machine


@pytest.mark.parametrize(
    "op",
    [
        Set(b"new", b"v"),
        Set(b"new", b"v", ttl_ms=5),
        Set(b"value", bytes(500), flags=3),
        Incr(b"new"),
        Execute("incrbyfloat", b"new", (b"1.5",)),
        Append(b"value", bytes(500), 10_000),
        set_range(b"value", 700, b"v"),
        Move(b"value", b"other", copy=True),
        SetMany(((b"counter", b"2"), (b"new", b"1"))),
        Atomic((Delete(b"counter"), Set(b"new", bytes(500)), Get(b"value"))),
        Atomic((Incr(b"counter"), Set(b"new", bytes(500))), independent=True),
    ],
    ids=lambda op: type(op).__name__,
)
def test_noeviction_rejects_writes_that_need_memory(op: Any) -> None:
    machine = full_machine()
    before = snapshot_of(machine)
    assert apply_ops(machine, op)[0].status is FULL
    assert snapshot_of(machine) == before
    assert apply_ops(machine, Idempotent(b"s", 1, op))[0].status is FULL
    assert snapshot_of(machine) == before, (
        "the rejection must not be cached, because a retry may succeed"
    )
    apply_ops(machine, *(Delete(b"page:%d" % n) for n in range(5)))
    assert apply_ops(machine, Idempotent(b"s", 1, op))[0].status in (Status.OK, Status.CREATED)


@pytest.mark.parametrize(
    "op",
    [
        Get(b"value"),
        Set(b"value", bytes(99)),
        Incr(b"counter"),
        Expire(b"value", 1000),
        Expire(b"passing", 0),
        Move(b"value", b"value under a longer name"),
        Delete(b"value"),
        Atomic((Delete(b"page:1"), Set(b"new", bytes(500)))),
        Atomic((Expire(b"value", 1000), Get(b"value"))),
    ],
    ids=lambda op: type(op).__name__,
)
def test_noeviction_allows_operations_that_need_no_memory(op: Any) -> None:
    assert apply_ops(full_machine(), op)[0].status in (Status.OK, Status.CREATED)


def test_noeviction_reuses_memory_of_expired_keys() -> None:
    machine = full_machine()
    assert apply_ops(machine, Set(b"a", b""))[0].status is FULL
    assert apply_ops(machine, Set(b"a", b""), now_ms=60)[0].status is Status.CREATED


def test_session_results_survive_eviction() -> None:
    machine = configured("allkeys-lru", 100_000)
    apply_ops(machine, *(Idempotent(b"order-%d" % n, 1, Incr(b"stock", -1)) for n in range(10)))
    write_pages(machine, 500)
    assert machine.reader.read(b"stock").value is None
    [again] = apply_ops(machine, Idempotent(b"order-9", 1, Incr(b"stock", -1)))
    assert again.number == -10


def test_pinned_entry_keeps_absolute_expiry_across_rename_and_snapshot() -> None:
    clock_origin_ms = 1_700_000_000_000
    date = clock_origin_ms + 60_000
    machine = configured("allkeys-lru", prefixes=(b"lock:",))
    ops = (
        Set(b"lock:a", b"ann", at_ms=date),
        Move(b"lock:a", b"lock:b"),
        Move(b"lock:b", b"page", copy=True),
        Move(b"page", b"lock:c", copy=True),
    )
    apply_command(machine, LogCommand(1000, (), ops, clock_origin_ms=clock_origin_ms))
    assert pinned_keys(machine) == {b"lock:b", b"lock:c"}
    restored = restore_machine(snapshot_of(machine))
    for key in (b"lock:b", b"lock:c", b"page"):
        assert restored.reader.read(key) == machine.reader.read(key)
        assert machine.reader.read(key).number == date
    (found,), expiry_pending = restored.reader.query(CommandBatch([Get(b"lock:b")]), 59_999)
    assert (found.value, found.ttl_ms, expiry_pending) == (b"ann", 1, False)
    (found,), expiry_pending = restored.reader.query(CommandBatch([Get(b"lock:b")]), 60_000)
    assert (found.value, expiry_pending) == (None, True)
    apply_ops(restored, now_ms=60_000)
    assert restored.stats.entries == 0


@settings(deadline=None, max_examples=EXAMPLES)
@given(policies, no_evict_prefixes, logs(operations, max_batches=20))
def test_scan_returns_pinned_and_evictable_keys(
    policy: str, prefixes: tuple[bytes, ...], log: list[LogCommand]
) -> None:
    machine = configured(policy, prefixes=prefixes)
    cache = machine.cache
    for batch in log:
        apply_command(machine, batch)
        found = [key for _, key in cache.table.walk(True, 0, b"", 1000)]
        assert sorted(found) == sorted(contents(machine))


@settings(deadline=None, max_examples=2 * EXAMPLES)
@given(policies, no_evict_prefixes, st.integers(500, 4000), logs(simple, max_ops=1, max_batches=40))
def test_pinned_entries_are_removed_only_by_deletion_or_expiry(
    policy: str, prefixes: tuple[bytes, ...], budget: int, log: list[LogCommand]
) -> None:
    machine = configured(policy, budget, prefixes=prefixes)
    cache = machine.cache
    for batch in log:
        before = {k: e for k, e in contents(machine).items() if cache.table.get(k) is not None}
        pinned = {key for key, entry in before.items() if cache.is_pinned(key, entry)}
        assert pinned <= pinned_keys(machine)
        apply_command(machine, batch)
        removed = {key for key in pinned if cache.table.find(key) is None}
        op = batch.ops[0] if batch.ops else None
        may_delete = getattr(op, "at_ms", 0) > 0  # an expiration in the past deletes the key
        if type(op) in (Set, Incr, Append, SetMany) and not may_delete:
            assert all(0 < before[key].deadline <= machine.time_ms for key in removed)
        costs = {key: cache.cost(key, len(entry.value)) for key, entry in contents(machine).items()}
        assert machine.stats.bytes == sum(costs.values())
        assert cache.table.pinned_bytes == sum(costs[key] for key in pinned_keys(machine))


@settings(deadline=None, max_examples=EXAMPLES)
@given(st.sampled_from(ALLKEYS), policies, no_evict_prefixes, logs(simple, max_batches=20))
def test_rule_change_keeps_every_entry_and_applies_immediately(
    before: str, after: str, prefixes: tuple[bytes, ...], log: list[LogCommand]
) -> None:
    machine = configured(before)
    for batch in log:
        apply_command(machine, batch)
    cache = machine.cache
    entries = contents(machine)
    apply_ops(machine, Configure(0, after, 10_000, 1000, no_evict_prefixes=prefixes))
    assert contents(machine) == entries
    assert pinned_keys(machine) == {key for key, e in entries.items() if cache.is_pinned(key, e)}
    assert snapshot_of(restore_machine(snapshot_of(machine))) == snapshot_of(machine)
