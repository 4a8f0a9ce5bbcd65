"""Nemeses and the generation of fault schedules.

Each fault family has a nemesis. A schedule consists of episodes of one to three overlapping faults,
separated by fault-free periods in which the cluster must recover.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from jepsen_like.faults.partitions import (
    SHAPES,
    CutMode,
    Partition,
    bidirectional_links,
    isolated,
    one_way,
)
from jepsen_like.faults.schedule import Fault
from jepsen_like.live import membership
from jepsen_like.live.fault_context import Action, FaultContext
from jepsen_like.live.system import FaultKind, Link, System
from raftcache.config.memory import MIN_HISTORY_BYTES

NodeSelector = Callable[[FaultContext, random.Random], Awaitable[list[str]]]
FIRST_FAULT_DELAY_S: Final = 2.0
MAX_EPISODE_S: Final = 8.0
QUIET_S: Final = (2.0, 4.0)
"""Minimum and maximum length of the fault-free period between two sets of overlapping faults."""
FULL_DISK_S: Final = 10.0
LAG_BYTES: Final = 3 * MIN_HISTORY_BYTES
"""Twice what a node with small memory may keep on disk until its next snapshot is stored."""
LAG_STEP_S: Final = 4.0
MAX_LAG_STEPS: Final = 8


def _shuffled(context: FaultContext, rng: random.Random) -> list[str]:
    names = list(context.nodes)
    rng.shuffle(names)
    return names


async def _cut(
    context: FaultContext, family: str, partition: Partition, cut: CutMode, seconds: float
) -> None:
    description = f"{partition.description} ({cut.value})"
    async with (
        context.fault(family, description),
        context.faulty_links(partition.pairs, Link(cut=cut)),
    ):
        await context.sleep(seconds)


def _random_cut(context: FaultContext, rng: random.Random) -> CutMode:
    refuse = context.supports(FaultKind.REFUSE) and rng.random() < 0.3
    return CutMode.REFUSE if refuse else CutMode.STALL


def _partition(family: str) -> Action:
    """Return a nemesis for ``SHAPES[family]``.

    A ring always drops packets, because resetting a connection would cut both directions.
    """

    async def act(context: FaultContext, rng: random.Random, seconds: float) -> None:
        partition = SHAPES[family](context.nodes, rng)
        cut = CutMode.STALL if family == "partition-ring" else _random_cut(context, rng)
        await _cut(context, family, partition, cut, seconds)

    return act


async def _isolate_leader(context: FaultContext, rng: random.Random, seconds: float) -> None:
    partition = isolated(await context.leader(rng), context.nodes)
    await _cut(context, "partition-leader", partition, _random_cut(context, rng), seconds)


async def _one_way(context: FaultContext, rng: random.Random, seconds: float) -> None:
    node = await context.leader(rng) if rng.random() < 0.5 else rng.choice(context.nodes)
    partition = one_way(node, context.nodes, rng)
    await _cut(context, "partition-one-way", partition, CutMode.STALL, seconds)


async def _reset(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Reset all connections between two nodes, one or more times."""
    a, b = rng.sample(context.nodes, 2)
    times = rng.choice((1, 4, 16))
    async with context.fault("reset", f"{a} {b}, {times} times"):
        for _ in range(times):
            await context.system.network.reset(a, b)
            await context.sleep(seconds / times)


