"""Another eviction policy while the cache is full: no log entry takes long, and what is evicted
meanwhile makes sense."""

from __future__ import annotations

import hashlib
import random
import sys

import pytest
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.eviction import FORMER, ORDERS, RULES, Scope
from raftcache.cache.ops import Adjust, Configure, Delete, Get, LogCommand, Set, Status
from raftcache.cache.state_machine import SORTED_PER_OPERATION
from raftcache.cache.store import ENTRY_BYTES, PURGES_PER_BATCH
from raftcache.cache.table import BEST, Table
from raftcache.runtime.levels import LEVEL
from tests.support.cache.strategies import at_pace, contents, image, kept

ENTRIES = 6_000
COST = ENTRY_BYTES + 10 + 20
PACE = 100
both = pytest.mark.parametrize("table_type", [Table, BEST])


def key(number: int) -> bytes:
    return b"key:%06d" % number


def write(machine: Machine, numbers: range, ttl_ms: int = 0) -> list[Status]:
    ops = tuple(Set(key(number), b"v" * 20, ttl_ms) for number in numbers)
    return [result.status for result in machine.apply(LogCommand(0, (), ops))]


def full(table_type: type[Table] = BEST, policy: str = "lru", ttl_ms: int = 0) -> Machine:
    """A machine whose budget is just used up. The keys were written in their order."""
    machine = Machine(table_type=table_type)
    settings = Configure(ENTRIES * COST, policy, 10_000, 10, level=LEVEL)
    machine.apply(LogCommand(0, (), (settings,)))
    write(machine, range(ENTRIES), ttl_ms)
    assert (len(machine.cache), machine.stats.bytes) == (ENTRIES, ENTRIES * COST)
    return machine


def change(machine: Machine, policy: str) -> None:
    machine.apply(LogCommand(0, (), (Adjust(policy=policy),)))


@both
@pytest.mark.parametrize("policy", sorted(set(RULES) - {"lru"}))
def test_each_log_entry_moves_a_bounded_number_of_entries(
    policy: str, table_type: type[Table]
) -> None:
    """And none is copied. An idle leader writes log entries until all have their places."""
    machine = full(table_type)
    before = sys.getallocatedblocks()
    change(machine, policy)
    assert machine.settings.policy == policy
    left = machine.cache.table.waiting
    assert left >= ENTRIES - PURGES_PER_BATCH - SORTED_PER_OPERATION
    while left > 0:
        assert machine.next_deadline_ms() == machine.time_ms
        machine.apply(LogCommand(0, (), ()))
        left = max(0, left - PURGES_PER_BATCH)
        assert machine.cache.table.waiting == left
    assert machine.next_deadline_ms() is None
    assert len(machine.cache) == ENTRIES
    if table_type is not Table:
        assert sys.getallocatedblocks() < before + ENTRIES // 10
    stays = {} if RULES[policy][1] is Scope.ALL else contents(machine)
    assert kept(machine) == set(stays)


@both
@pytest.mark.parametrize("policy", sorted({x for x in RULES if RULES[x][1] is Scope.ALL} - {"lru"}))
def test_what_was_not_used_for_longest_is_evicted_first_in_the_middle(
    policy: str, table_type: type[Table]
) -> None:
    """As before the change, whatever the policy: neither what is read or written meanwhile nor what
    was used last before."""
    machine = full(table_type)
    with at_pace(PACE):
        change(machine, policy)
        machine.apply(LogCommand(0, (key(0),), (Get(key(1)), Set(key(2), b"v" * 20))))
        for start in range(ENTRIES, ENTRIES + 1500, 50):
            write(machine, range(start, start + 50))
            assert machine.stats.bytes <= ENTRIES * COST
        assert machine.cache.table.waiting > 0
    if ORDERS[RULES[policy][0]].uses_recency:
        expected = {key(number) for number in (0, 1, 2, *range(1503, ENTRIES + 1500))}
        assert set(contents(machine)) == expected


@both
def test_nothing_is_evicted_any_more_once_that_is_forbidden(table_type: type[Table]) -> None:
    machine = full(table_type)
    with at_pace(PACE):
        change(machine, "noeviction")
        for start in range(ENTRIES, ENTRIES + 500, 50):
            assert set(write(machine, range(start, start + 50))) == {Status.OUT_OF_MEMORY}
        assert machine.cache.table.waiting > 0
        assert write(machine, range(10)) == [Status.OK] * 10
    assert len(machine.cache) == ENTRIES


