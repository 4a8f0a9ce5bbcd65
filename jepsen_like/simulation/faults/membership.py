"""Membership changes: nodes join, leave, fail permanently and return unexpectedly.

These are normal operations with adversarial timing. Each may start while another is in progress.
For 50% of them, another fault is injected just as a node reaches one of the steps of moving a
replica (see the ``triggered`` module).
"""

import asyncio
import math
import random
from collections.abc import Callable
from typing import Any, Final

from jepsen_like.simulation.cluster import DEFAULT_MEMORY, SMALL_MEMORY
from jepsen_like.simulation.faults.context import FaultAction, FaultContext
from jepsen_like.simulation.faults.triggered import MOVE_FAULT_KINDS, arm_trigger, wipe
from raftcache.cluster.messages import RemoveReply, RemoveRequest

MOVE_STEP_MARKS: Final = (
    "node added to membership list",
    "node removed",
    "learner starts catching up",
    "replica created",
    "group configuration change appended to log",
    "leadership transferred before removal",
    "replica deleted",
)
"""The coverage marks at the steps of a replica move."""
LEADER_STEP_MARKS: Final = (
    "learner starts catching up",
    "configuration change waits for voters to catch up",
    "group configuration change appended to log",
    "leadership transferred before removal",
)
"""Names of the coverage marks that a group's leader reaches while it moves a replica."""
DEAD_NODE_TIMEOUT_S: Final = (0.3, 1.0, 2.0)
"""Possible values of ``dead_node_timeout`` in runs with the ``heal`` fault."""
ZONE_LAYOUTS: Final = ("", "", "abc", "abc", "aabc", "ab")
"""Zones for runs with membership changes. The machines get the letters round-robin."""
POLL_INTERVAL_S: Final = 0.1


def begin_change(
    context: FaultContext, rng: random.Random, seconds: float, *, triggers: bool = True
) -> bool:
    """Prepare a membership change, optionally with a triggered fault, or return False."""
    cluster = context.cluster
    if not cluster.bootstrapped or cluster.force_recovering or cluster.unaware_of_restore:
        return False
    cluster.membership_changed = True
    if triggers and rng.random() < 0.5:
        arm_trigger(context, rng, seconds + 1.0, MOVE_STEP_MARKS, MOVE_FAULT_KINDS)
    return True


def add_node(context: FaultContext, rng: random.Random) -> None:
    """Start an additional node, sometimes with non-default settings."""
    cluster = context.cluster
    name = next((each for each in cluster.disks if each not in cluster.names), None)
    if name is None:
        return
    overrides: dict[str, Any] = {}
    if rng.random() < 0.3:
        default_memory = SMALL_MEMORY if cluster.small_memory else DEFAULT_MEMORY
        overrides = {"max_memory": default_memory * rng.choice((1, 2, 4))}
    if cluster.durable_mode and rng.random() < 0.2:
        overrides |= {"leave_on_stop": True, "recovery_grace": 2.0}
    context.log(f"{name} joins with settings {overrides}")
    cluster.join(name, overrides)


def _join(context: FaultContext, rng: random.Random, seconds: float) -> None:
    if begin_change(context, rng, seconds):
        add_node(context, rng)
        if rng.random() < 0.4:
            context.after(rng.choice((0.0, seconds)), lambda: add_node(context, rng))


def _remove(
    context: FaultContext, rng: random.Random, victim: str, on_removed: Callable[[], object]
) -> None:
    """Request the removal of ``victim`` from random nodes, and then call ``on_removed``."""
    cluster = context.cluster
    under_replicate = rng.random() < 0.25
    if not cluster.durable_mode and cluster.stopping:
        under_replicate = (
            False  # the group may depend on the stopping node, which is about to lose its state
        )

    def request_removal(attempts: int) -> None:
        if cluster.nodes and attempts:
            node = cluster.nodes[rng.choice(sorted(cluster.nodes))]
            context.log(
                f"requesting removal of {victim} on {node.name}; allow under-replication:"
                f" {under_replicate}"
            )
            cluster.min_replicas = max(1, cluster.min_replicas - under_replicate)
            removal = RemoveRequest((victim,), allow_under_replication=under_replicate)

            def on_reply(future: asyncio.Future[RemoveReply | None]) -> None:
                reply = future.result()
                context.log(f"removal of {victim}: {reply}")
                if reply is None or reply.rejection:
                    context.after(0.5, lambda: request_removal(attempts - 1))
                else:
                    context.after(0.0, poll)

            node.process.call_soon(
                lambda: node.removals.submit(removal, node.now() + 0.5).add_done_callback(on_reply)
            )

    def poll() -> None:
        if victim in cluster.member_list():
            context.after(POLL_INTERVAL_S, poll)
        else:
            cluster.counts["nodes removed"] += 1
            on_removed()

    request_removal(1 if under_replicate else 4)


