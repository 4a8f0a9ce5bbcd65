"""Why nodes may not leave, in the words that users see."""

from __future__ import annotations

from typing import Any

from raftcache.cluster.control.decommission import refusal
from raftcache.cluster.control.planner import NodeState, Situation
from raftcache.cluster.messages import Remove
from tests.support.cluster.planner import MB, changed, founded

AWAY = NodeState(240 * MB, up=False)


def refused(situation: Situation, *nodes: str, **even: Any) -> str | None:
    return refusal(situation, [*situation.nodes], Remove(nodes, **even))


def test_a_node_that_is_no_member() -> None:
    assert refused(founded(3), "n2", "n9") == "no node is called n9; there are n1, n2 and n3"
    assert refused(founded(1), "n9") == "no node is called n9; there is n1"


def test_fewer_nodes_than_copies() -> None:
    assert refused(founded(3), "n2") == (
        "n2 is one of 3 nodes, and every key has 3 copies: add a node first, or say --fewer-copies"
    )
    assert refused(founded(3), "n2", fewer_copies=True) is None
    assert refused(founded(4), "n2") is None
    assert (refused(founded(4), "n2", "n4") or "").startswith("n2 and n4 are 2 of 4 nodes, and")


def test_nodes_that_are_leaving_do_not_count() -> None:
    situation = changed(founded(4), n4=NodeState(240 * MB, leaving=True))
    assert (refused(situation, "n2") or "").startswith("n2 is one of 3 nodes")


def test_the_last_node_stays_whatever_is_said() -> None:
    reason = refused(founded(2), "n1", "n2", fewer_copies=True, evict=True)
    assert reason == "no node would be left without n1 and n2: add a node first"


def test_too_little_room() -> None:
    situation = founded(4, 8, 250 * MB // 8)
    small = changed(situation, **dict.fromkeys(situation.nodes, NodeState(192 * MB)))
    assert refused(small, "n2") == (
        "the other nodes have room for 192 of 250 MB: add a node, raise max_memory, or say --evict"
    )
    assert refused(small, "n2", evict=True) is None
    assert refused(changed(small, n5=NodeState(192 * MB)), "n2") is None


def test_a_node_that_is_dead_may_be_removed() -> None:
    assert refused(changed(founded(4), n2=AWAY), "n2") is None


def test_a_group_without_its_majority() -> None:
    situation = Situation(
        [("n3", "n4", "n5"), ("n1", "n4", "n5"), ("n2", "n1", "n3")],
        {**founded(5).nodes, "n1": AWAY, "n2": AWAY},
        3,
        [0, 0, 0],
        leaderless=frozenset({2}),
    )
    assert refused(situation, "n1", fewer_copies=True, evict=True) == (
        "group 2 has lost its majority (n1, n2): start one of them, or see raftcache force-recovery"
    )
