"""Differential tests: a node and a real Redis return identical replies to the same commands.

The commands come from the files in ``scripts`` and from a random generator. The hash tag ``{t}``
keeps the keys in one slot. The tests are skipped if Redis is not installed.
"""

import random
import re
from pathlib import Path

import pytest

from raftcache.compat.redis.commands.rdb.payload import dump_string
from raftcache.compat.redis.server.parser import split_inline
from tests.support.paths import ROOT
from tests.support.resp.comparison import replies_match
from tests.support.resp.lua_programs import ProgramGenerator
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire

pytestmark = pytest.mark.integration

SCRIPTS = sorted((ROOT / "tests/compat/redis/server/scripts").glob("*.txt"))


async def connect_both(served: Served, port: int) -> tuple[Wire, Wire]:
    raftcache = await served.connect()
    reference = await Wire.open(port)
    assert await reference.call("FLUSHALL") == await raftcache.call("FLUSHALL")
    return raftcache, reference


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
async def test_scripted_commands_match_redis(script: Path, served: Served, redis_port: int) -> None:
    raftcache, reference = await connect_both(served, redis_port)
    for number, line in enumerate(script.read_text().splitlines(), 1):
        if line and not line.startswith("#"):
            args = split_inline(line.encode())
            expected = await reference.call(*args)
            actual = await raftcache.call(*args)
            assert replies_match(args[0], actual, expected), (number, line, actual, expected)
    reference.close()


def test_string_dump_uses_oldest_rdb_version() -> None:
    """Strings are dumped with the RDB version of Redis 2.6."""
    assert b"".join(dump_string(b"text"))[:-8] == b"\0\4text\6\0"


async def test_string_dumps_interoperate_with_redis(served: Served, redis_port: int) -> None:
    """Long values are included because Redis compresses them."""
    rng = random.Random(1)
    values = [b"", b"-7", b"300", b"-70000", b"5000000000", b"a" * 70_000, b"abc" * 2_000]
    values += [rng.randbytes(rng.randint(0, 20_000)) for _ in range(5)]
    values += [bytes(rng.choices(b"abcdef ", k=rng.randint(20, 40_000))) for _ in range(20)]
    raftcache, reference = await connect_both(served, redis_port)
    for source, target in ((raftcache, reference), (reference, raftcache)):
        for value in values:
            await source.call("SET", "k", value)
            dump = (await source.call("DUMP", "k")).partition(b"\r\n")[2][:-2]
            assert await target.call("RESTORE", "k", 100_000, dump, "REPLACE") == b"+OK\r\n"
            assert await target.call("GET", "k") == b"$%d\r\n%b\r\n" % (len(value), value)
            assert (await target.call("RESTORE", "k", 0, dump)).startswith(b"-BUSYKEY")
            assert 90 < int((await target.call("TTL", "k"))[1:]) <= 100
            damaged = dump[:-1] + bytes([dump[-1] ^ 1])
            assert await raftcache.call(
                "RESTORE", "k", 0, damaged, "REPLACE"
            ) == await reference.call("RESTORE", "k", 0, damaged, "REPLACE")
    reference.close()


def random_glob(rng: random.Random) -> str:
    tokens = [
        "*",
        "?",
        "a",
        "b",
        "[ab]",
        "[^a]",
        "[a-c]",
        "[c-a]",
        "\\\\",
        "\\*",
        "[",
        "]",
        "[^",
        "-",
        "[\\]a]",
    ]
    return "".join(rng.choice(tokens) for _ in range(rng.randint(0, 6)))


async def test_glob_patterns_match_redis(served: Served, redis_port: int) -> None:
    rng = random.Random(1)
    raftcache, reference = await connect_both(served, redis_port)
    for _ in range(150):
        key = "".join(rng.choice("abc*?[]\\^-") for _ in range(rng.randint(1, 5)))
        assert await raftcache.call("SET", key, 1) == await reference.call("SET", key, 1)
    for _ in range(400):
        pattern = random_glob(rng)
        found = await raftcache.call("KEYS", pattern)
        expected = await reference.call("KEYS", pattern)
        assert sorted(found.split(b"\r\n")) == sorted(expected.split(b"\r\n")), pattern
    reference.close()


