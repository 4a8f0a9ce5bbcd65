"""What comes in place of a command, and how a connection ends: as with Redis."""

from __future__ import annotations

import asyncio

import pytest

from raftcache.server.acl import Access
from tests.support.resp.server import SMALL, Served
from tests.support.resp.wire import Wire, command

QUIT = command("QUIT")


async def told(port: int, sent: bytes) -> bytes:
    """All that a server answers until it closes the connection."""
    wire = await Wire.open(port)
    wire.writer.write(sent)
    async with asyncio.timeout(30):
        answer = await wire.ended()
    wire.close()
    return answer


@pytest.mark.integration
@pytest.mark.parametrize(
    "sent",
    [
        b"*0\r\n*-1\r\n*-10\r\nPING\r\n",
        b"*-9223372036854775808\r\nPING\r\n",
        b"*-9223372036854775809\r\nPING\r\n",
        b"*-0\r\n",
        b"*01\r\n",
        b"*+1\r\n",
        b"* 1\r\n",
        b"*1_0\r\n",
        b"*\r\n",
        b"*1\r\n\r\n",
        b"*1\r\n$04\r\nPING\r\n",
        b"*1\r\n$ 4\r\nPING\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$0\r\n\r\n",
        b"*1\r\n$536870913\r\n",
        b"*2\r\n$4\r\nECHO\r\n+1\r\na\r\n",
        b"*2\r\n%5\r\n",
        b"*1\r\n$4\r\nPING\rX*x\r\n",
        b"*1\r\n$4\r\nPINGXXPING\r\n",
        b"*1\rX$4\rXPING\r\n",
        b"+PING\r\n",
        b"$4\r\nPING\r\n",
        b"PING\r\r\n",
        b"PING\x0b\x0chello\r\n",
        b'ECHO "a"b\r\n',
        b'ECHO a"b c"\r\n',
        b"ECHO 'a\\'b\\n'\r\n",
        b'ECHO "\\x4\\x41\\q\\\\"\r\n',
        b'ECHO "a\\\r\n',
        b"ECHO a\\ b\r\n",
        b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nFLUSHALL\r\n",
        b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\nFLUSHALL\r\n",
        command("Post", "x") + command("PING"),
        command("MULTI") + command("host:", "x") + command("PING"),
        command("CLIENT", "REPLY", "SKIP") + command("CLIENT", "REPLY", "ON") + command("PING"),
        command("CLIENT", "REPLY", "SKIP") * 2 + command("PING") * 2,
        command("CLIENT", "REPLY", "SKIP")
        + command("CLIENT", "REPLY", "OFF")
        + command("PING")
        + command("CLIENT", "REPLY", "SKIP")
        + command("CLIENT", "REPLY", "ON")
        + command("PING"),
        command("CLIENT", "REPLY", "SKIP") + command("NOSUCH") + command("PING"),
        command("CLIENT", "REPLY", "SKIP") + command("SET", "a", 1) + command("GETDEL", "a"),
    ],
)
async def test_the_same_stream_gets_the_same_answer(
    sent: bytes, served: Served, redis_port: int
) -> None:
    expected = await told(redis_port, sent + QUIT)
    assert await told(served.port, sent + QUIT) == expected


async def test_a_value_far_too_long_is_refused_by_name_and_the_client_goes_on(
    served: Served,
) -> None:
    wire = await served.connect()
    size = 40_000_000
    wire.writer.write(command("SET", "k", bytes(size)) + command("PING"))
    refused = b"-ERR value has %d bytes, max_value_bytes is %d\r\n" % (size, SMALL.max_value_bytes)
    assert await wire.reply() == refused
    assert await wire.reply() == b"+PONG\r\n"
    await wire.ask("MULTI")
    assert await wire.ask("SET", "k", bytes(size)) == refused
    assert (await wire.ask("EXEC")).startswith(b"-EXECABORT")


async def test_who_is_refused_while_sending_hears_why(served: Served) -> None:
    served.server.context.access = Access("open sesame")
    wire = await served.connect()
    wire.writer.write(command("SET", "k", bytes(40_000_000)))
    await wire.writer.drain()
    assert await wire.ended() == b"-ERR Protocol error: unauthenticated bulk length\r\n"
    many = await served.connect()
    many.writer.write(command(*"abcdefghijk"))
    assert await many.ended() == b"-ERR Protocol error: unauthenticated multibulk length\r\n"
