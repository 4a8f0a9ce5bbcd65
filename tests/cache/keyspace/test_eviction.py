"""Tests that each policy matches its reference: cachetools, or a naive implementation of the
paper.
"""

from typing import Any

import pytest
from cachetools import LRUCache
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.keyspace.store import ENTRY_BYTES
from raftcache.cache.keyspace.table import MAX_DROPPED_GHOSTS, Ghosts
from raftcache.cache.ops import Delete, Get, Incr, LogCommand, Set
from tests.support.cache.access_trace import load_trace, machine_hits, reference_hits, served_hits
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import ALLKEYS, configured, contents, snapshot_of
from tests.support.repetitions import EXAMPLES

KEYS = [b"key:%012d" % n for n in range(40)]
keys = st.sampled_from(KEYS)
sizes = st.sampled_from([0, 10, 100, 101, 900, 3000])


def stored_keys(machine: Machine) -> set[bytes]:
    return {key for key in KEYS if key in machine.cache.table}


class LruMachine(RuleBasedStateMachine):
    """Compares ``lru`` with ``cachetools.LRUCache``, using each entry's cost as its size."""

    @initialize(budget=st.integers(400, 12_000))
    def start(self, budget: int) -> None:
        self.machine = configured("allkeys-lru", budget)
        self.model = LRUCache(budget, lambda cost: cost)

    def apply(self, *ops: Any, touched: tuple[bytes, ...] = ()) -> None:
        apply_command(self.machine, LogCommand(0, touched, ops))

    def cost(self, key: bytes, size: int) -> int:
        return ENTRY_BYTES + len(key) + size

    @rule(key=keys, size=sizes)
    def write(self, key: bytes, size: int) -> None:
        self.apply(Set(key, bytes(size)))
        if self.cost(key, size) <= self.model.maxsize:
            self.model[key] = self.cost(key, size)

    @rule(key=keys, size=sizes)
    def write_with_expiry(self, key: bytes, size: int) -> None:
        self.apply(Set(key, bytes(size), ttl_ms=10**6))
        if self.cost(key, size) <= self.model.maxsize:
            self.model[key] = self.cost(key, size)

    @rule(key=keys)
    def count(self, key: bytes) -> None:
        self.apply(Delete(key), Incr(key))
        self.model.pop(key, None)
        if self.cost(key, 1) <= self.model.maxsize:
            self.model[key] = self.cost(key, 1)

    @rule(key=keys)
    def read_in_the_log(self, key: bytes) -> None:
        self.apply(Get(key))
        self.model.get(key)

    @rule(touched=st.lists(keys, max_size=5))
    def read_outside_the_log(self, touched: list[bytes]) -> None:
        self.apply(touched=tuple(touched))
        for key in touched:
            self.model.get(key)

    @rule(key=keys)
    def delete(self, key: bytes) -> None:
        self.apply(Delete(key))
        self.model.pop(key, None)

    @rule()
    def restart(self) -> None:
        self.machine = restore_machine(snapshot_of(self.machine))

    @invariant()
    def keys_and_size_match(self) -> None:
        assert stored_keys(self.machine) == set(self.model)
        assert self.machine.stats.bytes == self.model.currsize


TestLruMatchesCachetools = LruMachine.TestCase
TestLruMatchesCachetools.settings = settings(deadline=None, max_examples=EXAMPLES)


