"""Workload that uses lists as queues with blocking pops.

The workload runs in independent *rounds*. Each round has two new lists, a few consumers on random
nodes, and one producer of unique elements. At the end of the round, the lists are read and
``check_round`` validates all results. One element may be missing for each pop with an unknown
outcome. The same holds for each pop that was applied twice, which happens if a node retries the pop
after the cluster has dropped the stored result of the first attempt.

Two additional consumers block without a timeout on a separate list. They must receive elements
pushed to the list, as long as their nodes serve writes to the list. While the first of them is in
the leader's wait queue, neither the other consumer nor a nonblocking pop may receive an element.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

from jepsen_like.clients.connection import REQUEST_TIMEOUT_S
from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.workloads.self_checking import TIMEOUT_S, SelfCheckingClient

TIMEOUTS_S: Final = (0.001, 0.002, 0.004, 0.008, 0.016, 0.05, 0.1, 0.3)
"""Possible timeouts of a blocking pop, in seconds.

Many are close to the latency of a pop, so that the timeout races with the pop's completion.
"""
REPLY_MARGIN_S: Final = 4 * REQUEST_TIMEOUT_S
"""Time that a consumer waits for a reply beyond the command's own timeout."""
PROBES: Final = 6
PROBE_INTERVAL_S: Final = 0.15
"""Seconds between checks that a blocked consumer has been woken by a push to its list.

Each check is an ``LPUSHX``, which succeeds only while the list is not empty. The consumer has
missed its wakeup if ``PROBES`` consecutive checks succeed.
"""


@dataclass(slots=True)
class QueueOperation:
    """A push or pop on ``keys``. ``element`` is None for a pop that timed out."""

    keys: Sequence[str]
    element: str | None
    start: float
    end: float


@dataclass(slots=True)
class QueueRound:
    """The pushes, pops and final list contents that clients observed for one set of queues."""

    pushed: list[QueueOperation] = field(default_factory=list)
    """Acknowledged pushes."""
    maybe_pushed: set[str] = field(default_factory=set)
    pops: list[QueueOperation] = field(default_factory=list)
    """Completed pops. For a successful pop, ``keys`` contains only the key that was popped."""
    moved: list[str] = field(default_factory=list)
    """Elements that ``BLMOVE`` reported as moved."""
    indeterminate_pops: int = 0
    """Number of pops that may have removed an element without reporting it."""
    remaining: list[str] = field(default_factory=list)
    """Elements that were still in the queues after all producers and consumers had finished."""
    arrived: list[str] = field(default_factory=list)
    """Elements that were in the ``BLMOVE`` destination list after all producers and consumers had
    finished.
    """


def check_round(history: QueueRound) -> Iterator[tuple[str, str]]:
    """Yield the kind and details of each violation in ``history``, such as a lost, duplicated or
    reordered element.
    """
    popped = {pop.element: pop for pop in history.pops if pop.element is not None}
    delivered = [pop.element for pop in history.pops if pop.element is not None]
    unreported = [*history.arrived]
    for element in history.moved:
        if element in unreported:
            unreported.remove(element)
        else:
            yield "queue element lost", f"{element} was moved but is not in the destination list"
    seen = [*delivered, *history.remaining, *unreported]
    known = {push.element for push in history.pushed} | history.maybe_pushed
    for element in dict.fromkeys(seen):
        if seen.count(element) > 1:
            yield "queue element delivered twice", element
        if element not in known:
            yield "delivered queue element never pushed", element
    missing = [
        push.element
        for push in history.pushed
        if push.element not in {*delivered, *history.remaining}
    ]
    if len(missing) > history.indeterminate_pops:
        yield (
            "queue element lost",
            f"pushed elements {missing} were neither popped nor left in the lists, and only"
            f" {history.indeterminate_pops} pops have an unknown outcome",
        )
    for push in history.pushed:
        if push.element in missing:
            continue
        present_until = popped[push.element].start if push.element in popped else math.inf
        later = {x.element for x in history.pushed if x.keys == push.keys and x.start > push.end}
        for pop in history.pops:
            if pop.end < present_until and pop.element in later:
                yield (
                    "queue out of order",
                    (
                        f"{pop.element} was popped before {push.element}, although {push.element}"
                        " was pushed first"
                    ),
                )
            timed_out = pop.element is None and push.keys[0] in pop.keys
            if timed_out and push.end < pop.start and pop.end < present_until:
                yield (
                    "blocking pop missed an element",
                    (
                        f"a pop that started at {pop.start:.6f} timed out while {push.element} was"
                        " in the list"
                    ),
                )