KEYS = ["{t}a", "{t}b", "{t}c", "{t}none"]
VALUES = ["", "0", "7", "-12", "3.5", "1e3", "text", "9223372036854775807", " 5", "x" * 50]
NUMBERS = ["0", "1", "-1", "2", "5", "-100", "100", "999999999999", "x", "1.5", "", "-0"]


def random_bitfield_op(rng: random.Random) -> list[str]:
    """Return the arguments of a random ``BITFIELD`` operation."""
    choose = rng.choice
    field = [choose(["u1", "u8", "i8", "i64", "u63", "i7"]), choose(["0", "3", "#1", "9", "x"])]
    number = choose(["0", "1", "-1", "200", "-300", "9223372036854775807", "-9223372036854775808"])
    overflow = ["OVERFLOW", choose(["WRAP", "SAT", "FAIL", "fail"])]
    return choose([["GET", *field], [*overflow, choose(["SET", "INCRBY"]), *field, number]])


def random_command(rng: random.Random) -> list[str]:
    """Return a random valid or invalid command.

    TTLs are long and far apart, so that replies do not depend on timing.
    """
    seconds = str(rng.randrange(1000, 1_000_000, 10))
    key = rng.choice(KEYS)
    other = rng.choice(KEYS)
    value = rng.choice(VALUES)
    number = rng.choice(NUMBERS)
    choose = rng.choice
    options = ["NX", "XX", "GET", "KEEPTTL", "EX", "PX", "1000", "0", "nx", "xx", "bogus"]
    flags = ["NX", "XX", "GT", "LT", "gt", "bogus"]
    span = [str(rng.randint(-12, 12)), str(rng.randint(-12, 12))]
    set_options = [choose(options) for _ in range(rng.choice([0, 0, 1, 1, 2, 3, 4]))]
    return choose(
        [
            ["SET", key, value, *set_options],
            ["SET", key, value],
            [choose(["GET", "STRLEN", "GETDEL", "TYPE", "TTL", "PERSIST", "EXISTS", "DEL"]), key],
            ["GETEX", key, *choose([[], ["PERSIST"], ["EX", number], ["EX", "100"], ["bogus"]])],
            [choose(["GETSET", "SETNX", "APPEND", "INCRBYFLOAT"]), key, value],
            [choose(["INCR", "DECR", "TTL", "INCRBY", "GETRANGE"]), key],
            [choose(["INCRBY", "DECRBY", "INCRBYFLOAT"]), key, number],
            ["SETEX", key, number, value],
            [choose(["GETRANGE", "SUBSTR"]), key, number, choose(NUMBERS)],
            ["SETRANGE", key, choose(["0", "3", "-1", "x", "20"]), value],
            ["MGET", key, other],
            ["MSET", key, value, other, choose(VALUES)],
            ["MSETNX", key, value, other, choose(VALUES)],
            [choose(["DEL", "UNLINK", "EXISTS", "TOUCH"]), key, other],
            ["EXPIRE", key, choose(["1000", "5000", "-1", "0", "x"])],
            ["EXPIRE", key, choose([seconds, seconds, "-1"]), *(choose(flags) for _ in range(2))],
            ["EXPIRE", key, choose([seconds, seconds, "-1"]), choose(flags)],
            [choose(["RENAME", "RENAMENX"]), key, other],
            ["COPY", key, other, *choose([[], ["REPLACE"], ["DB", choose(NUMBERS)], ["bogus"]])],
            ["MOVE", key, choose(["0", "1", "2", "16", "x"])],
            ["SELECT", choose(["0", "0", "1", "2", "16", "x"])],
            [choose(["PING", "MULTI", "EXEC", "DISCARD", "UNWATCH", "EXEC", "MULTI"])],
            ["WATCH", key],
            ["SETBIT", key, number, choose(["0", "1", "2"])],
            ["GETBIT", key, number],
            ["BITCOUNT", key, *choose([[], span, [*span, "BIT"], [*span, "byte"]])],
            ["BITPOS", key, choose("01"), *choose([[], span[:1], span, [*span, "BIT"]])],
            ["BITOP", choose(["AND", "OR", "XOR", "NOT"]), key, other, *choose([[], ["{t}c"]])],
            ["BITFIELD", key, *(arg for _ in range(3) for arg in random_bitfield_op(rng))],
            ["LCS", key, other, *choose([[], ["LEN"], ["IDX"], ["IDX", "WITHMATCHLEN"]])],
            ["ECHO", value],
            ["NOSUCHCOMMAND", key, value],
        ]
    )


