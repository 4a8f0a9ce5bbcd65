"""Permanent loss of a majority's data, followed by ``raftcache force-recovery`` on one surviving
node.

The data is destroyed at a point when the survivor has every committed entry. No acknowledged write
may therefore be lost, and all invariants hold as in any other run. The checkers cannot roll back
committed state, so recovery from a lagging survivor is tested in
``tests/simulation/faults/test_force_recovery.py`` instead.

The simulated operator calls ``ForcedRecovery.force`` directly. It also repeats its first request at
arbitrary times, as a real operator would after a timeout. The node must reject a repeated request.
"""

import contextlib
import random
from typing import Final

from jepsen_like.simulation.cluster import SimNode
from jepsen_like.simulation.faults.context import POLL_S, FaultAction, FaultContext

POLL_INTERVAL_S: Final = 0.1


class MajorityLoss:
    """Destroys a majority's data once the survivor is up to date, and then forces recovery."""

    def __init__(self, context: FaultContext, rng: random.Random, seconds: float) -> None:
        self._context = context
        self._cluster = context.cluster
        self._rng = rng
        self._seconds = seconds
        self._deadline = context.scheduler.now + seconds / 2
        self._survivor = context.victim(rng)
        others = context.others(self._survivor)
        self._victims = rng.sample(others, rng.randint(context.minority + 1, len(others)))
        self._forced_on: SimNode | None = None
        """The incarnation on which recovery was last forced. A restart may require it again."""
        self._tokens: tuple[str, ...] = ()
        """The recovery tokens of the first request, which the node must reject when repeated."""

    def begin(self) -> None:
        """Destroy the victims' data, unless the survivor fails to catch up in time."""
        context = self._context
        cluster = self._cluster
        rng = self._rng
        if not self._survivor_is_current():
            if context.scheduler.now < self._deadline:
                context.after(POLL_S, self.begin)
            return
        context.log(f"{', '.join(self._victims)} lose their data; {self._survivor} is up to date")
        cluster.force_recovering = True
        for name in self._victims:
            if cluster.durable_mode:
                cluster.wipe(name)
            else:
                cluster.crash(name, power=True)
            context.start_after(self._seconds * rng.uniform(0.0, 0.5), name)
        context.scheduler.call_later(rng.choice((0.0, 0.0, 1.0)), self._poll)

    def _survivor_is_current(self) -> bool:
        """Return whether the cluster is healthy and the survivor is fully up to date.

        It must know the latest term and durably store every committed entry. It also needs every
        entry of the other surviving nodes, which acknowledgments in flight could still commit.
        """
        cluster = self._cluster
        if (
            cluster.force_recovering
            or cluster.membership_changed
            or cluster.without_state
            or cluster.damaged()
        ):
            return False
        if cluster.corrupted or cluster.apply_faults:
            return False  # the survivor may be about to stop
        for group, survivor_replica in cluster.nodes[self._survivor].replicas.items():
            log = survivor_replica.raft.log
            rafts = [replica.raft for _, replica in cluster.replicas(group)]
            if not any(raft.leader_ready and raft.log.term == log.term for raft in rafts):
                return False  # only a ready leader knows what was committed before earlier restarts
            for node, replica in cluster.replicas(group):
                other = replica.raft.log
                commit = replica.raft.commit_index
                if node.name not in self._victims:
                    commit = other.last_index
                if other.term > log.term or commit > log.durable_index or not log.vote_durable:
                    return False
                if commit >= log.first_index and log.term_at(commit) != other.term_at(commit):
                    return False
        return True

    def _poll(self) -> None:
        """Run one step of the operator, which continues even after fault injection has ended."""
        cluster = self._cluster
        node = cluster.nodes.get(self._survivor)
        if self._forced_on is not None and self._is_recovered():
            cluster.force_recovering = False
            return
        if node is not None and node is not self._forced_on:
            node.process.call_soon(self._force, node)
        if node is not None and self._tokens:
            node.process.call_soon(self._repeat_request, node)
        self._context.scheduler.call_later(POLL_INTERVAL_S, self._poll)

    def _is_recovered(self) -> bool:
        """Return whether all nodes have recovered their data and no node is still completing a
        forced recovery.
        """
        cluster = self._cluster
        if cluster.damaged() or (cluster.without_state and not cluster.durable_mode):
            return False
        return not any(node.peers.survivor for node in cluster.nodes.values())

    def _force(self, node: SimNode) -> None:
        has_leader = [replica.raft.has_leader for replica in node.replicas.values()]
        if node is self._forced_on or (any(has_leader) and self._forced_on is None):
            return
        tokens = node.status().recovery_tokens
        if self._forced_on is None:
            self._tokens = tokens
        elif len(self._cluster.nodes) < len(self._cluster.names):
            return  # like the command, first check that the other nodes have no majority
        else:
            tokens = tuple(
                x for x in tokens if not self._has_majority(*node.forced_recovery.groups_of([x]))
            )
        self._forced_on = node
        self._cluster.counts["forced recoveries"] += 1
        if tokens:
            groups = node.forced_recovery.force((), node.forced_recovery.groups_of(tokens))
            self._context.log(f"force-recovery on {node.name}: groups {groups}")

    def _has_majority(self, group: int) -> bool:
        rafts = [replica.raft for _, replica in self._cluster.replicas(group)]
        return 2 * sum(not raft.recovery.active for raft in rafts) > len(self._cluster.names)

    def _repeat_request(self, node: SimNode) -> None:
        with contextlib.suppress(ValueError):
            groups = node.forced_recovery.groups_of(self._tokens)
            details = f"{node.name} accepted already used recovery tokens for groups {groups}"
            self._context.scheduler.violation("repeated force-recovery accepted", details)


def _check_rejected_with_leader(context: FaultContext, node: SimNode) -> None:
    """Check that a node rejects force-recovery while all of its groups have a leader."""
    if not node.peers.id_stored:
        return  # a node without a stored cluster ID rejects the request with an exception
    has_leader = all(replica.raft.has_leader for replica in node.replica_manager.voters.values())
    if has_leader and (groups := node.forced_recovery.force()):
        details = f"{node.name}: groups {groups} have a leader"
        context.scheduler.violation("force-recovery accepted despite a leader", details)


def _force_recovery(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Check that a needless recovery is rejected, and with full replication, lose a majority."""
    cluster = context.cluster
    if (node := cluster.nodes.get(rng.choice(cluster.names))) is not None:
        node.process.call_soon(_check_rejected_with_leader, context, node)
    if cluster.replication == len(cluster.names):
        MajorityLoss(context, rng, seconds).begin()


ACTIONS: Final[dict[str, FaultAction]] = {"force-recovery": _force_recovery}
