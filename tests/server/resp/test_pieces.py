"""Commands with very many keys, which are done some at a time, and what is too much for one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

import pytest

from raftcache.cache.ops import Clear, Delete, Result, Status
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS
from raftcache.server.resp.plans import PIECE_KEYS
from raftcache.server.resp.replies import RedisError
from raftcache.server.resp.table import MAX_KEYS, MAX_KEYS_AT_ONCE, MAX_OPTION_BYTES, TABLE
from tests.support.resp.server import SMALL, Served

MANY = 4 * PIECE_KEYS + 10


async def test_many_keys_in_one_command_are_as_few(served: Served) -> None:
    wire = await served.connect()
    keys = [f"k{number}" for number in range(MANY)]
    told = await wire.ask_all(*[("SET", key, key) for key in keys[::2]])
    assert told == [b"+OK\r\n"] * (MANY // 2)

    values = b"".join(
        b"$%d\r\n%b\r\n" % (len(key), key.encode()) if number % 2 == 0 else b"$-1\r\n"
        for number, key in enumerate(keys)
    )
    assert await wire.ask("MGET", *keys) == b"*%d\r\n%b" % (MANY, values)
    assert await wire.ask("EXISTS", *keys, "k0") == b":%d\r\n" % (MANY // 2 + 1)
    # In a pipeline each command sees what those before it did.
    told = await wire.ask_all(("DEL", *keys), ("EXISTS", *keys), ("SET", "k1", "v"), ("DBSIZE",))
    assert told == [b":%d\r\n" % (MANY // 2), b":0\r\n", b"+OK\r\n", b":1\r\n"]


@pytest.mark.parametrize(
    "command",
    [
        ("DEL", *(f"k{number}" for number in range(MANY))),
        ("FLUSHALL",),
        ("FLUSHDB",),
    ],
    ids=lambda command: str(command[0]),
)
async def test_what_is_done_in_part_is_not_told_to_have_had_no_effect(
    served: Served, command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    submit, writes = served.node.submit, count()

    def refuse_later(
        ops: Sequence[Any], deadline: float, finish: Callable[..., None], **more: Any
    ) -> None:
        if isinstance(ops[0], Clear | Delete) and next(writes):
            finish([Result(Status.UNAVAILABLE)] * len(ops))
        else:
            submit(ops, deadline, finish, **more)

    monkeypatch.setattr(served.node, "submit", refuse_later)
    assert (await served.ask(*command)).startswith(b"-UNCERTAIN")


async def test_a_transaction_has_as_many_commands_as_programs_send(served: Served) -> None:
    """As when a library stores and deletes all keys with some prefix."""
    wire = await served.connect()
    count = MAX_ATOMIC_OPERATIONS + 100
    keys = [f"k{number}" for number in range(count)]
    stored = [("SET", key, key, "PX", "100000") for key in keys]
    told = await wire.ask_all(("MULTI",), *stored, ("PING",), ("INCR", "k7"), ("EXEC",))
    assert told[1:-1] == [b"+QUEUED\r\n"] * (count + 2)
    wrong = b"-ERR value is not an integer or out of range\r\n"
    assert told[-1] == b"*%d\r\n" % (count + 2) + b"+OK\r\n" * count + b"+PONG\r\n" + wrong
    asked = [("GET", key) for key in keys]
    told = await wire.ask_all(("MULTI",), *asked, ("EXEC",))
    values = b"".join(b"$%d\r\n%b\r\n" % (len(key), key.encode()) for key in keys)
    assert told[-1] == b"*%d\r\n%b" % (count, values)

    other = await served.connect()
    await wire.ask("WATCH", "none")
    await other.ask_all(("SET", "none", "v"), ("DEL", "none"))
    deleted = [("DEL", key) for key in keys]
    assert (await wire.ask_all(("MULTI",), *deleted, ("EXEC",)))[-1] == b"*-1\r\n"
    told = await wire.ask_all(("MULTI",), *deleted, ("EXEC",), ("DBSIZE",))
    assert told[-2:] == [b"*%d\r\n" % count + b":1\r\n" * count, b":0\r\n"]
    pairs = [word for key in keys for word in (key, "v")]
    told = await wire.ask_all(("MSET", *pairs[2:]), ("MSETNX", *pairs), ("EXISTS", keys[0]))
    assert told == [b"+OK\r\n", b":0\r\n", b":0\r\n"]
    told = await wire.ask_all(("MSET", *pairs, "odd"), ("EXISTS", keys[0]))
    assert told == [b"-ERR wrong number of arguments for 'mset' command\r\n", b":0\r\n"]


@pytest.mark.parametrize(
    ("commands", "why"),
    [
        ([("EVAL", "return 1", "0")], b"no scripts, RENAME, MSETNX and the like"),
        ([("RENAME", "a", "b")], b"no scripts, RENAME, MSETNX and the like"),
        ([("MSETNX", "a", "1", "b", "2")], b"no scripts, RENAME, MSETNX and the like"),
        ([("INCR", "n")] * (MAX_ATOMIC_OPERATIONS + 1), b"one key has more than"),
        ([("SET", "a", "v" * SMALL.max_value_bytes)] * 400, b"which max_batch_bytes allows"),
    ],
    ids=["script", "rename", "all or none", "one key", "bytes"],
)
async def test_what_a_long_transaction_cannot_have(
    served: Served, commands: list[tuple[str, ...]], why: bytes
) -> None:
    wire = await served.connect()
    others = [("SET", f"k{number}", "v") for number in range(MAX_ATOMIC_OPERATIONS)]
    told = await wire.ask_all(("MULTI",), *others, *commands, ("EXEC",), ("DBSIZE",))
    assert told[-2].startswith(b"-EXECABORT") and any(why in each for each in told), {*told}
    assert told[-1] == b":0\r\n"


async def test_watching_many_keys_holds_to_the_last(served: Served) -> None:
    ours, other = await served.connect(), await served.connect()
    keys = [f"{{t}}{number}" for number in range(MANY)]
    assert await ours.ask("WATCH", *keys) == b"+OK\r\n"
    assert await other.ask("SET", keys[-1], "theirs") == b"+OK\r\n"
    told = await ours.ask_all(("MULTI",), ("SET", keys[0], "ours"), ("EXEC",))
    assert told[-1] == b"*-1\r\n"


async def test_nothing_is_done_when_one_of_many_keys_is_wrong(served: Served) -> None:
    wire = await served.connect()
    assert await wire.ask("SET", "k0", "v") == b"+OK\r\n"
    keys = [f"k{number}" for number in range(MANY)]
    refused = await wire.ask("DEL", *keys, "k" * (SMALL.max_key_bytes + 1))
    assert refused == b"-ERR key has 201 bytes, max_key_bytes is 200\r\n"
    # A client that routes by itself has to send keys of one slot.
    await wire.ask("CLUSTER", "SLOTS")
    assert (await wire.ask("DEL", *keys)).startswith(b"-CROSSSLOT")
    assert await served.ask("EXISTS", "k0") == b":1\r\n"


async def test_values_of_many_keys_are_too_large_together(served: Served) -> None:
    wire = await served.connect()
    assert await wire.ask("SET", "k", "v" * 1000) == b"+OK\r\n"
    assert b"max_answer_bytes" in await wire.ask("MGET", *["k"] * MANY)
    assert await wire.ask("PING") == b"+PONG\r\n"


@pytest.mark.parametrize(
    ("name", "most"),
    [("DEL", MAX_KEYS), ("MSET", 2 * MAX_KEYS), ("WATCH", MAX_KEYS_AT_ONCE), ("SCAN", 32)],
)
def test_too_many_arguments_are_refused(name: str, most: int) -> None:
    command = TABLE[name.encode()]
    command.check_size([b"k"] * (most + 1))
    with pytest.raises(RedisError, match=f"at most {most} arguments, not {most + 1}; send several"):
        command.check_size([b"k"] * (most + 2))


async def test_a_pattern_that_is_too_long_is_refused(served: Served) -> None:
    for words in (("KEYS",), ("SCAN", "0", "MATCH"), ("CONFIG", "GET")):
        refused = await served.ask(*words, "*" * 2 * MAX_OPTION_BYTES)
        assert refused.startswith(b"-ERR what "), words
        assert not (await served.ask(*words, "*" * MAX_OPTION_BYTES)).startswith(b"-"), words


async def test_a_transaction_has_a_bounded_number_of_keys(served: Served) -> None:
    wire = await served.connect()
    keys = [f"{{t}}{number}" for number in range(1000)]
    too_many = MAX_KEYS // len(keys) + 1
    told = await wire.ask_all(("MULTI",), *[("DEL", *keys)] * too_many, ("EXEC",))
    assert told[-2].startswith(b"-ERR a transaction has at most 131072 keys")
    assert told[-1].startswith(b"-EXECABORT")
    told = await wire.ask_all(("MULTI",), *[("DEL", *keys)] * 4, ("EXEC",))
    assert told[-1] == b"*4\r\n" + b":0\r\n" * 4
