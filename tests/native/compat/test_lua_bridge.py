"""Tests that the C versions of Lua functions match the Python ones."""

import contextlib
from random import Random
from typing import Any

import msgspec
import pytest

from raftcache.cache.errors import RedisError
from raftcache.compat.redis.scripting import lua, lua_libraries
from raftcache.native import core
from tests.support.native.shortcuts import comparing
from tests.support.repetitions import seeds

DESCRIBE = b"""
local function describe(value)
  if type(value) == 'number' then return string.format('%.17g', value) end
  if type(value) ~= 'table' then return type(value) .. ' ' .. tostring(value) end
  local items, has_table_key = {}, false
  for key, each in pairs(value) do
    items[#items + 1] = ' ' .. describe(key) .. '=' .. describe(each)
    has_table_key = has_table_key or type(key) == 'table'
  end
  if has_table_key then table.sort(items) end -- Lua hashes such a key by its address
  return '{' .. #value .. table.concat(items) .. '}'
end
"""
"""Defines a function that reveals the types, the length and the iteration order of a value."""
NUMBERS = [
    "0",
    "-0",
    "1",
    "-7",
    "2.5",
    "-2.5",
    "1e15",
    "2^53",
    "2^62",
    "-2^62",
    "2^62+1024",
    "2^63",
    "-2^63",
    "1e300",
    "1/0",
    "0/0",
]
SCALARS = [*NUMBERS, "''", "'a\\r\\n\\0'", "('x'):rep(9000)", "true", "false", "nil", "type"]
TYPED = ["ok='a'", "err='b'", "ok=1", "double=1", "big_number='1'", "map={}", "set={}", "x=1"]


class Pair:
    """An interpreter with the C functions and one without. ``REPLY r`` replies with ``r``."""

    def __init__(self) -> None:
        environment = lua.Environment(None, float, int, max, self._error_reply)
        limits = lua.ScriptLimits(10**8, 2**25)
        self.native, self.python = (
            lua.Interpreter(limits, "7.0.0", environment, core, in_process=in_process)
            for in_process in (True, False)
        )

    @staticmethod
    def _error_reply(error: BaseException) -> bytes | None:
        return b"-ERR failed\r\n" if isinstance(error, RedisError) else None

    @staticmethod
    def call(version: int, args: list[bytes]) -> bytes:
        if version == lua.POLL:
            return b"+OK\r\n"
        if args[0] in (b"FAIL", b"CRASH"):
            raise RedisError("") if args[0] == b"FAIL" else KeyError("injected bug")
        return args[1] if args[0] == b"REPLY" else b"+%d %a\r\n" % (version, args)

    def run(self, source: bytes, *args: bytes, resp3: bool = False) -> bytes:
        """Run a script in both interpreters, and return the reply, which must be the same."""
        native, python = (
            each.run(source, b"name", [], [*args], resp3, self.call)
            for each in (self.native, self.python)
        )
        assert native == python, (source, args)
        return native


@pytest.fixture(scope="module")
def pair() -> Pair:
    return Pair()


def size_at(random: Random, depth: int) -> int:
    return random.choice((0, 1, 1, 2, 3, 5, 40, 300)[: 8 if depth == 0 else 5])


def random_reply(random: Random, depth: int = 0) -> bytes:
    if depth < 4 and random.random() < 0.6 / (depth + 1):
        size = size_at(random, depth)
        return b"*%d\r\n" % size + b"".join(random_reply(random, depth + 1) for _ in range(size))
    number = random.choice((0, -1, 2**53 + 1, 2**63 - 1, -(2**63)))
    lines = b"+OK", b"+", b"-ERR x", b"$-1", b"*-1", b"$0\r\n", b"$3\r\n\r\n\0", b":%d" % number
    return random.choice(lines) + b"\r\n"


def random_value(random: Random, depth: int = 0) -> Any:
    if depth < 12 and random.random() < 0.5:
        values = [random_value(random, depth + 1) for _ in range(size_at(random, depth))]
        keys = [f"k{number}" if random.random() < 0.99 else 0.5 for number in range(len(values))]
        return values if random.random() < 0.5 else dict(zip(keys, values, strict=True))
    numbers = 0, 127, 128, -32, -33, 2**16, -(2**31) - 1, 2**63 - 1, 2**64 - 1, -0.0, 1.5
    return random.choice((*numbers, None, None, True, False, "", "a" * 32, "b" * 256))


