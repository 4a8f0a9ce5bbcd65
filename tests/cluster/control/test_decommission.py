"""Rejection of node removals."""

from typing import Any

from raftcache.cluster.control.decommission import eviction_estimate, rejection_reason
from raftcache.cluster.control.planner import ClusterState, NodeState
from raftcache.cluster.messages import RemoveRequest
from tests.support.cluster.planner import MB, new_cluster, with_nodes
from tests.support.cluster.stage import Stage

UNREACHABLE = NodeState(240 * MB, up=False)


def rejection(cluster: ClusterState, *nodes: str, **options: Any) -> str | None:
    return rejection_reason(cluster, [*cluster.nodes], RemoveRequest(nodes, **options))


def test_removal_rejects_unknown_node() -> None:
    assert rejection(new_cluster(3), "n2", "n9") == "unknown node n9; the members are n1, n2 and n3"
    assert rejection(new_cluster(1), "n9") == "unknown node n9; the only member is n1"


def test_removal_rejects_under_replication() -> None:
    assert rejection(new_cluster(3), "n2") == (
        "removing n2 would leave 2 of 3 nodes for a replication factor of 3: add a node first,"
        " or pass --allow-under-replication"
    )
    assert rejection(new_cluster(3), "n2", allow_under_replication=True) is None
    assert rejection(new_cluster(4), "n2") is None
    assert (rejection(new_cluster(4), "n2", "n4") or "").startswith(
        "removing n2 and n4 would leave 2 of 4 nodes"
    )


def test_removal_does_not_count_leaving_nodes() -> None:
    cluster = with_nodes(new_cluster(4), n4=NodeState(240 * MB, leaving=True))
    assert (rejection(cluster, "n2") or "").startswith("removing n2 would leave 2 of 3 nodes")


def test_removal_of_all_nodes_cannot_be_forced() -> None:
    reason = rejection(new_cluster(2), "n1", "n2", allow_under_replication=True)
    assert reason == "removing n1 and n2 would leave no nodes: add a node first"


def test_removal_needs_capacity_only_for_protected_keys() -> None:
    cluster = new_cluster(4, 8, 250 * MB // 8)
    small = with_nodes(cluster, **dict.fromkeys(cluster.nodes, NodeState(192 * MB)))
    assert rejection(small, "n2") is None
    assert round(eviction_estimate(small, ["n2"]) / MB) == 250 - 192
    protected = small._replace(pinned=small.sizes)
    assert rejection(protected, "n2") == (
        "the remaining nodes have no capacity for the keys that cannot be evicted: add memory"
        " or a node, or delete protected keys"
    )
    assert rejection(with_nodes(protected, n5=NodeState(192 * MB)), "n2") is None
    assert eviction_estimate(with_nodes(small, n5=NodeState(192 * MB)), ["n2"]) == 0


def test_removal_allows_dead_node() -> None:
    assert rejection(with_nodes(new_cluster(4), n2=UNREACHABLE), "n2") is None


def test_removal_rejected_while_group_lacks_majority() -> None:
    cluster = ClusterState(
        [("n3", "n4", "n5"), ("n1", "n4", "n5"), ("n2", "n1", "n3")],
        {**new_cluster(5).nodes, "n1": UNREACHABLE, "n2": UNREACHABLE},
        3,
        [0, 0, 0],
        leaderless=frozenset({2}),
    )
    assert rejection(cluster, "n1", allow_under_replication=True) == (
        "group 2 has lost its majority (unreachable: n1, n2): restart these nodes, or see"
        " raftcache force-recovery"
    )


def test_removal_is_not_reported_as_rejected_if_the_reply_is_lost() -> None:
    stage = Stage(size=4, replication=3, durable=False)
    stage.lead(0, "n1")
    node = stage.node("n3")
    removal = node.removals.submit(RemoveRequest(("n4",)), node.now() + 5.0)
    stage.until(lambda: stage.node().topology.listed["n4"].remove_up_to > 0)
    stage.isolate("n3")
    assert stage.result(removal) is None
