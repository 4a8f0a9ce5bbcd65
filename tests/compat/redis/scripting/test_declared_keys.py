"""The lexical check for scripts that use only declared keys."""

import pytest

from raftcache.compat.redis.scripting.declared_keys import (
    MAX_CHECKED_BYTES,
    uses_only_declared_keys,
)

GET = "redis.call('GET', key)"
KEY = "local key = KEYS[1] "


@pytest.mark.parametrize(
    "source",
    [
        "return 1",
        "#!lua flags=no-writes\nreturn redis.call('get', KEYS[1])",
        'if redis.call("get", KEYS[1]) == ARGV[1] then return redis.pcall("del", KEYS[1]) end',
        KEY + "redis.call('HSET', key, unpack(ARGV)) return redis.call('TIME')",
        "local now, key = tonumber(ARGV[1]) or 0.5, KEYS[#KEYS]\n" + GET,
        f"for _, key in ipairs(KEYS) do {GET} end return redis.status_reply('OK')",
        "return redis.call('DEL', unpack(KEYS))",
        "redis.call('MSET', KEYS[1], tostring(1), KEYS[1 + 1], ARGV[2])",
        f"{KEY} -- key = 'a'\n --[==[ redis.call('GET', 'b') ]==] {GET} return \"\\\" key = 1\"",
        "redis.call('PUBLISH', 'channel', cjson.encode({key = KEYS[1]}))",
    ],
)
def test_script_with_visibly_declared_keys_passes(source: str) -> None:
    assert uses_only_declared_keys(source.encode())


@pytest.mark.parametrize(
    "source",
    [
        "redis.call('GET', ARGV[1])",
        "redis.call('GET', 'key')",
        "redis.call('GET', KEYS[1] .. ':meta')",
        "redis.call('GET', KEYS[9] or 'default')",
        "redis.call(ARGV[1], KEYS[1])",
        "redis.call(unpack(ARGV))",
        "redis.call('DEL', KEYS[1], ARGV[1])",
        "redis.call('MSET', KEYS[1], unpack(ARGV))",
        "redis.call('MSET', KEYS[1], function() return 1 end, 'key', 2)",
        "redis.call('RENAME', KEYS[1], unpack(ARGV))",
        "redis.call('SORT', KEYS[1], 'BY', 'weight*')",
        "redis.call('DBSIZE')",
        "local call = redis.call call('GET', 'key')",
        "local r = redis r.call('GET', 'key')",
        "_G.redis.call('GET', 'key')",
        "local key = KEYS[1]\n .. 'suffix' " + GET,
        KEY + "if ARGV[1] then key = ARGV[1] end " + GET,
        "local key, other = ARGV[1], KEYS[1] " + GET,
        KEY + "local function get(key) return " + GET + " end",
        KEY + f"for _, key in ipairs(ARGV) do {GET} end",
        f"for key in pairs(KEYS) do {GET} end",
        "KEYS[1] = ARGV[1] " + KEY + GET,
        "table.insert(KEYS, 1, 'key') " + KEY + GET,
        "local KEYS = ARGV " + KEY + GET,
        "redis.call('GET', KEYS[1]",
        "return 1" + " " * MAX_CHECKED_BYTES,
    ],
    ids=lambda source: source[:70],
)
def test_script_that_may_use_undeclared_keys_fails(source: str) -> None:
    assert not uses_only_declared_keys(source.encode())
