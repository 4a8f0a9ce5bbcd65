"""``XREAD`` and ``XREADGROUP``. As in ``MULTI``, they accept ``BLOCK`` but do not block."""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.types.btree import walk
from raftcache.cache.types.streams import MAX_ID, ConsumerGroup, PendingEntry, Stream, unpack_id
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Map, Reply
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.commands.streams.common import (
    entry_reply,
    existing_group,
    range_reply,
    reply_for_id,
    touch_consumer,
)
from raftcache.compat.redis.commands.streams.ids import parse_id

command = partial(CommandSpec, "stream")

MAX_DELIVERED: Final = 1000
MAX_DELIVERED_FIELDS: Final = 5000
MAX_DELIVERED_BYTES: Final = 1024 * 1024
"""Limits of one ``XREADGROUP``, shared by its streams. Each may deliver at least one entry."""


class StreamReadArgs(NamedTuple):
    """The arguments of ``XREAD`` or ``XREADGROUP``."""

    keys: Sequence[bytes]
    ids: Sequence[bytes]
    """The entry ID argument for each of ``keys``, which specifies where reading starts."""
    limit: int | None
    """The ``COUNT`` option."""
    block_ms: int | None
    group: bytes
    consumer: bytes
    noack: bool


def parse_read(name: str, argv: Sequence[bytes]) -> StreamReadArgs:
    """Parse the arguments after the name of ``XREAD`` or ``XREADGROUP``."""
    limit = block_ms = None
    group_and_consumer: Sequence[bytes] = ()
    noack = False
    index = 0
    while index < len(argv):
        option = argv[index].upper()
        rest = len(argv) - index - 1
        if option == b"STREAMS" and rest:
            break
        if option == b"BLOCK" and rest:
            block_ms = _parse_timeout(argv[index + 1])
            index += 2
        elif option == b"COUNT" and rest:
            limit = max(0, integer_argument(argv[index + 1])) or None
            index += 2
        elif option != b"NOACK" and (option != b"GROUP" or rest < 2):
            raise RedisError(SYNTAX)
        elif name == "xread":
            raise RedisError(
                f"ERR The {option.decode()} option is only supported by XREADGROUP."
                " You called XREAD instead."
            )
        elif option == b"GROUP":
            group_and_consumer = argv[index + 1 : index + 3]
            index += 3
        else:
            noack = True
            index += 1
    else:
        raise RedisError(SYNTAX)
    streams = argv[index + 1 :]
    half, odd = divmod(len(streams), 2)
    if odd:
        raise RedisError(
            f"ERR Unbalanced '{name}' list of streams: for each stream key an ID or"
            f" '{'$' if name == 'xread' else '>'}' must be specified."
        )
    if name != "xread" and not group_and_consumer:
        raise RedisError("ERR Missing GROUP option for XREADGROUP")
    group, consumer = group_and_consumer or (b"", b"")
    return StreamReadArgs(streams[:half], streams[half:], limit, block_ms, group, consumer, noack)


def _parse_timeout(text: bytes) -> int:
    timeout_ms = integer_argument(text, "ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise RedisError("ERR timeout is negative")
    return timeout_ms


def _by_stream(found: Sequence[tuple[bytes, Reply]], args: Args) -> Reply:
    if not found:
        return NULL_ARRAY
    return Map(len(found), found) if args.resp3 else [[*pair] for pair in found]


def _start_id(stream: Stream, text: bytes) -> int:
    """Return the minimum ID that ``XREAD`` returns for the ID argument ``text``."""
    if text == b">":
        raise RedisError(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group>"
            " <consumer> option."
        )
    if text == b"+":
        return stream.last_id
    return 1 + (stream.last_id if text == b"$" else parse_id(text))


@command(
    "xread",
    -4,
    "readonly blocking movablekeys",
    Keys,
    find_keys=lambda argv: parse_read("xread", argv).keys,
    options="COUNT BLOCK",
    cross_group="streams",
    summary="Returns the entries after an ID from streams, optionally blocking.",
)
def xread(keys: Keys, args: Args) -> Reply:
    read = parse_read("xread", args)
    found = []
    for key, text in zip(read.keys, read.ids, strict=True):
        stream = keys.read(key, Stream)
        if span := stream.span(_start_id(stream, text)):
            found.append((key, range_reply(stream, span[: read.limit])))
    return _by_stream(found, args)


def _history_start(text: bytes) -> int:
    """Parse the ID argument of ``XREADGROUP``. ``>`` (new entries) becomes ``MAX_ID``."""
    if text in (b"$", b"+"):
        raise RedisError(
            f"ERR The {text.decode()} ID is meaningless in the context of XREADGROUP: you want to"
            " read the history of this consumer by specifying a proper ID, or use the > ID to get"
            f" new messages. The {text.decode()} ID would just return an empty result set."
        )
    return MAX_ID if text == b">" else parse_id(text)


@command(
    "xreadgroup",
    -7,
    "write blocking movablekeys",
    Keys,
    find_keys=lambda argv: parse_read("xreadgroup", argv).keys,
    options="COUNT BLOCK NOACK",
    key_flags="RO access",
    reveals=True,
    cross_group="streams",
    summary="Delivers stream entries to a consumer of a group, optionally blocking.",
)
def xreadgroup(keys: Keys, args: Args) -> Reply:
    read = parse_read("xreadgroup", args)
    found = []
    for key, text in zip(read.keys, read.ids, strict=True):
        stream = keys.change(key, Stream)
        group = existing_group(stream, key, read.group, " in XREADGROUP with GROUP option")
        after = _history_start(text)
        new = after == MAX_ID
        entries = _deliver(group, read, args) if new else _redeliver(group, after, read, args)
        touch_consumer(
            group, read.consumer, args, key, active=new and bool(entries) and not read.noack
        )
        if entries or not new:
            found.append((key, entries))
    return _by_stream(found, args)


def _deliver(group: ConsumerGroup, read: StreamReadArgs, args: Args) -> list[Reply]:
    """Deliver entries that have not yet been delivered to the group."""
    stream = group.stream
    streams = len(read.keys)
    span = stream.span(group.last_id + 1)[: read.limit][: max(1, MAX_DELIVERED // streams)]
    ids = []
    entries = list[Reply]()
    fields = 0
    size = 0
    for key, stored in walk(stream.entries, span.start, span.stop) if span else ():
        ids.append(unpack_id(key))
        entries.append(entry := entry_reply(key, stored))
        fields += len(entry[1]) // 2
        size += len(stored)
        if fields * streams >= MAX_DELIVERED_FIELDS or size * streams >= MAX_DELIVERED_BYTES:
            break
    args.spend(len(ids))
    group.advance(ids)
    if not read.noack:
        for entry_id in ids:
            group.put_pending(PendingEntry(entry_id, read.consumer, args.now_ms, 1))
    return entries


def _redeliver(group: ConsumerGroup, after: int, read: StreamReadArgs, args: Args) -> list[Reply]:
    """Redeliver the consumer's pending entries."""
    span = group.span(read.consumer, after + 1)[: read.limit]
    args.spend(len(span))
    entries: list[Reply] = []
    for entry_id, consumer, _, deliveries in [*group.pending_in(span, read.consumer)]:
        if group.stream.has(entry_id):
            group.put_pending(PendingEntry(entry_id, consumer, args.now_ms, deliveries + 1))
        entries.append(reply_for_id(group.stream, entry_id))
    return entries
