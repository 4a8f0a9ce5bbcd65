"""Start and inspect transactions in a simulated cluster."""

from __future__ import annotations

from raftcache.cache.ops import Atomic, Once, Result, Set
from tests.support.cluster.stage import Stage


def do(stage: Stage, op: Atomic | Once, via: str = "n1") -> list[Result]:
    """Begin an operation; the list gets its result."""
    node, results = stage.node(via), list[Result]()
    node.atomically(op, node.now() + 5.0, results.extend)
    return results


def done(stage: Stage, op: Atomic | Once, via: str = "n1") -> Result:
    results = do(stage, op, via)
    stage.until(lambda: bool(results))
    return results[0]


def settled(stage: Stage) -> bool:
    """Whether no replica has a transaction that has not ended."""
    replicas = [r for node in stage.cluster.nodes.values() for r in node.replicas.values()]
    return not any(replica.machine.participant.prepared for replica in replicas)


def leave_open(stage: Stage) -> bytes:
    """Have a transaction vote in group 0 while group 1 has no majority; its keys stay locked.
    Returns the key of group 0."""
    stage.lead(0, "n1")
    stage.until(lambda: stage.leader(0) == "n1")
    one, two = stage.key_of(0), stage.key_of(1)
    for node in stage.cluster.nodes.values():  # nobody hears of group 1
        node.peers.groups[1] = lambda *message: None
    do(stage, Atomic((Set(one, b"first"), Set(two, b"x"))))
    stage.until(lambda: bool(stage.node("n1").replicas[0].machine.participant.locks))
    return one
