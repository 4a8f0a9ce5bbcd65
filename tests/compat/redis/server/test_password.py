"""Redis clients of a node that requires a password."""

import pytest

from raftcache.compat.redis.server.parser import split_inline
from raftcache.server.acl import Access
from tests.support.resp.comparison import replies_match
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
def protected(served: Served) -> Served:
    served.server.context.access = Access(PASSWORD)
    return served


@pytest.mark.integration
async def test_authentication_matches_redis(protected: Served, redis_port: int) -> None:
    operator = await Wire.open(redis_port)
    await operator.call("CONFIG", "SET", "requirepass", PASSWORD)
    try:
        raftcache = await protected.connect()
        reference = await Wire.open(redis_port)
        for line in CONVERSATION.strip().splitlines():
            args = split_inline(line.encode())
            expected = await reference.call(*args)
            actual = await raftcache.call(*args)
            assert replies_match(args[0], actual, expected), (line, actual, expected)
        reference.close()
    finally:
        await operator.call("CONFIG", "SET", "requirepass", "")
        operator.close()


async def test_unauthenticated_client_cannot_send_large_argument(protected: Served) -> None:
    rejected = b"-ERR Protocol error: unauthenticated bulk length\r\n"
    client = await protected.connect()
    client.writer.write(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$90000\r\n" + b"x" * 40_000)
    assert await client.reply() == rejected
    assert await client.reply() == b"", "the connection must be closed"


async def test_command_pipelined_after_auth_is_accepted(protected: Served) -> None:
    """Some clients do not wait for the reply to ``AUTH``."""
    wire = await protected.connect()
    wire.writer.write(command("AUTH", PASSWORD) + command("SET", "a", b"x" * 90_000))
    assert [await wire.reply(), await wire.reply()] == [b"+OK\r\n", b"+OK\r\n"]
