"""The members of the cluster change: nodes join, leave, die for good, and come back all the same.

These are no faults but for their timing: each may begin while the last is under way, and half of
them lay an ambush for whoever takes a step of a move.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any, Final

from jepsen_like.simulation.cluster import SMALL_MEMORY, USUAL_MEMORY
from jepsen_like.simulation.faults.context import Action, FaultContext
from jepsen_like.simulation.faults.triggered import lie_in_wait
from raftcache.cluster.messages import Remove, RemoveReply

STEPS: Final = (
    "node joins",
    "node removed",
    "learner begins",
    "replica made",
    "configuration appended",
    "leader hands over before it leaves",
    "replica deleted",
)
"""The marks at which a move takes a step."""
HEAL_AFTER_S: Final = (0.3, 1.0, 2.0)
"""The setting ``heal_after`` in runs with the family ``heal``."""
ZONES: Final = (None, "a", "b", "c")
LOOKS_EVERY_S: Final = 0.1
"""Interval at which an operator looks at the cluster."""


def _begin(context: FaultContext, draw: random.Random, seconds: float) -> bool:
    """Whether the members may change now: not before all know their cluster, nor while a node has
    old data without knowing it, or a majority has none."""
    cluster = context.cluster
    if not cluster.founded or cluster.surviving or cluster.unaware_of_restore:
        return False
    cluster.changing = True
    if draw.random() < 0.5:
        lie_in_wait(context, draw, seconds + 1.0, STEPS)
    return True


def _add(context: FaultContext, draw: random.Random) -> None:
    """Start one more node, in some cases with other settings."""
    cluster = context.cluster
    name = next((each for each in cluster.disks if each not in cluster.names), None)
    if name is None:
        return
    own: dict[str, Any] = {}
    if draw.random() < 0.3:
        usual = SMALL_MEMORY if cluster.small_memory else USUAL_MEMORY
        own = {"max_memory": usual * draw.choice((1, 2, 4)), "zone": draw.choice(ZONES)}
    if cluster.durable_mode and draw.random() < 0.2:
        own |= {"leave_on_stop": True, "recovery_grace": 2.0}
    context.log(f"{name} is a new node, with {own}")
    cluster.join(name, own)


def _join(context: FaultContext, draw: random.Random, seconds: float) -> None:
    if _begin(context, draw, seconds):
        _add(context, draw)
        if draw.random() < 0.4:
            context.after(draw.choice((0.0, seconds)), lambda: _add(context, draw))


def _remove(
    context: FaultContext, draw: random.Random, victim: str, removed: Callable[[], object]
) -> None:
    """Ask any node that ``victim`` leaves, a few times, and call ``removed`` when it has."""
    cluster, fewer = context.cluster, draw.random() < 0.25
    if not cluster.durable_mode and cluster.stopping:
        fewer = False  # the group may need the node that is about to forget everything

    def ask(tries: int) -> None:
        if cluster.nodes and tries:
            node = cluster.nodes[draw.choice(sorted(cluster.nodes))]
            context.log(f"{node.name} is asked to remove {victim}; fewer copies: {fewer}")
            cluster.fewest_copies = max(1, cluster.fewest_copies - fewer)
            asked = Remove((victim,), fewer_copies=fewer, evict=True)

            def answered(future: asyncio.Future[RemoveReply | None]) -> None:
                reply = future.result()
                context.log(f"removal of {victim}: {reply}")
                if reply is None or reply.refusal:
                    context.after(0.5, lambda: ask(tries - 1))
                else:
                    context.after(0.0, look)

            node.process.call_soon(
                lambda: node.remove_nodes(asked, node.now() + 0.5).add_done_callback(answered)
            )

    def look() -> None:
        if victim in cluster.member_list():
            context.after(LOOKS_EVERY_S, look)
        else:
            cluster.counts["nodes removed"] += 1
            removed()

    ask(1 if fewer else 4)


def _lose_for_good(context: FaultContext, draw: random.Random, victim: str) -> bool:
    """End a node, and start it no more, if the others can do without it."""
    cluster = context.cluster
    if victim in cluster.gone or not context.may_damage(victim, for_good=True):
        return False
    cluster.lose_for_good(victim, power=draw.random() < 0.5)
    return True


def _leave(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Remove a node that runs. Afterwards it is stopped, goes on running, or is started again."""
    victim = context.victim(draw)
    afterwards = draw.choice(
        (
            lambda: _lose_for_good(context, draw, victim),
            lambda: None,
            context.crash_of(victim, False, seconds),
        )
    )
    if _begin(context, draw, seconds):
        _remove(context, draw, victim, afterwards)


def _replace(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """A new node takes the place of one that runs, or that is dead."""
    victim = context.victim(draw)
    if _begin(context, draw, seconds):
        if draw.random() < 0.5:
            _lose_for_good(context, draw, victim)
        _add(context, draw)
        context.after(
            draw.choice((0.1, 0.4, seconds)),
            lambda: _remove(context, draw, victim, lambda: _lose_for_good(context, draw, victim)),
        )


def _heal(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """A node dies for good, and nobody says so. Perhaps a new one is started."""
    dead = _begin(context, draw, seconds) and _lose_for_good(context, draw, context.victim(draw))
    if dead and draw.random() < 0.6:
        context.after(draw.uniform(0.0, seconds), lambda: _add(context, draw))


def _stale(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Nodes that were given up come back, with their old disks or with empty ones. In half of the
    cases they are alone with one other node at first."""
    cluster = context.cluster
    if not cluster.gone:
        _replace(context, draw, seconds)
        context.after(seconds + 1.0, lambda: _bring_back(context, draw, seconds))
    else:
        _bring_back(context, draw, seconds)


def _bring_back(context: FaultContext, draw: random.Random, seconds: float) -> None:
    cluster, back = context.cluster, []
    for name in sorted(cluster.gone):
        empty = not cluster.durable_mode or draw.random() < 0.4
        if not empty or cluster.keeps_cluster(name):
            cluster.bring_back(name, empty=empty)
            back.append(name)
    if back and draw.random() < 0.5:
        context.cut_off([*back, draw.choice(cluster.names)], seconds)


def _copies(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Restart one node after the other with another ``replication``."""
    cluster, copies = context.cluster, draw.choice((1, 3, 5))
    if cluster.durable_mode and _begin(context, draw, seconds):
        cluster.fewest_copies = min(cluster.fewest_copies, copies)
        for place, name in enumerate(cluster.names):
            cluster.changed[name]["replication"] = copies
            context.after(place * seconds / len(cluster.names), context.crash_of(name, False, 0.0))


ACTIONS: Final[dict[str, Action]] = {
    "join": _join,
    "leave": _leave,
    "replace": _replace,
    "heal": _heal,
    "stale": _stale,
    "copies": _copies,
}
