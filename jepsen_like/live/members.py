"""Nemeses that change a cluster: nodes join, are removed, die for good, and get another release.

They do what one operator would, one step after the other, while other faults go on. A cluster has
never fewer members than it began with. A node that comes back has its old disk or an empty one. A
node that dies for good counts as having lost its data until it is no member any more.

A step that has begun is finished, also after the time for faults.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, cast

from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.system import Elastic, Upgradable, View

Step = Callable[[FaultContext, random.Random, str], Awaitable[None]]
"""Takes a node out of the cluster."""
POLL_S: Final = 0.2
LAST_NODE_GOES_FORTH: Final = 0.1
"""Probability of the restart after which there is no way back, when it is that node's turn."""


def _elastic(context: FaultContext) -> Elastic:
    return cast(Elastic, context.system)


async def _views(context: FaultContext) -> list[View]:
    """What the nodes say. Where a dead member waits for room, the operator agrees to evict."""
    system = _elastic(context)
    views = await system.views()
    for view in views:
        dead = [node for node in view.members if node not in context.nodes]
        if dead and view.lacks_room:
            await system.remove(dead[0])
            break
    return views


async def _until_gone(context: FaultContext, node: str, *, removing: bool) -> None:
    """Wait until a node is no member; ``removing``: ask for that, until it is granted."""
    granted = not removing

    async def obstacle() -> str | None:
        nonlocal granted
        if not granted:
            if (refusal := await _elastic(context).remove(node)) is not None:
                if await is_gone():  # an earlier request has done it, or it was replaced
                    return None
                return f"{node} cannot be removed: {refusal}"
            granted = True
        return None if await is_gone() else f"{node} is still a member"

    async def is_gone() -> bool:
        nonlocal granted
        views = await _views(context)
        listing = [view for view in views if node in view.members]
        if removing and listing and not any(node in view.leaving for view in listing):
            granted = False  # it was restarted at its very end, and has joined again
        return bool(views) and not listing

    await context.until(obstacle, POLL_S)


async def until_settled(context: FaultContext) -> None:
    """Wait until all nodes say that they are the members, that no group moves or waits, and that
    each has all of its copies."""

    async def obstacle() -> str | None:
        views = await _views(context)
        if len(views) < len(context.nodes):
            return f"only {len(views)} of {len(context.nodes)} nodes are ready"
        for view in views:
            if {*view.members} != {*context.nodes}:
                return f"the members are {' '.join(view.members)}, not {' '.join(context.nodes)}"
        return next(filter(None, (view.unfinished for view in views)), None)

    await context.until(obstacle, POLL_S)
    context.log(f"the members at the end: {' '.join(context.nodes)}")


# -- steps


async def _join(context: FaultContext, draw: random.Random, node: str) -> None:
    blank = context.durable and draw.random() < 0.5
    if blank:
        await context.system.wipe(node)
    context.log(f"{node} joins{', with an empty disk' if blank else ''}")
    await context.admit(node)


async def _remove(context: FaultContext, draw: random.Random, node: str) -> None:
    """Remove a node that runs. Clients still use it for a while afterwards."""
    context.log(f"{node} is removed")
    await _until_gone(context, node, removing=True)
    await context.sleep(draw.choice((0.0, 1.0)))
    await context.retire(node, gently=draw.random() < 0.5)
    await _until_gone(context, node, removing=True)
    context.forget(node)


def _dies(*, removing: bool) -> Step:
    """Kill a node for good. It is removed, or else replaced after ``heal_after``."""

    async def step(context: FaultContext, draw: random.Random, node: str) -> None:
        while not context.take([node]):  # until the other faults of its episode are over
            if context.over:
                return await _remove(context, draw, node)
            await asyncio.sleep(POLL_S)
        context.log(f"{node} dies for good{', and is removed' if removing else ''}")
        await context.retire(node)
        await _until_gone(context, node, removing=removing)
        return context.forget(node)

    return step


_remove_dead: Final = _dies(removing=True)
_heal: Final = _dies(removing=False)


