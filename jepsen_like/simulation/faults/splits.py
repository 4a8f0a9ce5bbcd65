"""Splits of groups, and faults at each of their steps."""

import random
from collections.abc import Callable
from functools import partial
from typing import Final

from jepsen_like.simulation.faults import disk, force_recovery, membership, process, raft
from jepsen_like.simulation.faults.context import FaultAction, FaultContext
from jepsen_like.simulation.faults.triggered import FAULT_KINDS, inject_fault
from raftcache.cache.keyspace.ring import parent_of
from raftcache.raft.member_list import MemberList

MAX_SPLITS: Final = 3
"""Limit on the explicit splits of a run, because each group costs CPU time."""
STALL_PROBABILITY: Final = 0.4
MOVE_PROBABILITY: Final = 0.5
HOLD_S: Final = 0.6
"""Exceeds the time until the controller learns of the move that a membership fault causes."""
STEP_MARKS: Final = (
    "split starts the sweep",
    "split freezes the parent's voters",
    "split creates the child",
    "split child has a leader",
    "split: step proposed",
    "split: Detach applied",
    "split: Adopt applied",
    "split finished",
)
_BASIC: Final = {**process.ACTIONS, **raft.ACTIONS, **membership.ACTIONS, **force_recovery.ACTIONS}
_INTERRUPTIONS: Final = ("transfer-storm", "snapshot", "slow", "replace", "force-recovery")
_MOVES: Final = ("replace", "replace", "move-stale-leader", "move-recovery")
_DISK_INTERRUPTIONS: Final = ("crash-all", "crash-all", "disk-full", "disk-slow")


def _split(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Raise ``groups``, as soon as that no longer changes the groups of the bootstrap."""
    cluster = context.cluster
    if not cluster.bootstrapped:
        context.after(membership.POLL_INTERVAL_S, lambda: _split(context, rng, seconds))
        return
    groups = cluster.min_groups + rng.choice((1, 1, 2, 3))
    cluster.raise_groups(min(groups, cluster.initial_groups + MAX_SPLITS))
    context.log(f"groups raised to {cluster.min_groups}")


def _interrupt(context: FaultContext, rng: random.Random, name: str, seconds: float) -> None:
    """Inject a fault while the node ``name`` is at a step of a split."""
    cluster = context.cluster
    others = context.others(name)
    cluster.counts["splits interrupted"] += 1
    if not others or rng.random() < 0.4:
        kinds = (*FAULT_KINDS, "depose", "wipe", "wipe")
        inject_fault(context, rng, name, rng.choice(others or [name]), kinds)
        return
    family = rng.choice((*_INTERRUPTIONS, *_DISK_INTERRUPTIONS * cluster.durable_mode))
    context.log(f"{family} interrupts the split")
    context.after(0.0, lambda: (_BASIC | disk.ACTIONS)[family](context, rng, seconds))


def _stall(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Stall a follower of the parent or the child."""
    child = context.cluster.groups - 1
    replicas = context.cluster.replicas(rng.choice((parent_of(child), parent_of(child), child)))
    if followers := [(node, each.raft) for node, each in replicas if not each.raft.is_leader]:
        node, group = rng.choice(followers)
        context.log(f"group {group.id} stalls on {node.name}")
        node.stall(group, seconds, ended=lambda: context.ended)


def _move_during_sweep(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Replace a node, and delay the freeze until then, because few keys are swept too quickly."""
    until = context.scheduler.now + HOLD_S

    def held(advance: Callable[..., MemberList], members: MemberList, moving: bool) -> MemberList:
        return advance(members, moving=moving or context.scheduler.now < until)

    for node in context.cluster.nodes.values():
        splitter = node.controller.splitter
        splitter.advance = partial(held, splitter.advance)  # type: ignore[method-assign]
    family = rng.choice(_MOVES)
    context.log(f"{family} during the sweep")
    context.after(0.0, lambda: membership.ACTIONS[family](context, rng, seconds))


def _arm(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Interrupt the splits at one or two steps. A replica's step has a mark on every replica."""
    steps = rng.sample(STEP_MARKS, rng.choice((1, 2, 2)))
    countdowns = {mark: rng.randint(1, 3) if ":" in mark else 1 for mark in steps}
    moves = rng.random() < MOVE_PROBABILITY

    def on_mark(mark: str) -> None:
        nonlocal moves
        node = context.scheduler.current
        if node is None or context.ended:
            return
        if mark == "split starts the sweep" and moves:
            moves = False
            _move_during_sweep(context, rng, seconds)
        if mark == "split child has a leader" and rng.random() < STALL_PROBABILITY:
            _stall(context, rng, rng.choice((0.05, seconds, 1.3)))
        if mark in countdowns:
            countdowns[mark] -= 1
            if not countdowns[mark]:
                context.log(f"{node.name} reached mark {mark!r}")
                _interrupt(context, rng, node.name, seconds)

    context.marks.on_mark.append(on_mark)


def _interrupted(context: FaultContext, rng: random.Random, seconds: float) -> None:
    _arm(context, rng, seconds)
    _split(context, rng, seconds)


def _automatic(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Add a node to the initial members. The run has a short ``dead_node_timeout``."""
    cluster = context.cluster
    if cluster.names == cluster.initial_members and membership.begin_change(context, rng, seconds):
        _arm(context, rng, seconds)
        membership.add_node(context, rng)


ACTIONS: Final[dict[str, FaultAction]] = {
    "split-plain": _split,
    "split-interrupted": _interrupted,
    "split-automatic": _automatic,
}
