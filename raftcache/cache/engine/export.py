"""The ``Export`` operation, which reads a value of any type."""

from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from raftcache.cache.engine.apply import Effect, Evaluated, read_entry
from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.engine.fiber import in_steps
from raftcache.cache.engine.long_replies import CollectionReply, LongReplies
from raftcache.cache.engine.registry import operation
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import Export, Result, Status
from raftcache.cache.types.collection import pack

_IMMEDIATE_EXPORT_BYTES: Final = 256 * 1024
"""Size up to which ``Export`` serializes a collection without yielding to the event loop."""


def _export_work(op: Export, length: Callable[[bytes], int]) -> int:
    return ENTRY_WORK + 8 * min(length(op.key), _IMMEDIATE_EXPORT_BYTES)


@operation(Export, reads=True, may_miss=True, work=_export_work)
def _export(cache: Cache, op: Export, entry: Entry | None, version: int) -> Evaluated:
    if entry is None:
        return Result(Status.NOT_FOUND), Effect.NONE
    return to_export_result(read_entry(cache, entry, cache.time_ms), entry), Effect.READ


def to_export_result(
    result: Result, entry: Entry | None, sink: LongReplies | None = None
) -> Result:
    """Add a serialized collection to the result of a ``Get``. A large one requires ``sink``."""
    if result.status is not Status.WRONG_TYPE or entry is None:
        return result
    value = entry.value
    if value.size <= _IMMEDIATE_EXPORT_BYTES:
        return replace(result, value=pack(value))

    def chunks() -> Iterator[bytes]:
        yield (yield from in_steps(lambda _: pack(value), b""))

    parts = () if sink is None else (sink.defer(CollectionReply(chunks(), value.size), 0),)
    return replace(result, value=None, parts=parts)