def _lose_permanently(context: FaultContext, rng: random.Random, victim: str) -> bool:
    """Permanently kill a node if the cluster tolerates that. Return whether it was done."""
    cluster = context.cluster
    if victim in cluster.lost_nodes or not context.may_damage(victim, permanently=True):
        return False
    cluster.lose_permanently(victim, power=rng.random() < 0.5)
    return True


def _leave(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Remove a running node, and then stop it, restart it or leave it running."""
    victim = context.victim(rng)
    on_removed = rng.choice(
        (
            lambda: _lose_permanently(context, rng, victim),
            lambda: None,
            context.crash_action(victim, False, seconds),
        )
    )
    if begin_change(context, rng, seconds):
        _remove(context, rng, victim, on_removed)


def _replace(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Replace a running or dead node with a new one."""
    victim = context.victim(rng)
    if begin_change(context, rng, seconds):
        if rng.random() < 0.5:
            _lose_permanently(context, rng, victim)
        add_node(context, rng)
        context.after(
            rng.choice((0.1, 0.4, seconds)),
            lambda: _remove(context, rng, victim, lambda: _lose_permanently(context, rng, victim)),
        )


def _move(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Add a node and remove another as soon as that is allowed, so that replicas move."""
    if not begin_change(context, rng, seconds, triggers=False):
        context.after(POLL_INTERVAL_S, lambda: _move(context, rng, seconds))
        return
    victim = context.victim(rng)
    add_node(context, rng)
    context.after(rng.choice((0.1, 0.3)), lambda: _remove(context, rng, victim, lambda: None))


def _move_with_stale_leader(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Move replicas, and during the move isolate or pause a leader until it is deposed."""
    arm_trigger(context, rng, math.inf, LEADER_STEP_MARKS, ("depose",), rng.choice((1, 2)))
    _move(context, rng, seconds)


def _move_with_recovery(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Move replicas while another replica recovers from the loss of its data."""
    arm_trigger(context, rng, math.inf, MOVE_STEP_MARKS, ("wipe", "wipe", "crash other"))
    if context.cluster.bootstrapped and rng.random() < 0.5:
        wipe(context, rng.choice(context.cluster.names), rng.uniform(0.0, seconds))
    _move(context, rng, seconds)


def _heal(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Permanently kill a node without removing it, and sometimes add a new one."""
    dead = begin_change(context, rng, seconds) and _lose_permanently(
        context, rng, context.victim(rng)
    )
    if dead and rng.random() < 0.6:
        context.after(rng.uniform(0.0, seconds), lambda: add_node(context, rng))


def _stale(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Revive permanently lost nodes with old or empty disks, sometimes in a partition."""
    cluster = context.cluster
    if not cluster.lost_nodes:
        _replace(context, rng, seconds)
        context.after(seconds + 1.0, lambda: _revive(context, rng, seconds))
    else:
        _revive(context, rng, seconds)


def _revive(context: FaultContext, rng: random.Random, seconds: float) -> None:
    cluster = context.cluster
    revived = []
    for name in sorted(cluster.lost_nodes):
        empty = not cluster.durable_mode or rng.random() < 0.4
        if not empty or cluster.preserves_cluster_id(name):
            cluster.revive(name, empty=empty)
            revived.append(name)
    if revived and rng.random() < 0.5:
        context.isolate([*revived, rng.choice(cluster.names)], seconds)


def _change_replication(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Perform a rolling restart with a different ``replication`` setting."""
    cluster = context.cluster
    replication = rng.choice((1, 3, 5))
    if cluster.durable_mode and begin_change(context, rng, seconds):
        cluster.min_replicas = min(cluster.min_replicas, replication)
        for index, name in enumerate(cluster.names):
            cluster.setting_overrides[name]["replication"] = replication
            context.after(
                index * seconds / len(cluster.names), context.crash_action(name, False, 0.0)
            )


ACTIONS: Final[dict[str, FaultAction]] = {
    "join": _join,
    "leave": _leave,
    "replace": _replace,
    "heal": _heal,
    "stale": _stale,
    "move-stale-leader": _move_with_stale_leader,
    "move-recovery": _move_with_recovery,
    "replication": _change_replication,
}
