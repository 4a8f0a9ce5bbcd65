"""The comparison that decides whether a node is slow.

A late response proves nothing: its cause may be the request, the application or the whole cluster.
It only starts a *comparison* in the background. Each round sends the same small read to the node
and to a *rival* at the same time, so such causes affect both or neither. The read is linearizable,
and thus includes each node's path to the leader, unless the node has a read lease.
"""

import math
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftcache.client.transport.budget import Budget
from raftcache.client.transport.connection import AttemptError, Node, Response
from raftcache.client.transport.drivers import Driver
from raftcache.client.transport.subtasks import Subtask, wait_for_any

type Read = Callable[[Driver, Node], Coroutine[Any, Any, Response]]
LATE_S: Final = 0.05
"""Latency that starts a comparison. Smaller differences between nodes are noise."""
COMPARISON_S: Final = 2.0
"""Long enough to observe lost packets and repeated pauses."""
ROUND_INTERVAL_S: Final = 0.1
STALL_S: Final = 0.5
"""One round suffices if both it and the request were this late. Long pauses repeat too rarely."""
ERRATIC_S: Final = 60.0
"""Time for which a rival that has lost a round counts as erratic."""


def _is_worse(latency_s: float, other_s: float) -> bool:
    """A healthy follower needs up to twice the round trips of its leader."""
    return latency_s > 2 * other_s + LATE_S


async def is_slower(
    driver: Driver, read: Read, node: Node, rival: Node, observed_s: float, budget: Budget
) -> bool:
    """Compare ``node``, which has taken ``observed_s`` for a request, with ``rival``.

    A node must lose 2 rounds to become slow, and 1 to remain so. Against an erratic rival, it must
    lose nearly all, or clients would wander between equally lossy nodes.

    Raises ``AttemptError`` if the rival fails.
    """
    end = driver.monotonic() + COMPARISON_S
    rounds = 0
    losses = 0
    has_stalled = False
    while rounds < 2 or driver.monotonic() < end:
        own_s, rival_s = await _race(driver, read, node, rival)
        losses += _is_worse(own_s, rival_s)
        has_stalled |= _is_worse(own_s - STALL_S, rival_s) and observed_s > STALL_S
        if _is_worse(rival_s, own_s):
            rival.lost_round_at = driver.monotonic()
        if (rounds := rounds + 1) == losses == 4:
            break
        if not (losses or node.is_slow):
            budget.add(-1)
            if budget.tokens < 1 or not _is_worse(observed_s, rival_s):
                break
        await driver.sleep(ROUND_INTERVAL_S)
    if end < rival.lost_round_at + ERRATIC_S:
        return losses >= max(2, 0.8 * rounds)
    return losses >= (1 if node.is_slow or has_stalled else 2)


async def _race(driver: Driver, read: Read, node: Node, rival: Node) -> tuple[float, float]:
    """Return the latencies of both nodes. That of ``node`` is infinite if it fails."""
    reads = [Subtask(driver, each, read) for each in (node, rival)]
    started_at = driver.monotonic()
    latencies = dict[Node, float]()
    while True:
        elapsed_s = driver.monotonic() - started_at  # shared, because this thread may be delayed
        for each in reads:
            try:
                if each.step():
                    latencies[each.node] = elapsed_s
            except AttemptError:
                if each.node is rival:
                    raise
                latencies[node] = math.inf
        if not (reads := [each for each in reads if each.node not in latencies]):
            return latencies[node], latencies[rival]
        await wait_for_any(driver, reads, ROUND_INTERVAL_S)
