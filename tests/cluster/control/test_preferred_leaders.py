"""Leaders go where the clients are, once that is clear, and back."""

from __future__ import annotations

import random

import pytest

from raftcache.cluster.control.leader_balancer import (
    FLAPPING_FOR,
    GATHER_AFTER,
    RETURNING_FOR,
    SPREAD_AFTER,
    PreferredLeaders,
)
from raftcache.cluster.placement import place_groups
from tests.support.cluster.stage import topology_of

NODES = ("n1", "n2", "n3")


def preferred_at(
    node: str, nodes: tuple[str, ...] = NODES, *, groups: int = 4, leaders: str = "follow"
) -> PreferredLeaders:
    return PreferredLeaders(topology_of(nodes, node, groups=groups, replication=3), leaders)


SPREAD = [preferred_at("n1").leader_for(group) for group in range(4)]


class Cluster:
    """Three nodes that tell each other what their clients ask for."""

    def __init__(self, leaders: str = "follow") -> None:
        self.preferred = {node: preferred_at(node, leaders=leaders) for node in NODES}
        self.asked = {node: [0, 0] for node in NODES}

    def look(self, plain: dict[str, int], routed: int = 0) -> None:
        """Clients ask for so much, everybody looks."""
        for node, preferred in self.preferred.items():
            asked = self.asked[node]
            asked[0] += plain.get(node, 0) + routed
            asked[1] += routed
            demand = preferred.on_interval(asked[0], asked[1])
            for other in self.preferred.values():
                if other is not preferred:
                    other.on_demand(node, demand)

    @property
    def leaders(self) -> list[str]:
        """Who should lead each group, by everybody's account."""
        nodes = self.preferred.values()
        views = [[node.leader_for(group) for group in range(4)] for node in nodes]
        assert all(view == views[0] for view in views)
        return views[0]


def test_leaders_are_spread_while_clients_are() -> None:
    c = Cluster()
    assert set(SPREAD) == set(NODES)
    for _ in range(10):
        c.look({"n1": 5000, "n2": 4000, "n3": 6000})
        assert c.leaders == SPREAD


def test_leaders_gather_where_nearly_all_clients_are_and_spread_again() -> None:
    c = Cluster()
    for _ in range(GATHER_AFTER):
        assert c.leaders == SPREAD, "a burst is no reason"
        c.look({"n2": 9000, "n3": 500})
    assert c.leaders == ["n2"] * 4
    for _ in range(20):
        c.look({})
    assert c.leaders == ["n2"] * 4, "a pause is no reason either"
    for _ in range(SPREAD_AFTER):
        assert c.leaders == ["n2"] * 4
        c.look({"n1": 4000, "n2": 3000, "n3": 4000})
    assert c.leaders == SPREAD


def test_clients_that_find_leaders_by_themselves_get_them_spread() -> None:
    c = Cluster()
    for _ in range(20):
        c.look({"n1": 1000}, routed=2000)
    assert c.leaders == SPREAD
    for _ in range(5):
        c.look({"n1": 1000})
    assert c.leaders == ["n1"] * 4
    for _ in range(SPREAD_AFTER):
        c.look({"n1": 1000}, routed=2000)
    assert c.leaders == SPREAD


def test_the_first_member_leads_all_groups_until_nearly_all_clients_ask_another() -> None:
    c = Cluster("first")
    for _ in range(SPREAD_AFTER + 1):
        c.look({"n1": 4000, "n2": 5000, "n3": 6000})
        assert c.leaders == ["n1"] * 4
    c.look({"n2": 9000, "n3": 500})
    assert c.leaders == ["n1"] * 4, "a burst is no reason"
    for _ in range(GATHER_AFTER + 1):
        c.look({"n2": 9000, "n3": 500})
    assert c.leaders == ["n2"] * 4
    for _ in range(SPREAD_AFTER + GATHER_AFTER):
        c.look({"n1": 4000, "n2": 3000, "n3": 4000})
    assert c.leaders == ["n1"] * 4


