"""``DUMP`` and ``RESTORE``, which use the same RDB encoding as Redis (see the ``rdb`` package)."""

from collections.abc import Sequence
from functools import partial

from raftcache.cache.errors import RedisError
from raftcache.compat.redis.commands import Args, Expiry, Keys, Reply
from raftcache.compat.redis.commands.arguments import SYNTAX, expiry, integer_argument
from raftcache.compat.redis.commands.rdb.payload import (
    STRING,
    PayloadReader,
    check_footer,
    dump_string,
)
from raftcache.compat.redis.commands.rdb.values import dump_collection, read_collection
from raftcache.compat.redis.commands.spec import MAX_OPTIONS, ONE_KEY, WRITE, CommandSpec

command = partial(CommandSpec, "generic", kind=Keys, keys_at=ONE_KEY, max_args=MAX_OPTIONS)


@command("dump", 2, "readonly", summary="Serializes the value of a key.")
def dump(keys: Keys, args: Args) -> Reply:
    value = keys.get(args[0])
    if value is None:
        return None
    if type(value) is bytes:
        return b"".join(dump_string(value))
    return dump_collection(value)


@command(
    "restore",
    -4,
    WRITE,
    values=3,
    serialized=True,
    options="REPLACE ABSTTL IDLETIME FREQ",
    key_flags="OW update",
    acl="+dangerous",
    summary="Creates a key from a serialized value.",
)
def restore(keys: Keys, args: Args) -> Reply:
    """Execute ``RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ count]``.

    ``IDLETIME`` and ``FREQ`` are validated but ignored, because access times are not stored.
    """
    name, ttl, payload = args[:3]
    replace, absolute = _parse_options(args[3:])
    if args.found and not replace:
        raise RedisError("BUSYKEY Target key name already exists.")
    time = integer_argument(ttl)
    if time < 0:
        raise RedisError("ERR Invalid TTL value, must be >= 0")
    check_footer(payload)
    expires = Expiry(*expiry(time, absolute, "restore", args.now_ms / 1000)) if time else Expiry()
    reader = PayloadReader(payload, args.max_value_bytes)
    value = reader.packed().value() if reader.format == STRING else read_collection(reader)
    if 0 < expires.at_ms <= args.now_ms:
        keys.store(name, None)
    else:
        keys.store(name, value)
        keys.expire(name, expires)
        args.notify("restore")
    return "OK"


def _parse_options(args: Sequence[bytes]) -> tuple[bool, bool]:
    """Validate the options, and return whether ``REPLACE`` and ``ABSTTL`` are present."""
    seen: set[bytes] = set()
    rest = iter(args)
    for arg in rest:
        option = arg.upper()
        seen.add(option)
        if option in (b"REPLACE", b"ABSTTL"):
            continue
        number = next(rest, None) if option in (b"IDLETIME", b"FREQ") else None
        if number is None or {b"IDLETIME", b"FREQ"} <= seen:
            raise RedisError(SYNTAX)
        if option == b"IDLETIME" and integer_argument(number) < 0:
            raise RedisError("ERR Invalid IDLETIME value, must be >= 0")
        if option == b"FREQ" and not 0 <= integer_argument(number) <= 255:
            raise RedisError("ERR Invalid FREQ value, must be >= 0 and <= 255")
    return b"REPLACE" in seen, b"ABSTTL" in seen
