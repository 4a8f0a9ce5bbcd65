"""HyperLogLog commands (https://redis.io/docs/latest/commands/?group=hyperloglog).

A HyperLogLog is a string in the format of ``compat.redis.commands.encodings.hyperloglog``.
"""

from functools import partial
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.types.meter import charge
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.context import WRONG_TYPE
from raftcache.compat.redis.commands.encodings import hyperloglog
from raftcache.compat.redis.commands.spec import CommandSpec

command = partial(CommandSpec, "hyperloglog")

_RESULT_STEPS: Final = 1000
"""Fixed cost of estimating or encoding a union, even an empty one."""


def _read(keys: Keys, name: bytes) -> bytes | None:
    value = keys.get(name)
    if value is None:
        return None
    if not isinstance(value, bytes):
        raise RedisError(WRONG_TYPE)
    hyperloglog.check(value)
    charge(hyperloglog.decoding_steps(value), len(value))
    return value


@command(
    "pfadd",
    -2,
    "write denyoom fast",
    Keys,
    keys_at=(1, 1, 1),
    key_flags="RW insert",
    summary="Adds elements to a HyperLogLog.",
)
def pfadd(keys: Keys, args: Args) -> int:
    name, *elements = args
    before = _read(keys, name)
    after = hyperloglog.add(before or hyperloglog.EMPTY, elements)
    if after == before:
        return 0
    keys.store(name, after, keep_expiry=True)
    args.notify("pfadd", name)
    return 1


def _read_all(keys: Keys, args: Args) -> list[bytes]:
    values = [value for name in dict.fromkeys(args) if (value := _read(keys, name))]
    charge(_RESULT_STEPS, 0)
    return values


@command(
    "pfcount",
    -2,
    "readonly",
    Keys,
    keys_at=(1, -1, 1),
    key_flags="RW access",
    summary="Estimates the number of distinct elements in HyperLogLogs.",
)
def pfcount(keys: Keys, args: Args) -> int:
    """Unlike in Redis, this is read-only and does not cache the count in the value."""
    return hyperloglog.count(hyperloglog.union(_read_all(keys, args)))


@command(
    "pfmerge",
    -2,
    "write denyoom",
    Keys,
    keys_at=(1, -1, 1),
    key_flags="RW access insert, RO access",
    summary="Merges HyperLogLogs into one key.",
)
def pfmerge(keys: Keys, args: Args) -> str:
    keys.store(args[0], hyperloglog.merge(_read_all(keys, args)), keep_expiry=True)
    args.notify("pfadd", args[0])
    return "OK"
