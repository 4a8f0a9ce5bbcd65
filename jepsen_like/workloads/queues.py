"""Workload that uses lists, sorted sets and streams as queues with blocking pops.

The workload runs in independent *rounds*. Each round has two new queues of one type, a few
consumers on random nodes, and one producer of unique elements. The consumers of streams form a
consumer group, and one more client follows them with ``XREAD``. At the end, the queues are read and
``check_round`` validates all results. One element may be missing for each pop with an unknown
outcome, but not one that was pushed after the client's node had failed. ``BLMOVE`` and
``XREADGROUP`` *move* their element, to a list or to the pending entries, and never lose it.

Two additional consumers block without a timeout on a separate queue. They must receive its
elements, as long as their nodes serve writes to it. While the first of them is in
the leader's wait queue, neither the other consumer nor a nonblocking pop may receive an element.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count, zip_longest
from typing import Any, Final

from jepsen_like.clients.connection import REQUEST_TIMEOUT_S
from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.waivers import waive
from jepsen_like.workloads.self_checking import TIMEOUT_S, SelfCheckingClient

TIMEOUTS_S: Final = (0.001, 0.002, 0.004, 0.008, 0.016, 0.05, 0.1, 0.3)
"""Many timeouts are close to the latency of a pop, so that they race with its completion."""
REPLY_MARGIN_S: Final = 4 * REQUEST_TIMEOUT_S
"""Time that a consumer waits for a reply beyond the command's own timeout."""
EXTRA_WAKEUPS: Final = 3
"""Number of additional times per round that consumers block without a timeout and must be woken."""
PROBES: Final = 6
PROBE_INTERVAL_S: Final = 0.15
"""Seconds between checks that a blocked consumer has been woken by a push to its queue.

A check succeeds if the group of each of the consumer's keys accepts a write while the consumer
could proceed. The consumer has missed its wakeup if ``PROBES`` consecutive checks succeed.
"""
COUNTERS: Final = {
    "list": "list elements pushed",
    "zset": "sorted set elements pushed",
    "stream": "stream entries pushed",
}
"""The types of queue, each with the name of its counter."""
_TRANSFERS: Final = {
    "list": ("RENAME {a} {b}", "COPY {a} {b} REPLACE", "SORT {a} ALPHA STORE {b}"),
    "zset": ("RENAME {a} {b}", "COPY {a} {b} REPLACE", "ZUNIONSTORE {b} 1 {a}"),
    "stream": ("RENAME {a} {b}", "COPY {a} {b} REPLACE"),
}
"""Commands that fill the queue ``b`` from the key ``a``. A stream loses its consumer group."""
_SCRIPT: Final = "return redis.call(unpack(ARGV))"
_GROUP: Final = ("XREADGROUP", "GROUP", "g", "c")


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
    """Elements that were reported as moved."""
    indeterminate_pops: list[float] = field(default_factory=list)
    """For each pop with an unknown outcome, the time of the last push that it may have consumed."""
    indeterminate_moves: int = 0
    """Number of those that move their element."""
    remaining: list[str] = field(default_factory=list)
    """Elements that were still in the queues after all producers and consumers had finished."""
    arrived: list[str] = field(default_factory=list)
    """Elements in the destination of the moves at the end of the round."""
    reads: list[QueueOperation] = field(default_factory=list)
    """The entries received by the ``XREAD`` client, and its timeouts, in order."""


def check_round(history: QueueRound, counts: Counter[str]) -> Iterator[tuple[str, str]]:
    """Yield the kind and details of each violation in ``history``."""
    popped = {pop.element: pop for pop in history.pops if pop.element is not None}
    delivered = [pop.element for pop in history.pops if pop.element is not None]
    unreported = [*history.arrived]
    for element in history.moved:
        if element in unreported:
            unreported.remove(element)
        else:
            yield "queue element lost", f"{element} was moved but is not in the destination"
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
    pushed_at = sorted((x.start for x in history.pushed if x.element in missing), reverse=True)
    limits = sorted(history.indeterminate_pops, reverse=True)
    if any(at > limit for at, limit in zip_longest(pushed_at, limits, fillvalue=-math.inf)):
        yield (
            "queue element lost",
            f"elements {missing}, pushed at {pushed_at}, were neither popped nor left in the"
            f" lists, and the pops with an unknown outcome explain only pushes until {limits}",
        )
    lossy_pops = len(limits) - history.indeterminate_moves
    for number, lost in enumerate(x for x in missing if x not in unreported):
        if not waive(counts, "element of an unknown pop", number < lossy_pops):
            yield "queue element lost", f"{lost} is in neither the source nor the destination"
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


