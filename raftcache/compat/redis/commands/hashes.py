"""Hash commands (https://redis.io/docs/latest/commands/?group=hash).

The field expiration commands are in ``field_expiry``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX, INT64_MIN
from raftcache.cache.types.btree import Element, Elements, keys_between, walk_keys, walk_values
from raftcache.cache.types.collection import Collection
from raftcache.cache.types.member_map import HASH_BYTES, MemberMap
from raftcache.compat.redis.commands import Args
from raftcache.compat.redis.commands.arguments import NOT_FLOAT, integer_argument
from raftcache.compat.redis.commands.encodings.floats import FloatError, add_floats, is_float
from raftcache.compat.redis.commands.replies import Array, Map, Pairs, Reply
from raftcache.compat.redis.commands.sampling import (
    cursor_argument,
    filter_matching,
    parse_random_count,
    random_ranks,
    scan_options,
)
from raftcache.compat.redis.commands.spec import CommandSpec

command = partial(CommandSpec, "hash")

_TIME_BYTES: Final = 8
_COPIED_FIELD_BYTES: Final = 64 * 1024
"""Size limit in bytes for copying a field in ``next_expiry_ms``.

That method normally copies the first item of the expiration index, including the field name, to
read its time. Above this size, it finds the time by binary search instead, which is faster.
"""


class Hash(MemberMap, Collection, name="hash", number=1):
    """A hash. Times are Unix times in milliseconds, and 0 means no expiration.

    Each log entry removes a bounded number of expired fields (see ``cache.keyspace.field_expiry``).
    When many fields expire at once, commands can encounter some that have not been removed yet.
    Methods that take ``now_ms`` ignore those fields.
    """

    __slots__ = ("small", "large", "deadlines", "schedule")  # noqa: RUF023, the order in snapshots
    deadlines: Elements
    """Maps each expiring field to its expiration time."""
    schedule: Elements
    """Expiration index, whose keys are an expiration time followed by the field."""
    max_small_members = 512

    def encoding(self) -> str:
        return "hashtable" if self.deadlines else super().encoding()

    def value(self, field: bytes, now_ms: int) -> bytes | None:
        """Return a field's value, or None if the field is missing or expired."""
        return None if 0 < self.deadline(field) <= now_ms else self.get(field)

    def is_live(self, field: bytes, now_ms: int) -> bool:
        """Return whether a field exists and has not expired, without copying its value."""
        return not 0 < self.deadline(field) <= now_ms and self.has(field)

    def set(self, field: bytes, value: bytes, now_ms: int, keep_expiry: bool = False) -> bool:
        """Set a field's value and return whether the field is new."""
        if not self.deadlines:
            return self.put(field, value)
        expired = 0 < self.deadline(field) <= now_ms
        if expired or not keep_expiry:
            self.set_deadline(field, 0)
        return self.put(field, value) or expired

    def delete(self, field: bytes, now_ms: int) -> bool:
        """Remove a field, unless it has expired. Return whether it was removed."""
        if self.deadlines:
            if 0 < self.deadline(field) <= now_ms:
                return False
            self.set_deadline(field, 0)
        return self.discard(field)

    def length(self, now_ms: int) -> int:
        """Return the number of unexpired fields."""
        return len(self) - self.expired(now_ms)

    def without_expired(self, args: Args) -> Hash:
        """Return the hash without its expired fields, copying it if necessary."""
        expired = self.expired(args.now_ms)
        if not expired:
            return self
        args.spend(expired)
        rest = self.copy()
        rest.expire(expired)
        return rest

    def field_at(self, rank: int) -> bytes:
        """Return the field at the 0-based position ``rank`` in the order of ``items``, without
        copying its value.
        """
        if self.large:
            return self.large.keys(rank, rank + 1)[0][HASH_BYTES:]
        return self.small.keys(rank, rank + 1)[0]

    def fields(self) -> Iterator[bytes]:
        """Yield the fields in the order of ``items``, without copying their values."""
        if self.large:
            return (key[HASH_BYTES:] for key in walk_keys(self.large))
        return walk_keys(self.small)

    def values(self) -> Iterator[bytes]:
        """Yield the values in the order of ``items``, without copying their fields."""
        return walk_values(self.large or self.small)

    def deadline(self, field: bytes) -> int:
        """Return a field's expiration time, or 0 if it has none."""
        return int.from_bytes(self.deadlines.get(field) or b"") if self.deadlines else 0

    def set_deadline(self, field: bytes, at_ms: int) -> None:
        """Set the expiration time of an existing field. 0 removes the expiration."""
        time = at_ms.to_bytes(_TIME_BYTES)
        old = self.deadlines.put(field, time) if at_ms else self.deadlines.remove(field)
        if old is not None and old != time:
            self.schedule.remove(old + field)
        if at_ms:
            self.schedule.put(time + field)

    @property
    def has_member_ttls(self) -> bool:
        return len(self.deadlines) > 0

    def next_expiry_ms(self) -> int:
        if not self.schedule:
            return 0
        if self.schedule.size_between(0, 1) <= _COPIED_FIELD_BYTES:
            return int.from_bytes(self.schedule.at(0)[0][:_TIME_BYTES])
        # This runs on every access to the key and no work limit applies, so avoid copying a long
        # field.
        return bisect_left(range(INT64_MAX), 1, key=self.expired)

    def expired(self, now_ms: int) -> int:
        return self.schedule.rank((now_ms + 1).to_bytes(_TIME_BYTES))

    def expire(self, count: int) -> None:
        for key in keys_between(self.schedule, 0, count):
            self.deadlines.remove(key[_TIME_BYTES:])
            self.discard(key[_TIME_BYTES:])
        self.schedule.delete(0, count)


