"""Consumer group commands: ``XGROUP``, ``XACK``, ``XCLAIM`` and ``XAUTOCLAIM``."""

from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX
from raftcache.cache.types.runs import paced
from raftcache.cache.types.streams import UNKNOWN, ConsumerGroup, PendingEntry, Stream
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.replies import Reply
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.commands.streams.common import (
    check_name,
    existing_group,
    quoted,
    reply_for_id,
    touch_consumer,
)
from raftcache.compat.redis.commands.streams.ids import (
    format_id,
    parse_bound,
    parse_id,
    parse_start,
)
from raftcache.compat.redis.commands.streams.reading import MAX_DELIVERED
from raftcache.native import core

command = partial(CommandSpec, "stream")

ATTEMPTS_FACTOR: Final = 10
"""Pending entries that ``XAUTOCLAIM`` scans per entry that it may claim."""


def subcommand_error(args: Args) -> RedisError:
    return RedisError(
        f"ERR unknown subcommand or wrong number of arguments for {quoted(args[0])}."
        f" Try {args.name.upper()} HELP."
    )


def named_group(stream: Stream, args: Args) -> ConsumerGroup:
    """Return the group named in ``subcommand key group``, or raise a ``NOGROUP`` error."""
    group = stream.group(args[2])
    if group is None:
        raise RedisError(
            f"NOGROUP No such consumer group {quoted(args[2])} for key name {quoted(args[1])}"
        )
    return group


def _group_options(args: Args) -> tuple[bool, int]:
    """Parse the ``MKSTREAM`` and ``ENTRIESREAD`` options."""
    creates = False
    entries_read = UNKNOWN
    rest = iter(args[4:])
    for option in map(bytes.upper, rest):
        if option == b"MKSTREAM" and args[0].upper() == b"CREATE":
            creates = True
        elif option == b"ENTRIESREAD" and (value := next(rest, None)) is not None:
            entries_read = integer_argument(value)
            if entries_read < UNKNOWN:
                raise RedisError("ERR value for ENTRIESREAD must be positive or -1")
        else:
            raise subcommand_error(args)
    return creates, entries_read


@command(
    "xgroup",
    -2,
    "write denyoom",
    Keys,
    keys_at=(2, 2, 1),
    subcommands={"create": -5, "createconsumer": 5, "delconsumer": 5, "destroy": 4, "setid": -5},
    options="MKSTREAM ENTRIESREAD",
    key_flags="RW update",
    summary="Manages the consumer groups of a stream.",
)
def xgroup(keys: Keys, args: Args) -> Reply:
    creates, entries_read = _group_options(args)
    stream = keys.change(args[1], Stream)
    if not stream.exists and not creates:
        raise RedisError(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may"
            " want to use the MKSTREAM option to create an empty stream automatically."
        )
    match args[0].upper():
        case b"CREATE":
            return _create(stream, args, entries_read)
        case b"SETID":
            return _set_id(named_group(stream, args), args, entries_read)
        case b"DESTROY":
            return _destroy(stream.group(args[2]), args)
        case b"CREATECONSUMER":
            return _create_consumer(named_group(stream, args), args)
        case b"DELCONSUMER":
            return _delete_consumer(named_group(stream, args), args)
    raise subcommand_error(args)


def _create(stream: Stream, args: Args, entries_read: int) -> Reply:
    if len(args) > 7:
        raise subcommand_error(args)
    _, key, name, text = args[:4]
    last_id = stream.last_id if text == b"$" else parse_id(text)
    if stream.group(name) is not None:
        raise RedisError("BUSYGROUP Consumer Group name already exists")
    check_name(name, "group")
    stream.write_header(stream.read_header())
    ConsumerGroup(stream, name).set_position(last_id, entries_read)
    args.notify("xgroup-create", key)
    return "OK"


def _set_id(group: ConsumerGroup, args: Args, entries_read: int) -> Reply:
    if len(args) > 6:
        raise subcommand_error(args)
    group.set_position(
        group.stream.last_id if args[3] == b"$" else parse_bound(args[3]), entries_read
    )
    args.notify("xgroup-setid", args[1])
    return "OK"


def _destroy(group: ConsumerGroup | None, args: Args) -> int:
    if group is None:
        return 0
    group.destroy()
    args.notify("xgroup-destroy", args[1])
    return 1


def _create_consumer(group: ConsumerGroup, args: Args) -> int:
    if group.consumer(args[3]) is not None:
        return 0
    touch_consumer(group, args[3], args, args[1])
    return 1


def _delete_consumer(group: ConsumerGroup, args: Args) -> int:
    """Delete a consumer and return the number of pending entries that it had."""
    if group.consumer(args[3]) is None:
        return 0
    pending = len(group.span(args[3]))
    group.remove_consumer(args[3])
    args.notify("xgroup-delconsumer", args[1])
    return pending


@command(
    "xack",
    -4,
    "write fast",
    Stream,
    key_flags="RW update",
    summary="Acknowledges entries that were delivered to a consumer group.",
)
def xack(stream: Stream, args: Args) -> int:
    group = stream.group(args[0])
    return 0 if group is None else sum(group.remove_pending(parse_id(text)) for text in args[1:])