async def _orphan(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Reset one end of a connection, so that a node reconnects while old data is in flight."""
    a, b = rng.sample(context.nodes, 2)
    late_s = rng.choice((0.1, 0.3, 1.0))
    async with context.fault("orphan", f"{a} -> {b}, delayed {late_s} s"):
        rounds = max(1, int(seconds / (2 * late_s)))
        for _ in range(rounds):
            async with context.faulty_links([(a, b)], Link(delay_s=late_s)):
                await context.sleep(late_s / 2)
                await context.system.network.orphan(a, b, late_s)
            await context.sleep(1.5 * late_s)


async def _delay(context: FaultContext, rng: random.Random, seconds: float) -> None:
    node = await context.leader(rng) if rng.random() < 0.5 else rng.choice(context.nodes)
    pairs = [(node, other) for other in context.nodes if other != node]
    if rng.random() < 0.7:
        pairs += [(b, a) for a, b in pairs]
    link = Link(delay_s=rng.choice((0.005, 0.05, 0.2)), jitter_s=rng.choice((0.0, 0.01, 0.1)))
    description = f"{node}: {link.delay_s * 1000:g} ms, jitter {link.jitter_s * 1000:g} ms"
    async with context.fault("delay", description), context.faulty_links(pairs, link):
        await context.sleep(seconds)


async def _loss(context: FaultContext, rng: random.Random, seconds: float) -> None:
    link = Link(loss=rng.choice((0.01, 0.1, 0.3)))
    pairs = [(a, b) for a in context.nodes for b in context.nodes if a != b]
    async with context.fault("loss", f"{link.loss:.0%}"), context.faulty_links(pairs, link):
        await context.sleep(seconds)


async def _rate(context: FaultContext, rng: random.Random, seconds: float) -> None:
    node = rng.choice(context.nodes)
    pairs = bidirectional_links([node], [other for other in context.nodes if other != node])
    link = Link(bytes_per_s=rng.choice((50_000, 300_000)))
    description = f"{node}: {(link.bytes_per_s or 0) / 1000:g} kB/s"
    async with context.fault("rate", description), context.faulty_links(pairs, link):
        await context.sleep(seconds)


async def _select_one(context: FaultContext, rng: random.Random) -> list[str]:
    return [rng.choice(context.nodes)]


async def _select_leader(context: FaultContext, rng: random.Random) -> list[str]:
    return [await context.leader(rng)]


async def _select_minority(context: FaultContext, rng: random.Random) -> list[str]:
    return _shuffled(context, rng)[: (len(context.nodes) - 1) // 2]


async def _select_all(context: FaultContext, rng: random.Random) -> list[str]:
    return _shuffled(context, rng)


async def _select_group_majority(context: FaultContext, rng: random.Random) -> list[str]:
    group = rng.choice(context.system.replicas)
    return rng.sample(group, len(group) // 2 + 1)


def _kill(family: str, choose: NodeSelector, max_s: float = MAX_EPISODE_S) -> Action:
    """Return a nemesis that kills nodes and restarts them, sometimes at once like a supervisor."""

    async def act(context: FaultContext, rng: random.Random, seconds: float) -> None:
        if nodes := context.reserve_for_restart(await choose(context, rng)):
            async with context.fault(family, " ".join(nodes)), context.down(nodes):
                await context.sleep(min(seconds, max_s) if rng.random() < 0.7 else 0.0)

    return act


def _pause(family: str, choose: NodeSelector, max_s: Sequence[float] = (MAX_EPISODE_S,)) -> Action:
    """Return a nemesis that pauses nodes for at most one of the durations in ``max_s``.

    Short pauses test a leader that resumes during the election of its successor.
    """

    async def act(context: FaultContext, rng: random.Random, seconds: float) -> None:
        nodes = await choose(context, rng)
        async with context.fault(family, " ".join(nodes)), context.paused(nodes):
            await context.sleep(min(seconds, rng.choice(max_s)))

    return act


async def _wipe(context: FaultContext, rng: random.Random, seconds: float) -> None:
    nodes = context.reserve_for_data_loss([rng.choice(context.nodes)])
    if nodes:
        async with context.fault("wipe", " ".join(nodes)), context.down(nodes):
            for node in nodes:
                await context.system.wipe(node)
            await context.sleep(min(seconds, 2.0))


async def _rolling_restart(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Restart the nodes one at a time, waiting for each to become ready."""
    del seconds
    async with context.fault("rolling-restart", "all"):
        for node in _shuffled(context, rng):
            if context.finished or not context.reserve_for_restart([node]):
                continue
            async with context.down([node], graceful=True):
                pass


def _transfers(family: str, gap_s: tuple[float, float]) -> Action:
    """Return a nemesis that transfers leadership at random intervals within ``gap_s``."""

    async def act(context: FaultContext, rng: random.Random, seconds: float) -> None:
        end = asyncio.get_running_loop().time() + seconds
        async with context.fault(family, "leadership transfers in all groups"):
            while not context.finished and asyncio.get_running_loop().time() < end:
                target = rng.choice((None, *context.nodes))
                await context.system.transfer(rng.randrange(1024), target)
                await context.sleep(rng.uniform(*gap_s))

    return act


async def _pressure(context: FaultContext, rng: random.Random, seconds: float) -> None:
    del rng
    async with context.fault("pressure", "filling memory"):
        context.pressure += 1
        try:
            await context.sleep(seconds)
        finally:
            context.pressure -= 1


async def _lag(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Keep a replica of the filled group down until it needs a snapshot to catch up."""
    del seconds
    if nodes := context.reserve_for_restart([rng.choice(context.system.replicas[-1])]):
        async with context.fault("lag", " ".join(nodes)), context.down(nodes):
            target = context.filled_bytes + LAG_BYTES
            context.lagging += 1
            try:
                for _ in range(MAX_LAG_STEPS):
                    before = context.filled_bytes
                    await context.sleep(LAG_STEP_S)
                    # Writes stop if another fault has removed the quorum.
                    if context.filled_bytes >= target or context.filled_bytes == before:
                        break
            finally:
                context.lagging -= 1


async def _slow_disk(context: FaultContext, rng: random.Random, seconds: float) -> None:
    node = rng.choice(context.nodes)
    slow_s = rng.choice((0.02, 0.1, 0.5))
    async with context.fault("disk-slow", f"{node}: {slow_s * 1000:g} ms"):
        await context.system.slow_disk(node, slow_s)
        try:
            await context.sleep(seconds)
        finally:
            await context.system.slow_disk(node, 0.0)


def _full_disks(family: str, choose: NodeSelector) -> Action:
    """Return a nemesis that keeps the disks of the selected nodes full.

    Leadership should move to nodes with free space. A majority of full disks must reject writes.
    """

    async def act(context: FaultContext, rng: random.Random, seconds: float) -> None:
        nodes = await choose(context, rng)
        async with context.fault(family, " ".join(nodes)):
            await context.fill_disks(nodes, max(seconds, FULL_DISK_S))

    return act


async def _clock(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Make one node's wall clock jump, one or more times."""
    node = rng.choice(context.nodes)
    async with context.fault("clock", node):
        try:
            for _ in range(rng.choice((1, 5))):
                await context.system.shift_clock(
                    node, rng.choice((-3600.0, -5.0, 0.5, 30.0, 86400.0))
                )
                await context.sleep(seconds / 5)
        finally:
            await context.system.shift_clock(node, 0.0)


class Nemesis:
    """The action of one fault family, and what it requires of the system under test."""

    def __init__(self, action: Action, *requires: FaultKind, needs_peers: bool = True) -> None:
        self.action = action
        self.requires = frozenset(requires)
        self.needs_peers = needs_peers


_K = FaultKind
NEMESES: Final[dict[str, Nemesis]] = {
    "partition-halves": Nemesis(_partition("partition-halves"), _K.CUT),
    "partition-one": Nemesis(_partition("partition-one"), _K.CUT),
    "partition-leader": Nemesis(_isolate_leader, _K.CUT),
    "partition-bridge": Nemesis(_partition("partition-bridge"), _K.CUT),
    "partition-ring": Nemesis(_partition("partition-ring"), _K.CUT),
    "partition-one-way": Nemesis(_one_way, _K.CUT, _K.ONE_WAY),
    "reset": Nemesis(_reset, _K.RESET),
    "orphan": Nemesis(_orphan, _K.ORPHAN, _K.DELAY),
    "delay": Nemesis(_delay, _K.DELAY),
    "loss": Nemesis(_loss, _K.LOSS),
    "rate": Nemesis(_rate, _K.RATE),
    "kill-one": Nemesis(_kill("kill-one", _select_one), _K.KILL),
    "kill-leader": Nemesis(_kill("kill-leader", _select_leader), _K.KILL),
    "kill-minority": Nemesis(_kill("kill-minority", _select_minority), _K.KILL),
    "kill-all": Nemesis(_kill("kill-all", _select_all, 2.0), _K.KILL, needs_peers=False),
    "pause-one": Nemesis(_pause("pause-one", _select_one), _K.PAUSE),
    "pause-leader": Nemesis(
        _pause("pause-leader", _select_leader, (0.3, 0.6, 1.0, 10.0)), _K.PAUSE
    ),
    "pause-all": Nemesis(_pause("pause-all", _select_all, (0.5, 2.0)), _K.PAUSE, needs_peers=False),
    "wipe": Nemesis(_wipe, _K.WIPE, _K.KILL),
    "rolling-restart": Nemesis(_rolling_restart, _K.RESTART),
    "transfer": Nemesis(_transfers("transfer", (0.3, 1.0)), _K.TRANSFER),
    "transfer-storm": Nemesis(_transfers("transfer-storm", (0.0, 0.02)), _K.TRANSFER),
    "pressure": Nemesis(_pressure, _K.PRESSURE, needs_peers=False),
    "lag": Nemesis(_lag, _K.PRESSURE, _K.KILL),
    "disk-slow": Nemesis(_slow_disk, _K.SLOW_DISK),
    "disk-full-one": Nemesis(_full_disks("disk-full-one", _select_one), _K.FULL_DISK),
    "disk-full-majority": Nemesis(
        _full_disks("disk-full-majority", _select_group_majority), _K.FULL_DISK, needs_peers=False
    ),
    "clock": Nemesis(_clock, _K.CLOCK, needs_peers=False),
    "members-join": Nemesis(membership.join, _K.MEMBERS),
    "members-remove": Nemesis(membership.remove, _K.MEMBERS),
    "members-dead": Nemesis(membership.remove_dead, _K.MEMBERS),
    "members-heal": Nemesis(membership.replace_dead, _K.MEMBERS),
    "members-return": Nemesis(membership.remove_and_rejoin, _K.MEMBERS),
    "members-grow": Nemesis(membership.grow, _K.MEMBERS),
    "members-replace": Nemesis(membership.replace_all, _K.MEMBERS),
    "upgrade": Nemesis(membership.upgrade, _K.UPGRADE, _K.RESTART),
}
FAMILIES: Final = tuple(NEMESES)


def restarts_nodes(family: str) -> bool:
    """Return whether faults of this type start or stop node processes."""
    requires = NEMESES[family].requires
    return not requires.isdisjoint({_K.KILL, _K.RESTART, _K.MEMBERS, _K.FULL_DISK})


def supported_families(system: System, *, durable: bool) -> tuple[str, ...]:
    """Return the families that ``system`` supports and whose data loss it tolerates."""
    supported = []
    for family, nemesis in NEMESES.items():
        if not nemesis.requires <= system.faults or (nemesis.needs_peers and len(system.nodes) < 2):
            continue
        loses_data = family == "wipe" or (
            not durable and family.startswith(("kill", "lag", "rolling-restart", "upgrade"))
        )
        if loses_data and (system.tolerated_losses == 0 or family == "kill-all"):
            continue
        supported.append(family)
    return tuple(supported)


def generate_schedule(rng: random.Random, seconds: float, families: Sequence[str]) -> list[Fault]:
    """Generate random episodes for ``seconds``, using every family before repeating any."""
    faults: list[Fault] = []
    deck: list[str] = []
    episode_start = FIRST_FAULT_DELAY_S
    while families and episode_start < seconds:
        length = rng.uniform(0.5, MAX_EPISODE_S)
        for _ in range(rng.choice((1, 1, 1, 2, 3))):
            if not deck:
                deck = list(families)
                rng.shuffle(deck)
            start = rng.uniform(episode_start, episode_start + length * 0.4)
            end = rng.uniform(start + 0.3, episode_start + length + 0.3)
            faults.append(Fault(start, end - start, deck.pop(), rng.getrandbits(32)))
        episode_start += length + rng.uniform(*QUIET_S)
    return sorted(faults, key=lambda fault: fault.start)
