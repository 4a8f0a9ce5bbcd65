"""The queue workload, with more checks: a failed node takes no element that was pushed later, and
contending workers all make progress.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import SimNode
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.queues import REPLY_MARGIN_S, QueueWorkload
from jepsen_like.workloads.self_checking import TIMEOUT_S
from raftcache.cluster.messages import WaitUpdate

CRASH_POLL_INTERVAL_S: Final = 0.1
BACKLOG: Final = 60
"""Number of elements, of which each contending worker must receive at least one."""


class SimQueueWorkload(QueueWorkload):
    """A ``QueueWorkload`` that observes the nodes."""

    def __init__(self, target: SimTarget, checker: StateChecker, *, fault_free: bool) -> None:
        super().__init__(target)
        self._fault_free = fault_free
        self._crashes: list[tuple[str, float, bytes]] = []
        """The node and time of each crash, and the encoded operations that were in flight."""
        self._registered: set[bytes] = set()
        """The keys for which a blocked client has registered with a leader."""
        checker.node_listeners.append(self._on_node)

    def _on_node(self, server: SimNode) -> None:
        server.process.closers.append(partial(self._on_crash, server))
        on_wait_update = server.redis.waits.on_wait_update

        def traced(node: str, update: WaitUpdate) -> None:
            self._registered.update(each.key for wait in update.added for each in wait.awaited)
            on_wait_update(node, update)

        server.redis.waits.on_wait_update = traced  # type: ignore[method-assign]

    def _on_crash(self, server: SimNode, _power: bool) -> None:
        in_flight = b"".join(batch.ops.encode() for batch in server.router.outstanding)
        self._crashes.append((server.name, self._host.time_s, in_flight))

    def _failed_at(self, node: str, keys: Sequence[str], since: float) -> float:
        for name, at, in_flight in self._crashes:
            if name == node and at > since:
                return math.inf if any(key.encode() in in_flight for key in keys) else at
        return math.inf

    def start(self) -> None:
        super().start()
        for node in self._host.nodes if len(self._host.nodes) > 1 else ():
            self._host.spawn(self._idle_worker(node))

    async def _idle_worker(self, node: str) -> None:
        """Keep a client blocked on ``node``, and push to its queue when the node crashes."""
        while not self._stopped:
            key = next(self._names)
            client = self._host.resp(node)
            pop = asyncio.ensure_future(self._call(client, 3600.0, "BLPOP", key, "0"))
            while not (self._stopped or pop.done()):
                since = self._host.time_s
                was_queued = key.encode() in self._registered
                await asyncio.sleep(CRASH_POLL_INTERVAL_S)
                if was_queued and self._failed_at(node, [key], since) < math.inf:
                    await self._push_after_crash(node, key)
                    break
            pop.cancel()
            await asyncio.gather(pop, return_exceptions=True)
            await client.close()

    async def _push_after_crash(self, node: str, key: str) -> None:
        client = self._host.resp(self._random.choice([x for x in self._host.nodes if x != node]))
        with suppress(Rejected, OutcomeUnknown):
            await self._call(client, TIMEOUT_S, "RPUSH", key, "late")
            if not await self._call(client, TIMEOUT_S, "LPOP", key):
                self._host.violation("queue element lost", f"{node} popped {key} after its crash")
        await client.close()

    async def _step(self) -> None:
        if self._fault_free:
            with suppress(Rejected, OutcomeUnknown):
                await self._contend()
        await super()._step()

    async def _contend(self) -> None:
        """Run one worker per node on a backlog, until each of them has received an element."""
        queue = next(self._names)
        other = next(self._names)
        commands = (
            ("BLMOVE", queue, other, "LEFT", "RIGHT", "0.1"),
            ("RPOPLPUSH", queue, other),
            ("BLPOP", other, queue, "0.1"),
            ("LMPOP", "2", other, queue, "LEFT"),
        )
        command = self._random.choice(commands)
        starved = {*self._host.nodes}
        clients = {node: self._host.resp(node) for node in self._host.nodes}

        async def work(node: str) -> None:
            with suppress(Rejected, OutcomeUnknown):
                while starved and await self._call(clients[node], REPLY_MARGIN_S, *command):
                    starved.discard(node)
            await clients[node].close()

        await self._execute("RPUSH", queue, *map(str, range(BACKLOG)))
        await asyncio.gather(*map(work, clients))
        if starved:
            self._host.violation("worker starved", f"{' '.join(command)} on {sorted(starved)}")
