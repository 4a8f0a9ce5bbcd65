"""Commands with very many keys, which run in chunks, and the limits on their size."""

import tracemalloc
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

import pytest

from raftcache.cache.ops import Clear, Result, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.commands.rdb import values as rdb_values
from raftcache.compat.redis.commands.spec import (
    MAX_ATOMIC_KEYS,
    MAX_DECLARED_KEYS,
    MAX_ELEMENT_ARGS,
    MAX_KEYS,
    MAX_OPTION_BYTES,
    TABLE,
)
from raftcache.compat.redis.server import dispatch
from raftcache.compat.redis.server.parser import Parser
from raftcache.compat.redis.server.plans import CHUNK_KEYS
from raftcache.compat.redis.server.replies import RedisError
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS, Limits
from tests.support.cluster.stage import Stage
from tests.support.resp.server import SMALL, Served
from tests.support.resp.simulated_client import Client, front_end
from tests.support.resp.wire import command, strings

MANY = 4 * CHUNK_KEYS + 10


async def test_chunked_commands_return_complete_replies(served: Served) -> None:
    wire = await served.connect()
    keys = [f"k{number}" for number in range(MANY)]
    replies = await wire.pipeline(*[("SET", key, key) for key in keys[::2]])
    assert replies == [b"+OK\r\n"] * (MANY // 2)

    values = b"".join(
        b"$%d\r\n%b\r\n" % (len(key), key.encode()) if number % 2 == 0 else b"$-1\r\n"
        for number, key in enumerate(keys)
    )
    assert await wire.call("MGET", *keys) == b"*%d\r\n%b" % (MANY, values)
    assert await wire.call("EXISTS", *keys, "k0") == b":%d\r\n" % (MANY // 2 + 1)
    # In a pipeline, each command sees the effects of the preceding ones.
    replies = await wire.pipeline(
        ("DEL", *keys), ("EXISTS", *keys), ("SET", "k1", "v"), ("DBSIZE",)
    )
    assert replies == [b":%d\r\n" % (MANY // 2), b":0\r\n", b"+OK\r\n", b":1\r\n"]


@pytest.mark.parametrize(
    "command",
    [
        ("FLUSHALL",),
        ("FLUSHDB",),
    ],
    ids=lambda command: str(command[0]),
)
async def test_partially_applied_command_returns_uncertain(
    served: Served, command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    submit = served.node.submit
    writes = count()

    def reject_after_first(
        context: RequestContext, ops: Sequence[Any], finish: Callable[..., None], **kwargs: Any
    ) -> None:
        if isinstance(ops[0], Clear) and next(writes):
            finish([Result(Status.UNAVAILABLE)] * len(ops))
        else:
            submit(context, ops, finish, **kwargs)

    monkeypatch.setattr(served.node, "submit", reject_after_first)
    assert (await served.call(*command)).startswith(b"-UNCERTAIN")


async def test_transaction_accepts_thousands_of_commands(served: Served) -> None:
    """Libraries send such transactions to store or delete all keys with a prefix."""
    wire = await served.connect()
    count = MAX_ATOMIC_OPERATIONS + 100
    keys = [f"k{number}" for number in range(count)]
    stored = [("SET", key, key, "PX", "100000") for key in keys]
    replies = await wire.pipeline(("MULTI",), *stored, ("PING",), ("INCR", "k7"), ("EXEC",))
    assert replies[1:-1] == [b"+QUEUED\r\n"] * (count + 2)
    not_integer = b"-ERR value is not an integer or out of range\r\n"
    assert replies[-1] == b"*%d\r\n" % (count + 2) + b"+OK\r\n" * count + b"+PONG\r\n" + not_integer
    reads = [("GET", key) for key in keys]
    replies = await wire.pipeline(("MULTI",), *reads, ("EXEC",))
    values = b"".join(b"$%d\r\n%b\r\n" % (len(key), key.encode()) for key in keys)
    assert replies[-1] == b"*%d\r\n%b" % (count, values)

    other = await served.connect()
    await wire.call("WATCH", "none")
    await other.pipeline(("SET", "none", "v"), ("DEL", "none"))
    deleted = [("DEL", key) for key in keys]
    assert (await wire.pipeline(("MULTI",), *deleted, ("EXEC",)))[-1] == b"*-1\r\n"
    replies = await wire.pipeline(("MULTI",), *deleted, ("EXEC",), ("DBSIZE",))
    assert replies[-2:] == [b"*%d\r\n" % count + b":1\r\n" * count, b":0\r\n"]
    pairs = [arg for key in keys for arg in (key, "v")]
    replies = await wire.pipeline(("MSET", *pairs[2:]), ("MSETNX", *pairs), ("EXISTS", keys[0]))
    assert replies == [b"+OK\r\n", b":0\r\n", b":0\r\n"]
    replies = await wire.pipeline(("MSET", *pairs, "odd"), ("EXISTS", keys[0]))
    assert replies == [b"-ERR wrong number of arguments for 'mset' command\r\n", b":0\r\n"]


@pytest.mark.parametrize(
    ("commands", "last"),
    [
        ([("RENAME", "k1", "b")], b"+OK"),
        ([("MSETNX", "a", "1", "b", "2")], b":1"),
        ([("INCR", "n")] * (MAX_ATOMIC_OPERATIONS + 1), b":%d" % (MAX_ATOMIC_OPERATIONS + 1)),
    ],
    ids=["rename", "msetnx", "one key"],
)
async def test_large_transaction_accepts_dependent_commands(
    served: Served, commands: list[tuple[str, ...]], last: bytes
) -> None:
    wire = await served.connect()
    others = [("SET", f"k{number}", "v") for number in range(MAX_ATOMIC_OPERATIONS)]
    *_, reply = await wire.pipeline(("MULTI",), *others, *commands, ("EXEC",))
    assert reply.startswith(b"*") and reply.endswith(last + b"\r\n")


async def test_large_transaction_size_is_limited(served: Served) -> None:
    served.server.backend.max_command_bytes = 30 * SMALL.max_value_bytes
    wire = await served.connect()
    others = [("SET", f"k{number}", "v") for number in range(MAX_ATOMIC_OPERATIONS)]
    commands = [("SET", "a", "v" * SMALL.max_value_bytes)] * 40
    replies = await wire.pipeline(("MULTI",), *others, *commands, ("EXEC",), ("DBSIZE",))
    assert replies[-2].startswith(b"-EXECABORT") and replies[-1] == b":0\r\n"
    assert any(b"a third of max_memory_clients" in each for each in replies)


async def test_watch_of_many_keys_covers_last_key(served: Served) -> None:
    watcher = await served.connect()
    other = await served.connect()
    keys = [f"{{t}}{number}" for number in range(MANY)]
    assert await watcher.call("WATCH", *keys) == b"+OK\r\n"
    assert await other.call("SET", keys[-1], "theirs") == b"+OK\r\n"
    replies = await watcher.pipeline(("MULTI",), ("SET", keys[0], "ours"), ("EXEC",))
    assert replies[-1] == b"*-1\r\n"


async def test_one_invalid_key_rejects_whole_chunked_command(served: Served) -> None:
    wire = await served.connect()
    assert await wire.call("SET", "k0", "v") == b"+OK\r\n"
    keys = [f"k{number}" for number in range(MANY)]
    rejected = await wire.call("DEL", *keys, "k" * (SMALL.max_key_bytes + 1))
    assert rejected == b"-ERR key of 201 bytes exceeds max_key_bytes (200)\r\n"
    # A cluster-aware client must keep all keys in one slot.
    await wire.call("CLUSTER", "SLOTS")
    assert (await wire.call("DEL", *keys)).startswith(b"-CROSSSLOT")
    assert await served.call("EXISTS", "k0") == b":1\r\n"


async def test_chunked_mget_enforces_response_limit(served: Served) -> None:
    wire = await served.connect()
    assert await wire.call("SET", "k", "v" * 1000) == b"+OK\r\n"
    assert b"max_response_bytes" in await wire.call("MGET", *["k"] * MANY)
    assert await wire.call("PING") == b"+PONG\r\n"


@pytest.mark.parametrize(
    ("name", "limit"),
    [("DEL", MAX_KEYS), ("MSET", 2 * MAX_KEYS), ("WATCH", MAX_ATOMIC_KEYS), ("SCAN", 32)],
)
def test_too_many_arguments_are_rejected(name: str, limit: int) -> None:
    command = TABLE[name.encode()]
    command.check_size([b"k"] * (limit + 1))
    with pytest.raises(RedisError, match=f"at most {limit} arguments, got {limit + 1}; split it"):
        command.check_size([b"k"] * (limit + 2))


async def test_oversized_pattern_is_rejected(served: Served) -> None:
    rejected = await served.call("KEYS", "*" * 2 * MAX_OPTION_BYTES)
    assert rejected.startswith(b"-ERR the options of ")
    await served.call("SADD", "set", "a")
    script = "EVAL", "return redis.call(unpack(ARGV))", "0"
    for args in (
        ("KEYS",),
        (*script, "KEYS"),
        ("SCAN", "0", "MATCH"),
        (*script, "SCAN", "0", "MATCH"),
        ("SSCAN", "set", "0", "MATCH"),
        ("CONFIG", "GET"),
        ("COMMAND", "LIST", "FILTERBY", "PATTERN"),
    ):
        rejected = await served.call(*args, "*" * (MAX_OPTION_BYTES + 1))
        assert b"pattern of 513 bytes exceeds the limit of 512" in rejected, args
        assert not (await served.call(*args, "*" * MAX_OPTION_BYTES)).startswith(b"-"), args


async def test_transaction_key_count_is_limited(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "MAX_TRANSACTION_KEYS", 5000)
    wire = await served.connect()
    keys = [f"{{t}}{number}" for number in range(1000)]
    too_many = 6
    replies = await wire.pipeline(("MULTI",), *[("DEL", *keys)] * too_many, ("EXEC",))
    assert replies[-2].startswith(b"-ERR transaction exceeds the limit of 5000 keys")
    assert replies[-1].startswith(b"-EXECABORT")
    replies = await wire.pipeline(("MULTI",), *[("DEL", *keys)] * 4, ("EXEC",))
    assert replies[-1] == b"*4\r\n" + b":0\r\n" * 4


@pytest.mark.parametrize("tag", ["", "{t}"], ids=["all groups", "one group"])
def test_mget_and_del_accept_10000_keys(tag: str) -> None:
    client = Client(Stage(durable=False, size=1, groups=4), "n1")
    keys = [f"{tag}{number}" for number in range(10_000)]
    client.pipeline(("MSET", keys[0], "a", keys[-1], "b"))
    values = b"*10000\r\n$1\r\na\r\n" + b"$-1\r\n" * 9998 + b"$1\r\nb\r\n"
    assert client.pipeline(("MGET", *keys), ("DEL", *keys)) == [values, b":2\r\n"]


def test_excess_arguments_are_discarded_on_arrival() -> None:
    parser = Parser(2**30, 2**30)
    parser.feed(b"*%d\r\n" % (MAX_ELEMENT_ARGS + 2) + b"$1\r\na\r\n" * (MAX_ELEMENT_ARGS + 1))
    while parser.has_input:
        assert not parser.commands()
    assert not parser.buffered_bytes
    parser.feed(b"$1\r\na\r\nPING\r\n")
    with pytest.raises(RedisError, match=f"at most {MAX_ELEMENT_ARGS} arguments"):
        parser.commands()
    assert parser.commands() == [[b"PING"]]


def test_keys_of_indivisible_command_are_limited() -> None:
    client = Client(Stage(durable=False, size=1), "n1")
    keys = ["k"] * MAX_ATOMIC_KEYS
    script = "redis.call('SET', 'k', 1) return redis.pcall(unpack(ARGV))"
    assert client.pipeline(("SUNION", *keys)) == [b"*0\r\n"]
    for args in (
        ("PFCOUNT", "k", *keys),
        ("ZUNIONSTORE", "k", str(len(keys)), *keys),
        ("EVAL", script, "1", "k", "SUNION", "k", *keys),
        ("EVAL", script, str(MAX_DECLARED_KEYS + 1), *["k"] * (MAX_DECLARED_KEYS + 1)),
    ):
        replies = client.pipeline(args, ("MULTI",), ("SET", "k", "1"), args, ("EXEC",), ("DBSIZE",))
        assert b" keys, got " in replies[0] and replies[-2].startswith(b"-EXECABORT")
        assert replies[-1] == b":0\r\n"


@pytest.mark.parametrize("native", [False, True])
def test_command_size_is_limited_on_both_paths(native: bool) -> None:
    stage = Stage(durable=False, size=1, groups=1)
    value = "v" * 50_000
    sizes: Any = dict.fromkeys(("max_value_bytes", "max_batch_bytes", "max_response_bytes"), 2**16)
    limits = Limits(max_memory_clients=1024**2, **sizes)
    client = Client(stage, "n1", front_end(stage, "n1", native, limits))
    for commands in (
        [("MULTI",), *[("SET", "k", value)] * 11, ("EXEC",)],
        [("MSET", *["k", value] * 11)],
        [("RPUSH", "k", *[value] * 11)],
    ):
        assert b"a third of max_memory_clients" in b"".join(client.pipeline(*commands))
        assert client.pipeline(("DBSIZE",)) == [b":0\r\n"]


async def test_dump_size_is_limited(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rdb_values, "MAX_DUMP_BYTES", 100)
    await served.call("RPUSH", "k", "v" * 60)
    assert (await served.call("DUMP", "k")).startswith(b"$")
    await served.call("RPUSH", "k", "v" * 60)
    assert b"max_dump_bytes" in await served.call("DUMP", "k")


@pytest.mark.parametrize("name", ["SET", "MSET"])
async def test_large_transaction_keeps_two_copies_of_its_values(served: Served, name: str) -> None:
    size = 1000
    keys = [b"k%d" % number for number in range(2 * MAX_ATOMIC_OPERATIONS)]
    served.server.backend.max_command_bytes = 2 * size * len(keys)
    if name == "SET":
        sets = b"".join(command("SET", key, bytes(size), "EX", 600) for key in keys)
        request = command("MULTI") + sets + command("EXEC")
    else:
        request = command("MSET", *[each for key in keys for each in (key, bytes(size))])
    wire = await served.connect()
    wire.writer.write(request + command("QUIT"))
    tracemalloc.start()
    try:
        replies = await wire.read_until_closed()
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert b"-" not in replies
    assert peak < 3 * size * len(keys), "the operations, the log entries and their overhead"


async def test_sliced_transaction_falls_back_to_the_sequencer(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = []

    def atomically(context: Any, op: Any, finish: Any, fall_back: bool = True) -> None:
        attempts.append(fall_back)
        served.node.runtime.call_soon(finish, (Result(Status.CROSS_GROUP),))

    monkeypatch.setattr(served.node, "atomically", atomically)
    keys = [f"k{number}" for number in range(MAX_ATOMIC_OPERATIONS + 1)]
    assert await served.call("MSET", *[each for key in keys for each in (key, key)]) == b"+OK\r\n"
    assert attempts == [False]
    assert strings(await served.call("MGET", *keys)) == [key.encode() for key in keys]


async def test_transaction_of_tiny_arguments_is_limited_by_its_memory(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "MIN_EXEC_BYTES", 0)
    served.server.backend.max_command_bytes = 100_000
    wire = await served.connect()
    push = ("RPUSH", "list", *["ab"] * 500)
    replies = await wire.pipeline(("MULTI",), *[push] * 20, ("EXEC",))
    assert b"500000 bytes of memory for EXEC" in b"".join(replies)
    assert replies[-1].startswith(b"-EXECABORT")
    replies = await wire.pipeline(("MULTI",), *[push] * 5, ("EXEC",))
    assert replies[-1].endswith(b":2500\r\n")
