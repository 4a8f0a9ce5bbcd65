"""The TTL workload, which knows each group's term and so also detects a TTL that is too high."""

import math

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.waivers import waive
from jepsen_like.workloads.self_checking import ELECTION_LAG_MS, TtlClient


class SimTtlClient(TtlClient):
    """A ``TtlClient`` that has access to the terms of the groups."""

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        super().__init__(target)
        self._cluster = cluster

    def _term(self, key: str) -> tuple[int, int]:
        replicas = self._cluster.replicas(group := self._cluster.slots.group_of(key.encode()))
        return group, max((replica.raft.log.term for _, replica in replicas), default=0)

    def _max_extension_ms(self, key: str, term: object, age_s: float) -> float:
        assert isinstance(term, tuple)
        group, latest = self._term(key)
        lacked = self._cluster.lacked_correct_clocks
        elections: int = abs(latest - term[1]) if group == term[0] else 1 + int(age_s)
        if elections and waive(self._host.counts, "no majority of correct wall clocks", lacked):
            return math.inf
        return ELECTION_LAG_MS * max(1, elections)
