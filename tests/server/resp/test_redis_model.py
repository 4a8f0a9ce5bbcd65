"""The model of Redis that judges simulated runs says what a real Redis says."""

from __future__ import annotations

import random
import time
from functools import partial

import pytest

from jepsen_like.simulation.commands import redis_world
from jepsen_like.simulation.commands.redis_model import (
    COMMANDS,
    ENDLESS,
    LOOSELY,
    perform,
    sha_of,
)
from jepsen_like.simulation.commands.redis_world import Moment, World, fits
from jepsen_like.simulation.commands.resp import Reader
from jepsen_like.simulation.commands.syntax import Drawer
from raftcache.server.resp.table import TABLE
from tests.support.resp.wire import Wire

pytestmark = pytest.mark.integration

NEWER = ("delifeq", "delex", "increx", "ifeq")
"""Valkey's, and those of later releases."""
OTHERWISE = (
    *NEWER,
    *("select", "role", "wait", "monitor"),
    *("auth", "client", "hello", "quit", "readonly", "readwrite", "asking", "script", "shutdown"),
    *("flushall", "flushdb", "dbsize", "randomkey", "scan", "keys"),
)
"""Also those about the database, or about the server."""


@pytest.mark.parametrize("seed", range(2))
async def test_the_model_says_what_redis_says(
    seed: int, redis_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, a slow reply leaves open whether each key of a transaction had expired.
    monkeypatch.setattr(redis_world, "MAX_OUTCOMES", 2**16)
    draw = random.Random(seed)
    drawer = Drawer(draw, TABLE, time.time)
    drawer.keys = [b"{model%d}%d" % (seed, number) for number in range(4)]
    drawer.others = [b"{model%dx}a" % seed]
    names = COMMANDS.keys() - LOOSELY.keys() - set(OTHERWISE)
    commands = [each for _, each in sorted(TABLE.items()) if each.name in names]
    wires = [await Wire.open(redis_port) for _ in range(2)]
    worlds = [World()]
    for _ in range(1500):
        number, args = draw.randrange(2), drawer.command(draw.choice(commands))
        # They may be in a script; and a script without end would block Redis.
        if {ENDLESS, sha_of(ENDLESS)} & set(args) or {arg.lower() for arg in args} & {
            name.encode() for name in NEWER
        }:
            continue
        sent = time.time()
        (seen,) = Reader().feed(await wires[number].ask(*args))
        command = partial(perform, args=args)
        outcomes = [
            outcome
            for world in worlds
            for outcome in world.outcomes(Moment(sent, time.time()), number, command)
        ]
        worlds = [after for reply, after in outcomes if fits(reply, seen, resp3=False)]
        assert worlds, (args, seen, outcomes)
    for wire in wires:
        wire.close()
