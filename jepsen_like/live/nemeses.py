"""The nemeses: families of faults, what each needs and does, and schedules of them.

Faults come in episodes of one or a few, with quiet in between, in which the cluster has to recover.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from jepsen_like.faults.partitions import SHAPES, Cut, Partition, both_ways, isolated, one_way
from jepsen_like.faults.schedule import Fault
from jepsen_like.live import members
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.system import FaultKind, Link, System

Action = Callable[[FaultContext, random.Random, float], Awaitable[None]]
"""Carries out one fault of about that many seconds; the generator decides its details."""
Choice = Callable[[FaultContext, random.Random], Awaitable[list[str]]]
"""Chooses the nodes of a fault."""
FIRST_S: Final = 2.0
"""Time before the first fault."""
LONGEST_S: Final = 8.0
"""Longest episode."""
QUIET_S: Final = (2.0, 4.0)
"""Shortest and longest time between two episodes."""
FULL_DISK_S: Final = 10.0
"""Shortest time for which disks are full."""


def _shuffled(context: FaultContext, draw: random.Random) -> list[str]:
    names = list(context.nodes)
    draw.shuffle(names)
    return names


def _others(context: FaultContext, node: str) -> list[str]:
    return [other for other in context.nodes if other != node]


async def _cut(
    context: FaultContext, family: str, partition: Partition, cut: Cut, seconds: float
) -> None:
    what = f"{partition.what} ({cut.value})"
    async with context.fault(family, what), context.links(partition.pairs, Link(cut=cut)):
        await context.sleep(seconds)


def _draw_cut(context: FaultContext, draw: random.Random) -> Cut:
    refuse = context.supports(FaultKind.REFUSE) and draw.random() < 0.3
    return Cut.REFUSE if refuse else Cut.STALL


def _of_shape(family: str) -> Action:
    """A partition of one of ``SHAPES``. A ring always stalls, since a refused direction would also
    end the connections of the other one."""

    async def act(context: FaultContext, draw: random.Random, seconds: float) -> None:
        partition = SHAPES[family](context.nodes, draw)
        cut = Cut.STALL if family == "partition-ring" else _draw_cut(context, draw)
        await _cut(context, family, partition, cut, seconds)

    return act


async def _leader(context: FaultContext, draw: random.Random, seconds: float) -> None:
    partition = isolated(await context.leader(draw), context.nodes)
    await _cut(context, "partition-leader", partition, _draw_cut(context, draw), seconds)


async def _one_way(context: FaultContext, draw: random.Random, seconds: float) -> None:
    node = await context.leader(draw) if draw.random() < 0.5 else draw.choice(context.nodes)
    partition = one_way(node, context.nodes, draw)
    await _cut(context, "partition-one-way", partition, Cut.STALL, seconds)


async def _reset(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Reset all connections between two nodes, once or several times."""
    a, b = draw.sample(context.nodes, 2)
    times = draw.choice((1, 4, 16))
    async with context.fault("reset", f"{a} {b}, {times} times"):
        for _ in range(times):
            await context.system.network.reset(a, b)
            await context.sleep(seconds / times)


