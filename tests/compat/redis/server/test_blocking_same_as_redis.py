"""Differential tests: a node and a real Redis serve blocked clients in the same way."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from tests.support.resp.server import Served
from tests.support.resp.wire import Wire, command

pytestmark = pytest.mark.integration

SCENARIOS = {
    "pop": ("BLPOP q 0; BRPOP q 0; BLPOP q 0", "RPUSH q a b; LLEN q; RPUSH q c d; LPOP q 5"),
    "count": ("BLMPOP 0 2 p q LEFT COUNT 2; BLPOP q 0", "RPUSH q a b c; LPOP q"),
    "sorted": ("BZPOPMAX z 0; BZMPOP 0 1 z MIN; BZPOPMIN z 0", "ZADD z 1 a 2 b 3 c; ZCARD z"),
    "multi": ("BLPOP q 0", "MULTI; RPUSH q a; LPOP q; RPUSH q b; LLEN q; EXEC; LLEN q"),
    "script": (
        "BLPOP q 0",
        "EVAL redis.call('RPUSH','q',1)return(redis.call('LLEN','q')) 1 q; DEL q",
    ),
    "chain": ("BLMOVE p q LEFT LEFT 0; BRPOPLPUSH q r 0; BLPOP r 0", "RPUSH p a; EXISTS p q r"),
    "circle": ("BRPOPLPUSH p q 0; BRPOPLPUSH q p 0", "RPUSH p a; LRANGE p 0 -1; LLEN q"),
    "destination": ("BRPOPLPUSH q s 0; BLPOP q 0", "SET s v; RPUSH q a; LLEN q"),
    "rename": ("BLPOP q 0; BLPOP q 0", "RPUSH p a; COPY p q; RENAME p q; LLEN q"),
    "store": ("BZPOPMIN z 0", "ZADD y 1 a; ZUNIONSTORE z 1 y; ZCARD z"),
    "stream": (
        "XREAD BLOCK 0 STREAMS s $; XREAD BLOCK 0 STREAMS s 0",
        "XADD s 1-1 f v; XDEL s 1-1; XADD s 2-1 f v",
    ),
    "group": (
        "XREADGROUP GROUP g a BLOCK 0 STREAMS t >; XREADGROUP GROUP g b BLOCK 0 STREAMS t >",
        "XADD t 1-1 f v; XADD t 2-1 f v; XREADGROUP GROUP g c STREAMS t >; XPENDING t g",
    ),
}
"""For each scenario, the commands that block, in order, and the pipeline that unblocks them."""


def parse(commands: str) -> list[list[str]]:
    """Split ``commands`` into arguments, and put all keys into one slot."""
    keys = {name: "{t}" + name for name in "pqrstyz"}
    split = [each.replace("'q'", "'{t}q'").split() for each in commands.split(";")]
    return [[keys.get(arg, arg) for arg in args] for args in split]


async def run(connect: Callable[[], Awaitable[Wire]], blocking: str, pipeline: str) -> list[bytes]:
    """Return the replies to the pipeline, followed by those of the blocked clients."""
    admin = await connect()
    clients = []
    await admin.call("FLUSHALL")
    await admin.call("XGROUP", "CREATE", "{t}t", "g", "$", "MKSTREAM")
    for args in parse(blocking):
        clients.append(await connect())
        clients[-1].writer.write(command(*args))
        while b"blocked_clients:%d\r" % len(clients) not in await admin.call("INFO", "clients"):
            await asyncio.sleep(0.001)
    replies = await admin.pipeline(*map(tuple, parse(pipeline)))
    replies += [await client.reply() for client in clients]
    for client in (admin, *clients):
        client.close()
    return replies


@pytest.mark.parametrize("name", SCENARIOS)
async def test_blocked_clients_match_redis(name: str, served: Served, redis_port: int) -> None:
    expected = await run(partial(Wire.open, redis_port), *SCENARIOS[name])
    assert await run(served.connect, *SCENARIOS[name]) == expected
