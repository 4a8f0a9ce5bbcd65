"""A client that changes keys of all types in many ways, for testers that observe all keys."""

from __future__ import annotations

from contextlib import suppress
from itertools import count, islice
from typing import Final

from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.workloads.self_checking import TIMEOUT_S, SelfCheckingClient

_BY_TYPE: Final = (
    ("SET {a} {n}", "SET {a} {n} PX {ttl}", "INCR {a}", "MSET {a} {n} {b} {n}", "GETDEL {a}"),
    ("RPUSH {a} {n} x", "RPUSH {a} {n}", "LPOP {a}", "LMOVE {a} {b} LEFT RIGHT"),
    ("SADD {a} {n} x", "SADD {a} {n}", "SREM {a} x", "SUNIONSTORE {b} {a}"),
    ("ZADD {a} {n} m{n}", "ZINCRBY {a} 0.5 x", "ZPOPMIN {a}"),
    ("HSET {a} x {n} f{n} y", "HSET {a} x {n}; PEXPIRE {a} {ttl}", "HDEL {a} x"),
    (
        "XADD {a} * f {n}; XADD {a} * f x",
        "XTRIM {a} MAXLEN 1",
        "XGROUP CREATE {a} g 0 MKSTREAM; XREADGROUP GROUP g c STREAMS {a} >",
    ),
)
"""Write commands for each data type. ``{a}`` and ``{b}`` are two keys of that type."""
_ANY_TYPE: Final = (
    "DEL {a}",
    "PEXPIRE {a} {ttl}",
    "PEXPIRE {a} {ttl}",
    "PERSIST {a}",
    "RENAME {a} {b}",
    "COPY {a} {b} REPLACE",
)
_SCRIPT: Final = "return redis.call(unpack(ARGV))"
TTLS_MS: Final = (30, 200, 700, 60_000)
PAUSE_S: Final = 0.06


class ChangeWorkload(SelfCheckingClient):
    """A client that sends writes directly, in transactions and in scripts.

    It ignores the replies, because the reference model checks them.
    """

    prefix = "changing"

    def __init__(self, host: ClientHost, name: str) -> None:
        super().__init__(host, name)
        self._keys = [[*islice(self._names, 2)] for _ in _BY_TYPE]
        self._numbers = count()

    async def _pause(self) -> None:
        await self._host.think(self._random.uniform(0.0, 2 * PAUSE_S))

    def _commands(self) -> list[tuple[str, ...]]:
        rng = self._random
        kind = rng.randrange(len(_BY_TYPE))
        template = rng.choice(_ANY_TYPE if rng.random() < 0.35 else _BY_TYPE[kind])
        a, b = rng.sample(self._keys[kind], 2)
        text = template.format(a=a, b=b, n=next(self._numbers), ttl=rng.choice(TTLS_MS))
        return [(*command.split(),) for command in text.split(";")]

    async def _step(self) -> None:
        commands, roll = self._commands(), self._random.random()
        if roll < 0.3:
            commands = [("MULTI",), *commands, *self._commands(), ("EXEC",)]
        elif roll < 0.45:
            commands = [("EVAL", _SCRIPT, "0", *command) for command in commands]
        node = self._random.choice(self._host.nodes)
        if node not in self._clients:
            self._clients[node] = self._host.resp(node)
        with suppress(Rejected, OutcomeUnknown):
            await self._clients[node].send(commands, TIMEOUT_S)
