"""Workload in which a few Redis clients contend for the same four keys.

The clients send random commands at nearly the same time, and ``shared_keys`` checks the replies.
They favor operations that read some keys and write others: scripts, transactions with ``WATCH``,
``RENAME`` and ``COPY``. These expose write skew, read skew and lost updates (Berenson et al., "A
Critique of ANSI SQL Isolation Levels", 1995).
"""

import math
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, count, product
from typing import Any, Final

from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.resp import (
    NOT_APPLIED_CODES,
    UNCERTAIN,
    Args,
    Error,
    RespReader,
    encode_command,
)
from jepsen_like.clients.target import OutcomeUnknown
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.commands.shared_commands import (
    ANY_COMMAND,
    OK,
    State,
    random_command,
    replay,
)
from jepsen_like.simulation.commands.shared_keys import RecordedCall, SharedKeys
from jepsen_like.simulation.invariants.commits import CommitTracker
from jepsen_like.simulation.invariants.shadow import Change
from jepsen_like.simulation.workloads.target import SimTarget

CLIENT_COUNTS: Final = (2, 3, 3)
ROUND_S: Final = (0.05, 0.15)
"""Possible intervals between rounds, in which all clients send at nearly the same time."""
START_SPREADS: Final = (0.0, 2.0, 10.0)
"""Possible limits on a client's random delay in a round, in multiples of the network latency."""
RACE_INTERVAL: Final = 4
"""Rounds between races, in which one client writes while the others read, to provoke read skew."""
RACE_WRITES: Final = 4
RACE_READS: Final = 12
"""More than ``RACE_WRITES``, because reads are faster."""
MAX_UNKNOWN: Final = 3
"""Unknown outcomes after which the clients switch to new keys.

The checker accepts each as the possible cause of any later change, so many would hide bugs.
"""
MAX_CALLS: Final = 100
"""Total number of commands and transactions after which the clients switch to new keys."""


class ContentionWorkload:
    def __init__(self, cluster: Cluster, target: SimTarget, commits: CommitTracker) -> None:
        self.cluster = cluster
        self.target = target
        self._rng = rng = cluster.scheduler.make_rng("rivals")
        self._round_s = rng.choice(ROUND_S)
        self._start_spread = rng.choice(START_SPREADS)
        self._tags = (f"shared-{n}." if n % 4 else f"{{shared-{n}}}" for n in count(1))
        """New key prefixes. Every fourth is a hash tag."""
        self._key_sets: list[SharedKeys] = []
        self._stopped = False
        commits.listeners.append(self._on_change)

    def start(self) -> None:
        for number in range(self._rng.choice(CLIENT_COUNTS)):
            rng = self.cluster.scheduler.make_rng(f"rival/{number}")
            self.target.spawn(
                self._run(_ContendingClient(self.cluster, self.target, rng), number, rng)
            )

    def stop(self) -> None:
        self._stopped = True

    def check(self) -> None:
        """Check all replies. Call this after the clients have stopped."""
        for keys in self._key_sets:
            self.cluster.counts["commands on shared keys"] += len(keys.calls)
            if (problem := keys.find_violation()) is not None:
                self.cluster.scheduler.violation("reply inconsistent with log", problem)
        self._key_sets.clear()

    def _on_change(self, change: Change) -> None:
        if any(b"shared-" in key for key in change):
            for keys in self._key_sets:
                keys.on_change(change)

    def _current_keys(self) -> SharedKeys:
        """Return the contended keys, switching to new ones when a limit is reached."""
        calls = self._key_sets[-1].calls if self._key_sets else ()
        unknown = sum(call.last is None for call in calls)
        if not self._key_sets or unknown >= MAX_UNKNOWN or len(calls) >= MAX_CALLS:
            candidates = ([tag + key for key in "abcd"] for tag in self._tags)
            names = next(each for each in candidates if not any(map(self.target.evicts, each)))
            self._key_sets.append(SharedKeys([name.encode() for name in names]))
        return self._key_sets[-1]

    async def _run(self, client: _ContendingClient, number: int, rng: random.Random) -> None:
        scheduler = self.cluster.scheduler
        while not self._stopped:
            round_ = math.floor(scheduler.now / self._round_s + 1e-6) + 1
            jitter_s = rng.uniform(0.0, self._start_spread * self.cluster.network.latency)
            await self.target.think(round_ * self._round_s + jitter_s - scheduler.now)
            with suppress(OutcomeUnknown, OSError):
                if round_ % RACE_INTERVAL:
                    for _ in range(rng.choice((1, 1, 3))):
                        await client.send_random(self._current_keys())
                else:
                    await client.race(self._current_keys(), writes=number == 0)
        client.disconnect()


