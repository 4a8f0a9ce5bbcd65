"""``Ledgers``: Redis clients whose scripts enter a token into collections of all types, while
others append to one of these without a script. Now and then one reads all of it at one moment.

A script makes up most of its keys, as those of queues do. It writes down the place that it expects
its token to get, so one that ran on what had changed is seen by a token in another place. Half of
a script is a token that one collection has, and another has not.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

from jepsen_like.clients.target import Unknown
from jepsen_like.simulation.cluster import RESP_PORT, Cluster
from jepsen_like.simulation.commands.redis_tester import NOT_DONE, UNCERTAIN
from jepsen_like.simulation.commands.resp import Error, packed
from jepsen_like.simulation.commands.wire import CONNECT_S, Wire
from jepsen_like.simulation.workloads.target import SimTarget

CLIENTS: Final = 4
ROUND_S: Final = 0.2
"""Time from one moment at which all begin to the next."""
MOST_TOKENS: Final = 16
"""After so many they take other keys."""
NAMES: Final = (b"log", b"total", b"order", b"events", b"seen", b"job0", b"job1")
ENTER: Final = b"""local log, token = KEYS[1], ARGV[1]
local prefix, place = log:sub(1, -4), redis.call('LLEN', log) + 1
redis.call('RPUSH', log, token .. '@' .. place)
local number = redis.call('INCR', prefix .. 'total')
redis.call('ZADD', prefix .. 'order', number, token)
redis.call('HSET', prefix .. 'job' .. number % 2, token, number)
while ARGV[2] do end
redis.call('SADD', prefix .. 'seen', token)
return {token .. '@' .. place, redis.call('XADD', prefix .. 'events', '*', 'token', token)}"""
"""With a second argument it is stopped in the middle."""
READS: Final = (
    *("LRANGE log 0 -1", "GET total", "ZRANGE order 0 -1", "XRANGE events - +", "SMEMBERS seen"),
    *("HKEYS job0", "HKEYS job1"),
)
READ_ALL: Final = b"return {%b}" % b", ".join(
    b"redis.call('%b', ARGV[1] .. '%b')" % (name, b"', '".join(rest))
    for name, *rest in (each.encode().split() for each in READS)
)


class Ledger:
    """Keys that begin with ``prefix``, and what clients were told of them."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.tokens = 0
        self.entered: list[tuple[bytes, bytes]] = []
        """Of scripts that were acknowledged: the element of the log, and the id of the event."""
        self.refused: set[bytes] = set()

    @property
    def reads(self) -> list[list[bytes]]:
        """The commands that read all of it."""
        commands = (each.encode().split() for each in READS)
        return [[name, self.prefix + key, *rest] for name, key, *rest in commands]

    def problem(self, replies: Sequence[Any], entered: int) -> tuple[str, str] | None:
        """What is wrong with the replies to ``reads``, sent after so many were ``entered``."""
        log, total, order, events, seen, even, odd = replies
        scripted = [(place, *x.split(b"@")) for place, x in enumerate(log, 1) if b"@" in x]
        tokens = [token for _, token, _ in scripted]
        if any(place != int(expected) for place, _, expected in scripted):
            return "a script ran on what had changed", f"{self.prefix!r} has {log}"
        whole = (
            (int(total) if isinstance(total, bytes) else 0) == len(tokens) == len({*tokens})
            and tokens == order == [fields[1] for _, fields in events]
            and [*map(sorted, (seen, odd, even))]
            == [*map(sorted, (tokens, tokens[::2], tokens[1::2]))]
        )
        if not whole:
            return "half of a script", f"{self.prefix!r} has {replies}"
        found = {(log[x[0] - 1], event[0]) for x, event in zip(scripted, events, strict=True)}
        if missing := {*self.entered[:entered]} - found:
            return "a script has not done what it said", f"{sorted(missing)} not in {replies}"
        if done := self.refused.intersection(tokens):
            return "a script that was refused is done", f"{sorted(done)} in {log}"
        return None