@both
@pytest.mark.parametrize(("before", "after"), [("noeviction", "lru"), ("lru", "volatile-lfu")])
def test_writes_find_room_as_soon_as_the_new_policy_makes_some(
    before: str, after: str, table_type: type[Table]
) -> None:
    machine = full(table_type, before, ttl_ms=10**6)
    with at_pace(PACE):
        change(machine, after)
        for start in range(ENTRIES, ENTRIES + 2000, 50):
            assert set(write(machine, range(start, start + 50), 10**6)) == {Status.CREATED}
        assert set(contents(machine)) == {key(number) for number in range(2000, ENTRIES + 2000)}


@both
def test_a_change_during_a_change_waits_for_it_also_after_a_restart(
    table_type: type[Table],
) -> None:
    machine = full(table_type)
    change(machine, "lfu")
    change(machine, "random")
    change(machine, "volatile-ttl")
    restored = Machine.restore(image(machine))
    policies = []
    while machine.next_deadline_ms() is not None:
        policies.append(machine.cache.table.policy)
        for each in (machine, restored):
            each.apply(LogCommand(0, (), (Set(b"key", b"%d" % len(policies)),)))
        assert image(restored) == image(machine)
    assert [*dict.fromkeys(policies)] == ["lfu", "ttl"]
    assert machine.settings.policy == "volatile-ttl"
    assert kept(machine) == set(contents(machine))


EARLIER = "ff9ea1bd90e615e1cfd6dad1995a218cd87837eaae488f8cee584ed1fcd8d512"


def earlier_log() -> list[LogCommand]:
    """With changes of policy between evictions, as releases wrote them that made these at once."""
    choice = random.Random(5)
    names = sorted(name for name in RULES if name.removeprefix("volatile-") not in FORMER)
    log = [LogCommand(0, (), (Configure(60_000, "lru", 10_000, 10),))]
    for now in range(600):
        keys = [b"%d" % choice.randrange(900) for _ in range(8)]
        ops = tuple(Set(key, b"v" * (now % 50), choice.choice([0, 90])) for key in keys[:5])
        log.append(LogCommand(now, tuple(keys[5:]), ops))
        if now % 40 == 39:
            log.append(LogCommand(now, (), (Adjust(0, names[now // 40 % len(names)]),)))
    return log


def digest(machine: Machine) -> str:
    """Of all entries in their order, with what the policy knows of them."""
    frozen = machine.cache.table.freeze()
    entries = [frozen.read(kept, 10**6, 2**40) for kept in (False, True)]
    return hashlib.sha256(repr((frozen.split, entries)).encode()).hexdigest()


@both
def test_a_log_of_an_earlier_release_leads_to_the_state_that_it_led_to_then(
    table_type: type[Table],
) -> None:
    """Another replica may have it from a snapshot."""
    machine = Machine(table_type=table_type)
    for command in earlier_log():
        machine.apply(command)
    assert machine.stats.evictions > 500
    assert digest(machine) == EARLIER


@both
@pytest.mark.parametrize("policy", FORMER)
def test_replicas_that_evicted_by_a_former_policy_are_alike_from_the_next_leader_on(
    policy: str, table_type: type[Table]
) -> None:
    """Each has replayed the log of the earlier release from its own snapshot on."""
    earlier = Configure(ENTRIES * COST, policy, 10_000, 10, keep=(b"lock:",), level=1)
    replicas = [Machine(table_type=table_type) for _ in range(2)]
    for replica, evicted in zip(replicas, (10, 20), strict=True):
        replica.apply(LogCommand(1000, (), (earlier, Set(b"lock:a", b"1"))))
        write(replica, range(100))
        replica.apply(LogCommand(1000, (), tuple(Delete(key(n)) for n in range(evicted))))
    assert image(replicas[0]) != image(replicas[1])
    for replica in replicas:
        replica.apply(LogCommand(1000, (), (replace(earlier, level=LEVEL),)))
        assert set(contents(replica)) == {b"lock:a"}
        write(replica, range(5))
    assert image(replicas[0]) == image(replicas[1])
