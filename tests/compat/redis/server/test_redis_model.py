"""The Redis model that checks simulated runs agrees with a real Redis."""

from __future__ import annotations

import random
import time
from functools import partial

import pytest

from jepsen_like.clients.resp import RespReader
from jepsen_like.simulation.commands import keyspace_state
from jepsen_like.simulation.commands.keyspace_state import (
    ExecutionInterval,
    KeyspaceState,
    reply_matches,
)
from jepsen_like.simulation.commands.redis_generator import CommandGenerator
from jepsen_like.simulation.commands.redis_model import (
    COMMANDS,
    ENDLESS,
    LOOSELY_CHECKED,
    execute,
    sha_of,
)
from raftcache.compat.redis.commands.spec import TABLE
from tests.support.resp.wire import Wire

pytestmark = pytest.mark.integration

NEWER = ("delifeq", "delex", "increx", "ifeq")
"""Commands and options that only Valkey or newer Redis releases have."""
EXCLUDED = (
    *NEWER,
    *("select", "role", "wait", "monitor"),
    *("auth", "client", "hello", "quit", "readonly", "readwrite", "asking", "script", "shutdown"),
    *("flushall", "flushdb", "dbsize", "randomkey", "scan", "keys"),
)
"""Commands that are not compared: the newer ones, and those on the database or the server."""


@pytest.mark.parametrize("seed", range(2))
async def test_model_replies_match_redis(
    seed: int, redis_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, a slow reply makes it ambiguous which keys of a transaction had expired.
    monkeypatch.setattr(keyspace_state, "MAX_OUTCOMES", 2**16)
    rng = random.Random(seed)
    generator = CommandGenerator(rng, TABLE, time.time)
    generator.keys = [b"{model%d}%d" % (seed, number) for number in range(4)]
    generator.other_slot_keys = [b"{model%dx}a" % seed]
    names = COMMANDS.keys() - LOOSELY_CHECKED.keys() - set(EXCLUDED)
    commands = [each for _, each in sorted(TABLE.items()) if each.name in names]
    wires = [await Wire.open(redis_port) for _ in range(2)]
    worlds = [KeyspaceState()]
    for _ in range(1500):
        number, args = rng.randrange(2), generator.command(rng.choice(commands))
        # Newer commands may also occur inside a script, and an endless script would block Redis.
        if {ENDLESS, sha_of(ENDLESS)} & set(args) or {arg.lower() for arg in args} & {
            name.encode() for name in NEWER
        }:
            continue
        sent = time.time()
        (seen,) = RespReader().feed(await wires[number].call(*args))
        command = partial(execute, args=args)
        outcomes = [
            outcome
            for world in worlds
            for outcome in world.outcomes(ExecutionInterval(sent, time.time()), number, command)
        ]
        worlds = [after for reply, after in outcomes if reply_matches(reply, seen, resp3=False)]
        assert worlds, (args, seen, outcomes)
    for wire in wires:
        wire.close()
