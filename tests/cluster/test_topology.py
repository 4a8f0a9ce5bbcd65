"""Leader tracking and address lookup in ``Topology``."""

from tests.support.cluster.stage import topology_of


def test_topology_notifies_listeners_once_per_leader_change() -> None:
    topology = topology_of(("n1", "n2", "n3"), groups=2)
    notified = list[int]()
    topology.listen(notified.append)
    for leader in ("n1", "n1", None, "n2"):
        topology.set_leader(1, leader)
    assert (notified, topology.leaders[0], topology.leaders[1]) == ([1, 1, 1], None, "n2")


def test_topology_ignores_leader_of_earlier_term() -> None:
    topology = topology_of(("n1", "n2", "n3"), groups=1)
    topology.on_leader_report(0, "n2", term=4)
    topology.on_leader_report(0, "n3", term=5)
    topology.on_leader_report(0, "n2", term=4)
    assert topology.leaders[0] == "n3"


def test_topology_restores_cleared_leader_of_same_term() -> None:
    topology = topology_of(("n1", "n2", "n3"), groups=1)
    topology.on_leader_report(0, "n2", term=4)
    topology.set_leader(0, None)
    topology.on_leader_report(0, "n2", term=4)
    assert topology.leaders[0] == "n2"


def test_topology_addresses_omit_nodes_without_protocol() -> None:
    topology = topology_of(("n1", "n2"), groups=1)
    assert topology.addresses("peer") == {"n1": ("n1", 1), "n2": ("n2", 1)}
    assert topology.addresses("resp") == {}
