"""A model of the memory budget protocol around the planning functions.

The model has controllers, leaders and followers that learn of each other's steps late, in any
order, or never. It has no Raft: a log is a list, and a follower is an index into it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cluster.control.budget_planner import (
    GroupView,
    equal_shares,
    limits,
    next_allocation,
)
from raftcache.cluster.messages import Allocation, Demand, ReplicaBudget
from raftcache.cluster.replica.demand import granted_budget
from tests.support.cache.access_trace import grouped_hits, load_trace, machine_hits, skewed_groups

NODES = "abcd"


@dataclass
class Group:
    """A group's leader, with the (revision, budget) pairs in its log."""

    nodes: tuple[str, ...]
    log: list[tuple[int, int]]
    applied: dict[str, int] = field(default_factory=dict)
    """The index in ``log`` that each replica has applied."""
    used: int = 0
    pinned: int = 0
    waiting: int = 0
    """Non-evictable bytes that a client wants to write."""

    @property
    def budget(self) -> int:
        return self.log[-1][1]

    def demand(self) -> Demand:
        needed = self.used + self.waiting
        return Demand(self.used, self.pinned, needed, self.pinned + self.waiting, needed)


class Model:
    """A cluster whose methods are the steps that can happen in any order."""

    def __init__(self, capacities: dict[str, int], placement: Sequence[tuple[str, ...]]) -> None:
        self.capacities = capacities
        self.views = [GroupView(nodes, Demand(), 0, 0, {}) for nodes in placement]
        """What the controller has learned from reports."""
        shares = equal_shares(capacities, self.views)
        self.groups = [
            Group(nodes, [(0, share)], dict.fromkeys(nodes, 0))
            for nodes, share in zip(placement, shares, strict=True)
        ]
        self.allocations = [Allocation()]
        """The log of group 0. Any of its entries may still reach any leader."""
        for group in range(len(placement)):
            self.report(group)
            for node in placement[group]:
                self.report_replica(group, node)

    def plan(self) -> None:
        following = next_allocation(self.allocations[-1], self.capacities, self.views)
        if following is not self.allocations[-1]:
            self.allocations.append(following)

    def deliver(self, number: int, allocation: Allocation) -> None:
        group = self.groups[number]
        if allocation.grants and (grant := allocation.grants[number]).revision >= group.log[-1][0]:
            if grant.revision > group.log[-1][0]:
                budget = granted_budget(grant, group.budget, group.used, group.pinned)
                assert budget >= group.pinned
                group.log.append((grant.revision, budget))
            if grant.incoming and grant.incoming not in group.nodes:
                group.nodes += (grant.incoming,)
                group.applied[grant.incoming] = len(group.log) - 1
                self.report_replica(number, grant.incoming)

    def evict(self, number: int) -> None:
        group = self.groups[number]
        group.used = min(group.used, group.budget)

    def write(self, number: int, cached: int = 0) -> None:
        group = self.groups[number]
        stored = min(group.waiting, group.budget - group.pinned)
        group.pinned += stored
        group.waiting -= stored
        group.used = min(group.used + stored + cached, max(group.used, group.budget))

    def report(self, number: int) -> None:
        group = self.groups[number]
        view = self.views[number]
        self.views[number] = view._replace(
            nodes=group.nodes, demand=group.demand(), budget=group.budget, revision=group.log[-1][0]
        )

    def report_replica(self, number: int, node: str) -> None:
        group = self.groups[number]
        view = self.views[number]
        revision, budget = group.log[group.applied[node]]
        replica = ReplicaBudget(number, revision, max(budget, group.used))
        self.views[number] = view._replace(replicas={**view.replicas, node: replica})

    def random_step(self, rng: Random) -> None:
        number = rng.randrange(len(self.groups))
        group = self.groups[number]
        view = self.views[number]
        node = rng.choice(group.nodes)
        size = rng.randrange(max(self.capacities.values()) // 2)
        match rng.randrange(16):
            case 0 | 1:
                self.plan()
            case 2 | 3 | 4:
                self.deliver(number, rng.choice(self.allocations[-3:]))
            case 5 | 6:
                self.report(number)
            case 7 | 8 | 9:
                group.applied[node] = rng.randint(group.applied[node], len(group.log) - 1)
                if rng.random() < 0.8:
                    self.report_replica(number, node)
            case 10:
                self.evict(number)
            case 11:
                group.waiting = size
            case 12:
                self.write(number, size)
            case 13:
                group.used = group.pinned = group.pinned // 4
            case 14:
                self.views[number] = view._replace(frozen=rng.random() < 0.3)
            case 15 if not any(each.pinned + each.waiting for each in self.groups):
                self.views[number] = view._replace(incoming=rng.choice(["", *NODES]))

    def settle(self) -> None:
        """Run without faults until the controller has nothing more to change."""
        for _ in range(300):
            before = len(self.allocations), [(x.budget, x.used, x.waiting) for x in self.groups]
            for number, group in enumerate(self.groups):
                self.deliver(number, self.allocations[-1])
                self.evict(number)
                self.write(number)
                self.views[number] = self.views[number]._replace(frozen=False, incoming="")
                self.report(number)
                for node in group.nodes:
                    group.applied[node] = len(group.log) - 1
                    self.report_replica(number, node)
            self.plan()
            self.check()
            if before == (
                len(self.allocations),
                [(x.budget, x.used, x.waiting) for x in self.groups],
            ):
                return
        raise AssertionError("the budgets oscillate")

    def check(self) -> None:
        """Check that no node exceeds its capacity, whichever log entries it applies next."""
        for node, capacity in self.capacities.items():
            hosted = (group for group in self.groups if node in group.nodes)
            held = (max(x.used, *(b for _, b in x.log[x.applied[node] :])) for x in hosted)
            assert sum(held) <= capacity


@st.composite
def models(draw: st.DrawFn) -> Model:
    capacities = {node: draw(st.sampled_from((100_000, 100_000, 250_000))) for node in NODES}
    voters = st.lists(st.sampled_from(NODES), min_size=1, max_size=3, unique=True).map(tuple)
    return Model(capacities, draw(st.lists(voters, min_size=1, max_size=5)))


@settings(max_examples=30, deadline=None)
@given(models(), st.integers())
def test_budgets_stay_within_capacity_and_settle(model: Model, seed: int) -> None:
    rng = Random(seed)
    for _ in range(500):
        model.random_step(rng)
        model.check()
    model.settle()
    for group, (limit, _) in zip(model.groups, limits(model.capacities, model.views), strict=True):
        assert not group.waiting or group.budget >= limit - max(model.capacities.values()) // 16
    for group in model.groups:
        group.used = group.pinned = group.waiting = 0
    model.settle()
    assert [x.budget for x in model.groups] == equal_shares(model.capacities, model.views)


def test_queue_takes_most_of_a_full_node() -> None:
    model = Model({"a": 600_000}, [("a",)] * 6)
    for number in range(6):
        model.write(number, cached=100_000)
    model.groups[0].waiting = 600_000
    model.settle()
    assert model.groups[0].pinned > 0.9 * 600_000
    assert all(group.budget >= 100_000 // 16 for group in model.groups)


def test_non_evictable_data_is_never_displaced() -> None:
    model = Model({"a": 200_000}, [("a",)] * 2)
    model.groups[1].waiting = 70_000
    model.settle()
    model.groups[0].waiting = 200_000
    model.settle()
    assert model.groups[1].used == 70_000 <= model.groups[1].budget
    assert model.groups[0].used > 120_000


@pytest.mark.nightly
def test_hit_ratio_of_skewed_groups_matches_one_lru_without_oscillation() -> None:
    trace = load_trace()
    capacity = sum(trace.costs()) // 10
    expected = machine_hits(trace, "cache-lru", capacity)
    for name, groups in skewed_groups(trace).items():
        hits, changes = grouped_hits(trace, groups, capacity)
        assert hits > expected - len(trace.requests) // 100, name
        assert changes < 50, name


@pytest.mark.parametrize("waiting", [0, 1])
def test_group_makes_older_one_evict_only_for_a_write(waiting: int) -> None:
    """The younger group has grown since the report from which its grant was computed."""
    older = Demand(1600, 0, 1600, 0, 1600, 100.0, (100.0,) * 4)
    younger = Demand(1601, 0, 1601 + waiting, waiting, 1601, 1.0, (1.0,) * 4)
    views = [GroupView(("a",), demand, 1600, 0, {}) for demand in (older, younger)]
    grants = next_allocation(Allocation(), {"a": 3200}, views).grants
    assert (grants[0].target < 1600) == bool(waiting)
