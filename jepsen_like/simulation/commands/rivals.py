"""``Rivals``: a few Redis clients that send any commands about the same four keys, all at nearly
the same moment. ``shared_keys`` judges their replies.

They prefer what reads some keys and writes others: scripts, transactions with ``WATCH``, ``RENAME``
and ``COPY``. That is where write skew, read skew and lost updates would be (Berenson and others,
"A Critique of ANSI SQL Isolation Levels", 1995).
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, count
from typing import Any, Final

from jepsen_like.clients.target import Unknown
from jepsen_like.simulation.cluster import RESP_PORT, Cluster
from jepsen_like.simulation.commands import redis_model
from jepsen_like.simulation.commands.redis_tester import KEYS, NOT_DONE, UNCERTAIN, Args
from jepsen_like.simulation.commands.redis_world import OK, Moment, Session, World, fits
from jepsen_like.simulation.commands.resp import Error, packed
from jepsen_like.simulation.commands.shared_keys import Call, SharedKeys
from jepsen_like.simulation.commands.syntax import Drawer
from jepsen_like.simulation.commands.wire import CONNECT_S, Wire
from jepsen_like.simulation.env.process import EPOCH
from jepsen_like.simulation.invariants.commits import Change, Commits
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.server.resp.table import TABLE

RIVALS: Final = (2, 3, 3)
ROUND_S: Final = (0.05, 0.15)
"""Times from one moment at which all begin to the next."""
APART: Final = (0.0, 2.0, 10.0)
"""How far apart they begin at most, in travels of a packet."""
RACE_EVERY: Final = 4
"""Every so many rounds are a race: one rival writes keys while the others read all of them. Read
skew needs a write between the reads of two groups."""
RACE_WRITES: Final = 4
RACE_READS: Final = 12
"""Pipelines of a rival in a race: reads are quicker."""
MOST_UNKNOWN: Final = 3
"""After so many commands of unknown outcome they take other keys: each may explain any change."""
MOST_CALLS: Final = 100
"""And after so many others."""
LASTING: Final = {
    "seconds": (b"1000000", b"2000000", b"0", b"-1"),
    "ms": (b"1000000000", b"0"),
    "lifetime": (b"1000000000",),
    "date": (b"33177117420", b"1"),
    "date-ms": (b"33177117420123", b"1"),
}
"""Kinds of arguments -> those with which a key outlives the run, or is gone at once."""
SPLIT: Final = (b"del", b"unlink")
"""Commands that are done group by group, except in a transaction."""
_WHEN: Final = Moment(EPOCH, EPOCH + 1000)


class Rivals:
    """A ``Participant`` of a run."""

    def __init__(self, cluster: Cluster, target: SimTarget, commits: Commits) -> None:
        self.cluster, self.target = cluster, target
        self._draw = draw = cluster.scheduler.generator("rivals")
        self._round_s, self._apart = draw.choice(ROUND_S), draw.choice(APART)
        self._tags = (f"shared-{n}." if n % 4 else f"{{shared-{n}}}" for n in count(1))
        """Beginnings of keys; some keep theirs in one group."""
        self._all: list[SharedKeys] = []
        self._stopped = False
        commits.listeners.append(self._on_change)

    def start(self) -> None:
        """Ask until ``stop``."""
        for number in range(self._draw.choice(RIVALS)):
            draw = self.cluster.scheduler.generator(f"rival/{number}")
            self.target.spawn(self._run(_Rival(self.cluster, self.target, draw), number, draw))

    def stop(self) -> None:
        """Ask no more."""
        self._stopped = True

    def judge(self) -> None:
        """Judge all replies, when the clients have ended."""
        for keys in self._all:
            self.cluster.counts["commands on shared keys"] += len(keys.calls)
            if (problem := keys.problem()) is not None:
                self.cluster.scheduler.violation("no state of the log explains a reply", problem)
        self._all.clear()

    def _on_change(self, change: Change) -> None:
        if any(b"shared-" in key for key in change):
            for keys in self._all:
                keys.on_change(change)

    def _keys(self) -> SharedKeys:
        """The keys that are in use now."""
        calls = self._all[-1].calls if self._all else ()
        unknown = sum(call.last is None for call in calls)
        if not self._all or unknown >= MOST_UNKNOWN or len(calls) >= MOST_CALLS:
            candidates = ([tag + key.decode() for key in KEYS] for tag in self._tags)
            names = next(each for each in candidates if not any(map(self.target.evicts, each)))
            self._all.append(SharedKeys([name.encode() for name in names]))
        return self._all[-1]

    async def _run(self, rival: _Rival, number: int, draw: random.Random) -> None:
        scheduler = self.cluster.scheduler
        while not self._stopped:
            round_ = math.floor(scheduler.now / self._round_s + 1e-6) + 1
            late_s = draw.uniform(0.0, self._apart * self.cluster.network.latency)
            await self.target.think(round_ * self._round_s + late_s - scheduler.now)
            with suppress(Unknown, OSError):
                if round_ % RACE_EVERY:
                    for _ in range(draw.choice((1, 1, 3))):
                        await rival.ask(self._keys())
                else:
                    await rival.race(self._keys(), writes=number == 0)
        rival.hang_up()


class _Rival:
    """One client, with one connection at a time."""

    def __init__(self, cluster: Cluster, target: SimTarget, draw: random.Random) -> None:
        self._cluster, self._target, self._draw = cluster, target, draw
        self._wire: Wire | None = None
        self._drawer = Drawer(draw, TABLE, lambda: EPOCH)
        self._drawer.kinds |= {kind: partial(draw.choice, of) for kind, of in LASTING.items()}
        self._several = [x for x in self._drawer.about_keys if x.keys_at[0] != x.keys_at[1]]
        """Commands with several keys."""

    def hang_up(self) -> None:
        """End the connection, if there is one."""
        if self._wire is not None:
            self._wire.transport.abort()
            self._wire = None

    async def ask(self, keys: SharedKeys) -> None:
        """Send a command or a transaction. ``Unknown`` or ``OSError``: that has failed."""
        draw, self._drawer.keys = self._draw, keys.names
        if self._wire is None or self._wire.lost or draw.random() < 0.05:
            await self._connect()
        way = draw.random()
        if way < 0.15 or not keys.now:
            pairs = [part for key in keys.names for part in (key, b"%d" % draw.randrange(1000))]
            await self._call(keys, [(b"mset", *pairs)])
        elif way < 0.4:
            mget = (b"mget", *keys.names)
            script = (b"eval", redis_model.ANY_COMMAND, b"4", *keys.names, *mget)
            transaction = [(b"multi",), mget, (b"exec",)]
            await self._call(keys, draw.choice(([mget], [mget], [script], transaction)))
        elif way < 0.7:
            args = self._command()
            await self._call(keys, [args[:2] if args[0].lower() in SPLIT else args])
        else:
            watching = await self._watch(keys) if way < 0.9 else [Session()]
            commands = [self._command() for _ in range(draw.randint(0, 3))]
            await self._call(keys, [(b"multi",), *commands, (b"exec",)], watching)

    async def race(self, keys: SharedKeys, *, writes: bool) -> None:
        """Write keys, or read all of them, again and again. Fails as ``ask`` does."""
        draw, names = self._draw, keys.names
        await self._connect()
        for _ in range(RACE_WRITES if writes else RACE_READS):
            if self._wire is None:
                return
            order, value = draw.sample(names, len(names)), b"%d" % draw.randrange(1000)
            calls: list[list[Args]]
            if not writes:
                calls = [[(b"mget", *order)]] * draw.choice((1, 1, 2))
            elif (way := draw.random()) < 0.5:
                calls = [[(b"mset", *(part for key in order for part in (key, value)))]]
            elif way < 0.75:
                calls = [[(b"multi",), (b"del", *order), (b"exec",)]]
            else:
                calls = [[(b"set", order[0], value)], [(b"del", order[1])]]
            await self._pipeline(keys, calls)

    async def _connect(self) -> None:
        self.hang_up()
        node = self._draw.choice(self._cluster.names)
        async with asyncio.timeout(CONNECT_S):
            connecting = asyncio.get_running_loop().create_connection
            _, self._wire = await connecting(partial(Wire, node), node, RESP_PORT)

    def _command(self) -> Args:
        way = self._draw.random()
        if way < 0.4:
            args = self._drawer.command(TABLE[b"EVAL"])
            return self._command() if redis_model.ENDLESS in args else args
        if way < 0.7:
            return self._drawer.command(self._draw.choice(self._several))
        return self._drawer.inner()

    async def _watch(self, keys: SharedKeys) -> list[Session]:
        """Watch some keys. Returns the connection's state if that was done first thing, and if last
        thing: what may come of ``EXEC`` otherwise may come of it in one of these, too."""
        args = (b"watch", *self._draw.sample(keys.names, self._draw.randint(1, 3)))
        first = keys.now
        if await self._exchange([args]) != [OK]:
            self.hang_up()
            raise Unknown("some keys may be watched")
        watch = partial(redis_model.perform, args=args)
        ends = keys.states[first], keys.states[-1]
        return [after.session for state in ends for _, after in state.outcomes(_WHEN, 0, watch)]

    async def _call(
        self, keys: SharedKeys, commands: Sequence[Args], sessions: Sequence[Session] = (Session(),)
    ) -> None:
        """Send commands of which only the last one does anything to the keys."""
        await self._pipeline(keys, [commands], sessions)

    async def _pipeline(
        self,
        keys: SharedKeys,
        calls: Sequence[Sequence[Args]],
        sessions: Sequence[Session] = (Session(),),
    ) -> None:
        """Send the commands of several ``_call`` at once."""
        assert self._wire is not None
        scheduler = self._cluster.scheduler
        node, first, sent = self._wire.node, keys.now, scheduler.now
        replies: list[Any] = []
        with suppress(Unknown):
            replies = await self._exchange([args for commands in calls for args in commands])
        for commands, end in zip(calls, accumulate(map(len, calls)), strict=True):
            seen = replies[end - 1] if replies else None
            code = seen.code if isinstance(seen, Error) else b""
            if code in NOT_DONE:
                continue
            known = seen is not None and code != UNCERTAIN
            told = " / ".join(b" ".join(args).decode(errors="replace")[-200:] for args in commands)
            told = f"{told!r} at {node} -> {seen!r:.200} at {scheduler.now:.6f}"
            outcomes = partial(_outcomes, sessions, commands, seen if known else None)
            last, done = (keys.now, scheduler.now) if known else (None, math.inf)
            keys.calls.append(Call(told, outcomes, first, last, (sent, done)))

    async def _exchange(self, commands: Sequence[Args]) -> list[Any]:
        wire = self._wire
        assert wire is not None
        wire.transport.write(b"".join(map(packed, commands)))
        try:
            with self._target.watching(wire.node, repr(commands[-1][0])):
                return [await wire.reply() for _ in commands]
        except Unknown:
            self.hang_up()
            raise


def _outcomes(
    sessions: Sequence[Session], commands: Sequence[Args], seen: Any, world: World
) -> Iterator[World]:
    """``Call.outcomes``. ``seen`` is the last reply; ``None``: it is not known."""

    def perform(session: Session, w: World) -> Any:
        w.session = session.copy()
        return [redis_model.perform(w, args) for args in commands][-1]

    for session in sessions:
        for reply, after in world.outcomes(_WHEN, 0, partial(perform, session)):
            if seen is None or fits(reply, seen, False):
                yield after