class Ledgers:
    """A ``Participant`` of a run."""

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        self._cluster, self._target = cluster, target
        tags = (f"ledger-{n}." if n % 3 == 0 else f"{{ledger-{n}}}" for n in count(1))
        self._prefixes = (
            tag.encode() for tag in tags if not any(target.evicts(tag + x.decode()) for x in NAMES)
        )
        """Most keep their keys in one group."""
        self._ledger: Ledger | None = None
        self._stopped = False

    def start(self) -> None:
        """Ask until ``stop``."""
        for number in range(CLIENTS):
            self._target.spawn(self._run(self._cluster.scheduler.generator(f"ledger/{number}")))

    def stop(self) -> None:
        """Ask no more."""
        self._stopped = True

    async def _run(self, draw: random.Random) -> None:
        scheduler = self._cluster.scheduler
        while not self._stopped:
            late_s = draw.uniform(0.0, 4 * self._cluster.network.latency)
            await self._target.think(ROUND_S - scheduler.now % ROUND_S + late_s)
            if self._ledger is None or self._ledger.tokens >= MOST_TOKENS:
                self._ledger = Ledger(next(self._prefixes))
            with suppress(Unknown, OSError):
                await self._visit(self._ledger, draw)

    async def _visit(self, ledger: Ledger, draw: random.Random) -> None:
        """Write at some node, and perhaps read."""
        node = draw.choice(self._cluster.names)
        async with asyncio.timeout(CONNECT_S):
            connecting = asyncio.get_running_loop().create_connection
            _, wire = await connecting(partial(Wire, node), node, RESP_PORT)
        try:
            await self._write(wire, ledger, draw)
            if draw.random() < 0.4:
                await self._read(wire, ledger, draw)
        finally:
            wire.transport.abort()

    async def _write(self, wire: Wire, ledger: Ledger, draw: random.Random) -> None:
        ledger.tokens += 1
        token, log, way = b"t%d" % ledger.tokens, ledger.prefix + b"log", draw.random()
        if way < 0.3:
            await self._ask(wire, [[b"RPUSH", log, token]])
            return
        stopped = way > 0.9
        script = [b"EVAL", ENTER, b"1", log, token, *[b"stop"] * stopped]
        reply = await self._ask(wire, [[b"MULTI"], script, [b"EXEC"]] if way < 0.45 else [script])
        if isinstance(reply, list) and way < 0.45:
            (reply,) = reply
        if isinstance(reply, list) and not stopped:
            ledger.entered.append((reply[0], reply[1]))
        elif isinstance(reply, Error) and (reply.code in NOT_DONE or stopped):
            ledger.refused.add(token)
        elif not isinstance(reply, Error) or reply.code != UNCERTAIN:
            self._cluster.scheduler.violation("a wrong reply", f"{reply} to a script on {log!r}")

    async def _read(self, wire: Wire, ledger: Ledger, draw: random.Random) -> None:
        entered, commands = len(ledger.entered), [[b"MULTI"], *ledger.reads, [b"EXEC"]]
        if draw.random() < 0.5:
            commands = [[b"EVAL", READ_ALL, b"1", ledger.prefix + b"log", ledger.prefix]]
        replies = await self._ask(wire, commands)
        if isinstance(replies, list) and not any(isinstance(each, Error) for each in replies):
            self._cluster.counts["ledgers read"] += 1
            if (problem := ledger.problem(replies, entered)) is not None:
                self._cluster.scheduler.violation(*problem)

    async def _ask(self, wire: Wire, commands: Sequence[Sequence[bytes]]) -> Any:
        """The last reply."""
        wire.transport.write(b"".join(map(packed, commands)))
        with self._target.watching(wire.node, repr(commands[-1][0])):
            return [await wire.reply() for _ in commands][-1]
