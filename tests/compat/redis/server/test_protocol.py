"""Malformed input and connection termination are handled as in Redis."""

import asyncio

import pytest

from raftcache.server.acl import Access
from tests.support.resp.server import SMALL, Served
from tests.support.resp.wire import Wire, command

QUIT = command("QUIT")


async def exchange(port: int, sent: bytes) -> bytes:
    """Send ``sent``, and return all replies until the server closes the connection."""
    wire = await Wire.open(port)
    wire.writer.write(sent)
    async with asyncio.timeout(30):
        received = await wire.read_until_closed()
    wire.close()
    return received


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
async def test_raw_input_gets_same_reply_as_redis(
    sent: bytes, served: Served, redis_port: int
) -> None:
    expected = await exchange(redis_port, sent + QUIT)
    assert await exchange(served.port, sent + QUIT) == expected


async def test_oversized_value_is_rejected_without_disconnect(
    served: Served,
) -> None:
    wire = await served.connect()
    size = 40_000_000
    wire.writer.write(command("SET", "k", bytes(size)) + command("PING"))
    rejected = b"-ERR value of %d bytes exceeds max_value_bytes (%d)\r\n" % (
        size,
        SMALL.max_value_bytes,
    )
    assert await wire.reply() == rejected
    assert await wire.reply() == b"+PONG\r\n"
    await wire.call("MULTI")
    assert await wire.call("SET", "k", bytes(size)) == rejected
    assert (await wire.call("EXEC")).startswith(b"-EXECABORT")


async def test_client_rejected_while_sending_receives_error(served: Served) -> None:
    served.server.context.access = Access("open sesame")
    wire = await served.connect()
    wire.writer.write(command("SET", "k", bytes(40_000_000)))
    await wire.writer.drain()
    assert await wire.read_until_closed() == b"-ERR Protocol error: unauthenticated bulk length\r\n"
    many = await served.connect()
    many.writer.write(command(*"abcdefghijk"))
    assert (
        await many.read_until_closed()
        == b"-ERR Protocol error: unauthenticated multibulk length\r\n"
    )
