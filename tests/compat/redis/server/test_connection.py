"""RESP connections: ordering, pipelining and misbehaving clients."""

import asyncio

import pytest
import redis

from raftcache.compat.redis.server.parser import MAX_BATCH_COMMANDS, split_inline
from raftcache.compat.redis.server.replies import RedisError
from raftcache.compat.redis.server.server import RespServer
from raftcache.server.net.context import ServerContext
from tests.support.resp.server import SMALL, Served
from tests.support.resp.wire import Wire, command


async def test_cross_group_pipeline_preserves_order(served: Served) -> None:
    wire = await served.connect()
    sent = [command("SET", f"k{i}", i) + command("GET", f"k{i}") for i in range(200)]
    wire.writer.write(b"".join(sent))
    for i in range(200):
        assert await wire.reply() == b"+OK\r\n"
        assert await wire.reply() == b"$%d\r\n%d\r\n" % (len(str(i)), i)


async def test_fragmented_pipeline_reads_its_own_writes(served: Served) -> None:
    wire = await served.connect()
    stream = b"".join(command("INCR", "n") + command("GET", "n") for _ in range(50))
    for i in range(0, len(stream), 7):
        wire.writer.write(stream[i : i + 7])
        await wire.writer.drain()
        if i % 3 == 0:
            await asyncio.sleep(0)
    for i in range(1, 51):
        assert await wire.reply() == b":%d\r\n" % i
        assert await wire.reply() == b"$%d\r\n%d\r\n" % (len(str(i)), i)


async def test_pipeline_larger_than_one_batch_completes(served: Served) -> None:
    wire = await served.connect()
    count = 2 * MAX_BATCH_COMMANDS + 10
    wire.writer.write(command("INCR", "n") * count)
    for i in range(1, count + 1):
        assert await wire.reply() == b":%d\r\n" % i


