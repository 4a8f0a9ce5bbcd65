"""Nemeses (fault injectors) for membership changes and rolling upgrades.

Nodes join, are removed, fail permanently, or are restarted with a different release. Like a single
operator, these nemeses make one change at a time, while other faults continue. The cluster never
shrinks below its initial size. A node that rejoins has either its old disk or an empty one. A
permanently failed node counts as having lost its data until it has been removed.

A change that has started always completes, even after the fault injection phase has ended.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, cast

from jepsen_like.live.fault_context import Action, FaultContext
from jepsen_like.live.system import Elastic, Upgradable

Step = Callable[[FaultContext, random.Random, str], Awaitable[None]]
"""A procedure that takes a node out of the cluster."""
POLL_INTERVAL_S: Final = 0.2
FINAL_UPGRADE_PROBABILITY: Final = 0.1
"""Probability of upgrading the last old node. It is low, because that rules out downgrades."""


def _elastic(context: FaultContext) -> Elastic:
    return cast(Elastic, context.system)


async def _wait_until_removed(context: FaultContext, node: str, *, request_removal: bool) -> None:
    """Wait until ``node`` is no longer a member, optionally requesting its removal."""
    accepted = not request_removal

    async def blocker() -> str | None:
        nonlocal accepted
        if not accepted:
            if (rejection := await _elastic(context).remove(node)) is not None:
                if await is_removed():  # removed by an earlier request, or replaced
                    return None
                return f"{node} cannot be removed: {rejection}"
            accepted = True
        return None if await is_removed() else f"{node} is still a member"

    async def is_removed() -> bool:
        nonlocal accepted
        views = await _elastic(context).views()
        listing = [view for view in views if node in view.members]
        if request_removal and listing and not any(node in view.leaving for view in listing):
            accepted = False  # it restarted just as the removal completed, and rejoined
        return bool(views) and not listing

    await context.wait_until_clear(blocker, POLL_INTERVAL_S)


async def wait_until_settled(context: FaultContext) -> None:
    """Wait until the nodes agree on the members and each group has a leader and all replicas."""

    async def blocker() -> str | None:
        views = await _elastic(context).views()
        if len(views) < len(context.nodes):
            return f"only {len(views)} of {len(context.nodes)} nodes are ready"
        for view in views:
            if {*view.members} != {*context.nodes}:
                return f"expected members {' '.join(context.nodes)}, got {' '.join(view.members)}"
        return next(filter(None, (view.unfinished for view in views)), None)

    await context.wait_until_clear(blocker, POLL_INTERVAL_S)
    context.log(f"members: {' '.join(context.nodes)}")


# -- steps


async def _join(context: FaultContext, rng: random.Random, node: str) -> None:
    blank = context.durable and rng.random() < 0.5
    if blank:
        await context.system.wipe(node)
    context.log(f"adding {node}{' with an empty disk' if blank else ''}")
    await context.admit(node)


async def _remove(context: FaultContext, rng: random.Random, node: str) -> None:
    """Remove a running node. Clients keep using it for a short time afterward."""
    context.log(f"removing {node}")
    await _wait_until_removed(context, node, request_removal=True)
    await context.sleep(rng.choice((0.0, 1.0)))
    await context.retire(node, graceful=rng.random() < 0.5)
    await _wait_until_removed(context, node, request_removal=True)
    context.forget(node)


def _permanent_failure(*, request_removal: bool) -> Step:
    """Return a step that kills a node permanently and waits until it has been removed.

    Without ``request_removal``, the cluster removes it after ``dead_node_timeout``.
    """

    async def step(context: FaultContext, rng: random.Random, node: str) -> None:
        # Wait for the other faults of this episode to end.
        while not context.reserve_for_data_loss([node]):
            if context.finished:
                return await _remove(context, rng, node)
            await asyncio.sleep(POLL_INTERVAL_S)
        context.log(f"killing {node} permanently{' and removing it' if request_removal else ''}")
        await context.retire(node)
        await _wait_until_removed(context, node, request_removal=request_removal)
        return context.forget(node)

    return step


_remove_dead: Final = _permanent_failure(request_removal=True)
_await_replacement: Final = _permanent_failure(request_removal=False)


async def _kill_during_moves(
    context: FaultContext, rng: random.Random, done: asyncio.Event
) -> None:
    """Kill and restart up to two nodes that are involved in replica moves."""
    for _ in range(rng.choice((0, 1, 2))):
        busy: list[str] = []
        while not (busy or done.is_set()):
            await asyncio.sleep(rng.uniform(0.0, POLL_INTERVAL_S))
            busy = [node for view in await _elastic(context).views() for node in view.busy]
        nodes = [node for node in rng.sample(busy, min(1, len(busy))) if node in context.nodes]
        if done.is_set() or context.finished:
            return
        if nodes := context.reserve_for_restart(nodes):
            context.log(f"killing {nodes[0]} during a replica move")
            async with context.down(nodes):
                await context.sleep(rng.choice((0.0, 1.0)))


@asynccontextmanager
async def _membership_fault(
    context: FaultContext, rng: random.Random, family: str
) -> AsyncIterator[None]:
    """Record a membership change as a fault, and meanwhile kill nodes during replica moves."""
    done = asyncio.Event()
    async with context.fault(family, " ".join(context.nodes)), asyncio.TaskGroup() as group:
        group.create_task(_kill_during_moves(context, random.Random(rng.getrandbits(32)), done))
        try:
            yield
        finally:
            done.set()


async def _join_any(context: FaultContext, rng: random.Random) -> None:
    await _join(context, rng, rng.choice(await context.spares()))


async def _take_out(context: FaultContext, rng: random.Random, step: Step) -> str:
    """Remove and return a random node, first adding a spare if the cluster would be too small."""
    if len(context.nodes) <= len(_elastic(context).initial_members):
        await _join_any(context, rng)
    node = await context.leader(rng) if rng.random() < 0.3 else rng.choice(context.nodes)
    await step(context, rng, node)
    return node


# -- nemeses


def _exclusive(action: Action) -> Action:
    """Run ``action`` under the operator lock, unless the fault injection phase ends first."""

    async def act(context: FaultContext, rng: random.Random, seconds: float) -> None:
        async with context.operator_lock:
            if not context.finished:
                await action(context, rng, seconds)

    return act


@_exclusive
async def join(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Add one or two nodes, first removing a member if there is no spare."""
    async with _membership_fault(context, rng, "members-join"):
        for _ in range(rng.choice((1, 2))):
            if len(context.nodes) == len(_elastic(context).machines):
                await _take_out(context, rng, _remove)
            await _join_any(context, rng)
        await context.sleep(min(seconds, 2.0))


