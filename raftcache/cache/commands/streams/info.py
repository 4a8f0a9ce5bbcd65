"""``XINFO`` and ``XPENDING``: what a stream, its groups and their consumers hold."""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from raftcache.cache import commands
from raftcache.cache.commands import Args, Keys
from raftcache.cache.commands.arguments import SYNTAX, integer_argument
from raftcache.cache.commands.replies import NULL_ARRAY, Array, Reply
from raftcache.cache.commands.streams.groups import named_group, subcommand_error
from raftcache.cache.commands.streams.ids import format_id, parse_end, parse_start
from raftcache.cache.commands.streams.stream import (
    UNKNOWN,
    Consumer,
    Group,
    Pending,
    Stream,
    existing_group,
)
from raftcache.cache.errors import RedisError

command = partial(commands.command, "stream")

FULL_COUNT: Final = 10
"""Entries of each kind that ``XINFO STREAM FULL`` shows without a ``COUNT``."""
SUMMARY_WORK: Final = 8
"""A consumer in the summary of ``XPENDING`` counts as so many of ``max_command_elements``."""


class _Selection(NamedTuple):
    """The pending entries that ``XPENDING`` is asked for."""

    min_idle_ms: int
    most: int
    start: int
    end: int
    consumer: bytes | None


def _parse_selection(args: Args) -> _Selection | None:
    """``group [[IDLE min-idle-time] start end count [consumer]]``"""
    words, min_idle_ms = args[1:], 0
    if not words:
        return None
    if not 3 <= len(words) <= 6:
        raise RedisError(SYNTAX)
    if words[0].upper() == b"IDLE":
        min_idle_ms, words = integer_argument(words[1]), words[2:]
        if len(words) < 3:
            raise RedisError(SYNTAX)
    most, consumer = max(0, integer_argument(words[2])), words[3] if len(words) > 3 else None
    return _Selection(min_idle_ms, most, parse_start(words[0]), parse_end(words[1]), consumer)


@command("xpending", -3, "readonly", Stream, number=343, parse=_parse_selection, options="IDLE")
def xpending(stream: Stream, args: Args, selection: _Selection | None) -> Reply:
    group, now_ms = existing_group(stream, args.key, args[0]), args.now_ms
    if selection is None:
        return _summary(group, args)

    def row(pending: Pending) -> Reply:
        idle_ms = max(0, now_ms - pending.delivered_ms)
        return [format_id(pending.id), pending.consumer, idle_ms, pending.deliveries]

    min_idle_ms, most, start, end, consumer = selection
    span = group.span(consumer, start, end)
    if not min_idle_ms:
        return Array(len(span[:most]), map(row, group.pending_in(span[:most], consumer)))
    rows: list[Reply] = []
    for pending in group.pending_in(span, consumer):
        if len(rows) == most:
            break
        args.spend(2)
        if now_ms - pending.delivered_ms >= min_idle_ms:
            rows.append(row(pending))
    return rows


def _summary(group: Group, args: Args) -> Reply:
    """The number of pending entries, the least and the greatest ID, and who has how many."""
    span = group.span()
    if not span:
        return [0, None, None, NULL_ARRAY]
    args.spend(SUMMARY_WORK * group.consumer_count())
    (first,), (last,) = group.pending_in(span[:1]), group.pending_in(span[-1:])
    counts = ((each.name, len(group.span(each.name))) for each in group.consumers())
    owners: list[Reply] = [[name, b"%d" % count] for name, count in counts if count]
    return [len(span), format_id(first.id), format_id(last.id), owners]


@command(
    "xinfo",
    -2,
    "readonly",
    Keys,
    number=344,
    keys_at=(2, 2, 1),
    subcommands={"consumers": 4, "groups": 3, "stream": -3},
    options="FULL COUNT",
)
def xinfo(keys: Keys, args: Args) -> Reply:
    stream = keys.read(args[1], Stream)
    if not stream.exists:
        raise RedisError("ERR no such key")
    match [word.upper() for word in (args[0], *args[2:])]:
        case [b"CONSUMERS", _]:
            group = named_group(stream, args)
            consumers = map(partial(_consumer, group, args.now_ms), group.consumers())
            return Array(group.consumer_count(), consumers)
        case [b"GROUPS"]:
            return Array(len(stream.groups), map(_group, stream.all_groups()))
        case [b"STREAM"]:
            return _stream(stream)
        case [b"STREAM", b"FULL"]:
            return _full_stream(stream, FULL_COUNT)
        case [b"STREAM", b"FULL", b"COUNT", text]:
            count = integer_argument(text)
            return _full_stream(stream, FULL_COUNT if count < 0 else count or None)
    raise subcommand_error(args)


def _consumer(group: Group, now_ms: int, consumer: Consumer) -> Reply:
    name, seen_ms, active_ms = consumer
    return {
        b"name": name,
        b"pending": len(group.span(name)),
        b"idle": max(0, now_ms - seen_ms),
        b"inactive": UNKNOWN if active_ms == UNKNOWN else max(0, now_ms - active_ms),
    }


def _progress(group: Group) -> dict[bytes, Reply]:
    last_id, read = group.position
    return {
        b"last-delivered-id": format_id(last_id),
        b"entries-read": None if read == UNKNOWN else read,
        b"lag": group.lag(),
    }


def _group(group: Group) -> Reply:
    return {
        b"name": group.name,
        b"consumers": group.consumer_count(),
        b"pending": len(group.span()),
        **_progress(group),
    }


def _counters(stream: Stream) -> dict[bytes, Reply]:
    """There is no radix tree: its figures are estimates of Redis's."""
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


def _stream(stream: Stream) -> Reply:
    length = len(stream)
    return {
        **_counters(stream),
        b"groups": len(stream.groups),
        b"first-entry": stream.entry(stream.first_id) if length else None,
        b"last-entry": stream.entry(stream.id_at(length - 1)) if length else None,
    }


def _full_stream(stream: Stream, most: int | None) -> Reply:
    return {
        **_counters(stream),
        b"entries": stream.listed(stream.span()[:most]),
        b"groups": Array(len(stream.groups), (_full_group(x, most) for x in stream.all_groups())),
    }


def _full_group(group: Group, most: int | None) -> Reply:
    consumers: map[Reply] = map(partial(_full_consumer, group, most), group.consumers())
    return {
        b"name": group.name,
        **_progress(group),
        **_all_pending(group, None, most),
        b"consumers": Array(group.consumer_count(), consumers),
    }


def _full_consumer(group: Group, most: int | None, consumer: Consumer) -> Reply:
    return {
        b"name": consumer.name,
        b"seen-time": consumer.seen_ms,
        b"active-time": consumer.active_ms,
        **_all_pending(group, consumer.name, most),
    }


def _all_pending(group: Group, consumer: bytes | None, most: int | None) -> dict[bytes, Reply]:
    """The pending entries of a consumer; or those of all, each with its consumer."""

    def row(pending: Pending) -> Reply:
        owner = [pending.consumer] if consumer is None else []
        return [format_id(pending.id), *owner, pending.delivered_ms, pending.deliveries]

    span = group.span(consumer)
    rows = map(row, group.pending_in(span[:most], consumer))
    return {b"pel-count": len(span), b"pending": Array(len(span[:most]), rows)}
