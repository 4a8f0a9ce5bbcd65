"""The queue workload, with two more checks: blocked clients are served in order, and no element is
popped for a client of an unresponsive node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.queues import PROBE_INTERVAL_S, QueueWorkload
from jepsen_like.workloads.self_checking import TIMEOUT_S

MAX_SILENCE_S: Final = 0.3
"""The documented time after which a leader stops popping for an unresponsive node's clients."""


class SimQueueWorkload(QueueWorkload):
    """A ``QueueWorkload`` that has access to the leaders' wait queues."""

    def __init__(
        self, cluster: Cluster, target: SimTarget, checker: StateChecker, marks: Marks
    ) -> None:
        super().__init__(target)
        self._cluster = cluster
        self._silent = self._random.choice(("", *cluster.names))
        """A node that wait queues treat as unresponsive for half of every second, if any."""
        checker.node_listeners.append(self._on_node)
        marks.on_mark.append(self._on_mark)
        self._evaluated: set[Any] = set()
        """The blocked clients whose commands a leader has begun to execute."""

    def _on_node(self, server: SimNode) -> None:
        waits = server.redis.waits
        waits._is_alive = partial(self._is_alive, server.name, waits._is_alive)  # type: ignore[method-assign]

    def _is_alive(self, leader: str, is_alive: Callable[[str], bool], node: str) -> bool:
        return is_alive(node) and not self._seems_silent(leader, node)

    def _seems_silent(self, leader: str, node: str) -> bool:
        return leader != node == self._silent and self._host.time_s % 1 < 0.5

    def _on_mark(self, name: str) -> None:
        process = self._cluster.scheduler.current
        if name != "command of a blocked client about to be evaluated" or process is None:
            return
        server = self._cluster.last_incarnation[process.name]
        current = [
            x for queues in server.redis.waits._queues.values() for x in queues._evaluated.values()
        ]
        for queued in (each for each in current if each not in self._evaluated):
            self._evaluated.add(queued)
            node = queued.client[0]
            silent = node != server.name and server.peers.silence_s(node) > MAX_SILENCE_S
            if queued.delegated and (silent or self._seems_silent(server.name, node)):
                details = f"{server.name} executed {queued.op} for {node}"
                self._host.violation("element popped for a silent node", details)

    async def _block_and_wake(self) -> None:
        if self._cluster.groups > 1 and self._random.random() < 0.3 and not self._stopped:
            await self._block_on_locked_key()
        await super()._block_and_wake()

    async def _block_on_locked_key(self) -> None:
        """Block on a non-empty queue while a cross-group transaction reads or extends it.

        The ``delivery`` invariants check that the client is served afterward.
        """
        rng, nodes = self._random, self._host.nodes
        key, *others = (next(self._names) for _ in range(4))
        self._kind = rng.choice(("list", "zset"))
        await self._execute(*self._push(key, "locked"))

        async def block() -> None:
            await asyncio.sleep(rng.uniform(2, 10) * self._host.latency_s)
            await self._block_indefinitely(rng.choice(nodes), key)

        use = self._push(key, "more") if rng.random() < 0.2 else ("EXISTS", key)
        client, consumer = self._host.resp(rng.choice(nodes)), asyncio.ensure_future(block())
        try:
            await client.send([("MULTI",), use, ("DEL", *others), ("EXEC",)], TIMEOUT_S)
            await asyncio.wait((consumer,), timeout=PROBE_INTERVAL_S)
        finally:
            consumer.cancel()
            await client.close()

    def _queued(self, key: str) -> list[Any]:
        """Return the leader's records for ``key``. A client that registers again gets a new one."""
        nodes = [*self._cluster.nodes.values()]
        if not nodes:
            return []
        group = nodes[0].topology.slots.group_of(key.encode())
        hosts = [node for node in nodes if group in node.replicas]
        term = max((node.replicas[group].raft.log.term for node in hosts), default=0)
        return [
            queued
            for node in hosts
            if node.replicas[group].raft.log.term == term and group in node.redis.waits._queues
            for queued in node.redis.waits._queues[group]._queued.values()
            if queued.wait.awaited[0].key == key.encode()
            and not node.redis.waits._queues[group].outdated
        ]

    async def _check_fairness(
        self, blocked: Mapping[str, asyncio.Future[Any]], key: str, since: float
    ) -> None:
        """Check that a pipelined push and pop do not bypass the client blocked longest."""
        first = min(self._queued(key), key=lambda x: (x.wait.since, x.client), default=None)
        if first is None:
            return
        # A client whose node has lost the leader makes an attempt regardless of its position.
        queued_on = {each.client[0] for each in self._queued(key)}
        client = self._host.resp(self._random.choice(self._host.nodes))
        pop = "LPOP" if self._kind == "list" else "ZPOPMIN"
        try:
            _, popped = await client.send([self._push(key, "fair"), (pop, key)], TIMEOUT_S)
        finally:
            await client.close()
        self._host.log(f"push and {pop} of {key}: {popped!r}")
        self._cluster.counts["pushes to a blocked client"] += 1
        takers = (
            ["a nonblocking pop"]
            if popped == "fair" or (isinstance(popped, list) and popped)
            else []
        )
        for node, consumer in blocked.items():
            later = node in queued_on - {first.client[0]} and self._host.is_healthy(node, since)
            if later and consumer.done() and consumer.result():
                takers.append(f"the later client on {node}")
        if takers and first in self._queued(key):
            self._host.violation(
                "blocked client bypassed",
                f"{takers[0]} received the element of {key}, although a client on"
                f" {first.client[0]} has been queued since before the push",
            )
