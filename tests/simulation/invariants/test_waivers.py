"""Tests that waivers are counted, and end where the documented exceptions do."""

from __future__ import annotations

import random
from collections import Counter
from math import inf

import pytest

from jepsen_like.reference import EvictionError, ReferenceModel
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.coverage import summary
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.waivers import WAIVERS, waive
from jepsen_like.workloads.queues import QueueOperation, QueueRound, check_round
from raftcache.cache import Machine
from raftcache.cache.ops import Configure, Divide, LogCommand, Set
from raftcache.cluster.slots import SlotMap

KEYS = [b"key-%03d" % number for number in range(200)]
FILL = (Configure(15_000, "allkeys-lru", 1000, 10), *(Set(key, bytes(35)) for key in KEYS[:100]))


def test_summary_lists_unused_waivers() -> None:
    counts, (used, unused, *_) = Counter[str](), WAIVERS
    assert waive(counts, used)
    assert not waive(counts, unused, False)
    lines = {" ".join(line.split()) for line in summary([counts, counts])}
    assert {f"waived: {used} 2 in 2 runs", f"waived: {unused} 0 in 0 runs"} <= lines


@pytest.mark.parametrize(
    ("moves", "arrived", "valid"), [(0, [], True), (1, ["a"], True), (1, [], False)]
)
def test_unknown_move_may_not_lose_its_element(moves: int, arrived: list[str], valid: bool) -> None:
    history = QueueRound([QueueOperation(["q"], "a", 0, 1)], arrived=arrived)
    history.indeterminate_pops, history.indeterminate_moves = [inf], moves
    assert any(check_round(history, counts := Counter[str]())) is not valid
    assert counts.total() == 1 - moves


def test_replaced_setting_loses_its_majority() -> None:
    cluster = Cluster(scheduler := Scheduler(1), 1, 1, durable_mode=False)
    for policy in ("allkeys-lru", "allkeys-lfu"):
        cluster.setting_overrides["n1"]["policy"] = policy
        cluster.start("n1")
        scheduler.run(scheduler.now + 1.0)
        cluster.crash("n1", power=False)
    assert cluster.majority_had(lambda each: each.policy == "allkeys-lru", 0.5)
    assert not cluster.majority_had(lambda each: each.policy == "allkeys-lru", 1.5)
    assert cluster.majority_had(lambda each: each.policy == "allkeys-lfu", 1.5)


@pytest.mark.parametrize("half", [0, 1])
def test_sweep_must_evict_the_oldest_key_of_a_half(half: int) -> None:
    model, write = ReferenceModel(), LogCommand(0, (), (Set(b"new", b""),))
    model.apply(LogCommand(0, (), (*FILL, Divide())))
    oldest, second, *_ = (key for key in KEYS if SlotMap(2).group_of(key) == half)
    model.copy().apply(write, [oldest])
    with pytest.raises(EvictionError, match="wrong eviction order"):
        model.apply(write, [second])


def test_model_accepts_the_evictions_of_a_slow_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.cache.keyspace.store.SWEEP_KEYS", 1)
    machine, model, rng = Machine(), ReferenceModel(), random.Random(1)
    for ops in (FILL, (Divide(),), *((Set(key, b""),) for key in rng.sample(KEYS, 200))):
        command = LogCommand(0, (rng.choice(KEYS),), ops)
        machine.cache.table.evicted = evicted = list[bytes]()
        assert machine.apply(command) == model.apply(command, evicted)