class _ContendingClient:
    """A contending client with at most one open connection."""

    def __init__(self, cluster: Cluster, target: SimTarget, rng: random.Random) -> None:
        self._cluster = cluster
        self._target = target
        self._rng = rng
        self._connection: PipelinedConnection | None = None

    def disconnect(self) -> None:
        if self._connection is not None:
            self._connection.transport.abort()
            self._connection = None

    async def send_random(self, keys: SharedKeys) -> None:
        """Send a random command or transaction. May raise ``OutcomeUnknown`` or ``OSError``."""
        rng = self._rng
        if self._connection is None or self._connection.lost or rng.random() < 0.05:
            await self._connect()
        roll = rng.random()
        if roll < 0.15 or not keys.current_index:
            pairs = [part for key in keys.names for part in (key, b"%d" % rng.randrange(1000))]
            await self._call(keys, [(b"mset", *pairs)])
        elif roll < 0.4:
            mget = (b"mget", *keys.names)
            script = (b"eval", ANY_COMMAND, b"4", *keys.names, *mget)
            transaction = [(b"multi",), mget, (b"exec",)]
            await self._call(keys, rng.choice(([mget], [mget], [script], transaction)))
        elif roll < 0.7:
            await self._call(keys, [random_command(rng, keys.names)])
        else:
            watches = await self._watch(keys) if roll < 0.9 else [{}]
            if roll < 0.78:  # the first ``WATCH`` of a key counts
                await self._target.think(rng.choice(ROUND_S))
                both = product(watches, await self._watch(keys))
                watches = [second | first for first, second in both]
            commands = [random_command(rng, keys.names) for _ in range(rng.randint(0, 3))]
            await self._call(keys, [(b"multi",), *commands, (b"exec",)], watches)

    async def race(self, keys: SharedKeys, *, writes: bool) -> None:
        """Repeatedly write to ``keys``, or read all of them with ``MGET``."""
        rng = self._rng
        names = keys.names
        await self._connect()
        for _ in range(RACE_WRITES if writes else RACE_READS):
            if self._connection is None:
                return
            order = rng.sample(names, len(names))
            value = b"%d" % rng.randrange(1000)
            calls: list[list[Args]]
            if not writes:
                calls = [[(b"mget", *order)]] * rng.choice((1, 1, 2))
            elif (roll := rng.random()) < 0.5:
                calls = [[(b"mset", *(part for key in order for part in (key, value)))]]
            elif roll < 0.75:
                calls = [[(b"del", *order)]]
            else:
                calls = [[(b"set", order[0], value)], [(b"del", order[1])]]
            await self._pipeline(keys, calls)

    async def _connect(self) -> None:
        self.disconnect()
        node = self._rng.choice(self._cluster.names)
        self._connection = await self._target.open(PipelinedConnection(node, RespReader()), "resp")

    async def _watch(self, keys: SharedKeys) -> list[State]:
        """Send ``WATCH`` for random keys, and return the entries that it may have found.

        The earliest and the latest time at which it took effect cover every outcome of ``EXEC``.
        """
        args = (b"watch", *self._rng.sample(keys.names, self._rng.randint(1, 3)))
        first = keys.current_index
        if await self._exchange([args]) != [OK]:
            self.disconnect()
            raise OutcomeUnknown("WATCH failed, but may have taken effect for some keys")
        bounds = keys.states[first], keys.states[-1]
        return [{key: state[key] for key in args[1:]} for state in bounds]

    async def _call(
        self,
        keys: SharedKeys,
        commands: Sequence[Args],
        watches: Sequence[State] = ({},),
    ) -> None:
        """Send and record a command or transaction."""
        await self._pipeline(keys, [commands], watches)

    async def _pipeline(
        self,
        keys: SharedKeys,
        calls: Sequence[Sequence[Args]],
        watches: Sequence[State] = ({},),
    ) -> None:
        """Send ``calls`` in one pipeline, and record those that may have been applied."""
        assert self._connection is not None
        scheduler = self._cluster.scheduler
        node = self._connection.node
        first = keys.current_index
        sent = scheduler.now
        replies: list[Any] = []
        with suppress(OutcomeUnknown):
            replies = await self._exchange([args for commands in calls for args in commands])
        for commands, end in zip(calls, accumulate(map(len, calls)), strict=True):
            actual = replies[end - 1] if replies else None
            code = actual.code if isinstance(actual, Error) else b""
            if code in NOT_APPLIED_CODES:
                continue
            known = actual is not None and code != UNCERTAIN
            description = " / ".join(
                b" ".join(args).decode(errors="replace")[-200:] for args in commands
            )
            description = f"{description!r} on {node} -> {actual!r:.200} at {scheduler.now:.6f}"
            outcomes = partial(_outcomes, watches, commands, actual if known else None)
            last, completed = (keys.current_index, scheduler.now) if known else (None, math.inf)
            keys.calls.append(RecordedCall(description, outcomes, first, last, (sent, completed)))

    async def _exchange(self, commands: Sequence[Args]) -> list[Any]:
        wire = self._connection
        assert wire is not None
        wire.write(b"".join(map(encode_command, commands)))
        try:
            with self._target.detect_hang(wire.node, repr(commands[-1][0])):
                return [await wire.reply() for _ in commands]
        except OutcomeUnknown:
            self.disconnect()
            raise


def _outcomes(
    watches: Sequence[State], commands: Sequence[Args], actual: Any, state: State
) -> Iterator[State]:
    """Yield each state that ``commands`` can produce with the reply ``actual`` (None for any)."""
    for watched in watches:
        for reply, after in replay(state, commands, watched):
            if actual is None or reply == actual:
                yield after
