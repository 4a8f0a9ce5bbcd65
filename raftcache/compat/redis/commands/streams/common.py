"""Code that the stream commands share."""

from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.types.btree import walk
from raftcache.cache.types.meter import charge
from raftcache.cache.types.streams import (
    MAX_NAME_BYTES,
    UNKNOWN,
    Consumer,
    ConsumerGroup,
    Stream,
    decode_fields,
    pack_id,
    unpack_id,
)
from raftcache.compat.redis.commands import Args
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Array, Reply
from raftcache.compat.redis.commands.streams.ids import format_id


def entry_reply(key: bytes, stored: bytes) -> tuple[bytes, list[bytes]]:
    """Decode an item of ``Stream.entries`` into its reply."""
    fields = decode_fields(stored)
    charge(len(fields), 0)
    return format_id(unpack_id(key)), fields


def reply_for_id(stream: Stream, entry_id: int) -> Reply:
    """Return the reply for an entry. A deleted entry has a null array instead of fields."""
    key = pack_id(entry_id)
    stored = stream.entries.get(key)
    return [format_id(entry_id), NULL_ARRAY] if stored is None else entry_reply(key, stored)


def range_reply(stream: Stream, span: range, reverse: bool = False) -> Reply:
    if not span:
        return []
    entries = walk(stream.entries, span.start, span.stop, reverse)
    return Array(len(span), (entry_reply(*entry) for entry in entries))


def touch_consumer(
    group: ConsumerGroup, name: bytes, args: Args, key: bytes | None = None, active: bool = False
) -> None:
    """Record an attempt to read or claim, which is ``active`` if it received entries."""
    consumer = group.consumer(name)
    if consumer is None:
        check_name(name, "consumer")
        args.notify("xgroup-createconsumer", key)
    before = UNKNOWN if consumer is None else consumer.active_ms
    group.put_consumer(Consumer(name, args.now_ms, args.now_ms if active else before))


def check_name(name: bytes, kind: str) -> None:
    """Raise ``LimitError`` if the name of a new group or consumer is too long."""
    if len(name) > MAX_NAME_BYTES:
        raise LimitError(
            f"ERR {kind} name is too long: {len(name)} bytes, the limit is {MAX_NAME_BYTES}"
        )


def quoted(name: bytes) -> str:
    """Quote a name for use in an error message."""
    return f"'{name[:MAX_NAME_BYTES].decode(errors='replace')}'"


def existing_group(stream: Stream, key: bytes, name: bytes, suffix: str = "") -> ConsumerGroup:
    """Return the group called ``name``, or raise a ``NOGROUP`` error that ends with ``suffix``."""
    group = stream.group(name)
    if group is None:
        raise RedisError(
            f"NOGROUP No such key {quoted(key)} or consumer group {quoted(name)}{suffix}"
        )
    return group
