"""Workload that checks the atomicity and isolation of Lua scripts.

A *ledger* is a set of keys with a common prefix: a list, a counter, a sorted set, a stream, a set
and two hashes. Each script call records a unique string, its *token*, in every one of these data
types, while other clients append to the list directly. Clients occasionally read the whole ledger
atomically.

Like the scripts of job queue libraries, the script computes most of its key names. It also stores
the list position that it expects for its token, so a token at a different position reveals a script
that ran on stale data. A token that is in one collection but not in another reveals a partially
applied script.
"""

import random
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final

from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.resp import NOT_APPLIED_CODES, UNCERTAIN, Error, RespReader, encode_command
from jepsen_like.clients.target import OutcomeUnknown

CLIENTS: Final = 4
ROUND_S: Final = 0.2
"""All clients start each round at nearly the same time, so that their writes contend."""
MAX_TOKENS: Final = 16
"""Number of writes after which the clients switch to a new set of keys."""
MAX_SCRIPT_STEPS: Final = 2_000_000
"""A value of the ``max_script_steps`` setting that stops the endless scripts quickly."""
NAMES: Final = (b"log", b"total", b"order", b"events", b"seen", b"job0", b"job1")
RECORD_SCRIPT: Final = b"""local log, token = KEYS[1], ARGV[1]
local prefix, position = log:sub(1, -4), redis.call('LLEN', log) + 1
redis.call('RPUSH', log, token .. '@' .. position)
local number = redis.call('INCR', prefix .. 'total')
redis.call('ZADD', prefix .. 'order', number, token)
redis.call('HSET', prefix .. 'job' .. number % 2, token, number)
while ARGV[2] do end
redis.call('SADD', prefix .. 'seen', token)
return {token .. '@' .. position, redis.call('XADD', prefix .. 'events', '*', 'token', token)}"""
"""Records the token ``ARGV[1]``. With ``ARGV[2]``, it loops midway and must be killed."""
READS: Final = (
    *("LRANGE log 0 -1", "GET total", "ZRANGE order 0 -1", "XRANGE events - +", "SMEMBERS seen"),
    *("HKEYS job0", "HKEYS job1"),
)
READ_ALL_SCRIPT: Final = b"return {%b}" % b", ".join(
    b"redis.call('%b', ARGV[1] .. '%b')" % (name, b"', '".join(rest))
    for name, *rest in (each.encode().split() for each in READS)
)


