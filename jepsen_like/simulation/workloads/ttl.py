"""The TTL workload, which knows each group's term and so also detects a TTL that is too high."""

from __future__ import annotations

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.self_checking import TtlClient


class SimTtlClient(TtlClient):
    """A ``TtlClient`` that has access to the terms of the groups."""

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        super().__init__(target)
        self._cluster = cluster

    def _term(self, key: str) -> object:
        replicas = self._cluster.replicas(group := self._cluster.slots.group_of(key.encode()))
        return group, max((replica.raft.log.term for _, replica in replicas), default=0)
