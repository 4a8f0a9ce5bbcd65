"""A test client that sends random Redis commands and checks each reply against ``redis_model``."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from jepsen_like.clients.connection import REPLY_TIMEOUT_S
from jepsen_like.clients.resp import (
    NOT_APPLIED_CODES,
    UNCERTAIN,
    Args,
    Error,
    RespReader,
    encode_command,
)
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import MAX_VALUE_BYTES, Cluster
from jepsen_like.simulation.commands import redis_model
from jepsen_like.simulation.commands.collections import CollectionGenerator, collection_commands
from jepsen_like.simulation.commands.keyspace_state import (
    OK,
    KeyspaceState,
    UndecidedError,
    reply_matches,
)
from jepsen_like.simulation.commands.redis_generator import CommandGenerator
from jepsen_like.simulation.commands.tester import PipelinedTester
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.compat.redis.commands.spec import TABLE

KEYS: Final = (b"a", b"b", b"c", b"d")
FLUSHES: Final = (b"flushall", b"flushdb")
KEYSPACE_COMMANDS: Final = ("flushall", "flushdb", "dbsize", "randomkey")
MODE_COMMANDS: Final = ("readonly", "asking", "subscribe", "psubscribe", "ssubscribe", "monitor")
"""Commands that change a connection's mode. Only ``_switch_mode`` sends them."""
OVERSIZED_VALUE: Final = bytes(MAX_VALUE_BYTES + 1)
VERIFYING_READS: Final = (b"get", b"pexpiretime", b"pexpiretime", b"pttl", b"ttl", b"strlen")
PAUSE_S: Final = 0.15
ATTEMPTS: Final = 3
ATTEMPT_TIMEOUT_S: Final = 0.02
"""Short enough that all ``ATTEMPTS`` writes are abandoned before ``CLIENT PAUSE`` ends."""


