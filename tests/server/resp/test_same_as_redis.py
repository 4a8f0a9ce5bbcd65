"""The same commands to a real Redis and to a node: the same bytes come back.

Skipped where no Redis server is installed. What is compared is written down as a script of lines,
and then drawn at random. ``{t}`` keeps the keys in one slot, so that commands with two keys work.
"""

from __future__ import annotations

import random
import re
from pathlib import Path

import pytest

from raftcache.server.resp.parser import split_inline
from raftcache.server.resp.rdb.payload import dumped
from tests.support.paths import ROOT
from tests.support.resp.comparison import same
from tests.support.resp.lua_programs import Programs
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire

pytestmark = pytest.mark.integration

SCRIPTS = sorted((ROOT / "tests/server/resp/scripts").glob("*.txt"))


async def both(served: Served, port: int) -> tuple[Wire, Wire]:
    ours, theirs = await served.connect(), await Wire.open(port)
    assert await theirs.ask("FLUSHALL") == await ours.ask("FLUSHALL")
    return ours, theirs


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
async def test_a_script_gets_the_same_replies(
    script: Path, served: Served, redis_port: int
) -> None:
    ours, theirs = await both(served, redis_port)
    for number, line in enumerate(script.read_text().splitlines(), 1):
        if line and not line.startswith("#"):
            words = split_inline(line.encode())
            expected, got = await theirs.ask(*words), await ours.ask(*words)
            assert same(words[0], got, expected), (number, line, got, expected)
    theirs.close()


def test_the_oldest_version_that_knows_dumps_takes_them() -> None:
    """That of Redis 2.6."""
    assert b"".join(dumped(b"text"))[:-8] == b"\0\4text\6\0"


async def test_values_go_from_one_server_to_the_other(served: Served, redis_port: int) -> None:
    """Redis compresses long ones."""
    rng = random.Random(1)
    values = [b"", b"-7", b"300", b"-70000", b"5000000000", b"a" * 70_000, b"abc" * 2_000]
    values += [rng.randbytes(rng.randint(0, 20_000)) for _ in range(5)]
    values += [bytes(rng.choices(b"abcdef ", k=rng.randint(20, 40_000))) for _ in range(20)]
    ours, theirs = await both(served, redis_port)
    for one, other in ((ours, theirs), (theirs, ours)):
        for value in values:
            await one.ask("SET", "k", value)
            dump = (await one.ask("DUMP", "k")).partition(b"\r\n")[2][:-2]
            assert await other.ask("RESTORE", "k", 100_000, dump, "REPLACE") == b"+OK\r\n"
            assert await other.ask("GET", "k") == b"$%d\r\n%b\r\n" % (len(value), value)
            assert (await other.ask("RESTORE", "k", 0, dump)).startswith(b"-BUSYKEY")
            assert 90 < int((await other.ask("TTL", "k"))[1:]) <= 100
            damaged = dump[:-1] + bytes([dump[-1] ^ 1])
            assert await ours.ask("RESTORE", "k", 0, damaged, "REPLACE") == await theirs.ask(
                "RESTORE", "k", 0, damaged, "REPLACE"
            )
    theirs.close()


async def test_functions_go_from_one_server_to_the_other(served: Served, redis_port: int) -> None:
    ours, theirs = await both(served, redis_port)
    for number, (one, other) in enumerate(((ours, theirs), (theirs, ours))):
        for name in "ab":
            code = f"redis.register_function('{name}', function() return {number} end)"
            await one.ask("FUNCTION", "LOAD", "REPLACE", f"#!lua name={name}\n{code}" + " " * 99)
        dump = (await one.ask("FUNCTION", "DUMP")).partition(b"\r\n")[2][:-2]
        assert await other.ask("FUNCTION", "RESTORE", dump, "REPLACE") == b"+OK\r\n"
        assert await other.ask("FCALL", "b", 0) == b":%d\r\n" % number
        assert b"already exists" in await other.ask("FUNCTION", "RESTORE", dump)
        assert b"checksum" in await other.ask("FUNCTION", "RESTORE", dump[1:], "FLUSH")
    await theirs.ask("FUNCTION", "FLUSH")
    theirs.close()


