"""Leader placement follows sustained changes in the client distribution."""

import random

import pytest

from raftcache.cluster.control.leader_balancer import (
    CLAIM_AFTER_INTERVALS,
    FLAPPING_INTERVALS,
    RELEASE_AFTER_INTERVALS,
    RETURN_INTERVALS,
    SPREAD_AFTER_INTERVALS,
    PreferredLeaders,
)
from raftcache.cluster.messages import LoadReport
from raftcache.cluster.placement import place_groups
from tests.support.cluster.stage import topology_of

NODES = ("n1", "n2", "n3")


def preferred_at(
    node: str, nodes: tuple[str, ...] = NODES, *, groups: int = 4, placement: str = "follow"
) -> PreferredLeaders:
    return PreferredLeaders(topology_of(nodes, node, groups=groups, replication=3), placement)


SPREAD = ["n1", "n2", "n3", "n1"]
SHARED = ["n1"] * 4


class Cluster:
    """Three nodes that exchange load reports."""

    def __init__(self, placement: str = "follow") -> None:
        self.preferred = {node: preferred_at(node, placement=placement) for node in NODES}
        self.operations = {node: [0, 0] for node in NODES}
        self.step({})

    def step(self, plain: dict[str, int], routed: int = 0) -> None:
        """Add the given client operations and advance all nodes by one interval."""
        for node, preferred in self.preferred.items():
            operations = self.operations[node]
            operations[0] += plain.get(node, 0) + routed
            operations[1] += routed
            load = preferred.on_interval(operations[0], operations[1])
            for other in self.preferred.values():
                if other is not preferred:
                    other.on_load_report(node, load)

    @property
    def leaders(self) -> list[str]:
        """The desired leader of each group, on which all nodes must agree."""
        nodes = self.preferred.values()
        views = [[node.leader_for(group) for group in range(4)] for node in nodes]
        assert all(view == views[0] for view in views)
        return views[0]


def test_groups_share_a_leader_while_clients_are_spread() -> None:
    c = Cluster()
    for _ in range(10):
        c.step({"n1": 5000, "n2": 4000, "n3": 6000})
        assert c.leaders == SHARED


def test_leaders_follow_concentrated_clients_and_return() -> None:
    c = Cluster()
    for _ in range(CLAIM_AFTER_INTERVALS):
        assert c.leaders == SHARED, "a burst must not move leaders"
        c.step({"n2": 9000, "n3": 500})
    assert c.leaders == ["n2"] * 4
    for _ in range(20):
        c.step({})
    assert c.leaders == ["n2"] * 4, "an idle period must not move leaders"
    for _ in range(RELEASE_AFTER_INTERVALS):
        assert c.leaders == ["n2"] * 4
        c.step({"n1": 4000, "n2": 3000, "n3": 4000})
    assert c.leaders == SHARED


def test_leaders_are_spread_for_cluster_clients() -> None:
    c = Cluster()
    for _ in range(20):
        c.step({"n1": 1000}, routed=2000)
    assert c.leaders == SPREAD
    for _ in range(5):
        c.step({"n1": 1000})
    assert c.leaders == ["n1"] * 4
    for _ in range(RELEASE_AFTER_INTERVALS):
        c.step({"n1": 1000}, routed=2000)
    assert c.leaders == SPREAD
    for _ in range(SPREAD_AFTER_INTERVALS + 2):
        c.step(dict.fromkeys(NODES, 1000))
    assert c.leaders == SHARED


def test_bursts_of_cluster_clients_move_no_leader() -> None:
    c = Cluster()
    for interval in range(5 * SPREAD_AFTER_INTERVALS):
        c.step(dict.fromkeys(NODES, 1000), routed=2000 * (interval % SPREAD_AFTER_INTERVALS < 5))
        assert c.leaders == SHARED


def test_nodes_with_different_settings_agree() -> None:
    c = Cluster()
    c.preferred["n2"] = preferred_at("n2", placement="spread")
    for _ in range(2):
        c.step({})
    assert c.leaders == SPREAD