def random_expression(random: Random, depth: int = 0) -> str:
    if depth and (depth > 9 or random.random() < 0.6):
        return random.choice(SCALARS)
    items = [random_expression(random, depth + 1) for _ in range(size_at(random, depth))]
    table = "{" + ",".join([*items, *random.sample(TYPED, random.random() < 0.1)]) + "}"
    return table if random.random() < 0.95 else f"setmetatable({table}, {{__index={{ok='m'}}}})"


@pytest.mark.parametrize("seed", seeds(2, 20))
@comparing(lua.Interpreter._to_lua)
def test_shortcut_command_replies_match_python(pair: Pair, seed: int) -> None:
    random = Random(seed)
    for _ in range(100):
        call = random.choice((b"call", b"pcall"))
        source = DESCRIBE + b"return describe(redis.%b('REPLY', ARGV[1]))" % call
        pair.run(source, random_reply(random))


@pytest.mark.parametrize("prelude", [b"", b"redis.setresp(3) ", b"redis.setresp(2) "])
@comparing(lua.Interpreter._call_command)
def test_shortcut_command_arguments_match_python(pair: Pair, prelude: bytes) -> None:
    for arguments in "", "'FAIL'", *SCALARS, "{}", *(f"unpack(ARGV, 1, {n})" for n in (64, 65)):
        for call in (
            "redis.call(%s)",
            "redis.pcall(%s)",
            "select(2, pcall(function() redis.call(%s) end))",
        ):
            pair.run(prelude + f"return {{{call % arguments}}}".encode(), *[b"a"] * 65)


@pytest.mark.parametrize("prelude", [b"", b"redis.setresp(3) "])
def test_large_command_reply_needs_a_worker(pair: Pair, prelude: bytes) -> None:
    reply = b"*9\r\n" + b"$1000000\r\n%b\r\n" % bytes(10**6) * 9
    source = prelude + b"pcall(redis.call, 'GET')"
    with pytest.raises(lua.IsolationRequiredError):
        pair.native.run(source, b"name", [], [], False, lambda *_: reply)


def test_command_exception_cannot_be_caught(pair: Pair) -> None:
    source = b"pcall(redis.pcall, 'CRASH') return 1"
    with pytest.raises(KeyError, match="injected bug"):
        pair.native.run(source, b"name", [], [], False, pair.call)
    assert pair.run(b"return redis.call('REPLY', ':5\\r\\n')") == b":5\r\n"


@pytest.mark.parametrize("seed", seeds(2, 20))
@comparing(lua_libraries._unpack)
def test_shortcut_unpacked_values_match_python(pair: Pair, seed: int) -> None:
    random = Random(seed)
    for _ in range(150):
        data = msgspec.msgpack.encode(random_value(random))[:20_000]
        at = random.randrange(len(data))
        damaged = data[:at], data + b"\1", data[:at] + random.randbytes(1) + data[at + 1 :]
        source = DESCRIBE + b"return describe({cmsgpack.unpack(ARGV[1])})"
        for each in data, random.choice(damaged):
            with contextlib.suppress(lua.IsolationRequiredError):
                pair.run(source, each)


@pytest.mark.parametrize("seed", seeds(2, 20))
@comparing(lua.Interpreter._encode_tokens)
def test_shortcut_script_replies_match_python(pair: Pair, seed: int) -> None:
    random = Random(seed)
    for _ in range(150):
        prelude = random.choice(("", "", "", "redis.setresp(3) "))
        source = f"{prelude}return {random_expression(random)}"
        pair.run(source.encode(), resp3=random.random() < 0.5)


def test_common_calls_do_not_use_python_conversions(monkeypatch: pytest.MonkeyPatch) -> None:
    interpreter = Pair().native
    for name in "_to_lua", "_encode_tokens", "array", "mapping":
        monkeypatch.delattr(lua.Interpreter, name)
    source = b"return {redis.call('REPLY', ARGV[1], 5), cmsgpack.unpack(ARGV[2]).a}"
    args = [b"*1\r\n$1\r\nx\r\n", msgspec.msgpack.encode({"a": [1]})]
    reply = interpreter.run(source, b"name", [], args, False, Pair.call)
    assert reply == b"*2\r\n*1\r\n$1\r\nx\r\n*1\r\n:1\r\n"
