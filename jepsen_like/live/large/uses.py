"""The *uses* of the cgroup test: large requests that ordinary applications send."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import hiredis

Command = tuple[bytes | str | int, ...]

PREFIX: Final = "use:"
"""Starts the keys that are deleted after a use."""
SETUP_BYTES: Final = 200_000
CREATE_USER: Final = ("ACL", "SETUSER", "restricted", "on", "nopass", f"~{PREFIX}*", "+@all")
"""The scripts of a restricted user run in Lua workers."""
_LOG_IN: Final = ("AUTH", "restricted", "any")
_DRAIN: Final = """local ids = redis.call('LRANGE', KEYS[1], 0, -1)
for _, id in ipairs(ids) do
  local job = KEYS[1] .. id
  redis.call('HGET', job, 'parentKey')
  redis.call('DEL', job, job .. ':logs', job .. ':dependencies', job .. ':processed')
end
redis.call('DEL', KEYS[1])
return #ids"""


class UseError(Exception):
    """A request failed, or had an unexpected reply."""


@dataclass(frozen=True)
class Use:
    clients: Sequence[Sequence[Command]]
    """The pipeline of each client. All are sent at once."""
    count: Callable[[Any], Any]
    """Measures the last reply of each pipeline, so that evicted data cannot ease the test."""
    expected: Any
    setup: Sequence[Command] = ()

    @cached_property
    def keys(self) -> set[str]:
        commands = (command for each in (self.setup, *self.clients) for command in each)
        names = (x for command in commands for x in command if isinstance(x, str))
        return {name for name in names if name.startswith(PREFIX)}


class Connection:
    """Writes a whole pipeline before it reads, as redis-py does."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._parser = hiredis.Reader()

    @classmethod
    async def open(cls, address: tuple[str, int], **options: Any) -> Connection:
        return cls(*await asyncio.open_connection(*address, **options))

    async def exchange(self, request: bytes, count: int = 1) -> Any:
        """Return the last of ``count`` replies, or raise ``UseError`` if any is an error."""
        self._writer.write(request)
        await self._writer.drain()
        for _ in range(count):
            while (reply := self._parser.gets()) is False:
                if not (data := await self._reader.read(2**20)):
                    raise UseError("disconnected")
                self._parser.feed(data)
            for part in reply if isinstance(reply, list) else [reply]:
                if isinstance(part, hiredis.ReplyError):
                    raise UseError(str(part))
        return reply

    async def run(self, commands: Iterable[Command]) -> None:
        """Send ``commands`` in small pipelines."""
        pipeline = bytearray()
        count = 0
        for command in commands:
            if len(pipeline) >= SETUP_BYTES:
                await self.exchange(bytes(pipeline), count)
                pipeline.clear()
                count = 0
            pipeline += hiredis.pack_command(command)
            count += 1
        if count:
            await self.exchange(bytes(pipeline), count)

    def close(self) -> None:
        self._writer.transport.abort()


def encode(commands: Iterable[Command]) -> bytes:
    return b"".join(map(hiredis.pack_command, commands))


def _multi(commands: Iterable[Command]) -> list[Command]:
    return [("MULTI",), *commands, ("EXEC",)]


def _add(name: str, key: str, count: int, item: Callable[[int], Command]) -> Iterator[Command]:
    """Yield the commands that fill a collection."""
    for start in range(0, count, 100):
        yield name, key, *(part for n in range(start, start + 100) for part in item(n))


def _workers(node: str) -> Use:
    """Eight slow scripts start further Lua workers."""
    script = "for i = 1, 2e7 do end return 1"
    clients = [[_LOG_IN, ("EVAL", script, 1, f"{PREFIX}{node}:{n}")] for n in range(8)]
    return Use(clients, int, 1)


def _transaction(node: str, count: int = 100_000, size: int = 100) -> Use:
    """redis-py's default pipeline."""
    writes = (("SET", f"{PREFIX}{node}:{n}", os.urandom(size), "EX", 600) for n in range(count))
    return Use([_multi(writes)], len, count)


def _hgetall(_node: str) -> Use:
    key = f"{PREFIX}hash"
    setup = _add("HSET", key, 200_000, lambda n: (f"field:{n}", os.urandom(200)))
    return Use([[("HGETALL", key)]], len, 400_000, [*setup])


def _many(node: str) -> Use:
    """``set_many`` and ``get_many`` of Django's Redis backend."""
    keys = [f"{PREFIX}{node}:{n}" for n in range(1000)]
    write = ("MSET", *(part for key in keys for part in (key, os.urandom(20_000))))
    pipeline = [*_multi([write, *(("EXPIRE", key, 600) for key in keys)]), ("MGET", *keys)]
    return Use([pipeline], lambda values: values.count(None), 0)


def _keys(_node: str) -> Use:
    setup = [("SET", f"{PREFIX}{n:056}", 1) for n in range(300_000)]
    return Use([[("KEYS", f"{PREFIX}*")]], len, len(setup), setup)


def _lrange(node: str) -> Use:
    key = f"{PREFIX}{node}"
    setup = _add("RPUSH", key, 20_000, lambda _: (os.urandom(1000),))
    pipeline = _multi([("LRANGE", key, 0, -1), ("DEL", key)])
    return Use([pipeline], lambda replies: len(replies[0]), 20_000, [*setup])


def _drain(node: str) -> Use:
    """BullMQ's ``drain()``."""
    key = f"{PREFIX}{{{node}}}:"
    jobs = [("HSET", f"{key}{n}", "name", "job", "data", "x" * 200) for n in range(50_000)]
    setup = [*jobs, *_add("LPUSH", key, len(jobs), lambda n: (n,))]
    return Use([[("EVAL", _DRAIN, 1, key)]], int, len(jobs), setup)


def _smembers(_node: str) -> Use:
    key = f"{PREFIX}set"
    setup = _add("SADD", key, 200_000, lambda n: (f"member:{n}",))
    script = "return #redis.call('SMEMBERS', KEYS[1])"
    return Use([[_LOG_IN, ("EVAL", script, 1, key)]], int, 200_000, [*setup])


def _zunionstore(_node: str) -> Use:
    union, *sources = (f"{PREFIX}{{z}}{name}" for name in ("union", "a", "b"))
    setup = [x for key in sources for x in _add("ZADD", key, 200_000, lambda n: (n, f"member:{n}"))]
    return Use([[("ZUNIONSTORE", union, 2, *sources)]], int, 200_000, setup)


def _writes(clients: int, size: int) -> Use:
    value = os.urandom(size)
    return Use([[("SET", f"{PREFIX}{n % 4}", value)] for n in range(clients)], bytes, b"OK")


USES: Final[dict[str, Callable[[str], Use]]] = {
    "workers": _workers,
    "multi": _transaction,
    "hgetall": _hgetall,
    "multi-20mb": lambda node: _transaction(node, 10_000, 2000),
    "many": _many,
    "keys": _keys,
    "lrange": _lrange,
    "drain": _drain,
    "smembers": _smembers,
    "zunionstore": _zunionstore,
    "set-8mb": lambda _: _writes(16, 8_000_000),
    "set-1mb": lambda _: _writes(100, 1_000_000),
}
"""Creates the use that a node receives. Nodes share the data that no use changes."""