def glob(rng: random.Random) -> str:
    pieces = [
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
    return "".join(rng.choice(pieces) for _ in range(rng.randint(0, 6)))


async def test_patterns_match_the_same_keys(served: Served, redis_port: int) -> None:
    rng = random.Random(1)
    ours, theirs = await both(served, redis_port)
    for _ in range(150):
        key = "".join(rng.choice("abc*?[]\\^-") for _ in range(rng.randint(1, 5)))
        assert await ours.ask("SET", key, 1) == await theirs.ask("SET", key, 1)
    for _ in range(400):
        pattern = glob(rng)
        found, expected = await ours.ask("KEYS", pattern), await theirs.ask("KEYS", pattern)
        assert sorted(found.split(b"\r\n")) == sorted(expected.split(b"\r\n")), pattern
    theirs.close()


KEYS = ["{t}a", "{t}b", "{t}c", "{t}none"]
VALUES = ["", "0", "7", "-12", "3.5", "1e3", "text", "9223372036854775807", " 5", "x" * 50]
NUMBERS = ["0", "1", "-1", "2", "5", "-100", "100", "999999999999", "x", "1.5", "", "-0"]


def integer(rng: random.Random) -> list[str]:
    """A part of a ``BITFIELD``."""
    name = rng.choice
    place = [name(["u1", "u8", "i8", "i64", "u63", "i7"]), name(["0", "3", "#1", "9", "x"])]
    number = name(["0", "1", "-1", "200", "-300", "9223372036854775807", "-9223372036854775808"])
    excess = ["OVERFLOW", name(["WRAP", "SAT", "FAIL", "fail"])]
    return name([["GET", *place], [*excess, name(["SET", "INCRBY"]), *place, number]])


def draw(rng: random.Random) -> list[str]:
    """A random command, right or wrong. Times to live are long and differ, so that no clock is
    seen."""
    seconds = str(rng.randrange(1000, 1_000_000, 10))
    key, other, value = rng.choice(KEYS), rng.choice(KEYS), rng.choice(VALUES)
    number, name = rng.choice(NUMBERS), rng.choice
    options = ["NX", "XX", "GET", "KEEPTTL", "EX", "PX", "1000", "0", "nx", "xx", "bogus"]
    flags = ["NX", "XX", "GT", "LT", "gt", "bogus"]
    span = [str(rng.randint(-12, 12)), str(rng.randint(-12, 12))]
    some = [name(options) for _ in range(rng.choice([0, 0, 1, 1, 2, 3, 4]))]
    return name(
        [
            ["SET", key, value, *some],
            ["SET", key, value],
            [name(["GET", "STRLEN", "GETDEL", "TYPE", "TTL", "PERSIST", "EXISTS", "DEL"]), key],
            ["GETEX", key, *name([[], ["PERSIST"], ["EX", number], ["EX", "100"], ["bogus"]])],
            [name(["GETSET", "SETNX", "APPEND", "INCRBYFLOAT"]), key, value],
            [name(["INCR", "DECR", "TTL", "INCRBY", "GETRANGE"]), key],
            [name(["INCRBY", "DECRBY", "INCRBYFLOAT"]), key, number],
            ["SETEX", key, number, value],
            [name(["GETRANGE", "SUBSTR"]), key, number, name(NUMBERS)],
            ["SETRANGE", key, name(["0", "3", "-1", "x", "20"]), value],
            ["MGET", key, other],
            ["MSET", key, value, other, name(VALUES)],
            ["MSETNX", key, value, other, name(VALUES)],
            [name(["DEL", "UNLINK", "EXISTS", "TOUCH"]), key, other],
            ["EXPIRE", key, name(["1000", "5000", "-1", "0", "x"])],
            ["EXPIRE", key, name([seconds, seconds, "-1"]), *(name(flags) for _ in range(2))],
            ["EXPIRE", key, name([seconds, seconds, "-1"]), name(flags)],
            [name(["RENAME", "RENAMENX"]), key, other],
            ["COPY", key, other, *name([[], ["REPLACE"], ["DB", name(NUMBERS)], ["bogus"]])],
            ["MOVE", key, name(["0", "1", "2", "16", "x"])],
            ["SELECT", name(["0", "0", "1", "2", "16", "x"])],
            [name(["PING", "MULTI", "EXEC", "DISCARD", "UNWATCH", "EXEC", "MULTI"])],
            ["WATCH", key],
            ["SETBIT", key, number, name(["0", "1", "2"])],
            ["GETBIT", key, number],
            ["BITCOUNT", key, *name([[], span, [*span, "BIT"], [*span, "byte"]])],
            ["BITPOS", key, name("01"), *name([[], span[:1], span, [*span, "BIT"]])],
            ["BITOP", name(["AND", "OR", "XOR", "NOT"]), key, other, *name([[], ["{t}c"]])],
            ["BITFIELD", key, *(word for _ in range(3) for word in integer(rng))],
            ["LCS", key, other, *name([[], ["LEN"], ["IDX"], ["IDX", "WITHMATCHLEN"]])],
            ["ECHO", value],
            ["NOSUCHCOMMAND", key, value],
        ]
    )


@pytest.mark.parametrize("seed", range(8))
async def test_random_commands_get_the_same_replies(
    seed: int, served: Served, redis_port: int
) -> None:
    rng = random.Random(seed)
    ours, theirs = await both(served, redis_port)
    if seed % 2:
        assert await ours.ask("HELLO", "3") != await theirs.ask("HELLO", "2")
        await theirs.ask("HELLO", "3")
    said: list[list[str]] = []
    ends = [["DISCARD"], *([*each] for n in "012" for each in (("SELECT", n), ("DBSIZE",)))]
    for number in range(700 + len(ends)):
        said.append(draw(rng) if number < 700 else ends[number - 700])
        expected = await theirs.ask(*said[-1])
        got = await ours.ask(*said[-1])
        name = said[-1][0].encode()
        assert same(name, got, expected), f"seed {seed}, after {said[-12:]}: {got!r}, {expected!r}"
    theirs.close()


@pytest.mark.parametrize("seed", range(3))
async def test_random_lua_programs_give_the_same(
    seed: int, served: Served, redis_port: int
) -> None:
    ours, theirs = await both(served, redis_port)
    programs, fine = Programs(seed), 0
    for _ in range(400):
        program = programs.program()
        expected = comparable(await theirs.ask("EVAL", program, 0))
        got = comparable(await ours.ask("EVAL", program, 0))
        assert got == expected, program
        fine += expected[:1] == b"*"
    assert fine > 150
    theirs.close()


def comparable(reply: bytes) -> bytes:
    """Without what is an accident there: where tables are in memory, and the signs of zeros and of
    what is no number."""
    reply = re.sub(rb"(table|function): (builtin: )?0x[0-9a-f]+", rb"\1", reply)
    reply = re.sub(rb"-(nan|0(?![.\d]))", rb"\1", reply)
    return re.sub(rb"\$\d+", b"$", reply)
