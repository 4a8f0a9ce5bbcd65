"""Raft-level faults: leadership transfers, duplicated messages and interrupted snapshots.

Duplication redelivers a message to its group later, on the same connection. The encrypted peer
stream never does this, but Raft's safety must not depend on that. Forwarded client requests and
their replies are not duplicated, because they do rely on the stream's guarantees.
"""

import random
from functools import partial
from typing import Final

from jepsen_like.faults.partitions import CutMode, Pair, bidirectional_links
from jepsen_like.simulation.cluster import SimNode
from jepsen_like.simulation.faults.context import POLL_S, FaultAction, FaultContext
from jepsen_like.simulation.faults.triggered import inject_fault
from raftcache.cache.ops import Result, Status

ISOLATION_DELAYS_S: Final = (0.0, 0.001, 0.002, 0.005, 0.02, 0.3)
"""Possible delays between an election and the isolation of the new leader."""
MAX_AMNESIA_S: Final = 2.5
MAX_REPLAY_S: Final = 1.0
MAX_INTERRUPTIONS: Final = 3
"""Maximum number of snapshot transfers that one ``snapshot`` fault interrupts."""


def transfer(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Request a leadership transfer through a random node."""
    cluster = context.cluster
    group = rng.randrange(cluster.groups)
    target = rng.choice((None, *cluster.names))
    nodes = list(cluster.nodes.values())
    if not nodes:
        return
    node = rng.choice(nodes)
    context.log(f"transfer group {group} to {target}, requested on {node.settings.node}")

    def done(result: Result) -> None:
        cluster.counts["leadership transfers"] += result.status is Status.OK

    def request() -> None:
        future = node.balancer.transfer(group, target, node.now() + seconds)
        future.add_done_callback(lambda completed: done(completed.result()))

    node.process.call_soon(request)


def _storm(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Request leadership transfers repeatedly, without waiting for earlier ones to finish."""
    at = 0.0
    gap = rng.choice((0.01, 0.05, 0.2))
    if gap > 0.02 and (node := context.cluster.nodes.get(context.victim(rng))):
        _delay_applying(context, node, min(seconds, MAX_REPLAY_S))
    while at < seconds:
        context.after(at, lambda: transfer(context, rng, 1.0))
        at += gap * rng.uniform(0.5, 1.5)


def _delay_applying(context: FaultContext, node: SimNode, seconds: float) -> None:
    """Let the replicas of ``node`` fall behind their logs, as during a long replay."""
    context.log(f"{node.name} applies no entries for {seconds:.2f} s")
    for replica in node.hosted.values():
        replica.raft._apply_paused = True  # noqa: SLF001
        node.runtime.call_later(seconds, replica.raft._resume_apply)  # noqa: SLF001


def _depose(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Isolate each new leader soon after its election, and reconnect the previous one.

    The logs then end in unreplicated entries from different terms (Raft paper, Figures 7 and 8).
    """
    cluster = context.cluster
    group = rng.randrange(context.cluster.groups)
    end = context.scheduler.now + seconds
    pairs = list[Pair]()
    last = ""
    if context.deposing:
        return
    context.deposing = True
    context.boost_buggify("probe without entries", 0.5, seconds)  # heartbeats hit those log tails

    def poll() -> None:
        leader = cluster.leader(group)
        if context.scheduler.now >= end:
            cluster.network.unblock(*pairs)
            context.deposing = False
        elif leader is None or leader == last:
            context.after(POLL_S, poll)
        else:
            context.after(rng.choice(ISOLATION_DELAYS_S), partial(isolate, leader))

    def isolate(leader: str) -> None:
        nonlocal pairs, last
        cluster.network.unblock(*pairs)
        # With five nodes, the leader may keep one follower, which receives its entries.
        others = context.others(leader)
        kept = rng.randint(0, max(0, context.minority - 1))
        pairs = bidirectional_links([leader], rng.sample(others, len(others) - kept))
        last = leader
        context.log(f"{leader}, leader of group {group}, is isolated")
        cluster.network.block_all(pairs, rng.choice((CutMode.STALL, CutMode.REFUSE)))
        context.inject_writes(leader, rng)
        poll()

    poll()


def _duplicate(context: FaultContext, rng: random.Random, seconds: float) -> None:
    cluster = context.cluster
    cluster.duplication = rng.choice((0.05, 0.3, 1.0))
    context.log(f"duplicating messages with probability {cluster.duplication:g}")
    context.after(seconds, lambda: setattr(cluster, "duplication", 0.0))


def _snapshot(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Isolate or wipe a node so that it needs a snapshot, and then interrupt the transfer."""
    cluster = context.cluster
    victim = rng.choice(context.cluster.names)
    remaining = MAX_INTERRUPTIONS

    def on_chunk(receiver: SimNode, sender: str) -> None:
        nonlocal remaining
        if context.ended or remaining == 0 or rng.random() < 0.4:
            return
        remaining -= 1
        cluster.counts["snapshots interrupted"] += 1
        if rng.random() < 0.15:
            transfer(context, rng, 1.0)
        else:
            inject_fault(context, rng, receiver.name, sender)

    if rng.random() < 0.5 and context.lose_data(victim):
        cluster.on_snapshot_chunk = on_chunk
        context.after(0.1 * seconds, lambda: cluster.start(victim))
    else:
        context.isolate([victim], 0.7 * seconds)
        context.after(0.7 * seconds, lambda: setattr(cluster, "on_snapshot_chunk", on_chunk))


def _amnesia(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Wipe a follower of a new leader, and let it reach the deposed leader but not the new one."""
    cluster = context.cluster
    group = rng.randrange(context.cluster.groups)
    end = context.scheduler.now + min(seconds, MAX_AMNESIA_S)
    old = cluster.leader(group)
    if old is None or context.deposing:
        return
    context.deposing = True
    others = context.others(old)
    side = [old, *rng.sample(others, rng.randint(0, max(0, context.minority - 1)))]
    rest = [name for name in others if name not in side]
    pairs = bidirectional_links(side, rest)
    context.log(f"{old}, leader of group {group}, is isolated with {len(side) - 1} followers")
    cluster.network.block_all(pairs)

    def poll() -> None:
        leader = cluster.leader(group)
        if context.scheduler.now >= end:
            cluster.network.unblock(*pairs)
            context.deposing = False
        elif leader is None or leader in side:
            context.after(POLL_S, poll)
        else:
            victim = rng.choice([name for name in rest if name != leader])
            context.after(rng.choice(ISOLATION_DELAYS_S), partial(wipe, victim, leader))
            context.after(end - context.scheduler.now, poll)

    def wipe(victim: str, leader: str) -> None:
        if not context.lose_data(victim):
            return
        cluster.network.unblock(*bidirectional_links([victim], side))
        blocked = bidirectional_links([victim], [leader])
        cluster.network.block_all(blocked)
        pairs.extend(blocked)
        context.after(rng.choice((0.0, 0.05)), lambda: cluster.start(victim))

    poll()


ACTIONS: Final[dict[str, FaultAction]] = {
    "partition-leaders": _depose,
    "transfer": transfer,
    "transfer-storm": _storm,
    "duplicate": _duplicate,
    "snapshot": _snapshot,
    "amnesia": _amnesia,
}