_write_command = partial(command, flags="write denyoom fast", kind=Hash)
_read_command = partial(command, flags="readonly fast", kind=Hash)


@_write_command(
    "hset", -4, parse=Args.pairs, key_flags="RW update", summary="Sets fields of a hash."
)
@_write_command(
    "hmset",
    -4,
    parse=Args.pairs,
    key_flags="RW update",
    summary="Sets fields of a hash and returns OK.",
)
def hset(fields: Hash, args: Args, pairs: Iterator[Element]) -> Reply:
    new = sum(fields.set(field, value, args.now_ms) for field, value in pairs)
    args.notify("hset")
    return new if args.name == "hset" else "OK"


@_write_command(
    "hsetnx",
    4,
    key_flags="RW insert",
    summary="Sets a field of a hash if the field does not exist.",
)
def hsetnx(fields: Hash, args: Args) -> int:
    field, value = args
    if fields.is_live(field, args.now_ms):
        return 0
    fields.set(field, value, args.now_ms)
    args.notify("hset")
    return 1


@_write_command(
    "hdel", -3, flags="write fast", key_flags="RW delete", summary="Deletes fields from a hash."
)
def hdel(fields: Hash, args: Args) -> int:
    removed = sum(fields.delete(field, args.now_ms) for field in args)
    if removed:
        args.notify("hdel")
    return removed


@_write_command(
    "hincrby",
    4,
    parse=lambda args: integer_argument(args[1]),
    summary="Increments the integer in a hash field.",
)
def hincrby(fields: Hash, args: Args, by: int) -> int:
    old = fields.value(args[0], args.now_ms)
    total = by + (0 if old is None else integer_argument(old, "ERR hash value is not an integer"))
    if not INT64_MIN <= total <= INT64_MAX:
        raise RedisError("ERR increment or decrement would overflow")
    fields.set(args[0], b"%d" % total, args.now_ms, keep_expiry=True)
    args.notify("hincrby")
    return total


