"""Fuzz target for Lua scripts.

The input is compiled as a script, and also passed as an argument to a script that parses it. It is
not executed, because stopping a runaway script requires a separate process.
"""

import msgspec

from raftcache.compat.redis.scripting.lua import Program

_SCRIPT = b"""
local known, value = pcall(cjson.decode, ARGV[1])
if not known then return redis.error_reply(ARGV[1]) end
return {value, cjson.encode(value), redis.call('GET', ARGV[1]), tostring(value)}
"""
_program = Program(("2000000", "64000000", "32000000", "7.2.4", ""))


def _run(source: bytes, keys: list[bytes] | None, arguments: list[bytes]) -> bytes:
    request = msgspec.msgpack.encode((source, b"sha", keys, arguments, True, 1))
    return _program(request, lambda query: b"$1\r\n1\r\n")


def run(data: bytes) -> None:
    assert _run(data, None, []).startswith((b"!R$3", b"!CERR"))
    assert _run(_SCRIPT, [b"k"], [data]).endswith(b"\r\n")