async def test_commands_after_quit_are_not_executed(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(command("QUIT") + command("INCR", "n") * 2 * MAX_BATCH_COMMANDS)
    assert await wire.read_until_closed() == b"+OK\r\n"
    assert await served.call("GET", "n") == b"$-1\r\n"


async def test_keyspace_commands_keep_pipeline_order(served: Served) -> None:
    wire = await served.connect()
    sent = [command(*args.split()) for args in ("SET a 1", "DBSIZE", "SET b 1", "FLUSHALL")]
    wire.writer.write(b"".join([*sent, command("DBSIZE"), command("KEYS", "*"), command("PING")]))
    expected = [b"+OK\r\n", b":1\r\n", b"+OK\r\n", b"+OK\r\n", b":0\r\n", b"*0\r\n", b"+PONG\r\n"]
    assert [await wire.reply() for _ in expected] == expected


async def test_watch_and_exec_in_one_pipeline(served: Served) -> None:
    wire = await served.connect()
    sent = [command(*args.split()) for args in ("WATCH a", "MULTI", "SET a 1", "EXEC", "GET a")]
    wire.writer.write(b"".join(sent))
    expected = [b"+OK\r\n", b"+OK\r\n", b"+QUEUED\r\n", b"*1\r\n+OK\r\n", b"$1\r\n1\r\n"]
    assert [await wire.reply() for _ in expected] == expected


async def test_exec_aborts_after_write_to_watched_key(served: Served) -> None:
    wire = await served.connect()
    await wire.call("SET", "{t}a", 1)
    await wire.call("WATCH", "{t}a", "{t}b")
    assert await served.call("SET", "{t}b", "other") == b"+OK\r\n"
    await wire.call("MULTI")
    await wire.call("SET", "{t}a", 2)
    assert await wire.call("EXEC") == b"*-1\r\n"
    assert await wire.call("GET", "{t}a") == b"$1\r\n1\r\n"


async def test_aborted_transaction_restores_connection_settings(
    served: Served,
) -> None:
    wire = await served.connect()
    await wire.call("WATCH", "{t}a")
    assert await served.call("SET", "{t}a", "other") == b"+OK\r\n"
    for args in ("MULTI", "HELLO 3 SETNAME undone", "GET {t}b"):
        await wire.call(*args.split())
    assert await wire.call("EXEC") == b"*-1\r\n"
    assert await wire.call("CLIENT", "GETNAME") == b"$-1\r\n"


async def test_aborted_transaction_keeps_later_settings(served: Served) -> None:
    wire = await served.connect()
    await wire.call("WATCH", "{t}a")
    assert await served.call("SET", "{t}a", "other") == b"+OK\r\n"
    queued = (("MULTI",), ("CLIENT", "SETNAME", "undone"), ("GET", "{t}a"), ("EXEC",))
    replies = await wire.pipeline(*queued, ("CLIENT", "SETNAME", "done"), ("CLIENT", "GETNAME"))
    assert replies[3:] == [b"*-1\r\n", b"+OK\r\n", b"$4\r\ndone\r\n"]


@pytest.mark.parametrize("served", [1, 4], indirect=True)
async def test_multi_key_commands_accept_keys_of_any_group(served: Served) -> None:
    wire = await served.connect()
    for line in ("MULTI", "SET a 1", "SET b 2", "RENAME a c", "MSETNX c 5 d 6", "MSET d 7 e 8"):
        await wire.call(*line.split())
    assert await wire.call("EXEC") == b"*5\r\n+OK\r\n+OK\r\n+OK\r\n:0\r\n+OK\r\n"
    assert await wire.call("WATCH", "b", "c") == b"+OK\r\n"
    assert await wire.call("MGET", "a", "b", "c") == b"*3\r\n$-1\r\n$1\r\n2\r\n$1\r\n1\r\n"
    assert await wire.call("RENAME", "none", "b") == b"-ERR no such key\r\n"
    assert await wire.call("RENAME", "b", "f") == b"+OK\r\n"
    assert await wire.call("COPY", "f", "c") == b":0\r\n"
    assert await wire.call("COPY", "f", "c", "REPLACE") == b":1\r\n"
    assert await wire.call("MSETNX", "g", 1, "c", 1) == b":0\r\n"
    assert await wire.call("MSETNX", "g", 1, "h", 1) == b":1\r\n"
    assert await wire.call("MGET", "c", "g", "b") == b"*3\r\n$1\r\n2\r\n$1\r\n1\r\n$-1\r\n"


@pytest.mark.parametrize(
    ("garbage", "message", "inline"),
    [
        (b"*1\r\n:1\r\n", b"expected '$', got ':'", False),
        (b"*x\r\n", b"invalid multibulk length", False),
        (b"*2000000000\r\n", b"invalid multibulk length", False),
        (b"*8388609\r\n", b"invalid multibulk length", False),
        (b"*1\r\n$x\r\n", b"invalid bulk length", False),
        (b"*1\r\n$-5\r\n", b"invalid bulk length", False),
        (b"*1\r\n$2000000000\r\n", b"invalid bulk length", False),
        (b"*1\r\nPING\r\n", b"expected '$', got 'P'", False),
        (b"*1\r\n+PING\r\n", b"expected '$', got '+'", False),
        (b"GET 'unbalanced\r\n", b"unbalanced quotes in request", True),
        (b"x" * 70_000, b"too big inline request", True),
    ],
)
async def test_malformed_request_returns_error_and_closes(
    garbage: bytes, message: bytes, inline: bool, served: Served
) -> None:
    wire = await served.connect()
    other = await served.connect()
    before = b"PING\r\n" if inline else command("PING")
    wire.writer.write(before + garbage)
    assert await wire.read_until_closed() == b"+PONG\r\n-ERR Protocol error: " + message + b"\r\n"
    assert await other.call("PING") == b"+PONG\r\n"


async def test_oversized_length_split_across_reads_is_rejected(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(b"*20000")
    await wire.writer.drain()
    await asyncio.sleep(0.01)
    wire.writer.write(b"00000\r\n")
    assert b"invalid multibulk length" in await wire.read_until_closed()


async def test_value_resembling_length_header_is_stored(served: Served) -> None:
    wire = await served.connect()
    for value in (
        b"*12345678\n$99999999 in\n*99999999\r\none",
        b"\n*1",
        b"\n$",
        b"\n$99999999\r\n",
    ):
        wire.writer.write(command("SET", "k", value) + command("GET", "k"))
        assert await wire.reply() == b"+OK\r\n"
        assert await wire.reply() == b"$%d\r\n%b\r\n" % (len(value), value)


async def test_value_survives_split_at_any_offset(served: Served) -> None:
    wire = await served.connect()
    value = b"a\n*12345678\r\n$99999999\r\nb\n$"
    stream = command("SET", "k", value) + command("GET", "k")
    for cut in range(1, len(stream)):
        for chunk in (stream[:cut], stream[cut:]):
            wire.writer.write(chunk)
            await wire.writer.drain()
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        assert await wire.reply() == b"+OK\r\n"
        assert await wire.reply() == b"$%d\r\n%b\r\n" % (len(value), value)


async def test_oversized_value_aborts_transaction(served: Served) -> None:
    wire = await served.connect()
    value = bytes(2 * SMALL.max_value_bytes)
    replies = await wire.pipeline(("MULTI",), ("SET", "a", 1), ("SET", "b", value), ("EXEC",))
    assert replies[-1].startswith(b"-EXECABORT")
    assert await wire.call("EXISTS", "a", "b") == b":0\r\n"


async def test_oversized_command_is_rejected(served: Served) -> None:
    served.server.backend.max_command_bytes = 8 * SMALL.max_value_bytes
    wire = await served.connect()
    value = b"x" * SMALL.max_value_bytes
    rejected = await wire.call("MSET", *["k", value] * 12)
    assert rejected.startswith(
        b"-ERR command exceeds %d bytes" % served.server.backend.max_command_bytes
    )
    assert await wire.call("PING") == b"+PONG\r\n"


async def test_limit_errors_name_the_setting(served: Served) -> None:
    wire = await served.connect()
    long_key = await wire.call("GET", b"k" * (SMALL.max_key_bytes + 1))
    assert long_key == b"-ERR key of 201 bytes exceeds max_key_bytes (200)\r\n"
    long_value = await wire.call("SET", "k", b"v" * (SMALL.max_value_bytes + 1))
    assert long_value == b"-ERR value of 100001 bytes exceeds max_value_bytes (100000)\r\n"
    appended = await wire.call("SETRANGE", "k", SMALL.max_value_bytes, "v")
    assert appended.startswith(b"-ERR string exceeds maximum allowed size")
    assert await wire.call("EXISTS", "k") == b":0\r\n"


async def test_slow_reader_gets_backpressure(served: Served) -> None:
    """Replies are not rendered until the client reads, and then all of them arrive."""
    wire = await served.connect()
    assert await wire.call("SET", "k", b"v" * 100_000) == b"+OK\r\n"
    count = 400
    wire.writer.transport.pause_reading()  # type: ignore[attr-defined]
    wire.writer.write(command("GET", "k") * count + command("PING"))
    (connection,) = served.server.connections
    async with asyncio.timeout(20):
        while connection.keeps_up:
            await asyncio.sleep(0.001)
    assert 0 < connection.unsent < 2 * 1024 * 1024
    assert await served.call("PING") == b"+PONG\r\n"
    wire.writer.transport.resume_reading()  # type: ignore[attr-defined]
    for _ in range(count):
        assert len(await wire.reply()) == 100_000 + len(b"$100000\r\n\r\n")
    assert await wire.reply() == b"+PONG\r\n"


async def test_client_above_max_clients_is_rejected(served: Served) -> None:
    for _ in range(served.server.context.clients.max_clients):
        await (await served.connect()).call("PING")
    wire = await served.connect()
    assert await wire.read_until_closed() == b"-ERR max number of clients reached\r\n"


async def test_idle_timeout_disconnects_client(served: Served) -> None:
    node = served.node
    context = ServerContext(node, SMALL)
    server = RespServer(context, served.redis, idle_timeout_s=0.1)
    wire = await Wire.open(await server.start("127.0.0.1", 0))
    assert await wire.call("PING") == b"+PONG\r\n"
    async with asyncio.timeout(10):
        assert await wire.read_until_closed() == b""
    wire.close()
    server.close()


async def test_quit_replies_and_closes(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(command("SET", "k", 1) + command("QUIT") + command("SET", "k", 2))
    assert await wire.read_until_closed() == b"+OK\r\n+OK\r\n"
    assert await served.call("GET", "k") == b"$1\r\n1\r\n"


async def test_client_reply_skip_applies_to_next_pipeline(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(command("PING") + command("CLIENT", "REPLY", "SKIP"))
    assert await wire.reply() == b"+PONG\r\n"
    wire.writer.write(command("GET", "k"))
    assert await wire.call("INCR", "k") == b":1\r\n"


async def test_client_reply_suppresses_replies(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(command("CLIENT", "REPLY", "SKIP") + command("SET", "k", 1))
    assert await wire.call("GET", "k") == b"$1\r\n1\r\n"
    wire.writer.write(command("CLIENT", "REPLY", "OFF") + command("SET", "k", 2) + command("PING"))
    assert await wire.call("CLIENT", "REPLY", "ON") == b"+OK\r\n"
    assert await wire.call("GET", "k") == b"$1\r\n2\r\n"


async def test_inline_commands_are_accepted(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(b'  SET k "a b\\n\\x41"  \n\r\nGET k\r\n')
    assert await wire.reply() == b"+OK\r\n"
    assert await wire.reply() == b"$5\r\na b\nA\r\n"
    assert await wire.call("GET", "k") == b"$5\r\na b\nA\r\n"


@pytest.mark.parametrize(
    ("line", "args"),
    [
        (b"", []),
        (b"a  b\tc", [b"a", b"b", b"c"]),
        (b"'a b' \"c d\"", [b"a b", b"c d"]),
        (rb"'it\'s' \x41", [b"it's", rb"\x41"]),
        (rb'"\t\\\"\q\x4"', [b'\t\\"qx4']),
        (b"''", [b""]),
    ],
)
def test_split_inline_handles_quotes_and_escapes(line: bytes, args: list[bytes]) -> None:
    assert split_inline(line) == args


@pytest.mark.parametrize("line", [b"'a", b'"a', b"'a'b", b'"a"b'])
def test_split_inline_rejects_unbalanced_quotes(line: bytes) -> None:
    with pytest.raises(RedisError):
        split_inline(line)


async def test_flooding_client_does_not_starve_others(served: Served) -> None:
    """The flood consists of more immediate replies than fit in one event-loop iteration."""
    count = 100_000
    flood = await served.connect()
    other = await served.connect()
    flood.writer.write(b"PING\r\n" * count)
    await other.call("PING")
    assert served.server.counters.commands < count / 5
    for _ in range(count):
        assert await flood.reply() == b"+PONG\r\n"


async def test_large_pipeline_can_be_sent_before_reading(served: Served) -> None:
    """redis-py sends the whole pipeline first. This one exceeds the socket buffers."""
    client = redis.Redis(port=served.port, socket_timeout=60)
    value = b"x" * 50_000

    def run_pipeline() -> list[bytes]:
        with client.pipeline(transaction=False) as pipeline:
            for _ in range(600):
                pipeline.set("k", value)
                pipeline.get("k")
            return pipeline.execute()  # type: ignore[no-any-return]

    assert await asyncio.to_thread(run_pipeline) == [True, value] * 600
    client.close()


async def test_persist_touches_watched_key_only_if_it_had_ttl(
    served: Served,
) -> None:
    wire = await served.connect()
    other = await served.connect()
    for options, reply in (((), b"*1\r\n+PONG\r\n"), (("EX", 100), b"*-1\r\n")):
        await other.call("SET", "k", "v", *options)
        await wire.call("WATCH", "k")
        assert await other.call("GETEX", "k", "PERSIST") == b"$1\r\nv\r\n"
        await wire.call("MULTI")
        await wire.call("PING")
        assert await wire.call("EXEC") == reply