async def _kill_some(context: FaultContext, draw: random.Random, done: asyncio.Event) -> None:
    """Kill up to two nodes that take part in moves, and start them again."""
    for _ in range(draw.choice((0, 1, 2))):
        busy: list[str] = []
        while not (busy or done.is_set()):
            await asyncio.sleep(draw.uniform(0.0, POLL_S))
            busy = [node for view in await _elastic(context).views() for node in view.busy]
        nodes = [node for node in draw.sample(busy, min(1, len(busy))) if node in context.nodes]
        if done.is_set() or context.over:
            return
        if nodes := (nodes if context.durable else context.take(nodes)):
            context.log(f"{nodes[0]} is killed during a move")
            async with context.down(nodes):
                await context.sleep(draw.choice((0.0, 1.0)))


@asynccontextmanager
async def _change(context: FaultContext, draw: random.Random, family: str) -> AsyncIterator[None]:
    """The fault, with kills beside it."""
    done = asyncio.Event()
    async with context.fault(family, " ".join(context.nodes)), asyncio.TaskGroup() as group:
        group.create_task(_kill_some(context, random.Random(draw.getrandbits(32)), done))
        try:
            yield
        finally:
            done.set()


async def _join_any(context: FaultContext, draw: random.Random) -> None:
    await _join(context, draw, draw.choice(await context.spares()))


async def _take_out(context: FaultContext, draw: random.Random, step: Step) -> str:
    """Take out one of the nodes, after another has joined if there would be too few."""
    if len(context.nodes) <= len(_elastic(context).founders):
        await _join_any(context, draw)
    node = await context.leader(draw) if draw.random() < 0.3 else draw.choice(context.nodes)
    await step(context, draw, node)
    return node


# -- nemeses


async def join(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """One or two nodes join. If all are members, one is removed first."""
    async with context.operator:
        if context.over:
            return
        async with _change(context, draw, "members-join"):
            for _ in range(draw.choice((1, 2))):
                if len(context.nodes) == len(_elastic(context).machines):
                    await _take_out(context, draw, _remove)
                await _join_any(context, draw)
            await context.sleep(min(seconds, 2.0))


def _leaving(
    family: str, *steps: Step, returns: bool = False
) -> Callable[[FaultContext, random.Random, float], Awaitable[None]]:
    """A node leaves by one of ``steps``. If it ``returns``, it is started again at once."""

    async def act(context: FaultContext, draw: random.Random, seconds: float) -> None:
        del seconds
        async with context.operator:
            if context.over:
                return
            async with _change(context, draw, family):
                node = await _take_out(context, draw, draw.choice(steps))
                if returns and node in await context.spares():
                    await _join(context, draw, node)

    return act


remove: Final = _leaving("members-remove", _remove)
remove_dead: Final = _leaving("members-dead", _remove_dead)
heal: Final = _leaving("members-heal", _heal)
come_back: Final = _leaving("members-return", _remove, _remove_dead, _heal, returns=True)


async def replace_all(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Replace the first members until none is left; if none is, all others by them."""
    del seconds
    system = _elastic(context)
    async with context.operator:
        if context.over:
            return
        going = [node for node in context.nodes if node in system.founders] or [*context.nodes]
        async with _change(context, draw, "members-replace"):
            for node in going:
                if len(context.nodes) <= len(system.founders):
                    spares = await context.spares()
                    fresh = [each for each in spares if each not in (*going, *system.founders)]
                    fresh = fresh or [each for each in spares if each not in going] or spares
                    await _join(context, draw, draw.choice(fresh))
                await draw.choice((_remove, _remove, _remove_dead))(context, draw, node)
                if context.over:
                    return


async def upgrade(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Restart the nodes one after the other, most of them with the other release."""
    del seconds
    system = cast(Upgradable, context.system)
    async with context.operator:
        if context.over:
            return
        async with context.fault("upgrade", "all"):
            for node in draw.sample(context.nodes, len(context.nodes)):
                if context.over or (not context.durable and not context.take([node])):
                    continue
                async with context.down([node], gently=True):
                    old = _is_old_next(system, context.nodes, node, draw)
                    (system.on_old.add if old else system.on_old.discard)(node)
                    context.log(f"{node} starts with the {'old' if old else 'new'} release")


def _is_old_next(
    system: Upgradable, nodes: tuple[str, ...], node: str, draw: random.Random
) -> bool:
    """When no node has the old release, the level may have risen: then none gets it again."""
    old = system.on_old.intersection(nodes)
    if system.level_rises and old <= {node}:
        return bool(old) and draw.random() >= LAST_NODE_GOES_FORTH
    return (node in old) == (draw.random() < 0.3)
