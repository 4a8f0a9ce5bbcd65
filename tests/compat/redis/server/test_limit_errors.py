"""Exceeding a raftcache-specific limit is an error that aborts the transaction or script."""

import asyncio
from collections.abc import Sequence
from typing import Final

import aiohttp
import pytest

from raftcache.cache.engine import long_replies, reply_limit
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.types.meter import UNLIMITED
from raftcache.cluster.txn import slices
from raftcache.compat.redis.commands import lcs, replies
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.commands import transactions
from raftcache.compat.redis.server.server import RespServer
from raftcache.config.limits import Limits
from raftcache.server.http import HttpServer
from raftcache.server.net.context import ServerContext
from raftcache.server.net.limits import ConnectionLimiter
from tests.support.repetitions import nightly
from tests.support.resp.server import SMALL, Served, free_port
from tests.support.resp.wire import Wire, command

CommandArgs = Sequence[str | bytes | int]
ABORTED: Final = b"-EXECABORT Transaction discarded because of: "
SIZE: Final = 12
"""Number of elements in each source key, which exceeds the lowered limits."""
FILL: Final[dict[str, CommandArgs]] = {
    "string": ("SET", "v" * SIZE),
    "hll": ("PFADD", *range(SIZE)),
    "list": ("RPUSH", *range(SIZE)),
    "set": ("SADD", *range(SIZE)),
    "zset": ("ZADD", *(n // 2 for n in range(2 * SIZE))),
    "geo": ("GEOADD", *(arg for n in range(SIZE) for arg in (1, 1, n))),
    "stream": ("XADD", "1-1", "f", "v"),
}
CALLS: Final = {
    "string": "MGET A B, MSET A 1 D 2, MSETNX D 1 B 2, BITOP OR D A B, LCS A B",
    "hll": "PFCOUNT A B, PFMERGE D A B",
    "list": "LMOVE A D LEFT LEFT, BLMOVE A D LEFT LEFT 1, RPOPLPUSH A D, BRPOPLPUSH A D 1,"
    " LMPOP 2 D A LEFT COUNT 99, BLMPOP 1 2 D A LEFT COUNT 99, BLPOP D A 1, BRPOP D A 1,"
    " SORT A STORE D, SORT A BY w* STORE D, SORT_RO A BY w*",
    "set": "RENAME A D, RENAMENX A D, COPY A D, DEL A B, UNLINK A B, EXISTS A B, TOUCH A B,"
    " SMOVE A D 1, SUNION A B, SINTER A B, SDIFF A D, SINTERCARD 2 A B, SUNIONSTORE D A B,"
    " SINTERSTORE D A B, SDIFFSTORE B A D",
    "zset": "ZUNION 2 A B, ZINTER 2 A B, ZDIFF 2 A D, ZINTERCARD 2 A B, ZUNIONSTORE D 2 A B,"
    " ZINTERSTORE D 2 A B, ZDIFFSTORE B 2 A D, ZRANGESTORE D A 0 -1, ZMPOP 2 D A MIN COUNT 99,"
    " BZMPOP 1 2 D A MIN COUNT 99, BZPOPMIN D A 1, BZPOPMAX D A 1",
    "geo": "GEOSEARCHSTORE D A FROMLONLAT 1 1 BYRADIUS 9 km, GEORADIUS A 1 1 9 km STORE D,"
    " GEORADIUSBYMEMBER A 1 9 km STORE D",
    "stream": "XREAD STREAMS A B 0 0, XREADGROUP GROUP g c STREAMS A B > >",
}
"""Commands, by the type of their source keys ``A`` and ``B``. ``D`` is a missing key."""
LINES: Final = [(kind, line.split()) for kind, lines in CALLS.items() for line in lines.split(",")]
LOWERED: Final = {
    "steps": (Cache, "allow", lambda _, meter: meter.allow(1, UNLIMITED), b"max_work_steps"),
    "more steps": (Cache, "allow", lambda _, x: x.allow(3 * SIZE, UNLIMITED), b"max_work_steps"),
    "bytes": (Cache, "allow", lambda _, meter: meter.allow(UNLIMITED, SIZE), b"max_memory_clients"),
    "lcs bytes": (lcs, "MAX_BYTES", 1, b"for LCS"),
}
SCRIPT: Final = """
redis.call('SET', KEYS[1], 1)
local reply = redis.%s(unpack(ARGV))
redis.call('SET', KEYS[2], 1)
return reply
"""
MARKERS: Final = ("{a}before", "{a}after")
MODES: Final = ("alone", "multi", "pcall", "call", "script in multi")


@pytest.fixture
async def wire(served: Served) -> Wire:
    return await served.connect()


def tag_in_other_group(served: Served) -> str:
    """Return a hash tag that is not in the group of ``{a}``."""
    group_of = served.node.topology.slots.group_of
    return next(f"{{{x}}}" for x in "bcdefgh" if group_of(x.encode()) != group_of(b"a"))


async def multi(wire: Wire, *commands: CommandArgs) -> bytes:
    for argv in (("MULTI",), *commands):
        assert (await wire.call(*argv)).startswith(b"+")
    return await wire.call("EXEC")


async def post_atomic(served: Served, *commands: CommandArgs) -> bytes:
    """Return the body of an atomic ``POST /v1/commands``, or its problem as a RESP error."""
    counters = served.node.metrics.front_end("http")
    server = HttpServer(served.server.context, counters)
    url = f"http://127.0.0.1:{await server.start('127.0.0.1', 0)}/v1/commands"
    try:
        async with aiohttp.request(
            "POST", url, json={"commands": commands, "atomic": True}
        ) as response:
            return (
                await response.read()
                if response.ok
                else b"-" + (await response.json())["detail"].encode()
            )
    finally:
        server.close()


async def run(wire: Wire, mode: str, argv: CommandArgs) -> bytes:
    """Run a command in ``mode``.

    Unless it runs alone, ``MARKERS`` are written before and after it.
    """
    if mode == "alone":
        return await wire.call(*argv)
    if mode in ("call", "pcall"):
        return await wire.call("EVAL", SCRIPT % mode, 2, *MARKERS, *argv)
    if mode == "script in multi":
        argv = ("EVAL", "return redis.pcall(unpack(ARGV))", 0, *argv)
    return await multi(wire, ("SET", MARKERS[0], 1), argv, ("SET", MARKERS[1], 1))


def use_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each key of a transaction with more than 5 keys its own slice."""
    monkeypatch.setattr(transactions, "MAX_ATOMIC_OPERATIONS", 5)
    monkeypatch.setattr(slices, "MAX_ATOMIC_OPERATIONS", 5)
    monkeypatch.setattr(slices, "SLICE_KEYS", 1)


def test_calls_cover_every_multi_key_command() -> None:
    multi_key = {
        each.name
        for each in TABLE.values()
        if each.find_keys or (each.keys_at[0] and each.keys_at[:2] != (each.keys_at[0],) * 2)
    }
    assert len(multi_key) > 40
    multi_key -= {"bitfield_ro", "dump", "restore", "pfadd", "xgroup", "xinfo"}  # only one key
    assert multi_key - {argv[0].lower() for _, argv in LINES} == {"watch"}


@pytest.mark.parametrize(
    ("groups", "mode"),
    [
        (1, "alone"),
        (1, "pcall"),
        (2, "multi"),
        *(
            pytest.param(*case, marks=pytest.mark.integration)
            for case in [(1, "multi"), (1, "script in multi"), (1, "http multi"), (2, "call")]
        ),
        nightly(1, "call"),
        *(nightly(2, mode) for mode in ("alone", "pcall", "script in multi", "http multi")),
    ],
)
async def test_multi_key_command_succeeds_or_changes_nothing(
    served: Served, wire: Wire, groups: int, mode: str
) -> None:
    tag = "{a}" if groups == 1 else tag_in_other_group(served)
    keys = {"A": "{a}A", "B": tag + "B", "D": tag + "D"}
    all_keys = [*keys.values(), *MARKERS]
    hit = set[str]()

    async def state() -> bytes:
        return await multi(wire, *(("DUMP", key) for key in all_keys))

    async def fill(kind: str) -> None:
        name, *args = FILL[kind]
        sources = keys["A"], keys["B"]
        commands: list[CommandArgs] = [("DEL", *all_keys), *((name, key, *args) for key in sources)]
        commands += [("XGROUP", "CREATE", key, "g", 0) for key in sources if kind == "stream"]
        await multi(wire, *commands)

    async def call(argv: CommandArgs) -> bytes:
        if mode == "http multi":
            return await post_atomic(served, ("SET", MARKERS[0], 1), argv, ("SET", MARKERS[1], 1))
        return await run(wire, mode, argv)

    for kind, line in LINES:
        argv = [keys.get(arg, arg) for arg in line]
        await fill(kind)
        before = await state()
        expected = await call(argv)
        after = await state()
        assert b"-ERR" not in expected and b"-WRONGTYPE" not in expected, line
        current = after
        for limit, (module, name, value, text) in LOWERED.items():
            if current != before:
                await fill(kind)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(module, name, value)
                reply = await call(argv)
            current = await state()
            if reply == expected:
                assert current == after or kind == "stream", (
                    line,
                    limit,
                )  # streams record the time
                continue
            hit.add(limit)
            assert reply.startswith(ABORTED if "multi" in mode else b"-ERR"), (line, limit, reply)
            assert text in reply and current == before, (line, limit, reply)
    assert hit >= {"steps", "more steps", "bytes", "lcs bytes"}


@pytest.mark.parametrize("mode", MODES[1:])
async def test_size_limit_of_one_command_aborts_everything(wire: Wire, mode: str) -> None:
    await wire.call("SET", "{a}long", bytes(SMALL.max_value_bytes))
    await wire.call("SADD", "{a}set", 1)
    argv: CommandArgs
    for argv, text in [
        (("APPEND", "{a}long", "x"), b"maximum allowed size"),
        (("SETRANGE", "{a}new", SMALL.max_value_bytes, "x"), b"maximum allowed size"),
        (("SETBIT", "{a}new", 8 * SMALL.max_value_bytes, 1), b"maximum allowed size"),
        (("SRANDMEMBER", "{a}set", -(10**9)), b"max_repeated_members"),
        (("MGET", *["{a}long"] * 3), b"max_response_bytes"),
    ]:
        reply = await run(wire, mode, argv)
        assert reply.startswith(ABORTED if "multi" in mode else b"-ERR") and text in reply, argv
        assert await wire.call("EXISTS", *MARKERS) == b":0\r\n", argv


@pytest.mark.parametrize(
    "script",
    [
        "while true do end",
        "return #string.rep('x', 1e9)",
        "redis.pcall('SET', 'k', string.rep('x', 100001))",
        "redis.pcall('SET', string.rep('k', 201), 1)",
    ],
)
async def test_script_limit_aborts_the_transaction(wire: Wire, script: str) -> None:
    assert (await run(wire, "multi", ("EVAL", script, 0))).startswith(ABORTED)
    assert await wire.call("EXISTS", *MARKERS) == b":0\r\n"


@pytest.mark.parametrize("mode", ["multi", "pcall", "script in multi"])
@pytest.mark.parametrize("argv", [("LPUSH", MARKERS[0], 1), ("SETRANGE", "{a}k", 2**29, "x")])
async def test_redis_error_fails_only_its_command(wire: Wire, mode: str, argv: CommandArgs) -> None:
    assert not (await run(wire, mode, argv)).startswith(ABORTED)
    assert await wire.call("EXISTS", *MARKERS) == b":2\r\n"


@pytest.mark.parametrize(
    "served", [{"max_response_bytes": SMALL.max_response_bytes}], indirect=True
)
@pytest.mark.parametrize("sliced", [False, True])
@pytest.mark.parametrize("groups", [1, 2])
async def test_oversized_reply_aborts_transaction_before_delete(
    served: Served, wire: Wire, monkeypatch: pytest.MonkeyPatch, groups: int, sliced: bool
) -> None:
    if sliced:
        use_slices(monkeypatch)
    other = ("{a}" if groups == 1 else tag_in_other_group(served)) + "other"
    value = bytes(SMALL.max_value_bytes)
    strings = ["{a}1", "{a}2", "{a}3"]
    for key in strings:
        await wire.call("SET", key, value)
        await wire.call("RPUSH", "{a}list", value)
    await wire.call("SET", other, 1)
    keys = [*strings, "{a}list", other]
    reads: list[CommandArgs]
    for reads in (
        [("GET", key) for key in strings],
        [("GETDEL", key) for key in strings],
        [("MGET", *strings)],
        [("LPOP", "{a}list")] * 3,
        [("LRANGE", "{a}list", 0, 1)] * 2,
        [("LRANGE", "{a}list", 0, -1)],
    ):
        reply = await multi(wire, *reads, ("DEL", *keys))
        assert reply.startswith(ABORTED) and b"max_response_bytes" in reply, reads
        assert await wire.call("EXISTS", *keys) == b":5\r\n"
    assert (await multi(wire, ("LRANGE", "{a}list", 0, -1))).startswith(ABORTED)


@pytest.mark.parametrize("sliced", [False, True])
async def test_reply_limit_applies_to_the_sum_over_groups(
    served: Served, wire: Wire, monkeypatch: pytest.MonkeyPatch, sliced: bool
) -> None:
    if sliced:
        use_slices(monkeypatch)
    value = bytes(SMALL.max_value_bytes)
    other = tag_in_other_group(served)
    keys = ["{a}1", "{a}2", other + "1", other + "2"]
    for key in keys:
        await wire.call("SET", key, value)
    assert (await multi(wire, ("MGET", *keys[:3]), ("DEL", *keys))).startswith(ABORTED)
    reply = await multi(wire, ("MGET", *keys[:2]), ("DEL", *keys))  # all in one group
    assert reply.count(value) == 2 and reply.endswith(b":4\r\n")


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("groups", [1, 2])
async def test_reply_limit_ignores_values_that_are_not_returned(
    served: Served, wire: Wire, groups: int, writes: bool
) -> None:
    keys = ["{a}1", ("{a}" if groups == 1 else tag_in_other_group(served)) + "2"] * 2
    for key in keys:
        await wire.call("SET", key, bytes(SMALL.max_value_bytes))
    last, last_reply = (("SET", "{a}k", 1), b"+OK") if writes else (("TTL", "{a}none"), b":-2")
    for name, each in {
        "EXISTS": b":1",
        "TYPE": b"+string",
        "TTL": b":-1",
        "STRLEN": b":100000",
    }.items():
        commands: list[CommandArgs] = [*((name, key) for key in keys), last]
        expected = [b"*5", *[each] * 4, last_reply]
        assert (await multi(wire, *commands)).split() == expected
        assert (await pipelined(wire, [commands]))[0].split() == expected  # the fast path


async def pipelined(wire: Wire, transactions: Sequence[Sequence[CommandArgs]]) -> list[bytes]:
    """Send transactions in one write, and return the reply of each ``EXEC``."""
    commands = [argv for each in transactions for argv in (("MULTI",), *each, ("EXEC",))]
    received = await wire.pipeline(*commands)
    return [reply for argv, reply in zip(commands, received, strict=True) if argv == ("EXEC",)]


@pytest.fixture
def small_reply_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limits on reply elements so that lists of about 1,000 elements reach them."""
    monkeypatch.setattr(replies, "CHUNK_ELEMENTS", 16)
    monkeypatch.setattr(long_replies, "CHUNK_ELEMENTS", 16)
    monkeypatch.setattr(reply_limit, "EAGER_ELEMENTS", 50)


@pytest.mark.usefixtures("small_reply_chunks")
@pytest.mark.parametrize("served", [{"max_response_bytes": 10_000}], indirect=True)
async def test_deferred_reply_of_committed_transaction_is_not_dropped(wire: Wire) -> None:
    keys = [f"{{a}}{number}" for number in range(6)]
    for key in keys:
        await wire.call("RPUSH", key, *["element"] * 1000)
    drains = [[("LINDEX", key, 0), ("LRANGE", key, 0, -1), ("DEL", key)] for key in keys]
    assert [reply.count(b"element") for reply in await pipelined(wire, drains)] == [1001] * 6


@pytest.mark.usefixtures("small_reply_chunks")
async def test_reply_limit_applies_to_range_not_collection(wire: Wire) -> None:
    for _ in range(10):
        await wire.call("RPUSH", "k", *["e" * 100] * 1000)
    reply = await multi(wire, *[("LRANGE", "k", 0, 99)] * 4, ("LTRIM", "k", 100, -1))
    assert reply.count(b"e" * 100) == 400
    whole = "LRANGE", "k", 0, -1
    assert (await multi(wire, whole, whole, ("DEL", "k"))).startswith(ABORTED)
    # As outside a transaction, one collection can be read as a whole.
    assert (await multi(wire, whole, ("DEL", "k"))).count(b"e" * 100) == 9900


async def test_entry_reply_limit_rejects_writes_before_they_commit(
    wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reply_limit, "MAX_ENTRY_REPLY_BYTES", 150_000)
    value = bytes(SMALL.max_value_bytes)
    keys = [f"{{a}}{number}" for number in range(4)]
    for key in keys:
        await wire.call("SET", key, value)
    drains: list[list[CommandArgs]] = [[("GET", key), ("DEL", key)] for key in keys]
    *received, small = await pipelined(wire, [*drains, [("INCR", "{a}n")]])
    assert [value in reply for reply in received] == [True, True, False, False]
    assert received[-1].startswith(ABORTED + b"TRYAGAIN") and small == b"*1\r\n:1\r\n"
    received = await wire.pipeline(*(("GETEX", keys[index], "EX", 99) for index in (2, 2, 3)))
    assert received[2].startswith(b"-TRYAGAIN") and await wire.call("TTL", keys[3]) == b":-1\r\n"


@pytest.mark.integration
@pytest.mark.parametrize("served", [{"groups": 1, "max_memory": "1gb"}], indirect=True)
async def test_transaction_returns_long_replies_within_default_limits(served: Served) -> None:
    server = RespServer(ServerContext(served.node, Limits(), ConnectionLimiter(50)), served.redis)
    await server.start("127.0.0.1", port := free_port())
    wire = await Wire.open(port)
    element = b"e" * 100

    async def count(*commands: CommandArgs) -> int:
        """Return the number of elements in the reply. ``Wire.reply`` is too slow for it."""
        stream, writer = await asyncio.open_connection("127.0.0.1", port, limit=2**27)
        writer.write(b"".join(command(*x) for x in (("MULTI",), *commands, ("EXEC",), ("QUIT",))))
        reply = await stream.read()
        writer.close()
        assert b"-EXECABORT" not in reply, reply
        return reply.count(element)

    try:
        for _ in range(30):
            await wire.call("RPUSH", "k", *[element] * 10_000)
        await wire.call("COPY", "k", "{k}large")
        for _ in range(40):
            await wire.call("RPUSH", "{k}large", bytes(1024 * 1024))
        # This collection is too large for a deferred reply.
        assert (
            await count(("LRANGE", "{k}large", 0, 49_999), ("LTRIM", "{k}large", 9, -1)) == 50_000
        )
        assert await count(*[("LRANGE", "{k}large", 0, 9)] * 1000, ("DEL", "{k}large")) == 10_000
        assert await count(("LRANGE", "k", 0, 9), ("LRANGE", "k", 0, -1), ("DEL", "k")) == 300_010
    finally:
        wire.close()
        server.close()
