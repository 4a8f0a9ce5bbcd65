"""The stream introspection commands ``XINFO`` and ``XPENDING``."""

from functools import partial
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.types.streams import UNKNOWN, Consumer, ConsumerGroup, PendingEntry, Stream
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Array, Reply
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.commands.streams.common import existing_group, range_reply, reply_for_id
from raftcache.compat.redis.commands.streams.groups import named_group, subcommand_error
from raftcache.compat.redis.commands.streams.ids import format_id, parse_end, parse_start

command = partial(CommandSpec, "stream")

FULL_COUNT: Final = 10
"""Default ``COUNT`` of ``XINFO STREAM FULL``."""


class _PendingFilter(NamedTuple):
    """The filter of the extended form of ``XPENDING``."""

    min_idle_ms: int
    limit: int
    start: int
    end: int
    consumer: bytes | None


def _parse_selection(args: Args) -> _PendingFilter | None:
    """Parse ``group [[IDLE min-idle-time] start end count [consumer]]``."""
    argv = args[1:]
    min_idle_ms = 0
    if not argv:
        return None
    if not 3 <= len(argv) <= 6:
        raise RedisError(SYNTAX)
    if argv[0].upper() == b"IDLE":
        min_idle_ms = integer_argument(argv[1])
        argv = argv[2:]
        if len(argv) < 3:
            raise RedisError(SYNTAX)
    limit = max(0, integer_argument(argv[2]))
    consumer = argv[3] if len(argv) > 3 else None
    return _PendingFilter(min_idle_ms, limit, parse_start(argv[0]), parse_end(argv[1]), consumer)


@command(
    "xpending",
    -3,
    "readonly",
    Stream,
    parse=_parse_selection,
    options="IDLE",
    summary="Returns the pending entries of a consumer group.",
)
def xpending(stream: Stream, args: Args, selection: _PendingFilter | None) -> Reply:
    group = existing_group(stream, args.key, args[0])
    now_ms = args.now_ms
    if selection is None:
        return _summary(group, args)

    def row(pending: PendingEntry) -> Reply:
        idle_ms = max(0, now_ms - pending.delivered_ms)
        return [format_id(pending.id), pending.consumer, idle_ms, pending.deliveries]

    min_idle_ms, limit, start, end, consumer = selection
    span = group.span(consumer, start, end)
    if not min_idle_ms:
        return Array(len(span[:limit]), map(row, group.pending_in(span[:limit], consumer)))
    rows: list[Reply] = []
    for pending in group.pending_in(span, consumer):
        if len(rows) == limit:
            break
        if now_ms - pending.delivered_ms >= min_idle_ms:
            args.spend(1)
            rows.append(row(pending))
    return rows


def _summary(group: ConsumerGroup, args: Args) -> Reply:
    """Return the reply to the short form of ``XPENDING``."""
    span = group.span()
    if not span:
        return [0, None, None, NULL_ARRAY]
    args.spend(group.consumer_count())
    (first,) = group.pending_in(span[:1])
    (last,) = group.pending_in(span[-1:])
    counts = ((each.name, len(group.span(each.name))) for each in group.consumers())
    owners: list[Reply] = [[name, b"%d" % count] for name, count in counts if count]
    return [len(span), format_id(first.id), format_id(last.id), owners]


@command(
    "xinfo",
    -2,
    "readonly",
    Keys,
    keys_at=(2, 2, 1),
    subcommands={"consumers": 4, "groups": 3, "stream": -3},
    options="FULL COUNT",
    summary="Describes a stream, its groups or their consumers.",
)
def xinfo(keys: Keys, args: Args) -> Reply:
    stream = keys.read(args[1], Stream)
    if not stream.exists:
        raise RedisError("ERR no such key")
    match [arg.upper() for arg in (args[0], *args[2:])]:
        case [b"CONSUMERS", _]:
            group = named_group(stream, args)
            consumers = map(partial(_consumer_info, group, args.now_ms), group.consumers())
            return Array(group.consumer_count(), consumers)
        case [b"GROUPS"]:
            return Array(len(stream.groups), map(_group_info, stream.all_groups()))
        case [b"STREAM"]:
            return _stream_info(stream)
        case [b"STREAM", b"FULL"]:
            return _full_stream(stream, FULL_COUNT)
        case [b"STREAM", b"FULL", b"COUNT", text]:
            count = integer_argument(text)
            return _full_stream(stream, FULL_COUNT if count < 0 else count or None)
    raise subcommand_error(args)