def test_claim_of_disconnected_node_is_dropped() -> None:
    c = Cluster()
    for _ in range(5):
        c.step({"n3": 9000})
    assert c.leaders == ["n3"] * 4
    c.preferred.pop("n3")
    for preferred in c.preferred.values():
        preferred.on_down("n3")
    assert c.leaders == SHARED


def test_load_report_carries_readiness() -> None:
    preferred, other = map(preferred_at, ("n1", "n2"))
    assert not other.ready("n1"), "no report received yet"
    other.on_load_report("n1", preferred.on_interval(0, 0, ready=False))
    assert not other.ready("n1")
    other.on_load_report("n1", preferred.on_interval(0, 0))
    assert other.ready("n1")


def test_readiness_survives_one_unready_interval() -> None:
    """Otherwise each leader change would advertise the node without slots for a second."""
    preferred = preferred_at("n1")
    reported = [
        preferred.on_interval(0, 0, ready=ready).ready
        for ready in (True, False, True, False, False)
    ]
    assert reported == [True, True, True, True, False]
    assert not preferred.ready("n1")


def test_spread_placement_never_moves_leaders() -> None:
    c = Cluster("spread")
    for _ in range(20):
        c.step({"n3": 9000})
    assert c.leaders == SPREAD


def test_claim_covers_only_hosted_groups() -> None:
    nodes = tuple(f"n{i}" for i in range(1, 6))
    preferred = preferred_at("n1", nodes, groups=5)
    placement = place_groups(5, nodes, 3)
    for i in range(1, 5):
        preferred.on_interval(9000 * i, 0)
    for group, holders in enumerate(placement):
        assert preferred.leader_for(group) == ("n1" if "n1" in holders else holders[0])


@pytest.mark.parametrize("size", [4, 5, 6])
def test_clients_that_follow_the_leaders_do_not_sustain_a_claim(size: int) -> None:
    """They all used the shared leader before the cluster grew."""
    preferred = preferred_at("n1", tuple(f"n{i + 1}" for i in range(size)), groups=size)
    reports = (preferred.on_interval(3000 * i, 0).claims_all for i in range(1, 50))
    assert any(reports)
    preferred.on_load_report("n2", LoadReport(1000 * (size - 3), 0, claims_all=False, ready=True))
    assert sum(reports) == RELEASE_AFTER_INTERVALS - 1


def test_leadership_never_ping_pongs() -> None:
    """For any client load and report order, the successor that a leader picks keeps the group."""
    rng = random.Random(7)
    c = Cluster()
    for _ in range(2000):
        busy = rng.choice(NODES) if rng.random() < 0.8 else "n1"
        c.step({busy: rng.randint(0, 9000), "n2": rng.randint(0, 500)}, rng.randint(0, 300))
        for group in range(4):
            for leader, preferred in c.preferred.items():
                successor = preferred.leader_for(group)
                if successor != leader:
                    third = c.preferred[successor].leader_for(group)
                    assert third == successor or c.preferred[third].leader_for(group) == third


def test_preferred_leader_is_advertised_while_displaced() -> None:
    c = Cluster()
    preferred = c.preferred["n1"]

    def advertised() -> list[str | None]:
        return [preferred.advertised_leader(group) for group in range(4)]

    for _ in range(CLAIM_AFTER_INTERVALS):
        assert (c.leaders, advertised()) == (SHARED, SPREAD)
        c.step({"n2": 9000})
    c.step({"n2": 9000})
    assert (c.leaders, advertised()) == (["n2"] * 4, SPREAD)
    preferred.on_down("n3")
    assert advertised() == [node if node != "n3" else None for node in SPREAD]
    for _ in range(RELEASE_AFTER_INTERVALS + RETURN_INTERVALS):
        assert advertised() != [None] * 4, "groups return one at a time"
        c.step({}, routed=9000)
    c.step({}, routed=9000)
    assert (c.leaders, advertised()) == (SPREAD, [None] * 4)


def test_node_is_flapping_after_losing_election() -> None:
    preferred = preferred_at("n1")
    assert not preferred.flapping("n2")
    preferred.mark_flapping("n2")
    for _ in range(FLAPPING_INTERVALS):
        assert preferred.flapping("n2") and not preferred.flapping("n3")
        preferred.on_interval(0, 0)
    assert not preferred.flapping("n2")