@dataclass(slots=True)
class _Claim:
    """The options of ``XCLAIM`` or ``XAUTOCLAIM``."""

    consumer: bytes
    min_idle_ms: int
    delivered_ms: int
    deliveries: int = -1
    """The ``RETRYCOUNT`` option. If negative, the delivery count is incremented as usual."""
    just_id: bool = False

    def can_claim(self, pending: PendingEntry, now_ms: int) -> bool:
        return self.min_idle_ms <= 0 or now_ms - pending.delivered_ms >= self.min_idle_ms

    def assign(self, group: ConsumerGroup, pending: PendingEntry) -> Reply:
        """Assign a pending entry to the consumer and return the reply for the entry."""
        counted = pending.deliveries + (not self.just_id)
        deliveries = counted if self.deliveries < 0 else self.deliveries
        group.put_pending(PendingEntry(pending.id, self.consumer, self.delivered_ms, deliveries))
        return format_id(pending.id) if self.just_id else reply_for_id(group.stream, pending.id)


def _parse_claim(args: Args) -> _Claim:
    """Parse ``group consumer min-idle-time``."""
    invalid = f"ERR Invalid min-idle-time argument for {args.name.upper()}"
    return _Claim(args[1], integer_argument(args[2], invalid), args.now_ms)


def _claim_options(claim: _Claim, argv: list[bytes], now_ms: int) -> tuple[bool, int]:
    """Parse the options into ``claim``, and return ``FORCE`` and ``LASTID`` (0 if absent)."""
    force = False
    last_id = 0
    rest = iter(argv)
    for arg in rest:
        option = arg.upper()
        takes_value = option in (b"IDLE", b"TIME", b"RETRYCOUNT", b"LASTID")
        value = next(rest, None) if takes_value else None
        if option == b"FORCE":
            force = True
        elif option == b"JUSTID":
            claim.just_id = True
        elif value is None:
            raise RedisError(f"ERR Unrecognized XCLAIM option {quoted(arg)}")
        elif option == b"LASTID":
            last_id = parse_id(value)
        else:
            invalid = f"ERR Invalid {option.decode()} option argument for XCLAIM"
            number = integer_argument(value, invalid)
            if option == b"RETRYCOUNT":
                claim.deliveries = number
            else:
                time_ms = now_ms - number if option == b"IDLE" else number
                claim.delivered_ms = time_ms if 0 <= time_ms <= now_ms else now_ms
    return force, last_id


@command(
    "xclaim",
    -6,
    "write fast",
    Stream,
    options="IDLE TIME RETRYCOUNT FORCE JUSTID LASTID",
    key_flags="RW update",
    reveals=True,
    summary="Transfers pending entries to another consumer.",
)
def xclaim(stream: Stream, args: Args) -> Reply:
    """Claim pending entries, and drop those that were deleted from the stream."""
    group = existing_group(stream, args.key, args[0])
    claim = _parse_claim(args)
    args.spend(len(args))
    ids = [*takewhile(lambda arg: core.parse_stream_id(arg, 0) is not None, paced(args[3:]))]
    force, last_id = _claim_options(claim, args[3 + len(ids) :], args.now_ms)
    if last_id > group.last_id:
        group.set_position(last_id, group.position[1])
    claimed = []
    for entry_id in map(parse_id, ids):
        pending = group.pending(entry_id)
        if not stream.has(entry_id):
            group.remove_pending(entry_id)
        elif pending is None and force:
            claimed.append(claim.assign(group, PendingEntry(entry_id, b"", 0, 1)))
        elif pending is not None and claim.can_claim(pending, args.now_ms):
            claimed.append(claim.assign(group, pending))
    touch_consumer(group, claim.consumer, args, active=bool(claimed))
    return claimed


def _parse_autoclaim(args: Args) -> tuple[_Claim, int, int]:
    """Parse ``XAUTOCLAIM`` into the claim options, the start ID and the count."""
    claim = _parse_claim(args)
    start = parse_start(args[3])
    count = 100
    rest = iter(args[4:])
    for option in map(bytes.upper, rest):
        if option == b"JUSTID":
            claim.just_id = True
        elif option == b"COUNT" and (value := next(rest, None)) is not None:
            count = integer_argument(value, "ERR COUNT must be > 0")
            if not 0 < count <= INT64_MAX // 16:
                raise RedisError("ERR COUNT must be > 0")
        else:
            raise RedisError(SYNTAX)
    return claim, start, count


@command(
    "xautoclaim",
    -6,
    "write fast",
    Stream,
    parse=_parse_autoclaim,
    options="COUNT JUSTID",
    key_flags="RW delete",
    reveals=True,
    summary="Transfers idle pending entries to another consumer.",
)
def xautoclaim(stream: Stream, args: Args, parsed: tuple[_Claim, int, int]) -> Reply:
    """Execute ``XAUTOCLAIM``. Return the next cursor, the claimed entries and the deleted IDs."""
    claim, start, count = parsed
    group = existing_group(stream, args.key, args[0])
    attempts = min(ATTEMPTS_FACTOR * count, MAX_DELIVERED)
    claimed: list[Reply] = []
    deleted: list[Reply] = []
    cursor = 0
    for attempt, pending in enumerate([*group.pending_in(group.span(None, start)[: attempts + 1])]):
        if attempt == attempts or len(claimed) + len(deleted) == count:
            cursor = pending.id
            break
        args.spend(1)
        if not stream.has(pending.id):
            group.remove_pending(pending.id)
            deleted.append(format_id(pending.id))
        elif claim.can_claim(pending, args.now_ms):
            claimed.append(claim.assign(group, pending))
    touch_consumer(group, claim.consumer, args, active=bool(claimed))
    return [format_id(cursor), claimed, deleted]