class S3FifoModel:
    """Algorithm 1 of the S3-FIFO paper, with oldest-first lists and sizes in bytes.

    The ghost queue holds at most one key per entry.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.small: list[bytes] = []
        self.main: list[bytes] = []
        self.ghost: list[bytes] = []
        self.freq: dict[bytes, int] = {}
        self.costs: dict[bytes, int] = {}

    def read(self, key: bytes) -> None:
        if key in self.costs:
            self.freq[key] = min(self.freq[key] + 1, 3)

    def write(self, key: bytes, cost: int) -> None:
        if key in self.costs:
            self.read(key)
            return
        while sum(self.costs.values()) + cost > self.capacity:
            if sum(self.costs[k] for k in self.small) >= self.capacity // 10 or not self.main:
                self.evict_small()
            else:
                self.evict_main()
        if key in self.ghost:
            self.ghost.remove(key)
            self.main.append(key)
        else:
            self.small.append(key)
        self.freq[key] = 0
        self.costs[key] = cost

    def evict_small(self) -> None:
        while self.small:
            key = self.small.pop(0)
            if self.freq[key] <= 1:
                for _ in range(min(len(self.ghost) - len(self.costs) + 1, MAX_DROPPED_GHOSTS)):
                    self.ghost.pop(0)
                self.ghost.append(key)
                del self.freq[key], self.costs[key]
                return
            self.main.append(key)
            self.freq[key] = 0
        self.evict_main()

    def evict_main(self) -> None:
        while True:
            key = self.main.pop(0)
            if self.freq[key] == 0:
                del self.freq[key], self.costs[key]
                return
            self.freq[key] -= 1
            self.main.append(key)

    def delete(self, key: bytes) -> None:
        if key in self.costs:
            (self.small if key in self.small else self.main).remove(key)
            del self.freq[key], self.costs[key]


accesses = st.lists(st.tuples(st.sampled_from("rrrwwwwdx"), st.integers(0, 39)), max_size=300)


@settings(deadline=None, max_examples=EXAMPLES)
@given(budget=st.integers(1500, 9000), log=accesses)
def test_s3fifo_matches_its_reference_model(budget: int, log: list[tuple[str, int]]) -> None:
    machine = configured("allkeys-s3fifo", budget)
    reference = S3FifoModel(budget)
    for action, number in log:
        key = KEYS[number]
        value = bytes(number * 13)  # a key's size never changes
        if action == "r":
            apply_command(machine, LogCommand(0, (key,), ()))
            reference.read(key)
        elif action == "w":
            apply_command(machine, LogCommand(0, (), (Set(key, value),)))
            reference.write(key, ENTRY_BYTES + len(key) + len(value))
        elif action == "d":
            apply_command(machine, LogCommand(0, (), (Delete(key),)))
            reference.delete(key)
        else:
            machine = restore_machine(snapshot_of(machine))
        assert stored_keys(machine) == set(reference.costs)


@pytest.mark.parametrize("fraction", [0.01, 0.1])
def test_lru_hits_on_real_trace_match_the_reference(fraction: float) -> None:
    trace = load_trace()._replace(requests=load_trace().requests[:30_000])
    costs = trace.costs()
    budget = int(sum(costs) * fraction)
    expected = reference_hits(trace, LRUCache(budget, lambda cost: cost), costs)
    assert machine_hits(trace, "allkeys-lru", budget) == expected


@pytest.mark.slow
def test_lru_hits_on_full_trace_match_the_reference() -> None:
    trace = load_trace()
    costs = trace.costs()
    budget = sum(costs) // 30
    expected = reference_hits(trace, LRUCache(budget, lambda cost: cost), costs)
    assert machine_hits(trace, "allkeys-lru", budget) == expected


@pytest.mark.slow
def test_reads_are_recorded_regardless_of_cache_turnover() -> None:
    """At 50,000 requests per second, the cache turns over in a fraction of the interval during
    which a quiet cache ignores repeated accesses to a key.
    """
    trace = load_trace()._replace(requests=load_trace().requests[:50_000])
    budget = sum(trace.costs()) // 30
    fast, slow = (served_hits(trace, "allkeys-lru", budget, rate) for rate in (50_000, 50))
    assert slow * 0.995 < fast < slow * 1.005


@pytest.mark.parametrize("policy", ALLKEYS)
@given(log=accesses, to=st.sampled_from(ALLKEYS))
def test_policy_change_keeps_every_entry(policy: str, log: list[tuple[str, int]], to: str) -> None:
    machine = configured(policy)
    for action, number in log:
        op = Delete(KEYS[number]) if action == "d" else Set(KEYS[number], b"%d" % number)
        apply_command(machine, LogCommand(0, (KEYS[number],), (op,)))
    before = contents(machine)
    apply_command(machine, LogCommand(0, (), (replace(machine.settings, policy=to),)))
    assert contents(machine) == before
    assert snapshot_of(restore_machine(snapshot_of(machine))) == snapshot_of(machine)


@pytest.mark.parametrize("policy", ALLKEYS)
def test_policies_keep_frequently_read_keys(policy: str) -> None:
    machine = configured(policy)
    apply_command(machine, LogCommand(0, (), tuple(Set(key, b"v") for key in KEYS[:20])))
    apply_command(
        machine, LogCommand(0, (), (replace(machine.settings, budget_bytes=machine.stats.bytes),))
    )
    for key in KEYS[20:38]:
        apply_command(machine, LogCommand(0, (KEYS[0], KEYS[0]), (Set(key, b"v"),)))
    assert machine.uses_recency
    assert KEYS[0] in stored_keys(machine)


def test_noeviction_ignores_reads() -> None:
    machine = configured("noeviction")
    assert not machine.uses_recency
    apply_command(machine, LogCommand(0, (), (Set(b"a", b"1"), Set(b"b", b"1"))))
    before = snapshot_of(machine)
    apply_command(machine, LogCommand(0, (b"a",), (Get(b"a"),)))
    assert snapshot_of(machine) == before


def test_ghosts_shrink_gradually_without_affecting_a_snapshot() -> None:
    ghosts = Ghosts()
    for number in range(100):
        ghosts.add(number, entries=100, budget=0)
    frozen = ghosts.freeze()
    ghosts.add(100, entries=1, budget=0)
    assert [*ghosts.freeze()] == [*range(MAX_DROPPED_GHOSTS, 101)]
    assert [*frozen] == [*range(100)]