def check_reader(history: QueueRound, streams: Mapping[str, list[str]]) -> Iterator[str]:
    """Describe each reply to ``XREAD`` that contradicts the final contents of ``streams``."""
    offsets = dict.fromkeys(streams, 0)
    for read in history.reads:
        if read.element is not None:
            (key,) = read.keys
            if streams[key][offsets[key] :][:1] != [read.element]:
                yield f"{read.element} is not entry {offsets[key]} of {key}: {streams[key]}"
            offsets[key] += 1
            continue
        for push in history.pushed:
            if (
                push.end < read.start
                and push.element in streams[push.keys[0]][offsets[push.keys[0]] :]
            ):
                yield f"a read that started at {read.start:.6f} timed out without {push.element}"


def _entries(reply: Any) -> list[tuple[str, str, str]]:
    """Return the key, ID and element of each entry in a reply to ``XREAD`` or ``XREADGROUP``."""
    return [(key, at, fields[1]) for key, entries in reply or () for at, fields in entries]


class QueueWorkload(SelfCheckingClient):
    """Pushes to and pops from new keys, and checks that they behave as FIFO queues."""

    prefix = "jobs"

    def __init__(self, host: ClientHost) -> None:
        super().__init__(host)
        self._elements = (f"e{number}" for number in count())
        self._scores = map(str, count())
        self._kind = "list"
        """The type of the queues in the current round."""
        self._plain_readers: set[str] = set()
        """The streams on which a client blocks without a timeout and without a consumer group."""
        self._awaited: dict[tuple[str, str], list[str]] = {}
        """The keys of each consumer without a timeout, by its node and first key."""

    async def _pause(self) -> None:
        await self._host.think(0.0)

    async def _step(self) -> None:
        await self._run_round()
        for _ in range(EXTRA_WAKEUPS):
            with suppress(Rejected, OutcomeUnknown):
                await self._block_and_wake()

    async def _block_and_wake(self) -> None:
        key = next(self._names)
        node = self._random.choice(self._host.nodes)
        self._kind = self._random.choice(("stream", *COUNTERS))
        if self._stopped:
            return
        if self._kind == "stream":
            await self._create_group(key)
        since = self._host.time_s
        consumer = asyncio.ensure_future(self._block_indefinitely(node, key))
        try:
            await asyncio.sleep(self._random.choice((0, 10, 30)) * self._host.latency_s)
            await self._check_wakeup(consumer, node, key, since)
        finally:
            consumer.cancel()

    async def _run_round(self) -> None:
        first, second, arrivals, blocking_key = (next(self._names) for _ in range(4))
        keys = (first, second)
        history = QueueRound()
        self._kind = kind = self._random.choice(("list", *COUNTERS))
        try:
            for key in (*keys, blocking_key) if kind == "stream" else ():
                await self._create_group(key)
        except Rejected, OutcomeUnknown:
            await self._host.think(PROBE_INTERVAL_S)
            return
        nodes = self._random.sample(self._host.nodes, min(2, len(self._host.nodes)))
        blocked = {
            node: asyncio.ensure_future(self._block_indefinitely(node, blocking_key))
            for node in nodes
        }
        since = self._host.time_s
        consumers = [
            self._consume(keys, arrivals, history) for _ in range(self._random.randint(1, 4))
        ]
        consumers += [self._follow(keys, history)] if kind == "stream" else []
        await asyncio.gather(self._produce(keys, history), *consumers)
        with suppress(Rejected, OutcomeUnknown):
            await self._check_wakeup(blocked[nodes[0]], nodes[0], blocking_key, since)
        for consumer in blocked.values():
            consumer.cancel()
        while (streams := await self._read(keys, arrivals, history)) is None:
            await self._host.think(PROBE_INTERVAL_S)
        for counter in ("queue elements pushed", COUNTERS[kind]):
            self._host.counts[counter] += len(history.pushed)
        for problem, details in check_round(history, self._host.counts):
            self._host.violation(problem, f"{kind}s {first} and {second}: {details}")
        for details in check_reader(history, streams):
            self._host.violation("wrong reply to XREAD", details)

    async def _create_group(self, key: str) -> None:
        await self._execute("XGROUP", "CREATE", key, "g", "0", "MKSTREAM")

    def _push(self, key: str, *elements: str) -> tuple[str, ...]:
        """Return the command that appends ``elements``, of which a stream takes only one."""
        if self._kind == "zset":
            return ("ZADD", key, *(x for each in elements for x in (next(self._scores), each)))
        return (
            ("RPUSH", key, *elements)
            if self._kind == "list"
            else ("XADD", key, "*", "f", elements[0])
        )

    def _pop(self, keys: Sequence[str], timeout_s: float) -> list[str]:
        """Return a command that blocks until it can take the first element of one of ``keys``."""
        if self._kind == "stream":
            block = "COUNT", "1", "BLOCK", str(round(timeout_s * 1000))
            return [*_GROUP, *block, "STREAMS", *keys, *">" * len(keys)]
        single, multiple, end = (
            ("BLPOP", "BLMPOP", "LEFT") if self._kind == "list" else ("BZPOPMIN", "BZMPOP", "MIN")
        )
        if self._random.random() < 0.25:
            return [multiple, str(timeout_s), str(len(keys)), *keys, end]
        return [single, *keys, str(timeout_s)]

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
            key = rng.choice(keys)
            start = self._host.time_s
            size = 1 if self._kind == "stream" else rng.choice((1, 1, 3))
            elements = [next(self._elements) for _ in range(size)]
            try:
                await self._execute(*self._push(key, *elements))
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
        client = self._host.resp(node := rng.choice(self._host.nodes))
        for _ in range(rng.randint(3, 8)):
            timeout_s = rng.choice(TIMEOUTS_S)
            start = self._host.time_s
            selected = rng.sample(keys, rng.randint(1, 2))
            roll = rng.random()
            if is_move := roll < 0.25 and self._kind == "list":
                selected = selected[:1]
                command = ["BLMOVE", *selected, arrivals, "LEFT", "RIGHT", str(timeout_s)]
            else:
                command = self._pop(selected, timeout_s)
            try:
                reply = await self._call(client, timeout_s + REPLY_MARGIN_S, *command)
            except Rejected:
                await asyncio.sleep(timeout_s)
                continue
            except OutcomeUnknown:
                elements = len(selected) if self._kind == "stream" else 1
                history.indeterminate_pops += [self._failed_at(node, selected, start)] * elements
                history.indeterminate_moves += elements if self._kind == "stream" else is_move
                break
            end = self._host.time_s
            if reply is None:
                history.pops.append(QueueOperation(selected, None, start, end))
            elif self._kind == "stream":
                for key, _, element in _entries(reply):
                    history.moved.append(element)
                    history.pops.append(QueueOperation([key], element, start, end))
            else:
                key, element, *_ = (selected[0], reply) if is_move else reply
                while isinstance(element, list):
                    element = element[0]
                history.moved += [element] * is_move
                history.pops.append(QueueOperation([key], element, start, end))
            if self._stopped:
                break
        await client.close()

    async def _follow(self, keys: Sequence[str], history: QueueRound) -> None:
        """Read the streams ``keys`` from their beginning with ``XREAD``."""
        rng = self._random
        ids = dict.fromkeys(keys, "0")
        client = self._host.resp(rng.choice(self._host.nodes))
        with suppress(Rejected, OutcomeUnknown):
            for _ in range(rng.randint(3, 8)):
                timeout_s = rng.choice(TIMEOUTS_S)
                start = self._host.time_s
                block = "BLOCK", str(round(timeout_s * 1000))
                command = "XREAD", *block, "STREAMS", *ids, *ids.values()
                reply = await self._call(client, timeout_s + REPLY_MARGIN_S, *command)
                if reply is None:
                    history.reads.append(QueueOperation(keys, None, start, self._host.time_s))
                for key, ids[key], element in _entries(reply):
                    history.reads.append(QueueOperation([key], element, start, self._host.time_s))
                if self._stopped:
                    break
        await client.close()

    async def _read(
        self, keys: Sequence[str], arrivals: str, history: QueueRound
    ) -> dict[str, list[str]] | None:
        """Atomically read what remains. Return all elements by stream, or None on failure."""
        client = self._host.resp(self._random.choice(self._host.nodes))
        name = "ZRANGE" if self._kind == "zset" else "LRANGE"
        reads: list[tuple[str, ...]] = [(name, key, "0", "-1") for key in (*keys, arrivals)]
        if self._kind == "stream":
            # The pending entries of this consumer include those of a failed attempt.
            reads = [("XREADGROUP", "GROUP", "g", "last", "STREAMS", *keys, x, x) for x in ">0"]
            reads += [(*x, "STREAMS", *keys, "0", "0") for x in (("XREAD",), _GROUP)]
        try:
            *_, replies = await client.send([("MULTI",), *reads, ("EXEC",)], TIMEOUT_S)
            replies = [client.check_reply(each) for each in client.check_reply(replies)]
        except Rejected, OutcomeUnknown:
            return None
        finally:
            await client.close()
        if self._kind != "stream":
            history.remaining = [*replies[0], *replies[1]]
            history.arrived = replies[2]
            return {}
        history.remaining = [element for _, _, element in _entries(replies[1])]
        history.arrived = [element for _, _, element in _entries(replies[3])]
        return {key: [x for owner, _, x in _entries(replies[2]) if owner == key] for key in keys}

    # -- consumer without a timeout

    async def _block_indefinitely(self, node: str, key: str) -> Any:
        """Block on ``key`` and sometimes on a second, empty key. Return the reply, or None."""
        client = self._host.resp(node)
        several = self._kind != "stream" and self._random.random() < 0.4
        keys = self._awaited[node, key] = [key, next(self._names)] if several else [key]
        if self._kind == "list":
            command = ["BRPOP", *keys, "0"]
        elif self._kind == "stream" and self._random.random() < 0.3:
            command = ["XREAD", "BLOCK", "0", "STREAMS", key, "0"]
            self._plain_readers.add(key)
        else:
            command = self._pop(keys, 0)
        try:
            return await self._call(client, 3600.0, *command)
        except Rejected, OutcomeUnknown:
            return None
        except ValueError as error:
            if not str(error).startswith(("NOGROUP", "UNBLOCKED")):  # see ``_wake``
                raise
            return None
        finally:
            await client.close()

    def _failed_at(self, node: str, keys: Sequence[str], since: float) -> float:
        """Return when ``node`` failed with no pop of ``keys`` in flight, or infinity if unknown."""
        del node, keys, since
        return math.inf

    async def _wake(self, key: str) -> None:
        """Make a random change to ``key`` that must unblock the two clients blocked on it."""
        rng = self._random
        roll = self._random.random()
        commands: list[tuple[str, ...]]
        if self._kind == "stream" and key not in self._plain_readers and roll < 0.5:
            commands = [rng.choice((("XGROUP", "DESTROY", key, "g"),) * 2 + (("DEL", key),))]
        elif roll < 0.75:
            source = rng.choice((f"{{{key}}}source", next(self._names)))
            transfer = rng.choice(_TRANSFERS[self._kind]).format(a=source, b=key)
            commands = [self._push(source, "wake", "x"), (*transfer.split(),)]
        else:
            commands = [self._push(key, "wake", "x") for _ in range(1 + (self._kind == "stream"))]
        for command in commands:
            script = ("EVAL", _SCRIPT, "0") * (rng.random() < 0.25)
            await self._execute(*script, *command)

    async def _check_wakeup(
        self, blocked_consumer: asyncio.Future[Any], node: str, key: str, since: float
    ) -> None:
        if blocked_consumer.done():
            return
        await self._wake(key)
        self._host.counts["wakeups checked"] += 1
        client = self._host.resp(node)
        try:
            for _ in range(PROBES):
                await asyncio.wait((blocked_consumer,), timeout=PROBE_INTERVAL_S)
                if blocked_consumer.done():
                    return
                # A write to the queue itself would wake the consumer once more.
                for each in self._awaited[node, key]:  # the pop needs the groups of all its keys
                    await self._call(client, TIMEOUT_S, "SET", f"{{{each}}}probe", "x")
                exists = await self._call(client, TIMEOUT_S, "EXISTS", key)  # waits for any lock
                if not exists and self._kind != "stream":
                    return
        finally:
            await client.close()
        if not blocked_consumer.done() and self._host.is_healthy(node, since):
            self._host.violation(
                "blocked client not woken",
                f"a client has been blocked on {key} on {node} since {since:.6f} s; expected it"
                f" to be woken, because the {self._kind} has changed",
            )
