"""The C fast path for common memcached text commands (``native/compat/memcached.c``)."""

from typing import Any, ClassVar, Final

from raftcache.cache.ops import Delete, Expire, Get, Incr, Result, Set, Status
from raftcache.compat.memcached.backend import MemcachedBackend
from raftcache.compat.memcached.connection import Call
from raftcache.compat.memcached.operations import MAX_KEY_BYTES
from raftcache.compat.memcached.parser import MemcachedParser
from raftcache.native import core
from raftcache.server.net.context import ServerContext
from raftcache.server.net.fastpath import FastPath

_OPERATIONS: Final = (Get(b""), Set(b"", b""), Delete(b""), Incr(b""), Expire(b"", 0))
"""Dummy operations by msgspec tag, because the fast path reports only counts."""
_RESULTS: Final = (
    (Result(Status.OK, 1, b""),),
    (Result(Status.CREATED, 1),),
    (Result(Status.NOT_FOUND),),
    (Result(Status.PRECONDITION_FAILED, 1),),
)
"""A dummy result for each outcome that the fast path counts."""


class MemcachedFastPath(FastPath):
    """The fast path shared by all memcached connections of a node."""

    HANDLED: ClassVar = {
        "max_response_bytes": "_get",
        "max_value_bytes": "_store",
        "get_hits": "MemcachedCounters.count_keys",
        "get_misses": "MemcachedCounters.count_keys",
        "lookups": "MemcachedCounters.count_keys",
        "stored": "MemcachedCounters.count_keys",
    }

    def __init__(self, context: ServerContext, backend: MemcachedBackend) -> None:
        super().__init__(context, MAX_KEY_BYTES)
        self._backend = backend
        self._counters = backend.counters

    def count(self, kind: int, count: int, seconds: float) -> None:
        commands = core.MEMCACHED_COMMANDS
        if kind < len(commands):
            self._counters.observe(commands[kind][0], 200, seconds, count)
            return
        kind, status = divmod(kind - len(commands), len(_RESULTS))
        name, tag = commands[kind]
        self._counters.count_keys(
            name.encode(), name == "cas", (_OPERATIONS[tag],), _RESULTS[status], count
        )

    def render_reply(self, client: Any, text: bytes, results: list[Result]) -> bytes:
        parser = MemcachedParser(len(text), len(text))
        parser.feed(text)
        command = parser.next()
        assert command is not None
        call = Call(self._backend, command)
        call.on_results(results)
        self._counters.observe(call.name.decode(), call.code, self.seconds)
        return b"".join(call.reply or ())