class RedisTester(PipelinedTester):
    """A Redis tester, whose pipelines average 6 commands."""

    protocol = "resp"
    reader = RespReader

    def __init__(
        self,
        number: int,
        cluster: Cluster,
        target: SimTarget,
        think_s: float | None = None,
        other_keys: Sequence[bytes] | None = None,
    ) -> None:
        """Create a tester. It sends whole-keyspace commands only if it knows all ``other_keys``."""
        super().__init__(f"commands{number}", cluster, target, think_s)
        self._number = number
        self._flushing = False
        """Whether this client may have sent a flush since it last switched keys."""
        self._states[0].other_keys = dict.fromkeys(other_keys or ())
        # Tester 0 is the only Redis tester, so it can flush scripts and track which are cached.
        self._states[0].scripts_flushed_at = math.inf if number else -math.inf
        self._generator = CommandGenerator(self._rng, TABLE, self._unix)
        excluded: tuple[str, ...] = (
            MODE_COMMANDS if other_keys is not None else MODE_COMMANDS + KEYSPACE_COMMANDS
        )
        excluded += tuple(each.name for each in collection_commands())
        self._collections = CollectionGenerator(self._rng)
        self._is_only_client = other_keys is not None
        self._commands = [each for each in TABLE.values() if each.name not in excluded]
        self._scripts = [
            each for each in self._commands if each.numkeys_at or each.name == "script"
        ]
        self._commands.remove(TABLE[b"SCRIPT"])
        self._switch_keys()

    async def _wait_out_unknown(self) -> None:
        if self._flushing:
            await self._retry_flush()

    def _switch_keys(self) -> None:
        old = (*self._generator.keys, *self._generator.other_slot_keys)
        primary, *others = islice(self._unevictable_prefixes(KEYS), 3)
        self._collection_keys = [
            tag + key for tag in islice(self._unevictable_prefixes(KEYS), 2) for key in KEYS[:2]
        ]
        """Keys for collection commands, which the model does not track."""
        self._generator.keys = [primary + key for key in KEYS]
        self._generator.other_slot_keys = [other + KEYS[0] for other in others]
        self._flushing = False
        self._disconnect()
        state = KeyspaceState()
        # A command with an unknown outcome may have flushed the scripts.
        state.scripts = dict.fromkeys(self._states[0].scripts, math.inf)
        state.scripts_flushed_at = self._states[0].scripts_flushed_at
        # A command with an unknown outcome may still be applied at any time.
        state.other_keys = self._states[0].other_keys | dict.fromkeys(
            (*old, *self._collection_keys)
        )
        self._states = [state]

    # -- scenarios

    async def _step(self) -> None:
        roll = self._rng.random()
        if roll < 0.15:
            await self._transaction()
        elif roll < 0.25:
            await self._watch()
        elif roll < 0.29:
            await self._switch_mode()
        elif roll < 0.31:
            await self._suppress_replies()
        elif roll < 0.33:
            await self._abandon_paused_writes()
        elif roll < 0.35:  # affects every entry, but is otherwise rarely generated
            policy = self._rng.choice((b"lru", b"lfu", b"s3fifo", b"random"))
            scope = self._rng.choice((b"cache-", b"allkeys-"))
            config = (b"config", b"SET", b"maxmemory-policy", scope + policy)
            await self._send_and_check(await self._pick_connection(), [config])
        elif roll < 0.39 and self._is_only_client:
            await self._flush_during_transaction()
        elif roll > 0.92:
            await self._use_collections()
        else:
            size = self._rng.choice((1, 1, 1, 2, 5, 30))
            commands = self._with_verifying_reads([self._generate_command() for _ in range(size)])
            ends = [
                position for position, args in enumerate(commands, 1) if args[0].lower() == b"quit"
            ]
            # Data sent after QUIT resets the connection, which discards in-flight replies.
            await self._send_and_check(
                await self._pick_connection(), commands[: ends[0] if ends else None]
            )

    async def _use_collections(self) -> None:
        """Send collection commands and check that none fails with an internal error."""
        connection_id = await self._connect()
        wire = self._pool[connection_id]
        commands = self._collections.pipeline([key.decode() for key in self._collection_keys])
        if self._rng.random() < 0.3:
            commands.insert(0, (b"hello", b"3"))
        await self._send(wire, b"".join(map(encode_command, commands)))
        for args in commands:
            with self._target.detect_hang(wire.node, _describe(args)):
                actual = await wire.reply()
            self._recent.append(f"{_describe(args)} -> {actual!r:.100}")
            self._cluster.counts["commands sent"] += 1
            for error in actual if isinstance(actual, list) else [actual]:
                if isinstance(error, Error) and b"internal error" in error.text:
                    self._report("unexpected reply", "internal server error")
                elif isinstance(error, Error) and error.code in (*NOT_APPLIED_CODES, UNCERTAIN):
                    raise OutcomeUnknown(error.text.decode())
        self._drop(connection_id)

    async def _switch_mode(self) -> None:
        """Check that a ``GET`` gets its reply when one of ``MODE_COMMANDS`` follows it."""
        connection_id, key = await self._connect(), self._generator.keys[0]
        name = self._rng.choice((*MODE_COMMANDS, "readonly", "readonly")).upper().encode()
        await self._send_and_check(
            await self._pick_connection(), [(b"set", key, b"%d" % self._rng.getrandbits(32))]
        )
        await self._send_and_check(
            connection_id, [(b"get", key), self._generator.command(TABLE[name])]
        )
        self._drop(connection_id)

    async def _suppress_replies(self) -> None:
        """Suppress replies with ``CLIENT REPLY``, then check that later replies still line up."""
        connection_id = await self._connect()
        wire, skip = self._pool[connection_id], self._rng.random() < 0.7
        for args in (b"client", b"reply", b"skip" if skip else b"off"), (b"get", KEYS[0]):
            wire.transport.write(encode_command(args))
            await asyncio.sleep(self._rng.choice((0.0, 0.01)))
        if not skip:
            await self._send_and_check(connection_id, [(b"client", b"reply", b"on")])
        await self._send_and_check(
            connection_id, [(b"exists", *self._generator.keys), self._generate_command()]
        )
        self._drop(connection_id)

    async def _abandon_paused_writes(self) -> None:
        """Check that writes abandoned during ``CLIENT PAUSE`` are never applied.

        This assumes that no other client ends the pause early.
        """
        admin, key = await self._connect(), self._generator.keys[0]
        pause = (b"client", b"pause", b"%d" % (PAUSE_S * 1000), b"write")
        started = self._scheduler.now
        await self._send_and_check(admin, [(b"set", key, b"0"), pause])
        fault_free = self._must_succeed
        for _ in range(ATTEMPTS):
            connection_id = await self._connect(self._pool[admin].node)
            wire = self._pool.pop(connection_id)
            wire.transport.write(encode_command((b"incr", key)))
            await asyncio.sleep(ATTEMPT_TIMEOUT_S)
            wire.transport.close()
        if not fault_free or self._scheduler.now - started >= PAUSE_S:
            # A fault or a slow network may have delayed the disconnect until after the pause.
            raise UndecidedError
        await asyncio.sleep(PAUSE_S)
        await self._send_and_check(admin, [(b"get", key)])
        self._drop(admin)

    async def _flush_during_transaction(self) -> None:
        """Race ``FLUSHALL`` against a cross-group transaction.

        The model cannot predict which of the two executes first, so the resulting keys are not
        checked here. The invariant checkers still verify that all replicas reach the same state.
        """
        keys = (*self._generator.keys, *self._generator.other_slot_keys)
        pairs = [part for key in keys for part in (key, b"v")]
        connection_ids, self._flushing = [await self._connect(), await self._connect()], True
        for connection_id, args in zip(
            connection_ids, ((b"mset", *pairs), (b"flushall",)), strict=True
        ):
            self._pool[connection_id].transport.write(encode_command(args))
            await asyncio.sleep(self._rng.choice((0.0, 0.002, 0.01)))
        _, flushed = [await self._pool[connection_id].reply() for connection_id in connection_ids]
        if flushed != OK:
            await self._retry_flush()
        raise UndecidedError

    async def _retry_flush(self) -> None:
        """Repeat a ``FLUSHALL`` whose outcome is unknown until it succeeds.

        Each retry waits out the previous one's deadline, so that it cannot take effect later.
        """
        nodes, reply = self._cluster.nodes, None
        while not (self._stopped or reply == OK):
            await asyncio.sleep(REPLY_TIMEOUT_S)
            if any(node.process.is_degraded for node in nodes.values()):
                continue
            connection_id = await self._connect()
            self._pool[connection_id].transport.write(encode_command((b"flushall",)))
            with suppress(OutcomeUnknown):
                reply = await self._pool[connection_id].reply()

    def _generate_command(self) -> Args:
        """Generate one command, biased toward commands that access keys."""
        roll = self._rng.random()
        if roll < 0.08:
            args = self._generator.command(self._rng.choice(self._scripts))
            return (b"script", b"KILL") if self._number and args[1] == b"FLUSH" else args
        keyed = roll < 0.6
        return self._generator.command(
            self._rng.choice(self._generator.key_commands if keyed else self._commands)
        )

    def _with_verifying_reads(self, commands: Sequence[Args]) -> list[Args]:
        """Insert reads that catch bugs that corrupt the version or TTL but not the value."""
        pipeline: list[Args] = []
        for args in commands:
            pipeline.append(args)
            keys = [arg for arg in args[1:] if arg in self._generator.keys]
            if keys and self._rng.random() < 0.3:
                pipeline.append((self._rng.choice(VERIFYING_READS), self._rng.choice(keys)))
        return pipeline

    async def _transaction(self) -> None:
        connection_id = await self._pick_connection()
        size = self._rng.randint(0, 6)
        end = self._rng.choice((b"exec", b"exec", b"exec", b"discard"))
        commands = [self._generator.nested_command() for _ in range(size)]
        # A command with a missing key or an oversized value aborts the whole transaction.
        if (roll := self._rng.random()) < 0.1:
            commands.append(
                (b"get",) if roll < 0.07 else (b"set", self._generator.keys[0], OVERSIZED_VALUE)
            )
        await self._send_and_check(connection_id, [(b"multi",), *commands, (end,)])

    async def _watch(self) -> None:
        """Watch keys, possibly modify them on another connection, and then run a transaction."""
        connection_id = await self._pick_connection()
        keys = self._rng.sample(self._generator.keys, 2)
        if self._rng.random() < 0.4:
            await self._fill(connection_id, keys[0])
            return
        await self._send_and_check(connection_id, [(b"watch", *keys)])
        if self._rng.random() < 0.7:
            await self._send_and_check(
                await self._pick_connection(), [self._generator.nested_command()]
            )
        if connection_id in self._pool and self._rng.random() < 0.3:
            await self._send_and_check(connection_id, [(b"watch", *keys)])  # has no effect
        if connection_id in self._pool:
            commands = [self._generator.nested_command()] if self._rng.random() < 0.7 else []
            await self._send_and_check(connection_id, [(b"multi",), *commands, (b"exec",)])

    async def _fill(self, connection_id: int, key: bytes) -> None:
        """Test ``WATCH`` on a missing key, which another connection may create and remove."""
        await self._send_and_check(connection_id, [(b"del", key), (b"watch", key)])
        if (roll := self._rng.random()) < 0.4:
            await self._send_and_check(
                await self._pick_connection(), [(b"set", key, b"new"), (b"del", key)]
            )
        elif roll < 0.7:
            await self._send_and_check(
                await self._pick_connection(), [(b"set", key, b"new", b"px", b"5")]
            )
            await asyncio.sleep(self._rng.choice((0.02, 0.5)))
        if connection_id in self._pool:
            await self._send_and_check(
                connection_id, [(b"multi",), (b"set", key, b"old"), (b"exec",)]
            )

    # -- sending and checking

    async def _send_and_check(self, connection_id: int, commands: Sequence[Args]) -> None:
        """Send a pipeline, possibly fragmented, and check the replies."""
        wire = self._pool[connection_id]
        self._flushing = self._flushing or any(args[0].lower() in FLUSHES for args in commands)
        await self._send(wire, b"".join(map(encode_command, commands)))
        for args in commands:
            with self._target.detect_hang(wire.node, _describe(args)):
                actual = await wire.reply()
            self._recent.append(f"{_describe(args)} -> {actual!r:.100}")
            self._cluster.counts["commands sent"] += 1
            self._compare(connection_id, args, actual)
            if args[0].lower() == b"quit":
                self._drop(connection_id)
                return

    def _compare(self, connection_id: int, args: Args, actual: Any) -> None:
        if isinstance(actual, Error):
            if b"internal error" in actual.text:
                self._report("unexpected reply", "internal server error")
            if actual.code == UNCERTAIN:
                raise OutcomeUnknown("outcome unknown")
            if actual.code in NOT_APPLIED_CODES:
                self._on_rejected(connection_id, args)
                return
        if args[0].lower() == b"exec" and "CLUSTERDOWN Some groups have no leader" in str(actual):
            raise OutcomeUnknown("CONFIG SET failed after the commit")
        if args[0].lower().decode() not in redis_model.COMMANDS:
            raise UndecidedError  # the command is not modeled, so its effect is unknown
        expected: list[Any] = []

        def check_reply(state: KeyspaceState) -> bool:
            expected.append(redis_model.execute(state, args))
            return reply_matches(expected[-1], actual, state.session.resp3)

        self._check_reply(check_reply, lambda: f"expected {expected!r:.500}", connection_id)

    def _on_rejected(self, connection_id: int, args: Args) -> None:
        """Handle a command that was rejected without being applied."""
        self._record_failure(Rejected("no fault is active"))
        if args[0].lower() in FLUSHES:
            raise OutcomeUnknown("the flush failed, but may have deleted some keys")
        if args[0].lower() == b"watch":
            raise OutcomeUnknown("WATCH failed, but may have taken effect for some keys")
        if args[0].lower() == b"exec":
            for state in self._states:
                if connection_id in state.sessions:  # absent if this was its first command
                    state.sessions[connection_id].end_transaction()


def _describe(args: Args) -> str:
    return b" ".join(args)[:100].decode(errors="backslashreplace")
