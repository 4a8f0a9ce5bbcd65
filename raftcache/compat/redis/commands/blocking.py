"""Blocking pops, such as ``BLPOP``, each executed as a single non-blocking attempt.

The commands never block when they run from the log, in ``MULTI`` or in a script. If an attempt
finds nothing, the ``compat.redis.blocking.blocked_clients`` module does the waiting, and a
``WaitCondition`` describes what the client waits for.
"""

from collections.abc import Sequence
from functools import partial
from math import ceil
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX
from raftcache.cache.types.collection import Collection, WaitCondition
from raftcache.cache.types.lists import List
from raftcache.cache.types.sorted_sets import SortedSet
from raftcache.cache.types.streams import Stream, unpack_id
from raftcache.compat.redis.commands import Args, Keys, lists
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Reply
from raftcache.compat.redis.commands.sorted_sets import members
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.native import core

MAX_TIMEOUT_MS: Final = INT64_MAX - 2**41
"""Maximum timeout. Redis rejects a timeout whose deadline overflows a 64-bit Unix time."""


def timeout_ms(text: bytes) -> int:
    """Parse a timeout in seconds and return it in milliseconds. 0 means no timeout."""
    seconds = core.parse_double(text)
    if seconds is None:
        raise RedisError("ERR timeout is not a float or out of range")
    if seconds * 1000 > MAX_TIMEOUT_MS:
        raise RedisError("ERR timeout is out of range")
    if seconds * 1000 <= -1:
        raise RedisError("ERR timeout is negative")
    return ceil(seconds * 1000)


def _replace_args(args: Args, argv: Sequence[bytes]) -> Args:
    args[:] = argv
    return args


_pop_command = partial(CommandSpec, kind=Keys, key_flags="RW access delete")
_multi_key_pop_command = partial(_pop_command, keys_at=(1, -2, 1))


@_multi_key_pop_command(
    "list",
    "blpop",
    -3,
    "write blocking",
    cross_group="pop",
    summary="Pops the first element of a list, blocking until there is one.",
)
@_multi_key_pop_command(
    "list",
    "brpop",
    -3,
    "write blocking",
    cross_group="pop",
    summary="Pops the last element of a list, blocking until there is one.",
)
def blpop(keys: Keys, args: Args) -> Reply:
    timeout_ms(args[-1])
    for name in args[:-1]:
        if len(keys.read(name, List)):
            args.notify(args.name[1:], name)
            return [name, *keys.change(name, List).pop(1, left=args.name == "blpop")]
    return NULL_ARRAY


@_multi_key_pop_command(
    "sorted-set",
    "bzpopmin",
    -3,
    "write blocking fast",
    cross_group="pop",
    summary="Pops the member with the lowest score, blocking until there is one.",
)
@_multi_key_pop_command(
    "sorted-set",
    "bzpopmax",
    -3,
    "write blocking fast",
    cross_group="pop",
    summary="Pops the member with the highest score, blocking until there is one.",
)
def bzpopmin(keys: Keys, args: Args) -> Reply:
    timeout_ms(args[-1])
    for name in args[:-1]:
        highest = args.name == "bzpopmax"
        if popped := members.pop(keys.change(name, SortedSet), args, 1, highest, name):
            return [name, *popped[0]]
    return NULL_ARRAY


@_pop_command(
    "list",
    "blmpop",
    -5,
    "write blocking movablekeys",
    find_keys=lambda argv: lists.parse_mpop(argv[1:]).keys,
    options="LEFT RIGHT COUNT",
    cross_group="pop",
    summary="Pops elements from the first non-empty list, blocking until there is one.",
)
def blmpop(keys: Keys, args: Args) -> Reply:
    timeout_ms(args[0])
    return lists.lmpop(keys, _replace_args(args, args[1:]))


@_pop_command(
    "sorted-set",
    "bzmpop",
    -5,
    "write blocking movablekeys",
    find_keys=lambda argv: members.SortedSetPopArgs.parse(argv[1:]).names,
    options="MIN MAX COUNT",
    cross_group="pop",
    summary="Pops members from the first non-empty sorted set, blocking until there is one.",
)
def bzmpop(keys: Keys, args: Args) -> Reply:
    timeout_ms(args[0])
    return members.zmpop(keys, _replace_args(args, args[1:]))


_move_command = partial(
    CommandSpec, "list", kind=Keys, keys_at=(1, 2, 1), key_flags="RW access delete, RW insert"
)


@_move_command(
    "blmove",
    6,
    "write denyoom blocking",
    options="LEFT RIGHT",
    cross_group="move",
    summary="Moves an element between lists, blocking until there is one.",
)
@_move_command(
    "brpoplpush",
    4,
    "write denyoom blocking",
    cross_group="move",
    summary="Moves the last element of a list to another, blocking until there is one.",
)
def blmove(keys: Keys, args: Args) -> Reply:
    for end in args[2:-1]:
        lists.is_left(end)
    timeout_ms(args[-1])
    return lists.lmove(keys, _replace_args(args, args[:-1]))


# -- wait conditions


def has_wrong_type(value: object, condition: WaitCondition) -> bool:
    return value is not None and getattr(value, "number", 0) != condition.kind


def available(value: object, condition: WaitCondition) -> int:
    """Count the available elements.

    A missing consumer group counts as 1, so that its clients wake up and get an error.
    """
    if not isinstance(value, Collection) or has_wrong_type(value, condition):
        return int(condition.group is not None)
    if not isinstance(value, Stream):
        return len(value)
    if condition.group is None:
        return len(value.span(unpack_id(condition.after) + 1))
    group = value.group(condition.group)
    return 1 if group is None else len(value.span(group.last_id + 1))
