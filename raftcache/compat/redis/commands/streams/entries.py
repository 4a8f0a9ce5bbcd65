"""Commands that add, delete, trim and query the entries of a stream."""

from functools import partial
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.types.runs import paced
from raftcache.cache.types.streams import Stream, StreamHeader, pack_id
from raftcache.compat.redis.commands import Args
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument, options
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Reply
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.commands.streams.common import range_reply
from raftcache.compat.redis.commands.streams.ids import (
    parse_end,
    parse_id,
    parse_start,
)

command = partial(CommandSpec, "stream")

command(
    "xadd",
    -5,
    "write denyoom fast",
    Stream,
    options="NOMKSTREAM MAXLEN MINID LIMIT",
    key_flags="RW update",
    summary="Appends an entry to a stream.",
).in_c()


command(
    "xtrim",
    -4,
    "write",
    Stream,
    options="MAXLEN MINID LIMIT",
    key_flags="RW delete",
    summary="Removes the oldest entries of a stream.",
).in_c()


@command(
    "xdel",
    -3,
    "write fast",
    Stream,
    key_flags="RW delete",
    summary="Removes entries from a stream.",
)
def xdel(stream: Stream, args: Args) -> int:
    args.spend(len(args))
    ids = [parse_id(text) for text in paced(args)] if args.found else []
    deleted = [each for each in ids if stream.entries.discard(pack_id(each))]
    if deleted:
        header = stream.read_header()
        stream.write_header(header._replace(max_deleted_id=max(header.max_deleted_id, *deleted)))
        args.notify("xdel")
    return len(deleted)


_TOO_SMALL: Final = "ERR The ID specified in XSETID is smaller than"


def _parse_header(args: Args) -> StreamHeader:
    """Parse ``XSETID``. If omitted, ``added`` is -1 and ``max_deleted_id`` is 0."""
    header = StreamHeader(parse_id(args[0]), added=-1)
    for option, value in options(args[1:]):
        if option == b"ENTRIESADDED":
            header = header._replace(added=integer_argument(value))
            if header.added < 0:
                raise RedisError("ERR entries_added must be positive")
        elif option == b"MAXDELETEDID":
            header = header._replace(max_deleted_id=parse_id(value))
            if header.last_id < header.max_deleted_id:
                raise RedisError(f"{_TOO_SMALL} the provided max_deleted_entry_id")
        else:
            raise RedisError(SYNTAX)
    return header


@command(
    "xsetid",
    -3,
    "write denyoom fast",
    Stream,
    parse=_parse_header,
    options="ENTRIESADDED MAXDELETEDID",
    key_flags="RW update",
    summary="Sets the last ID of a stream.",
)
def xsetid(stream: Stream, args: Args, parsed: StreamHeader) -> Reply:
    if not args.found:
        raise RedisError("ERR no such key")
    old = stream.read_header()
    last, deleted, added = parsed
    if last < old.max_deleted_id:
        raise RedisError(f"{_TOO_SMALL} current max_deleted_entry_id")
    if stream.span(last + 1):
        raise RedisError(f"{_TOO_SMALL} the target stream top item")
    if 0 <= added < len(stream):
        raise RedisError(
            "ERR The entries_added specified in XSETID is smaller than the target stream length"
        )
    stream.write_header(
        StreamHeader(last, deleted or old.max_deleted_id, old.added if added < 0 else added)
    )
    args.notify("xsetid")
    return "OK"


@command(
    "xlen",
    2,
    "readonly fast",
    Stream,
    key_flags="RO",
    summary="Returns the number of entries in a stream.",
)
def xlen(stream: Stream, args: Args) -> int:
    return len(stream)


def _parse_range(args: Args) -> tuple[int, int, int | None]:
    """Parse a range query into its minimum ID, maximum ID and ``COUNT``."""
    low, high = args[:2] if args.name == "xrange" else args[1::-1]
    start = parse_start(low)
    end = parse_end(high)
    count = None
    for option, value in options(args[2:]):
        if option != b"COUNT":
            raise RedisError(SYNTAX)
        count = max(0, integer_argument(value))
    return start, end, count


@command(
    "xrange",
    -4,
    "readonly",
    Stream,
    parse=_parse_range,
    options="COUNT",
    summary="Returns the stream entries in a range of IDs.",
)
@command(
    "xrevrange",
    -4,
    "readonly",
    Stream,
    parse=_parse_range,
    options="COUNT",
    summary="Returns the stream entries in a range of IDs, in reverse order.",
)
def xrange(stream: Stream, args: Args, parsed: tuple[int, int, int | None]) -> Reply:
    start, end, count = parsed
    if count == 0:
        return NULL_ARRAY if args.found else []
    span = stream.span(start, end)
    if args.name == "xrange":
        return range_reply(stream, span[:count])
    return range_reply(stream, span[-count:] if count else span, reverse=True)
