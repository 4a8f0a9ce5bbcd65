"""``Queues``: clients that use lists as queues, and wait for their elements.

Each round has two new lists, a few consumers at any nodes, and a producer of elements that are all
different. In the end the lists are read, and ``judge`` looks at all that was told. A consumer that
got no answer, or ``UNCERTAIN``, may have taken one element; so may a pop that was repeated after
the reference model had dropped its session. Nothing else excuses a loss.

One more consumer waits without a time-out on a list of its own. It has to get its element while its
node serves writes of that list.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import Refused, Unknown
from jepsen_like.simulation.cluster import REQUEST_S, Cluster
from jepsen_like.simulation.workloads.self_checking import TIMEOUT_S, SelfCheckingClient
from jepsen_like.simulation.workloads.target import SimTarget

TIMEOUTS_S: Final = (0.001, 0.002, 0.004, 0.008, 0.016, 0.05, 0.1, 0.3)
"""Many are about as long as a pop takes."""
ANSWER_S: Final = 4 * REQUEST_S
"""Time beyond its time-out for which a consumer waits for the answer."""
PROBES: Final = 6
PROBE_S: Final = 0.15
"""A consumer has overslept when so many writes in a row, so far apart, find its element there."""


@dataclass(slots=True)
class Call:
    """A push or a pop on ``keys``. ``element``: ``None`` for a pop that has timed out."""

    keys: Sequence[str]
    element: str | None
    start: float
    end: float


@dataclass(slots=True)
class Round:
    """What the clients of some lists were told."""

    pushed: list[Call] = field(default_factory=list)
    """Acknowledged pushes."""
    maybe_pushed: set[str] = field(default_factory=set)
    pops: list[Call] = field(default_factory=list)
    """Answered pops; one that got an element has only the key of that."""
    moved: list[str] = field(default_factory=list)
    """Elements that were told to be moved."""
    excused: int = 0
    """Pops that may have taken an element without telling."""
    left: list[str] = field(default_factory=list)
    """The elements of the lists in the end."""
    arrived: list[str] = field(default_factory=list)
    """Those of the list that elements are moved to."""


def judge(told: Round) -> Iterator[tuple[str, str]]:
    """Violations: their kinds and details."""
    popped = {pop.element: pop for pop in told.pops if pop.element is not None}
    given = [pop.element for pop in told.pops if pop.element is not None]
    unheard = [*told.arrived]
    for element in told.moved:
        if element in unheard:
            unheard.remove(element)
        else:
            yield "an element is lost", f"{element} was moved, and has not arrived"
    seen = [*given, *told.left, *unheard]
    known = {push.element for push in told.pushed} | told.maybe_pushed
    for element in dict.fromkeys(seen):
        if seen.count(element) > 1:
            yield "an element is given twice", element
        if element not in known:
            yield "an element that nobody has pushed", element
    missing = [push.element for push in told.pushed if push.element not in {*given, *told.left}]
    if len(missing) > told.excused:
        yield "an element is lost", f"{missing}, and {told.excused} pops without an answer"
    for push in told.pushed:
        if push.element in missing:
            continue
        there_until = popped[push.element].start if push.element in popped else math.inf
        later = {x.element for x in told.pushed if x.keys == push.keys and x.start > push.end}
        for pop in told.pops:
            if pop.end < there_until and pop.element in later:
                yield "a queue is out of order", f"{pop.element} before {push.element}"
            waited = pop.element is None and push.keys[0] in pop.keys
            if waited and push.end < pop.start and pop.end < there_until:
                yield "a wait misses an element", f"{push.element} at {pop.start:.6f}"


class Queues(SelfCheckingClient):
    """Plays one round after the other."""

    prefix = "jobs"

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        super().__init__(cluster, target)
        self._elements = (f"e{number}" for number in count())

    async def _pause(self) -> None:
        await self._target.think(0.0)

    async def _turn(self) -> None:
        first, second, arrivals, own = (next(self._names) for _ in range(4))
        keys, told, late = (first, second), Round(), len(self._cluster.late_retries)
        node = self._random.choice(self._target.nodes)
        sleeper = asyncio.ensure_future(self._sleep(node, own))
        since = self._scheduler.now
        consumers = [self._consume(keys, arrivals, told) for _ in range(self._random.randint(1, 4))]
        await asyncio.gather(self._produce(keys, told), *consumers)
        with suppress(Refused, Unknown):
            await self._wake(sleeper, node, own, since)
        sleeper.cancel()
        lists = await self._read(first, second, arrivals)
        if lists is not None:
            told.left, told.arrived = [*lists[0], *lists[1]], lists[2]
            told.excused += len(self._cluster.late_retries) - late
            self._cluster.counts["elements of queues"] += len(told.pushed)
            for kind, details in judge(told):
                self._scheduler.violation(kind, f"{first} and {second}: {details}")

    async def _call(self, client: RespClient, timeout_s: float, *command: str) -> Any:
        try:
            (reply,) = await client.send([command], timeout_s)
            self._target.log(f"{' '.join(command)}: {reply!r}")
            return client.checked(reply)
        except (Refused, Unknown) as failure:
            self._target.log(f"{' '.join(command)}: {failure!r}")
            raise

    async def _produce(self, keys: Sequence[str], told: Round) -> None:
        draw = self._random
        for _ in range(draw.randint(4, 12)):
            await asyncio.sleep(draw.choice((0.0, 0.002, 0.02, 0.05)))
            key, start = draw.choice(keys), self._scheduler.now
            elements = [next(self._elements) for _ in range(draw.choice((1, 1, 3)))]
            try:
                await self._ask("RPUSH", key, *elements)
            except Refused:
                continue
            except Unknown:
                told.maybe_pushed.update(elements)
            else:
                told.pushed += [Call((key,), x, start, self._scheduler.now) for x in elements]
            if self._stopped:
                return

    async def _consume(self, keys: Sequence[str], arrivals: str, told: Round) -> None:
        draw = self._random
        client = self._target.resp(draw.choice(self._target.nodes))
        for _ in range(draw.randint(3, 8)):
            timeout_s, start = draw.choice(TIMEOUTS_S), self._scheduler.now
            some, way = draw.sample(keys, draw.randint(1, 2)), draw.random()
            if moves := way < 0.25:
                some = some[:1]
                command = ["BLMOVE", *some, arrivals, "LEFT", "RIGHT", str(timeout_s)]
            elif way < 0.4:
                command = ["BLMPOP", str(timeout_s), str(len(some)), *some, "LEFT"]
            else:
                command = ["BLPOP", *some, str(timeout_s)]
            try:
                reply = await self._call(client, timeout_s + ANSWER_S, *command)
            except Refused:
                await asyncio.sleep(timeout_s)
                continue
            except Unknown:
                told.excused += 1
                break
            element = None
            if reply is not None:
                key, element = (some[0], reply) if moves else reply
                some, element = [key], element[0] if isinstance(element, list) else element
                told.moved += [element] * moves
            told.pops.append(Call(some, element, start, self._scheduler.now))
            if self._stopped:
                break
        await client.close()

    async def _read(self, *keys: str) -> list[list[str]] | None:
        """The lists at one moment; ``None`` if no node tells them."""
        client = self._target.resp(self._random.choice(self._target.nodes))
        reads = [("LRANGE", key, "0", "-1") for key in keys]
        try:
            *_, lists = await client.send([("MULTI",), *reads, ("EXEC",)], TIMEOUT_S)
            return [client.checked(each) for each in client.checked(lists)]
        except (Refused, Unknown):
            return None
        finally:
            await client.close()

    # -- the consumer without a time-out

    async def _sleep(self, node: str, key: str) -> None:
        client = self._target.resp(node)
        try:
            with suppress(Refused, Unknown):
                await self._call(client, 3600.0, "BRPOP", key, "0")
        finally:
            await client.close()

    async def _wake(self, sleeper: asyncio.Future[None], node: str, key: str, since: float) -> None:
        await self._ask("RPUSH", key, "wake")
        client = self._target.resp(node)
        try:
            for _ in range(PROBES):
                await asyncio.wait((sleeper,), timeout=PROBE_S)
                if sleeper.done() or not await self._call(client, TIMEOUT_S, "LPUSHX", key, "x"):
                    return
        finally:
            await client.close()
        if not sleeper.done() and self._target.is_calm(node, since):
            self._scheduler.violation("a wait oversleeps", f"{key} at {node} since {since:.6f}")
