"""Simulated clusters whose memory is easy to fill."""

from typing import Any

from raftcache.cache.ops import Status
from tests.support.cluster.stage import Stage

VALUE = bytes(20_000)


def small_stage(**settings: Any) -> Stage:
    """Start four nodes with 1 MiB each, and two groups with three replicas each."""
    return Stage(durable=False, size=4, groups=2, replication=3, max_memory=2**20, **settings)


def node_without_replica(stage: Stage, group: int) -> str:
    """Return a node that hosts no replica of ``group``."""
    return next(name for name, node in stage.cluster.nodes.items() if group not in node.replicas)


def fill(stage: Stage, group: int) -> None:
    """Store keys in ``group``, which must not evict them, until its budget can grow no further."""
    stored = rejected = 0
    while rejected < 3:
        if stage.set(stage.key_of(group, stored), VALUE).status is Status.CREATED:
            stored += 1
            rejected = 0
        else:
            rejected += 1
            stage.wait(1.0)