def _removal_nemesis(family: str, *steps: Step, rejoin: bool = False) -> Action:
    """Return a nemesis that removes a node with one of ``steps``, and may add it again."""

    @_exclusive
    async def act(context: FaultContext, rng: random.Random, seconds: float) -> None:
        del seconds
        async with _membership_fault(context, rng, family):
            node = await _take_out(context, rng, rng.choice(steps))
            if rejoin and node in await context.spares():
                await _join(context, rng, node)

    return act


remove: Final = _removal_nemesis("members-remove", _remove)
remove_dead: Final = _removal_nemesis("members-dead", _remove_dead)
replace_dead: Final = _removal_nemesis("members-heal", _await_replacement)
remove_and_rejoin: Final = _removal_nemesis(
    "members-return", _remove, _remove_dead, _await_replacement, rejoin=True
)


@_exclusive
async def replace_all(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Replace each initial member with a spare, or all members if no initial one is left."""
    del seconds
    system = _elastic(context)
    outgoing = [node for node in context.nodes if node in system.initial_members] or [
        *context.nodes
    ]
    async with _membership_fault(context, rng, "members-replace"):
        for node in outgoing:
            if len(context.nodes) <= len(system.initial_members):
                spares = await context.spares()
                fresh = [
                    each for each in spares if each not in (*outgoing, *system.initial_members)
                ]
                fresh = fresh or [each for each in spares if each not in outgoing] or spares
                await _join(context, rng, rng.choice(fresh))
            await rng.choice((_remove, _remove, _remove_dead))(context, rng, node)
            if context.finished:
                return


@_exclusive
async def grow(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Add all spares, wait for the splits and moves, and shrink to the initial size."""
    async with _membership_fault(context, rng, "members-grow"):
        for node in await context.spares():
            await _join(context, rng, node)
        await wait_until_settled(context)
        await context.sleep(seconds)
        while len(context.nodes) > len(_elastic(context).initial_members):
            await _take_out(context, rng, rng.choice((_remove, _remove, _remove_dead)))


@_exclusive
async def upgrade(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Perform a rolling restart that upgrades or downgrades nodes at random."""
    del seconds
    system = cast(Upgradable, context.system)
    async with context.fault("upgrade", "all"):
        for node in rng.sample(context.nodes, len(context.nodes)):
            if context.finished or not context.reserve_for_restart([node]):
                continue
            async with context.down([node], graceful=True):
                old = _should_use_old_release(system, context.nodes, node, rng)
                (system.old_release_nodes.add if old else system.old_release_nodes.discard)(node)
                context.log(f"starting {node} with the {'old' if old else 'new'} release")


def _should_use_old_release(
    system: Upgradable, nodes: tuple[str, ...], node: str, rng: random.Random
) -> bool:
    """Choose at random whether ``node`` restarts with the old release.

    Downgrades stop once all nodes are upgraded, if that may have raised the cluster version.
    """
    old = system.old_release_nodes.intersection(nodes)
    if system.bumps_cluster_version and old <= {node}:
        return bool(old) and rng.random() >= FINAL_UPGRADE_PROBABILITY
    return (node in old) == (rng.random() < 0.3)