class QueueWorkload(SelfCheckingClient):
    """A workload that repeatedly pushes to and pops from new lists, and checks that the
    lists behave as FIFO queues.
    """

    prefix = "jobs"

    def __init__(self, host: ClientHost) -> None:
        super().__init__(host)
        self._elements = (f"e{number}" for number in count())

    async def _pause(self) -> None:
        await self._host.think(0.0)

    async def _step(self) -> None:
        first, second, arrivals, blocking_key = (next(self._names) for _ in range(4))
        keys, history, late_retries = (first, second), QueueRound(), self._late_retries()
        nodes = self._random.sample(self._host.nodes, min(2, len(self._host.nodes)))
        blocked = {
            node: asyncio.ensure_future(self._block_indefinitely(node, blocking_key))
            for node in nodes
        }
        since = self._host.time_s
        consumers = [
            self._consume(keys, arrivals, history) for _ in range(self._random.randint(1, 4))
        ]
        await asyncio.gather(self._produce(keys, history), *consumers)
        with suppress(Rejected, OutcomeUnknown):
            await self._check_fairness(blocked, blocking_key, since)
            await self._check_wakeup(blocked[nodes[0]], nodes[0], blocking_key, since)
        for consumer in blocked.values():
            consumer.cancel()
        lists = await self._read(first, second, arrivals)
        if lists is not None:
            history.remaining, history.arrived = [*lists[0], *lists[1]], lists[2]
            history.indeterminate_pops += self._late_retries() - late_retries
            self._host.counts["queue elements pushed"] += len(history.pushed)
            for kind, details in check_round(history):
                self._host.violation(kind, f"{first} and {second}: {details}")

    async def _call(self, client: RespClient, timeout_s: float, *command: str) -> Any:
        try:
            (reply,) = await client.send([command], timeout_s)
            self._host.log(f"{' '.join(command)}: {reply!r}")
            return client.check_reply(reply)
        except (Rejected, OutcomeUnknown) as failure:
            self._host.log(f"{' '.join(command)}: {failure!r}")
            raise

    async def _produce(self, keys: Sequence[str], history: QueueRound) -> None:
        rng = self._random
        for _ in range(rng.randint(4, 12)):
            await asyncio.sleep(rng.choice((0.0, 0.002, 0.02, 0.05)))
            key, start = rng.choice(keys), self._host.time_s
            elements = [next(self._elements) for _ in range(rng.choice((1, 1, 3)))]
            try:
                await self._execute("RPUSH", key, *elements)
            except Rejected:
                continue
            except OutcomeUnknown:
                history.maybe_pushed.update(elements)
            else:
                history.pushed += [
                    QueueOperation((key,), x, start, self._host.time_s) for x in elements
                ]
            if self._stopped:
                return

    async def _consume(self, keys: Sequence[str], arrivals: str, history: QueueRound) -> None:
        rng = self._random
        client = self._host.resp(rng.choice(self._host.nodes))
        for _ in range(rng.randint(3, 8)):
            timeout_s, start = rng.choice(TIMEOUTS_S), self._host.time_s
            selected, roll = rng.sample(keys, rng.randint(1, 2)), rng.random()
            if is_move := roll < 0.25:
                selected = selected[:1]
                command = ["BLMOVE", *selected, arrivals, "LEFT", "RIGHT", str(timeout_s)]
            elif roll < 0.4:
                command = ["BLMPOP", str(timeout_s), str(len(selected)), *selected, "LEFT"]
            else:
                command = ["BLPOP", *selected, str(timeout_s)]
            try:
                reply = await self._call(client, timeout_s + REPLY_MARGIN_S, *command)
            except Rejected:
                await asyncio.sleep(timeout_s)
                continue
            except OutcomeUnknown:
                history.indeterminate_pops += 1
                break
            element = None
            if reply is not None:
                key, element = (selected[0], reply) if is_move else reply
                selected, element = [key], element[0] if isinstance(element, list) else element
                history.moved += [element] * is_move
            history.pops.append(QueueOperation(selected, element, start, self._host.time_s))
            if self._stopped:
                break
        await client.close()

    async def _read(self, *keys: str) -> list[list[str]] | None:
        """Read the lists atomically. Return None if the read fails."""
        client = self._host.resp(self._random.choice(self._host.nodes))
        reads = [("LRANGE", key, "0", "-1") for key in keys]
        try:
            *_, lists = await client.send([("MULTI",), *reads, ("EXEC",)], TIMEOUT_S)
            return [client.check_reply(each) for each in client.check_reply(lists)]
        except (Rejected, OutcomeUnknown):
            return None
        finally:
            await client.close()

    # -- consumer without a timeout

    async def _block_indefinitely(self, node: str, key: str) -> Any:
        """Block on ``key`` and sometimes on a second, empty list. Return the reply, or None."""
        client = self._host.resp(node)
        keys = [key, next(self._names)] if self._random.random() < 0.4 else [key]
        try:
            return await self._call(client, 3600.0, "BRPOP", *keys, "0")
        except (Rejected, OutcomeUnknown):
            return None
        finally:
            await client.close()

    def _late_retries(self) -> int:
        """Return the number of requests so far that were retried after their result was dropped."""
        return 0

    async def _check_fairness(
        self, blocked: Mapping[str, asyncio.Future[Any]], key: str, since: float
    ) -> None:
        """Check that an element goes to the client that has been blocked on ``key`` longest.

        Clients cannot observe the order in which blocking commands reach the leader, so only the
        simulator's subclass implements this check.

        Args:
            blocked: The pending reply of the blocked client on each node.
            since: Time at which those clients sent their commands.
        """

    async def _check_wakeup(
        self, blocked_consumer: asyncio.Future[Any], node: str, key: str, since: float
    ) -> None:
        if blocked_consumer.done():
            return
        await self._execute("RPUSH", key, "wake", "wake")
        client = self._host.resp(node)
        try:
            for _ in range(PROBES):
                await asyncio.wait((blocked_consumer,), timeout=PROBE_INTERVAL_S)
                if blocked_consumer.done() or not await self._call(
                    client, TIMEOUT_S, "LPUSHX", key, "x"
                ):
                    return
        finally:
            await client.close()
        if not blocked_consumer.done() and self._host.is_healthy(node, since):
            self._host.violation(
                "blocked client not woken",
                f"a client has been blocked on {key} on {node} since {since:.6f} s; expected it"
                " to be woken, because the list is not empty",
            )