@pytest.mark.parametrize("seed", range(8))
async def test_random_commands_match_redis(seed: int, served: Served, redis_port: int) -> None:
    rng = random.Random(seed)
    raftcache, reference = await connect_both(served, redis_port)
    if seed % 2:
        assert await raftcache.call("HELLO", "3") != await reference.call("HELLO", "2")
        await reference.call("HELLO", "3")
    history: list[list[str]] = []
    final_commands = [
        ["DISCARD"],
        *([*each] for n in "012" for each in (("SELECT", n), ("DBSIZE",))),
    ]
    for number in range(700 + len(final_commands)):
        history.append(random_command(rng) if number < 700 else final_commands[number - 700])
        expected = await reference.call(*history[-1])
        actual = await raftcache.call(*history[-1])
        name = history[-1][0].encode()
        assert replies_match(name, actual, expected), (
            f"seed {seed}, after {history[-12:]}: {actual!r}, {expected!r}"
        )
    reference.close()


@pytest.mark.parametrize("seed", range(3))
async def test_random_lua_programs_match_redis(seed: int, served: Served, redis_port: int) -> None:
    raftcache, reference = await connect_both(served, redis_port)
    programs = ProgramGenerator(seed)
    successes = 0
    for _ in range(400):
        program = programs.program()
        expected = normalize(await reference.call("EVAL", program, 0))
        actual = normalize(await raftcache.call("EVAL", program, 0))
        assert actual == expected, program
        successes += expected[:1] == b"*"
    assert successes > 150
    reference.close()


def normalize(reply: bytes) -> bytes:
    """Normalize a reply by removing memory addresses, string lengths and the signs of 0 and NaN."""
    reply = re.sub(rb"(table|function): (builtin: )?0x[0-9a-f]+", rb"\1", reply)
    reply = re.sub(rb"-(nan|0(?![.\d]))", rb"\1", reply)
    return re.sub(rb"\$\d+", b"$", reply)


async def test_lex_ranges_over_different_scores_match_redis(
    served: Served, redis_port: int
) -> None:
    """Redis leaves these results unspecified, but applications rely on them."""
    rng = random.Random(1)
    raftcache, reference = await connect_both(served, redis_port)
    for size in (*range(1, 13), 200, 300):
        members = [f"{n:03}" for n in range(size)]
        if size % 3 and size < 128:
            rng.shuffle(members)
        bounds = ["-", "+", *(prefix + each for prefix in "[(" for each in members)]
        scored = [arg for n, member in enumerate(members) for arg in (n // 2, member)]
        commands: list[tuple[str | int, ...]] = [("DEL", "{t}z"), ("ZADD", "{t}z", *scored)]
        for _ in range(8):
            ends = rng.choices(bounds, k=2)
            limit = ("LIMIT", rng.randint(0, 2), rng.randint(-1, 3))
            commands += [
                ("ZLEXCOUNT", "{t}z", *ends),
                ("ZRANGE", "{t}z", *ends, "BYLEX"),
                ("ZRANGEBYLEX", "{t}z", *ends, *limit),
                ("ZREVRANGEBYLEX", "{t}z", *ends, *limit),
                ("ZRANGESTORE", "{t}out", "{t}z", *ends, "BYLEX", "REV"),
            ]
        commands += [("ZREMRANGEBYLEX", "{t}z", *ends), ("ZRANGE", "{t}z", 0, -1)]
        for args in commands:
            assert await raftcache.call(*args) == await reference.call(*args), (members, args)
    reference.close()