def _parse_increment(args: Args) -> bytes:
    if not is_float(args[1]):
        raise RedisError(NOT_FLOAT)
    if args[1].lstrip(b"+-")[:1] in b"iI":
        raise RedisError("ERR value is NaN or Infinity")
    return args[1]


@_write_command(
    "hincrbyfloat",
    4,
    parse=_parse_increment,
    edits=True,
    summary="Increments the floating-point number in a hash field.",
)
def hincrbyfloat(fields: Hash, args: Args, by: bytes) -> bytes:
    old = fields.value(args[0], args.now_ms)
    try:
        total = add_floats(b"0" if old is None else old, by)
    except FloatError as error:
        if error.overflow:
            raise RedisError("ERR increment would produce NaN or Infinity") from None
        raise RedisError("ERR hash value is not a float") from None
    fields.set(args[0], total, args.now_ms, keep_expiry=True)
    args.notify("hincrbyfloat")
    return total


@_read_command("hget", 3, summary="Returns the value of a hash field.")
def hget(fields: Hash, args: Args) -> Reply:
    return fields.value(args[0], args.now_ms)


@_read_command("hmget", -3, summary="Returns the values of several hash fields.")
def hmget(fields: Hash, args: Args) -> Reply:
    return Array(len(args), map(partial(fields.value, now_ms=args.now_ms), args))


@_read_command("hexists", 3, key_flags="RO", summary="Checks whether a hash field exists.")
def hexists(fields: Hash, args: Args) -> int:
    return int(fields.is_live(args[0], args.now_ms))


@_read_command("hstrlen", 3, key_flags="RO", summary="Returns the length of a hash field's value.")
def hstrlen(fields: Hash, args: Args) -> int:
    return len(fields.value(args[0], args.now_ms) or b"")


@_read_command("hlen", 2, key_flags="RO", summary="Returns the number of fields in a hash.")
def hlen(fields: Hash, args: Args) -> int:
    return fields.length(args.now_ms)


@command("hgetall", 2, "readonly", Hash, summary="Returns all fields and values of a hash.")
def hgetall(fields: Hash, args: Args) -> Reply:
    fields = fields.without_expired(args)
    return Map(len(fields), fields.items())


@command("hkeys", 2, "readonly", Hash, summary="Returns all fields of a hash.")
def hkeys(fields: Hash, args: Args) -> Reply:
    fields = fields.without_expired(args)
    return Array(len(fields), fields.fields())


@command("hvals", 2, "readonly", Hash, summary="Returns all values of a hash.")
def hvals(fields: Hash, args: Args) -> Reply:
    fields = fields.without_expired(args)
    return Array(len(fields), fields.values())


@command(
    "hscan",
    -3,
    "readonly",
    Hash,
    parse=lambda args: cursor_argument(args[0]),
    options="MATCH COUNT NOVALUES",
    summary="Iterates over the fields of a hash.",
)
def hscan(fields: Hash, args: Args, cursor: int) -> Reply:
    pattern, count, no_values = scan_options(args)
    found, cursor = fields.page(cursor, count)
    found = [each for each in found if not 0 < fields.deadline(each[0]) <= args.now_ms]
    found = filter_matching(found, pattern, args)
    return [b"%d" % cursor, [field for field, _ in found] if no_values else [*chain(*found)]]


@command(
    "hrandfield",
    -2,
    "readonly",
    Hash,
    parse=partial(parse_random_count, option=b"WITHVALUES"),
    random=True,
    options="WITHVALUES",
    summary="Returns random fields of a hash.",
)
def hrandfield(fields: Hash, args: Args, parsed: tuple[int | None, bool]) -> Reply:
    fields, (count, with_values) = fields.without_expired(args), parsed
    if count is None:
        return fields.field_at(args.random.below(len(fields))) if fields else None
    count, ranks = random_ranks(len(fields), count, args)
    if with_values:
        return Pairs(count, map(fields.at, ranks))
    return Array(count, map(fields.field_at, ranks))
