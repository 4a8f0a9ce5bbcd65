"""The *uses* of the cgroup test: large requests that ordinary applications send."""

import asyncio
import base64
import json
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import methodcaller
from typing import Any, Final, NamedTuple, cast

import hiredis

Command = tuple[bytes | str | int, ...]
type Exchange = Callable[[Connection], Awaitable[Any]]

PREFIX: Final = "use:"
"""Starts the keys that are deleted after a use."""
SETUP_BYTES: Final = 200_000
CREATE_USER: Final = ("ACL", "SETUSER", "restricted", "on", "nopass", f"~{PREFIX}*", "+@all")
"""The scripts of a restricted user run in Lua workers."""
_pack: Final[Callable[[Any], bytes]] = hiredis.pack_command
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


class RawReply(NamedTuple):
    start: bytes
    size: int


@dataclass(frozen=True)
class Use:
    clients: Sequence[Sequence[Command]]
    """The pipeline of each client. All are sent at once."""
    count: Callable[[Any], Any]
    """Measures the last reply of each pipeline, so that evicted data cannot ease the test."""
    expected: Any
    setup: Sequence[Command] = ()
    protocol: str = "resp"
    requests: Sequence[bytes] = ()
    """Replaces ``clients`` for another protocol, whose replies are measured as a ``RawReply``."""

    def exchanges(self) -> list[Exchange]:
        """Return the exchange of each client, with its request already encoded."""
        return [
            *(methodcaller("exchange", encode(each), len(each)) for each in self.clients),
            *(methodcaller("exchange_raw", request) for request in self.requests),
        ]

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

    async def exchange_raw(self, request: bytes) -> RawReply:
        """Send a request after which the node closes the connection."""
        self._writer.write(request)
        start = await self._reader.read(2**20)
        size = len(start)
        while data := await self._reader.read(2**20):
            size += len(data)
        return RawReply(start[:200], size)

    def stall(self, request: bytes) -> None:
        """Send ``request`` and read no more, like a client behind a broken link."""
        transport = cast(asyncio.Transport, self._writer.transport)
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        transport.pause_reading()
        transport.write(request)

    async def run(self, commands: Iterable[Command]) -> None:
        """Send ``commands`` in small pipelines."""
        pipeline = bytearray()
        count = 0
        for command in commands:
            if len(pipeline) >= SETUP_BYTES:
                await self.exchange(bytes(pipeline), count)
                pipeline.clear()
                count = 0
            pipeline += _pack(command)
            count += 1
        if count:
            await self.exchange(bytes(pipeline), count)

    def close(self) -> None:
        self._writer.transport.abort()


def encode(commands: Iterable[Command]) -> bytes:
    return b"".join(map(_pack, commands))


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


def _hgetall(_node: str, count: int = 200_000) -> Use:
    key = f"{PREFIX}hash"
    setup = _add("HSET", key, count, lambda n: (f"field:{n}", os.urandom(200)))
    return Use([[("HGETALL", key)]], len, 2 * count, [*setup])


def _many(node: str, count: int = 1000) -> Use:
    """``set_many`` and ``get_many`` of Django's Redis backend."""
    keys = [f"{PREFIX}{node}:{n}" for n in range(count)]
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


def _drain(node: str, count: int = 50_000) -> Use:
    """BullMQ's ``drain()``."""
    key = f"{PREFIX}{{{node}}}:"
    jobs = [("HSET", f"{key}{n}", "name", "job", "data", "x" * 200) for n in range(count)]
    setup = [*jobs, *_add("LPUSH", key, len(jobs), lambda n: (n,))]
    return Use([[("EVAL", _DRAIN, 1, key)]], int, len(jobs), setup)


def _smembers(_node: str, count: int = 200_000) -> Use:
    key = f"{PREFIX}set"
    setup = _add("SADD", key, count, lambda n: (f"member:{n}",))
    script = "return #redis.call('SMEMBERS', KEYS[1])"
    return Use([[_LOG_IN, ("EVAL", script, 1, key)]], int, count, [*setup])


def _zunionstore(_node: str) -> Use:
    union, *sources = (f"{PREFIX}{{z}}{name}" for name in ("union", "a", "b"))
    setup = [x for key in sources for x in _add("ZADD", key, 200_000, lambda n: (n, f"member:{n}"))]
    return Use([[("ZUNIONSTORE", union, 2, *sources)]], int, 200_000, setup)


