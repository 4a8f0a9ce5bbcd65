"""Redis clients of a node whose settings have a password."""

from __future__ import annotations

import asyncio
import time

import pytest

from raftcache.server.acl import Access
from raftcache.server.acl.throttle import FREE_GUESSES, GUESS_S
from raftcache.server.resp.commands.admin.slowlog import SlowLog
from raftcache.server.resp.parser import split_inline
from tests.support.resp.comparison import same
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire, command

PASSWORD = "open sesame"
CONVERSATION = """
PING
NOSUCH
GET
GET a
CLIENT bogus
HELLO
HELLO 3
HELLO 4
HELLO x
HELLO 2 SETNAME x
HELLO 2 AUTH default wrong
HELLO 2 AUTH default
HELLO 2 AUTH nobody "open sesame"
AUTH
AUTH wrong
AUTH default wrong
AUTH nobody "open sesame"
AUTH a b c
RESET
MULTI
AUTH "open sesame"
AUTH wrong
GET a
RESET
GET a
HELLO 3 AUTH default "open sesame" SETNAME bob
CLIENT GETNAME
RESET
AUTH default "open sesame"
MULTI
AUTH "open sesame"
GET a
EXEC
"""


@pytest.fixture
def guarded(served: Served) -> Served:
    served.server.context.access = Access(PASSWORD)
    return served


@pytest.mark.integration
async def test_it_is_asked_for_as_redis_does(guarded: Served, redis_port: int) -> None:
    operator = await Wire.open(redis_port)
    await operator.ask("CONFIG", "SET", "requirepass", PASSWORD)
    try:
        ours, theirs = await guarded.connect(), await Wire.open(redis_port)
        for line in CONVERSATION.strip().splitlines():
            words = split_inline(line.encode())
            expected, got = await theirs.ask(*words), await ours.ask(*words)
            assert same(words[0], got, expected), (line, got, expected)
        theirs.close()
    finally:
        await operator.ask("CONFIG", "SET", "requirepass", "")
        operator.close()


async def test_a_stranger_costs_little_memory(guarded: Served) -> None:
    refused = b"-ERR Protocol error: unauthenticated bulk length\r\n"
    stranger = await guarded.connect()
    stranger.writer.write(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$90000\r\n" + b"x" * 40_000)
    assert await stranger.reply() == refused
    assert await stranger.reply() == b"", "cut off"


async def test_who_says_the_password_may_go_on_at_once(guarded: Served) -> None:
    """Some clients do not wait for the answer to ``AUTH``."""
    wire = await guarded.connect()
    wire.writer.write(command("AUTH", PASSWORD) + command("SET", "a", b"x" * 90_000))
    assert [await wire.reply(), await wire.reply()] == [b"+OK\r\n", b"+OK\r\n"]


async def test_guesses_wait_and_are_no_slow_commands(guarded: Served) -> None:
    guesser, started = await guarded.connect(), time.monotonic()
    replies = await guesser.ask_all(*[("AUTH", "wrong")] * (FREE_GUESSES + 1))
    assert all(reply.startswith(b"-WRONGPASS") for reply in replies)
    assert time.monotonic() - started > 0.9 * GUESS_S
    slow = guarded.server.backend.shared(SlowLog).entries
    assert all(entry.microseconds < 0.9e6 * GUESS_S for entry in slow)


async def test_who_knows_the_password_does_not_wait_for_those_who_guess(guarded: Served) -> None:
    guesser, client = await guarded.connect(), await guarded.connect()
    for _ in range(FREE_GUESSES * 2):
        guarded.server.context.access.refuse("resp", "127.0.0.1", guarded.server.backend.now())
    guess = asyncio.create_task(guesser.ask("AUTH", "wrong"))
    assert await client.ask("PING") == b"-NOAUTH Authentication required.\r\n"
    assert await client.ask("AUTH", PASSWORD) == b"+OK\r\n"
    assert not guess.done()
    guess.cancel()
