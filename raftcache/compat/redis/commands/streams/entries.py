"""Commands that add, delete, trim and query the entries of a stream."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.types.runs import paced
from raftcache.cache.types.streams import MAX_ID, NODE_ENTRIES, Stream, StreamHeader, pack_id
from raftcache.compat.redis.commands import Args
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument, options
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Reply
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.commands.streams.common import range_reply
from raftcache.compat.redis.commands.streams.ids import (
    INVALID,
    format_id,
    parse_end,
    parse_id,
    parse_start,
)

command = partial(CommandSpec, "stream")

DEFAULT_LIMIT: Final = 100 * NODE_ENTRIES
"""Default ``LIMIT`` of approximate trimming (``~``): the maximum number of entries to remove."""


@dataclass(slots=True)
class _Options:
    """The arguments of ``XADD`` and ``XTRIM``."""

    maxlen: int | None = None
    minid: int | None = None
    approximate: bool = False
    limit: int | None = None
    creates: bool = True
    id: int | None = None
    """The explicit entry ID, or None for ``*``."""
    any_sequence: bool = False
    """Whether the ID has the form ``ms-*``."""
    fields: Sequence[bytes] = ()

    @property
    def trims(self) -> bool:
        return self.maxlen is not None or self.minid is not None


def _parse_non_negative(text: bytes, option: str) -> int:
    number = integer_argument(text)
    if number < 0:
        raise RedisError(f"ERR The {option} argument must be >= 0.")
    return number


def _parse_threshold(parsed: _Options, args: Args, index: int) -> int:
    """Parse ``MAXLEN | MINID [= | ~] threshold`` at ``index``, and return the index after it."""
    if parsed.trims:
        raise RedisError(f"{SYNTAX}, MAXLEN and MINID options at the same time are not compatible")
    has_operator = index + 2 < len(args) and args[index + 1] in (b"~", b"=")
    parsed.approximate = has_operator and args[index + 1] == b"~"
    threshold = args[index + 1 + has_operator]
    if args[index].upper() == b"MAXLEN":
        parsed.maxlen = _parse_non_negative(threshold, "MAXLEN")
    else:
        parsed.minid = parse_id(threshold)
    return index + 2 + has_operator


def _parse_new_id(parsed: _Options, text: bytes) -> None:
    if text != b"*":
        parsed.any_sequence = text.endswith(b"-*")
        if parsed.any_sequence and text.count(b"-") > 1:
            raise RedisError(INVALID)
        parsed.id = parse_id(text.removesuffix(b"-*"))


def _parse_options(args: Args) -> _Options:
    parsed = _Options()
    index = 0
    is_xadd = args.name == "xadd"
    while index < len(args):
        arg = args[index].upper()
        has_value = index + 1 < len(args)
        if arg in (b"MAXLEN", b"MINID") and has_value:
            index = _parse_threshold(parsed, args, index)
        elif arg == b"LIMIT" and has_value:
            parsed.limit = _parse_non_negative(args[index + 1], "LIMIT")
            index += 2
        elif not is_xadd:
            raise RedisError(SYNTAX)
        elif arg == b"NOMKSTREAM":
            parsed.creates = False
            index += 1
        else:
            _parse_new_id(parsed, arg)
            parsed.fields = args[index + 1 :]
            break
    if parsed.limit and not parsed.trims:
        raise RedisError(f"{SYNTAX}, LIMIT cannot be used without specifying a trimming strategy")
    if not is_xadd and not parsed.trims:
        raise RedisError(f"{SYNTAX}, XTRIM must be called with a trimming strategy")
    if parsed.limit is not None and not parsed.approximate:
        raise RedisError(f"{SYNTAX}, LIMIT cannot be used without the special ~ option")
    if is_xadd and (not parsed.fields or len(parsed.fields) % 2):
        raise RedisError("ERR wrong number of arguments for 'xadd' command")
    if parsed.id == 0 and not parsed.any_sequence:
        raise RedisError("ERR The ID specified in XADD must be greater than 0-0")
    return parsed


def _next_id(last: int, parsed: _Options, now_ms: int) -> int:
    """Return the ID for a new entry, given the stream's last ID."""
    if last == MAX_ID:
        raise RedisError(
            "ERR The stream has exhausted the last possible ID, unable to add more items"
        )
    if parsed.id is None:
        return max(now_ms << 64, last + 1)
    if parsed.any_sequence and parsed.id >> 64 == (last + 1) >> 64:
        return last + 1
    if parsed.id <= last:
        raise RedisError(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return parsed.id


@command(
    "xadd",
    -5,
    "write denyoom fast",
    Stream,
    parse=_parse_options,
    options="NOMKSTREAM MAXLEN MINID LIMIT",
    key_flags="RW update",
    native="call_xadd",
    summary="Appends an entry to a stream.",
)
def xadd(stream: Stream, args: Args, parsed: _Options) -> Reply:
    if not args.found and not parsed.creates:
        return None
    entry_id = _next_id(stream.last_id, parsed, args.now_ms)
    stream.add(entry_id, parsed.fields)
    args.notify("xadd")
    if parsed.trims:
        xtrim(stream, args, parsed)
    return format_id(entry_id)


@command(
    "xtrim",
    -4,
    "write",
    Stream,
    parse=_parse_options,
    options="MAXLEN MINID LIMIT",
    key_flags="RW delete",
    native="call_xtrim",
    summary="Removes the oldest entries of a stream.",
)
def xtrim(stream: Stream, args: Args, parsed: _Options) -> int:
    """Trim a stream. With ``~``, imitate Redis, which removes only whole stream nodes."""
    if parsed.maxlen is not None:
        count = max(0, len(stream) - parsed.maxlen)
    else:
        count = stream.entries.rank(pack_id(parsed.minid or 0))
    if parsed.approximate:
        count = min(count, DEFAULT_LIMIT if parsed.limit is None else parsed.limit or count)
        if count < len(stream):
            count -= count % stream.node_entries
    if count:
        stream.entries.delete(0, count)
        args.notify("xtrim")
    return count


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