def _writes(clients: int, size: int) -> Use:
    value = os.urandom(size)
    return Use([[("SET", f"{PREFIX}{n % 4}", value)] for n in range(clients)], bytes, b"OK")


def _values(count: int, size: int) -> tuple[list[str], list[Command]]:
    """Return keys, and the commands that store them."""
    keys = [f"{PREFIX}{n}" for n in range(count)]
    value = os.urandom(size)
    return keys, [("SET", key, value) for key in keys]


def _long_reads(_node: str) -> Use:
    """Values this short are copied, not shared with the cache."""
    keys, setup = _values(4000, 4000)
    return Use([[("MGET", *keys)]] * 20, lambda values: values.count(None), 0, setup)


def _raw(
    protocol: str, requests: list[bytes], setup: list[Command], start: bytes, min_bytes: int = 0
) -> Use:
    def check(reply: RawReply) -> object:
        return "ok" if reply.start.startswith(start) and reply.size >= min_bytes else reply

    return Use((), check, "ok", setup, protocol, requests)


def _http(target: str, body: bytes) -> bytes:
    head = f"{target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
    head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


def _http_reads(path: str, clients: int, describe: Callable[[list[str]], object]) -> Use:
    keys, setup = _values(1000, 16_000)
    request = _http(f"POST {path}", json.dumps(describe(keys)).encode())
    return _raw("http", [request] * clients, setup, b"HTTP/1.1 200", 16_000_000)


def _http_get_many(_node: str) -> Use:
    """The spaces of ``json.dumps`` keep the request off the fast path."""

    def describe(keys: list[str]) -> object:
        return {"keys_base64": [base64.b64encode(key.encode()).decode() for key in keys]}

    return _http_reads("/v1/batch/get", 40, describe)


def _http_batch(_node: str) -> Use:
    return _http_reads("/v1/batch", 20, lambda keys: [{"op": "get", "key": key} for key in keys])


def _http_writes(_node: str) -> Use:
    keys, setup = _values(4, 1)
    requests = [_http(f"PUT /v1/keys/{key}", os.urandom(8_000_000)) for key in keys]
    return _raw("http", requests * 4, setup, b"HTTP/1.1 20")


def _memcached_reads(_node: str, count: int = 1000) -> Use:
    keys, setup = _values(count, 16_000)
    request = f"get {' '.join(keys)}\r\nquit\r\n".encode()
    return _raw("memcached", [request] * 40, setup, b"VALUE", count * 16_000)


def _memcached_writes(_node: str) -> Use:
    keys, setup = _values(4, 1)
    value = os.urandom(1_000_000)
    template = b"set %b 0 0 %d\r\n%b\r\nquit\r\n"
    requests = [template % (key.encode(), len(value), value) for key in keys]
    return _raw("memcached", requests * 25, setup, b"STORED")


USES: Final[dict[str, Callable[[str], Use]]] = {
    "workers": _workers,
    "multi": _transaction,
    "hgetall": _hgetall,
    "multi-20mb": lambda node: _transaction(node, 10_000, 2000),
    "many": _many,
    "mget": _long_reads,
    "keys": _keys,
    "lrange": _lrange,
    "drain": _drain,
    "smembers": _smembers,
    "zunionstore": _zunionstore,
    "set-8mb": lambda _: _writes(16, 8_000_000),
    "set-1mb": lambda _: _writes(100, 1_000_000),
    "http-get": _http_get_many,
    "http-batch": _http_batch,
    "http-put": _http_writes,
    "mc-get": _memcached_reads,
    "mc-set": _memcached_writes,
}
"""Creates the use that a node receives. Nodes share the data that no use changes."""
SMALL_USES: Final[dict[str, Callable[[str], Use]]] = {
    "workers": _workers,
    "multi": lambda node: _transaction(node, 25_000),
    "hgetall": lambda node: _hgetall(node, 30_000),
    "many": lambda node: _many(node, 250),
    "drain": lambda node: _drain(node, 12_000),
    "smembers": lambda node: _smembers(node, 50_000),
    "set-1mb": lambda _: _writes(40, 1_000_000),
    "mc-get": lambda node: _memcached_reads(node, 250),
}
"""Uses of about a quarter of the size, for a quarter of the default pool."""