class Ledger:
    """The keys under ``prefix``, and the known outcomes of the script calls on them."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.tokens = 0
        self.acknowledged: list[tuple[bytes, bytes]] = []
        """The list element and the stream entry ID of each acknowledged script call."""
        self.rejected: set[bytes] = set()

    @property
    def reads(self) -> list[list[bytes]]:
        """Commands that read all keys under ``prefix``."""
        commands = (each.encode().split() for each in READS)
        return [[name, self.prefix + key, *rest] for name, key, *rest in commands]

    def check(self, replies: Sequence[Any], acknowledged: int) -> tuple[str, str] | None:
        """Return the kind and details of a violation in the replies to ``reads``, or None.

        ``acknowledged`` is the number of script calls acknowledged before the reads were sent.
        """
        log, total, order, events, seen, even, odd = replies
        scripted = [(position, *x.split(b"@")) for position, x in enumerate(log, 1) if b"@" in x]
        tokens = [token for _, token, _ in scripted]
        if any(position != int(expected) for position, _, expected in scripted):
            return "script ran on stale data", (
                f"{self.prefix!r}: each script appends TOKEN@N, where N is the list position that"
                f" it computed; expected each such element at position N, got {log}"
            )
        consistent = (
            (int(total) if isinstance(total, bytes) else 0) == len(tokens) == len({*tokens})
            and tokens == order == [fields[1] for _, fields in events]
            and [*map(sorted, (seen, odd, even))]
            == [*map(sorted, (tokens, tokens[::2], tokens[1::2]))]
        )
        if not consistent:
            return (
                "script partially applied",
                f"{self.prefix!r}: expected all collections to contain the same tokens (one"
                f" unique string per script call), got {replies}",
            )
        found = {(log[x[0] - 1], event[0]) for x, event in zip(scripted, events, strict=True)}
        if missing := {*self.acknowledged[:acknowledged]} - found:
            return (
                "acknowledged script not applied",
                f"expected the collections to contain {sorted(missing)}, got {replies}",
            )
        if applied := self.rejected.intersection(tokens):
            return "rejected script applied", (
                f"the scripts for {sorted(applied)} were rejected, but the list contains them:"
                f" {log}"
            )
        return None


class LedgerWorkload:
    def __init__(self, host: ClientHost) -> None:
        self._host = host
        name = f"ledger{host.namespace}"
        tags = (f"{name}-{n}." if n % 3 == 0 else f"{{{name}-{n}}}" for n in count(1))
        self._prefixes = (
            tag.encode() for tag in tags if not any(host.evicts(tag + x.decode()) for x in NAMES)
        )
        """New key prefixes, most of which are hash tags."""
        self._ledger: Ledger | None = None
        self._stopped = False

    def start(self) -> None:
        for number in range(CLIENTS):
            self._host.spawn(self._run(self._host.make_rng(f"ledger/{number}")))

    def stop(self) -> None:
        self._stopped = True

    async def _run(self, rng: random.Random) -> None:
        while not self._stopped:
            jitter_s = rng.uniform(0.0, 4 * self._host.latency_s)
            await self._host.think(ROUND_S - self._host.time_s % ROUND_S + jitter_s)
            if self._ledger is None or self._ledger.tokens >= MAX_TOKENS:
                self._ledger = Ledger(next(self._prefixes))
            with suppress(OutcomeUnknown, OSError):
                await self._run_round(self._ledger, rng)

    async def _run_round(self, ledger: Ledger, rng: random.Random) -> None:
        """Send one write through a random node, and sometimes check the whole ledger."""
        node = rng.choice(self._host.nodes)
        wire = await self._host.open(PipelinedConnection(node, RespReader()), "resp")
        try:
            await self._write(wire, ledger, rng)
            if rng.random() < 0.4:
                await self._read(wire, ledger, rng)
        finally:
            wire.abort()

    async def _write(self, wire: PipelinedConnection, ledger: Ledger, rng: random.Random) -> None:
        ledger.tokens += 1
        token = b"t%d" % ledger.tokens
        log = ledger.prefix + b"log"
        roll = rng.random()
        if roll < 0.3:
            await self._execute(wire, [[b"RPUSH", log, token]])
            return
        endless = roll > 0.9
        script = [b"EVAL", RECORD_SCRIPT, b"1", log, token, *[b"stop"] * endless]
        reply = await self._execute(
            wire, [[b"MULTI"], script, [b"EXEC"]] if roll < 0.45 else [script]
        )
        if isinstance(reply, list) and roll < 0.45:
            (reply,) = reply
        if isinstance(reply, list) and not endless:
            ledger.acknowledged.append((reply[0], reply[1]))
        elif isinstance(reply, Error) and (reply.code in NOT_APPLIED_CODES or endless):
            ledger.rejected.add(token)
        elif not isinstance(reply, Error) or reply.code != UNCERTAIN:
            self._host.violation("unexpected reply", f"a script on {log!r} returned {reply}")

    async def _read(self, wire: PipelinedConnection, ledger: Ledger, rng: random.Random) -> None:
        acknowledged = len(ledger.acknowledged)
        commands = [[b"MULTI"], *ledger.reads, [b"EXEC"]]
        if rng.random() < 0.5:
            commands = [[b"EVAL", READ_ALL_SCRIPT, b"1", ledger.prefix + b"log", ledger.prefix]]
        replies = await self._execute(wire, commands)
        if isinstance(replies, list) and not any(isinstance(each, Error) for each in replies):
            self._host.counts["script ledgers checked"] += 1
            if (problem := ledger.check(replies, acknowledged)) is not None:
                self._host.violation(*problem)

    async def _execute(self, wire: PipelinedConnection, commands: Sequence[Sequence[bytes]]) -> Any:
        """Send a pipeline and return its last reply."""
        wire.write(b"".join(map(encode_command, commands)))
        with self._host.detect_hang(wire.node, repr(commands[-1][0])):
            return [await wire.reply() for _ in commands][-1]