def _consumer_info(group: ConsumerGroup, now_ms: int, consumer: Consumer) -> Reply:
    name, seen_ms, active_ms = consumer
    return {
        b"name": name,
        b"pending": len(group.span(name)),
        b"idle": max(0, now_ms - seen_ms),
        b"inactive": UNKNOWN if active_ms == UNKNOWN else max(0, now_ms - active_ms),
    }


def _progress(group: ConsumerGroup) -> dict[bytes, Reply]:
    last_id, read = group.position
    return {
        b"last-delivered-id": format_id(last_id),
        b"entries-read": None if read == UNKNOWN else read,
        b"lag": group.lag(),
    }


def _group_info(group: ConsumerGroup) -> Reply:
    return {
        b"name": group.name,
        b"consumers": group.consumer_count(),
        b"pending": len(group.span()),
        **_progress(group),
    }


def _counters(stream: Stream) -> dict[bytes, Reply]:
    """Return the basic ``XINFO STREAM`` fields. The radix tree fields are estimates."""
    last_id, max_deleted_id, added = stream.read_header()
    nodes = -(-len(stream) // stream.node_entries)
    return {
        b"length": len(stream),
        b"radix-tree-keys": nodes,
        b"radix-tree-nodes": nodes + 1,
        b"last-generated-id": format_id(last_id),
        b"max-deleted-entry-id": format_id(max_deleted_id),
        b"entries-added": added,
        b"recorded-first-entry-id": format_id(stream.first_id),
    }


def _stream_info(stream: Stream) -> Reply:
    length = len(stream)
    return {
        **_counters(stream),
        b"groups": len(stream.groups),
        b"first-entry": reply_for_id(stream, stream.first_id) if length else None,
        b"last-entry": reply_for_id(stream, stream.id_at(length - 1)) if length else None,
    }


def _full_stream(stream: Stream, limit: int | None) -> Reply:
    return {
        **_counters(stream),
        b"entries": range_reply(stream, stream.span()[:limit]),
        b"groups": Array(len(stream.groups), (_full_group(x, limit) for x in stream.all_groups())),
    }


def _full_group(group: ConsumerGroup, limit: int | None) -> Reply:
    consumers: map[Reply] = map(partial(_full_consumer, group, limit), group.consumers())
    return {
        b"name": group.name,
        **_progress(group),
        **_all_pending(group, None, limit),
        b"consumers": Array(group.consumer_count(), consumers),
    }


def _full_consumer(group: ConsumerGroup, limit: int | None, consumer: Consumer) -> Reply:
    return {
        b"name": consumer.name,
        b"seen-time": consumer.seen_ms,
        b"active-time": consumer.active_ms,
        **_all_pending(group, consumer.name, limit),
    }


def _all_pending(
    group: ConsumerGroup, consumer: bytes | None, limit: int | None
) -> dict[bytes, Reply]:
    """Return the ``pel-count`` and ``pending`` fields of a consumer, or of the whole group."""

    def row(pending: PendingEntry) -> Reply:
        owner = [pending.consumer] if consumer is None else []
        return [format_id(pending.id), *owner, pending.delivered_ms, pending.deliveries]

    span = group.span(consumer)
    rows = map(row, group.pending_in(span[:limit], consumer))
    return {b"pel-count": len(span), b"pending": Array(len(span[:limit]), rows)}
