"""Faults within a Raft group: leadership moves, messages come twice, snapshots are interrupted.

*Duplication* hands a message to its group once more, later, on the same connection. The encrypted
stream between nodes never does that, but the safety of the groups must not depend on it. Messages
of the router are left alone: they do rely on the stream.
"""

from __future__ import annotations

import random
from functools import partial
from typing import Final

from jepsen_like.faults.partitions import Cut, Pair, both_ways
from jepsen_like.simulation.cluster import SimNode
from jepsen_like.simulation.faults.context import POLL_S, Action, FaultContext
from jepsen_like.simulation.faults.triggered import strike
from raftcache.cache.ops import Result, Status

REIGNS_S: Final = (0.0, 0.001, 0.002, 0.005, 0.02, 0.3)
"""Times from an election until the leader is cut off."""
LONGEST_AMNESIA_S: Final = 2.5
MOST_INTERRUPTED: Final = 3
"""Most transfers of snapshots that one ``snapshot`` fault interrupts."""


def transfer(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Ask a random node to transfer the leadership of a group to some node, or to the best one."""
    cluster = context.cluster
    group = draw.randrange(cluster.groups)
    target = draw.choice((None, *cluster.names))
    nodes = list(cluster.nodes.values())
    if not nodes:
        return
    node = draw.choice(nodes)
    context.log(f"transfer group {group} to {target}, asked at {node.settings.node}")

    def done(result: Result) -> None:
        cluster.counts["transfers"] += result.status is Status.OK

    def ask() -> None:
        future = node.transfer(group, target, node.now() + seconds)
        future.add_done_callback(lambda ended: done(ended.result()))

    node.process.call_soon(ask)


def _storm(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Transfer leadership again and again, before the last transfer has settled."""
    at, gap = 0.0, draw.choice((0.01, 0.05, 0.2))
    while at < seconds:
        context.after(at, lambda: transfer(context, draw, 1.0))
        at += gap * draw.uniform(0.5, 1.5)


def _depose(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Cut off each leader of a group soon after it was elected, when the one before comes back. So
    logs end in entries of different terms that few nodes have (Raft paper, figures 7 and 8)."""
    cluster, group = context.cluster, draw.randrange(context.cluster.groups)
    end, pairs, last = context.scheduler.now + seconds, list[Pair](), ""
    if context.deposing:
        return
    context.deposing = True
    context.aim_at("probe without entries", 0.5, seconds)  # so such a tail meets a heartbeat

    def poll() -> None:
        leader = cluster.leader(group)
        if context.scheduler.now >= end:
            cluster.network.unblock(*pairs)
            context.deposing = False
        elif leader is None or leader == last:
            context.after(POLL_S, poll)
        else:
            context.after(draw.choice(REIGNS_S), partial(cut_off, leader))

    def cut_off(leader: str) -> None:
        nonlocal pairs, last
        cluster.network.unblock(*pairs)
        # With five nodes it may keep a follower, which gets its entries.
        others, left = context.others(leader), draw.randint(0, max(0, context.minority - 1))
        pairs, last = both_ways([leader], draw.sample(others, len(others) - left)), leader
        context.log(f"{leader} leads group {group} and is cut off")
        cluster.network.block_all(pairs, draw.choice((Cut.STALL, Cut.REFUSE)))
        context.write_at(leader, draw)
        poll()

    poll()


def _duplicate(context: FaultContext, draw: random.Random, seconds: float) -> None:
    cluster = context.cluster
    cluster.duplication = draw.choice((0.05, 0.3, 1.0))
    context.log(f"messages are delivered again, {cluster.duplication:g} of them")
    context.after(seconds, lambda: setattr(cluster, "duplication", 0.0))


def _snapshot(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Cut a node off until it needs a snapshot, or let it lose its data, and let something else
    happen while it gets the snapshot."""
    cluster, victim = context.cluster, draw.choice(context.cluster.names)
    if draw.random() < 0.5 and context.lose_data(victim):
        cluster.on_snapshot_chunk = SnapshotFault(context, draw).meet
        context.after(0.1 * seconds, lambda: cluster.start(victim))
        return
    pairs = both_ways([victim], context.others(victim))
    context.log(f"{victim} falls behind")
    cluster.network.block_all(pairs)

    def heal() -> None:
        cluster.network.unblock(*pairs)
        cluster.on_snapshot_chunk = SnapshotFault(context, draw).meet

    context.after(seconds * 0.7, heal)


def _amnesia(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Let a node lose its data when it reaches a leader that was deposed meanwhile, and not the new
    one."""
    cluster, group = context.cluster, draw.randrange(context.cluster.groups)
    end, old = context.scheduler.now + min(seconds, LONGEST_AMNESIA_S), cluster.leader(group)
    if old is None or context.deposing:
        return
    context.deposing = True
    others = context.others(old)
    side = [old, *draw.sample(others, draw.randint(0, max(0, context.minority - 1)))]
    rest = [name for name in others if name not in side]
    pairs = both_ways(side, rest)
    context.log(f"{old} leads group {group} and is cut off, with {len(side) - 1} others")
    cluster.network.block_all(pairs)

    def poll() -> None:
        leader = cluster.leader(group)
        if context.scheduler.now >= end:
            cluster.network.unblock(*pairs)
            context.deposing = False
        elif leader is None or leader in side:
            context.after(POLL_S, poll)
        else:
            victim = draw.choice([name for name in rest if name != leader])
            context.after(draw.choice(REIGNS_S), partial(forget, victim, leader))
            context.after(end - context.scheduler.now, poll)

    def forget(victim: str, leader: str) -> None:
        if not context.lose_data(victim):
            return
        cluster.network.unblock(*both_ways([victim], side))
        apart = both_ways([victim], [leader])
        cluster.network.block_all(apart)
        pairs.extend(apart)
        context.after(draw.choice((0.0, 0.05)), lambda: cluster.start(victim))

    poll()


class SnapshotFault:
    """Interrupts the transfer of snapshots: some chunks are followed by another fault."""

    def __init__(self, context: FaultContext, draw: random.Random) -> None:
        self._context = context
        self._draw = draw
        self._left = MOST_INTERRUPTED

    def meet(self, receiver: SimNode, sender: str) -> None:
        """Called when ``receiver`` has got a chunk from ``sender``."""
        context, draw = self._context, self._draw
        if context.over or self._left == 0 or draw.random() < 0.4:
            return
        self._left -= 1
        context.cluster.counts["snapshots disturbed"] += 1
        if draw.random() < 0.15:
            transfer(context, draw, 1.0)
        else:
            strike(context, draw, receiver.name, sender)


ACTIONS: Final[dict[str, Action]] = {
    "partition-leaders": _depose,
    "transfer": transfer,
    "transfer-storm": _storm,
    "duplicate": _duplicate,
    "snapshot": _snapshot,
    "amnesia": _amnesia,
}
