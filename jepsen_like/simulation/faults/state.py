"""State machine faults: failures while applying an entry, and silent corruption.

The corruption fault modifies only a part of the replicated state that no client reads. If it
corrupted the value of a key, the replica would serve that value until the replicas next compare
their state digests, and the other checkers would correctly report a violation.
"""

import contextlib
import random
from typing import Final

from jepsen_like.simulation.cluster import SimNode
from jepsen_like.simulation.faults.context import FaultAction, FaultContext

OPERATOR_INTERVAL_S: Final = 0.05
"""Interval at which the simulated operator tries to skip a poison entry."""


def _fail_once(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Make one node fail to apply its next entry, as if it had run out of memory."""
    cluster = context.cluster
    victim = context.victim(rng)
    deadline = context.scheduler.now + seconds

    def should_fail(node: SimNode, group: int, index: int) -> bool:
        if node.name != victim:
            return False
        cluster.apply_faults.remove(should_fail)
        # With a disk, repeated failures stop the replica, which then depends on its peers.
        allowed = context.may_crash(victim) and context.may_damage(victim)
        if context.ended or context.scheduler.now > deadline or not allowed:
            return False
        context.log(f"{victim} fails to apply entry {index} of group {group}")
        return True

    cluster.apply_faults.append(should_fail)


def _corrupt(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Silently corrupt the state machine of one replica, so that it diverges from the other
    replicas.

    The fault overwrites ``Cache.users`` (the ACL user table) in a group other than
    group 0. Those groups do not use the field, so clients never read the corrupt data.
    """
    cluster = context.cluster
    victim = context.victim(rng)
    node = cluster.nodes.get(victim)
    groups = [] if node is None else sorted({*node.replicas} - {0} - cluster.corrupted)
    if node is not None and groups and context.may_damage(victim):
        group = rng.choice(groups)
        context.log(f"state of group {group} corrupted on {victim}")
        cluster.corrupted.add(group)
        cluster.counts["replica states corrupted"] += 1
        node.replicas[group].machine.cache.users = b"corrupted"


class PoisonEntry:
    """A log entry that always fails on every replica, and the simulated operator that skips it."""

    def __init__(self, context: FaultContext, group: int) -> None:
        self._context = context
        self._cluster = context.cluster
        self._group = group
        self._index = 0
        logs = [
            node.raft_logs[group]
            for node in self._cluster.last_incarnation.values()
            if group in node.raft_logs
        ]
        self._after = max((log.last_index for log in logs), default=0)
        """Highest log index when the fault started. No replica has applied a later entry."""

    def should_fail(self, node: SimNode, group: int, index: int) -> bool:
        """Return whether this is the first entry appended after the fault started."""
        context = self._context
        if group != self._group:
            return False
        if not self._index and index > self._after:
            if context.ended or self._cluster.membership_changed:
                self._after = index
                return False
            self._index = index
            context.log(f"entry {index} of group {group} is poisoned")
            self._run_operator()
        return index == self._index

    def _run_operator(self) -> None:
        rafts = [
            (node, node.hosted[self._group].raft)
            for node in self._cluster.nodes.values()
            if self._group in node.hosted
        ]
        if any(raft.applied_index > self._index for _, raft in rafts):
            self._cluster.poisoned = False
            return
        self._cluster.poisoned = True
        for node, raft in rafts:
            if raft.is_leader and raft.fail_stop.stop:
                node.process.call_soon(self._skip, node)
        self._context.scheduler.call_later(OPERATOR_INTERVAL_S, self._run_operator)

    def _skip(self, node: SimNode) -> None:
        with contextlib.suppress(ValueError):  # not all replicas have stopped yet
            node.replica_manager.skip_entry(
                self._group, self._index, keep_partial=False, force=True
            )


def _poison(context: FaultContext, rng: random.Random, seconds: float) -> None:
    cluster = context.cluster
    healthy = cluster.bootstrapped and not (
        cluster.damaged() or cluster.force_recovering or cluster.membership_changed
    )
    if healthy and not (cluster.apply_faults or cluster.corrupted):
        cluster.apply_faults.append(PoisonEntry(context, rng.randrange(cluster.groups)).should_fail)


ACTIONS: Final[dict[str, FaultAction]] = {
    "state-failure": _fail_once,
    "state-corruption": _corrupt,
    "state-poison": _poison,
}
