"""Hash commands (https://redis.io/docs/latest/commands/?group=hash)."""

from functools import partial
from itertools import chain

from raftcache.cache.errors import RedisError
from raftcache.cache.types.hashes import Hash
from raftcache.compat.redis.commands import Args
from raftcache.compat.redis.commands.arguments import (
    NOT_FLOAT,
    SYNTAX,
    integer_argument,
    integer_at_least,
)
from raftcache.compat.redis.commands.encodings.floats import FloatError, add_floats, is_float
from raftcache.compat.redis.commands.replies import Array, Pairs, Reply
from raftcache.compat.redis.commands.sampling import (
    cursor_argument,
    filter_matching,
    parse_random_count,
    random_ranks,
    scan_options,
)
from raftcache.compat.redis.commands.spec import CommandSpec

command = partial(CommandSpec, "hash")


_write_command = partial(command, flags="write denyoom fast", kind=Hash)
_read_command = partial(command, flags="readonly fast", kind=Hash)


_write_command("hset", -4, key_flags="RW update", summary="Sets fields of a hash.").in_c()
_write_command(
    "hmset", -4, key_flags="RW update", summary="Sets fields of a hash and returns OK."
).in_c()


@_write_command(
    "hsetnx",
    4,
    key_flags="RW insert",
    summary="Sets a field of a hash if the field does not exist.",
)
def hsetnx(fields: Hash, args: Args) -> int:
    field, value = args
    if fields.has(field):
        return 0
    fields.put(field, value)
    args.notify("hset")
    return 1


_write_command(
    "hdel", -3, flags="write fast", key_flags="RW delete", summary="Deletes fields from a hash."
).in_c()


def _parse_fields(args: Args) -> list[bytes]:
    """Parse ``FIELDS count field ...`` and return the fields."""
    if args[0].upper() != b"FIELDS":
        raise RedisError(SYNTAX)
    if integer_argument(args[1]) != len(args) - 2:
        raise RedisError(
            "ERR numfields should be greater than 0 and match the provided number of fields"
        )
    return args[2:]


@_write_command(
    "hgetdel",
    -5,
    flags="write fast",
    parse=_parse_fields,
    key_flags="RW access delete",
    summary="Deletes hash fields and returns their values.",
)
def hgetdel(fields: Hash, args: Args, names: list[bytes]) -> Reply:
    values = []
    for field in names:
        values.append(fields.get(field))
        fields.discard(field)
    if fields.changed:
        args.notify("hdel")
    return values


_write_command("hincrby", 4, summary="Increments the integer in a hash field.").in_c()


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
    old = fields.get(args[0])
    try:
        total = add_floats(b"0" if old is None else old, by)
    except FloatError as error:
        if error.overflow:
            raise RedisError("ERR increment would produce NaN or Infinity") from None
        raise RedisError("ERR hash value is not a float") from None
    fields.put(args[0], total)
    args.notify("hincrbyfloat")
    return total


_read_command("hget", 3, summary="Returns the value of a hash field.").in_c()


_read_command("hmget", -3, summary="Returns the values of several hash fields.").in_c()


_read_command("hexists", 3, key_flags="RO", summary="Checks whether a hash field exists.").in_c()


@_read_command("hstrlen", 3, key_flags="RO", summary="Returns the length of a hash field's value.")
def hstrlen(fields: Hash, args: Args) -> int:
    return len(fields.get(args[0]) or b"")


@_read_command("httl", -5, summary="Returns -1 (no TTL) for each hash field, or -2 if missing.")
@_read_command("hpttl", -5, summary="Returns the same as HTTL.")
@_read_command("hexpiretime", -5, summary="Returns the same as HTTL.")
@_read_command("hpexpiretime", -5, summary="Returns the same as HTTL.")
@_write_command(
    "hpersist", -5, flags="write fast", key_flags="RW update", summary="Returns the same as HTTL."
)
def httl(fields: Hash, args: Args) -> Reply:
    """No field has a TTL, but libraries send these commands to any server that reports Redis 7.4.

    As in that version, the type is checked before the arguments.
    """
    if args[0].upper() != b"FIELDS":
        raise RedisError("ERR Mandatory argument FIELDS is missing or not at the right position")
    count = integer_at_least(1, args[1], "ERR Number of fields must be a positive integer")
    if count != len(args) - 2:
        raise RedisError("ERR The `numfields` parameter must match the number of arguments")
    return Array(count, (-1 if fields.has(field) else -2 for field in args[2:]))


@_read_command("hlen", 2, key_flags="RO", summary="Returns the number of fields in a hash.")
def hlen(fields: Hash, args: Args) -> int:
    return len(fields)


command("hgetall", 2, "readonly", Hash, summary="Returns all fields and values of a hash.").in_c()


@command("hkeys", 2, "readonly", Hash, summary="Returns all fields of a hash.")
def hkeys(fields: Hash, args: Args) -> Reply:
    return Array(len(fields), fields.fields())


@command("hvals", 2, "readonly", Hash, summary="Returns all values of a hash.")
def hvals(fields: Hash, args: Args) -> Reply:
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
    found = filter_matching(found, pattern)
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
    count, with_values = parsed
    if count is None:
        return fields.field_at(args.random.below(len(fields))) if fields else None
    count, ranks = random_ranks(len(fields), count, args)
    if with_values:
        return Pairs(count, map(fields.at, ranks))
    return Array(count, map(fields.field_at, ranks))