def test_clients_that_find_leaders_by_themselves_get_them_spread_by_the_first_member_too() -> None:
    c = Cluster("first")
    for _ in range(SPREAD_AFTER):
        c.look({}, routed=2000)
    assert c.leaders == SPREAD


def test_who_is_gone_leads_nothing() -> None:
    c = Cluster()
    for _ in range(5):
        c.look({"n3": 9000})
    assert c.leaders == ["n3"] * 4
    c.preferred.pop("n3")
    for preferred in c.preferred.values():
        preferred.on_down("n3")
    assert c.leaders == SPREAD


def test_a_node_that_is_not_ready_says_so() -> None:
    preferred, other = map(preferred_at, ("n1", "n2"))
    assert not other.ready("n1"), "nothing heard yet"
    other.on_demand("n1", preferred.on_interval(0, 0, ready=False))
    assert not other.ready("n1")
    other.on_demand("n1", preferred.on_interval(0, 0))
    assert other.ready("n1")


def test_a_node_whose_group_changes_its_leader_stays_ready() -> None:
    """Or clients would be told for a second that it has no slots."""
    preferred = preferred_at("n1")
    told = [
        preferred.on_interval(0, 0, ready=ready).ready
        for ready in (True, False, True, False, False)
    ]
    assert told == [True, True, True, True, False]
    assert not preferred.ready("n1")


def test_with_spread_nothing_moves() -> None:
    c = Cluster("spread")
    for _ in range(20):
        c.look({"n3": 9000})
    assert c.leaders == SPREAD


def test_a_node_leads_only_what_it_holds() -> None:
    nodes = tuple(f"n{i}" for i in range(1, 6))
    preferred = preferred_at("n1", nodes, groups=5)
    placement = place_groups(5, nodes, 3)
    for i in range(1, 5):
        preferred.on_interval(9000 * i, 0)
    for group, holders in enumerate(placement):
        assert preferred.leader_for(group) == ("n1" if "n1" in holders else holders[0])


@pytest.mark.parametrize("leaders", ["follow", "first"])
def test_no_two_nodes_send_a_group_back_and_forth(leaders: str) -> None:
    """Whatever clients do, and in whatever order the nodes hear of it: who should lead, by the
    account of who leads now, keeps the group by its own."""
    draw = random.Random(7)
    c = Cluster(leaders)
    for _ in range(2000):
        busy = draw.choice(NODES) if draw.random() < 0.8 else "n1"
        c.look({busy: draw.randint(0, 9000), "n2": draw.randint(0, 500)}, draw.randint(0, 300))
        for group in range(4):
            for leader, preferred in c.preferred.items():
                successor = preferred.leader_for(group)
                if successor != leader:
                    back = c.preferred[successor].leader_for(group)
                    assert back == successor or c.preferred[back].leader_for(group) == back


def test_the_preferred_leader_is_advertised_while_leaders_gather_elsewhere() -> None:
    c = Cluster()
    preferred = c.preferred["n1"]

    def advertised() -> list[str | None]:
        return [preferred.advertised_leader(group) for group in range(4)]

    for _ in range(GATHER_AFTER):
        assert advertised() == [None] * 4, "whoever leads"
        c.look({"n2": 9000})
    c.look({"n2": 9000})
    assert (c.leaders, advertised()) == (["n2"] * 4, SPREAD)
    preferred.on_down("n3")
    assert advertised() == [node if node != "n3" else None for node in SPREAD]
    for _ in range(SPREAD_AFTER + RETURNING_FOR):
        assert advertised() != [None] * 4, "they go back one by one"
        c.look({}, routed=9000)
    c.look({}, routed=9000)
    assert (c.leaders, advertised()) == (SPREAD, [None] * 4)


def test_who_loses_what_it_leads_is_flapping_for_a_while() -> None:
    preferred = preferred_at("n1")
    assert not preferred.flapping("n2")
    preferred.on_lost_leadership("n2")
    for _ in range(FLAPPING_FOR):
        assert preferred.flapping("n2") and not preferred.flapping("n3")
        preferred.on_interval(0, 0)
    assert not preferred.flapping("n2")
