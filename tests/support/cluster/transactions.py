"""Helpers to start and inspect transactions in a simulated cluster."""

from raftcache.cache.ops import Atomic, Idempotent, Result, Set
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.stage import Stage


def start_transaction(stage: Stage, op: Atomic | Idempotent, via: str = "n1") -> list[Result]:
    """Start a transaction and return a list to which its result is appended."""
    node = stage.node(via)
    results = list[Result]()
    node.atomically(RequestContext(node.now() + 5.0), op, results.extend)
    return results


def run_transaction(stage: Stage, op: Atomic | Idempotent, via: str = "n1") -> Result:
    results = start_transaction(stage, op, via)
    stage.until(lambda: bool(results))
    return results[0]


def transactions_settled(stage: Stage) -> bool:
    """Return whether no replica has an unfinished transaction."""
    replicas = [r for node in stage.cluster.nodes.values() for r in node.replicas.values()]
    return not any(replica.machine.participant.prepared for replica in replicas)


def leave_prepared(stage: Stage) -> bytes:
    """Leave a transaction prepared in group 0 while group 1 is unavailable, and return its locked
    key.
    """
    stage.lead(0, "n1")
    stage.until(lambda: stage.leader(0) == "n1")
    one = stage.key_of(0)
    two = stage.key_of(1)
    for node in stage.cluster.nodes.values():  # drop all Raft messages of group 1
        node.peers.groups[1] = lambda *message: None
    start_transaction(stage, Atomic((Set(one, b"first"), Set(two, b"x"))))
    stage.until(lambda: bool(stage.node("n1").replicas[0].machine.participant.locks))
    return one
