"""Who leads is written down once, and whoever listens hears of changes."""

from __future__ import annotations

from tests.support.cluster.stage import topology_of


def test_listeners_hear_of_each_new_leader_once() -> None:
    topology, heard = topology_of(("n1", "n2", "n3"), groups=2), list[int]()
    topology.listen(heard.append)
    for leader in ("n1", "n1", None, "n2"):
        topology.set_leader(1, leader)
    assert (heard, topology.leaders[0], topology.leaders[1]) == ([1, 1, 1], None, "n2")


def test_who_was_the_leader_of_an_earlier_term_is_not_taken_for_the_present_one() -> None:
    topology = topology_of(("n1", "n2", "n3"), groups=1)
    topology.on_led(0, "n2", term=4)
    topology.on_led(0, "n3", term=5)
    topology.on_led(0, "n2", term=4)
    assert topology.leaders[0] == "n3"


def test_a_leader_that_was_given_up_wrongly_is_believed_again() -> None:
    topology = topology_of(("n1", "n2", "n3"), groups=1)
    topology.on_led(0, "n2", term=4)
    topology.set_leader(0, None)
    topology.on_led(0, "n2", term=4)
    assert topology.leaders[0] == "n2"


def test_only_nodes_that_have_a_port_have_its_address() -> None:
    topology = topology_of(("n1", "n2"), groups=1)
    assert topology.addresses("peer") == {"n1": ("n1", 1), "n2": ("n2", 1)}
    assert topology.addresses("resp") == {}