async def _orphan(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Make connections half-open: one end is reset, and dials again while its old bytes are still
    on their way."""
    a, b = draw.sample(context.nodes, 2)
    late_s = draw.choice((0.1, 0.3, 1.0))
    async with context.fault("orphan", f"{a} -> {b}, {late_s} s late"):
        rounds = max(1, int(seconds / (2 * late_s)))
        for _ in range(rounds):
            async with context.links([(a, b)], Link(delay_s=late_s)):
                await context.sleep(late_s / 2)
                await context.system.network.orphan(a, b, late_s)
            await context.sleep(1.5 * late_s)


async def _delay(context: FaultContext, draw: random.Random, seconds: float) -> None:
    node = await context.leader(draw) if draw.random() < 0.5 else draw.choice(context.nodes)
    pairs = [(node, other) for other in _others(context, node)]
    if draw.random() < 0.7:
        pairs += [(b, a) for a, b in pairs]
    link = Link(delay_s=draw.choice((0.005, 0.05, 0.2)), jitter_s=draw.choice((0.0, 0.01, 0.1)))
    what = f"{node}: {link.delay_s * 1000:g} ms, up to {link.jitter_s * 1000:g} more"
    async with context.fault("delay", what), context.links(pairs, link):
        await context.sleep(seconds)


async def _loss(context: FaultContext, draw: random.Random, seconds: float) -> None:
    link = Link(loss=draw.choice((0.01, 0.1, 0.3)))
    pairs = [(a, b) for a in context.nodes for b in context.nodes if a != b]
    async with context.fault("loss", f"{link.loss:.0%}"), context.links(pairs, link):
        await context.sleep(seconds)


async def _rate(context: FaultContext, draw: random.Random, seconds: float) -> None:
    node = draw.choice(context.nodes)
    pairs = both_ways([node], _others(context, node))
    link = Link(bytes_per_s=draw.choice((50_000, 300_000)))
    what = f"{node}: {(link.bytes_per_s or 0) / 1000:g} kB/s"
    async with context.fault("rate", what), context.links(pairs, link):
        await context.sleep(seconds)


async def _one(context: FaultContext, draw: random.Random) -> list[str]:
    return [draw.choice(context.nodes)]


async def _one_leader(context: FaultContext, draw: random.Random) -> list[str]:
    return [await context.leader(draw)]


async def _minority(context: FaultContext, draw: random.Random) -> list[str]:
    return _shuffled(context, draw)[: (len(context.nodes) - 1) // 2]


async def _all(context: FaultContext, draw: random.Random) -> list[str]:
    return _shuffled(context, draw)


async def _majority_of_a_group(context: FaultContext, draw: random.Random) -> list[str]:
    group = draw.choice(context.system.replicas)
    return draw.sample(group, len(group) // 2 + 1)


def _kill(family: str, choose: Choice, longest_s: float = LONGEST_S) -> Action:
    """Kill nodes. Some are started again at once, as by a supervisor."""

    async def act(context: FaultContext, draw: random.Random, seconds: float) -> None:
        nodes = await choose(context, draw)
        if not context.durable:
            nodes = context.take(nodes)
        if nodes:
            async with context.fault(family, " ".join(nodes)), context.down(nodes):
                await context.sleep(min(seconds, longest_s) if draw.random() < 0.7 else 0.0)

    return act


def _pause(family: str, choose: Choice, longest_s: Sequence[float] = (LONGEST_S,)) -> Action:
    """Pause nodes; a leader often so shortly that it resumes during the election of another one,
    and may believe that it still leads."""

    async def act(context: FaultContext, draw: random.Random, seconds: float) -> None:
        nodes = await choose(context, draw)
        async with context.fault(family, " ".join(nodes)), context.paused(nodes):
            await context.sleep(min(seconds, draw.choice(longest_s)))

    return act


async def _wipe(context: FaultContext, draw: random.Random, seconds: float) -> None:
    nodes = context.take([draw.choice(context.nodes)])
    if nodes:
        async with context.fault("wipe", " ".join(nodes)), context.down(nodes):
            for node in nodes:
                await context.system.wipe(node)
            await context.sleep(min(seconds, 2.0))


async def _rolling_restart(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Restart the nodes one after the other, and wait for each, as an operator does."""
    del seconds
    async with context.fault("rolling-restart", "all"):
        for node in _shuffled(context, draw):
            if context.over or (not context.durable and not context.take([node])):
                continue
            async with context.down([node], gently=True):
                pass


def _transfers(family: str, gap_s: tuple[float, float]) -> Action:
    """Transfer the leadership of random groups, with pauses between ``gap_s``."""

    async def act(context: FaultContext, draw: random.Random, seconds: float) -> None:
        end = asyncio.get_running_loop().time() + seconds
        async with context.fault(family, "all groups"):
            while not context.over and asyncio.get_running_loop().time() < end:
                target = draw.choice((None, *context.nodes))
                await context.system.transfer(draw.randrange(1024), target)
                await context.sleep(draw.uniform(*gap_s))

    return act


async def _pressure(context: FaultContext, draw: random.Random, seconds: float) -> None:
    del draw
    async with context.fault("pressure", "memory filled"):
        context.pressure += 1
        try:
            await context.sleep(seconds)
        finally:
            context.pressure -= 1


async def _slow_disk(context: FaultContext, draw: random.Random, seconds: float) -> None:
    node, slow_s = draw.choice(context.nodes), draw.choice((0.02, 0.1, 0.5))
    async with context.fault("disk-slow", f"{node}: {slow_s * 1000:g} ms"):
        await context.system.slow_disk(node, slow_s)
        try:
            await context.sleep(seconds)
        finally:
            await context.system.slow_disk(node, 0.0)


def _full_disks(family: str, choose: Choice) -> Action:
    """Fill disks for so long that nodes use up what they have allocated ahead (see ``filler.py``).
    If one is full, the nodes that have space should lead. A group with a majority of full disks has
    to refuse writes."""

    async def act(context: FaultContext, draw: random.Random, seconds: float) -> None:
        nodes = await choose(context, draw)
        async with context.fault(family, " ".join(nodes)):
            await context.full_disks(nodes, max(seconds, FULL_DISK_S))

    return act


async def _clock(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Let a wall clock jump, once or several times."""
    node = draw.choice(context.nodes)
    async with context.fault("clock", node):
        try:
            for _ in range(draw.choice((1, 5))):
                await context.system.shift_clock(
                    node, draw.choice((-3600.0, -5.0, 0.5, 30.0, 86400.0))
                )
                await context.sleep(seconds / 5)
        finally:
            await context.system.shift_clock(node, 0.0)


class Nemesis(NamedTuple):
    """A family of faults."""

    action: Action
    needs: frozenset[FaultKind]
    """Kinds of faults that the system has to support."""
    peers: bool = True
    """Whether it needs more than one node."""


def _of(action: Action, *needs: FaultKind, peers: bool = True) -> Nemesis:
    return Nemesis(action, frozenset(needs), peers)


_K = FaultKind
NEMESES: Final[dict[str, Nemesis]] = {
    "partition-halves": _of(_of_shape("partition-halves"), _K.CUT),
    "partition-one": _of(_of_shape("partition-one"), _K.CUT),
    "partition-leader": _of(_leader, _K.CUT),
    "partition-bridge": _of(_of_shape("partition-bridge"), _K.CUT),
    "partition-ring": _of(_of_shape("partition-ring"), _K.CUT),
    "partition-one-way": _of(_one_way, _K.CUT, _K.ONE_WAY),
    "reset": _of(_reset, _K.RESET),
    "orphan": _of(_orphan, _K.ORPHAN, _K.DELAY),
    "delay": _of(_delay, _K.DELAY),
    "loss": _of(_loss, _K.LOSS),
    "rate": _of(_rate, _K.RATE),
    "kill-one": _of(_kill("kill-one", _one), _K.KILL),
    "kill-leader": _of(_kill("kill-leader", _one_leader), _K.KILL),
    "kill-minority": _of(_kill("kill-minority", _minority), _K.KILL),
    "kill-all": _of(_kill("kill-all", _all, 2.0), _K.KILL, peers=False),
    "pause-one": _of(_pause("pause-one", _one), _K.PAUSE),
    "pause-leader": _of(_pause("pause-leader", _one_leader, (0.3, 0.6, 1.0, 10.0)), _K.PAUSE),
    "pause-all": _of(_pause("pause-all", _all, (0.5, 2.0)), _K.PAUSE, peers=False),
    "wipe": _of(_wipe, _K.WIPE, _K.KILL),
    "rolling-restart": _of(_rolling_restart, _K.RESTART),
    "transfer": _of(_transfers("transfer", (0.3, 1.0)), _K.TRANSFER),
    "transfer-storm": _of(_transfers("transfer-storm", (0.0, 0.02)), _K.TRANSFER),
    "pressure": _of(_pressure, _K.PRESSURE, peers=False),
    "disk-slow": _of(_slow_disk, _K.SLOW_DISK),
    "disk-full-one": _of(_full_disks("disk-full-one", _one), _K.FULL_DISK),
    "disk-full-majority": _of(
        _full_disks("disk-full-majority", _majority_of_a_group), _K.FULL_DISK, peers=False
    ),
    "clock": _of(_clock, _K.CLOCK, peers=False),
    "members-join": _of(members.join, _K.MEMBERS),
    "members-remove": _of(members.remove, _K.MEMBERS),
    "members-dead": _of(members.remove_dead, _K.MEMBERS),
    "members-heal": _of(members.heal, _K.MEMBERS),
    "members-return": _of(members.come_back, _K.MEMBERS),
    "members-replace": _of(members.replace_all, _K.MEMBERS),
    "upgrade": _of(members.upgrade, _K.UPGRADE, _K.RESTART),
}
"""Families by name. ``--faults`` also takes the part of a name before the first dash, such as
``partition``, for all that begin so."""
FAMILIES: Final = tuple(NEMESES)


def possible(system: System, *, durable: bool) -> tuple[str, ...]:
    """The families that a system supports, without those that would destroy the data of more nodes
    than it promises to survive."""
    able = []
    for family, nemesis in NEMESES.items():
        if not nemesis.needs <= system.faults or (nemesis.peers and len(system.nodes) < 2):
            continue
        loses = family == "wipe" or (
            not durable and (family.startswith("kill") or family in ("rolling-restart", "upgrade"))
        )
        if loses and (system.tolerated_losses == 0 or family == "kill-all"):
            continue
        able.append(family)
    return tuple(able)


def schedule(draw: random.Random, seconds: float, families: Sequence[str]) -> list[Fault]:
    """Draw episodes of faults until ``seconds``. Every family comes once before any comes again."""
    faults: list[Fault] = []
    deck: list[str] = []
    at = FIRST_S
    while families and at < seconds:
        length = draw.uniform(0.5, LONGEST_S)
        for _ in range(draw.choice((1, 1, 1, 2, 3))):
            if not deck:
                deck = list(families)
                draw.shuffle(deck)
            start = draw.uniform(at, at + length * 0.4)
            end = draw.uniform(start + 0.3, at + length + 0.3)
            faults.append(Fault(start, end - start, deck.pop(), draw.getrandbits(32)))
        at += length + draw.uniform(*QUIET_S)
    return sorted(faults, key=lambda fault: fault.start)
