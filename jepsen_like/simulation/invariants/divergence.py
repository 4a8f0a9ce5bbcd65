"""Checker for fail-stop behavior and state digests.

- A state machine that has failed never applies another entry or serves a read.
- Digests differ only in groups in which a fault has corrupted a replica.
- After the last fault, no replica remains stopped or differs from the majority.
"""

from collections import Counter

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.waivers import waive


class DivergenceChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reported = False
        self._diverged = set[int]()

    def _report(self, kind: str, details: str) -> None:
        if not self._reported:
            self._reported = True
            self._cluster.scheduler.violation(kind, details)

    def on_applied(self, node: SimNode, group: int, index: int) -> None:
        self._check_not_failed(node, group, f"applied entry {index}")

    def on_serve_read(self, node: SimNode, group: int) -> None:
        self._check_not_failed(node, group, "served a read")

    def _check_not_failed(self, node: SimNode, group: int, action: str) -> None:
        if node.process.alive and node.failed.get(group) is node.hosted[group].machine:
            self._report(
                "failed replica still active",
                f"group {group} on {node.name} {action} after its state machine failed",
            )

    def check(self) -> None:
        """Report any digest mismatch that was not caused by injected corruption."""
        cluster = self._cluster
        for node in cluster.nodes.values():
            for group, replica in node.hosted.items():
                if not replica.raft.state_check.mismatches or group in self._diverged:
                    continue
                self._diverged.add(group)
                if not waive(cluster.counts, "corrupted replica", group in cluster.corrupted):
                    self._report(
                        "state digests differ",
                        f"group {group} on {node.name}: digest mismatch, although no fault"
                        " corrupted this group",
                    )

    def unrepaired(self) -> list[str]:
        """Describe the replicas that are stopped or differ from the majority."""
        cluster = self._cluster
        problems = [
            f"group {group} on {node.name}: {replica.raft.fail_stop.stop}"
            for node in cluster.nodes.values()
            for group, replica in node.hosted.items()
            if replica.raft.fail_stop.stop
        ]
        for group in sorted(cluster.corrupted):
            states = Counter(each.machine.cache.users for _, each in cluster.replicas(group))
            if len(states) > 1 and max(states.values()) >= cluster.committed(group).majority:
                problems.append(f"group {group}: a corrupted replica was not repaired")
        return problems
