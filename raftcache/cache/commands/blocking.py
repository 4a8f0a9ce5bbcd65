"""Pops that wait (``BLPOP`` and its like), as one attempt: so they are in the log, in ``MULTI`` and
in scripts. And ``Awaited``: what a client that has found nothing waits for
(``cluster.blocking.blocked_clients``)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import ceil
from typing import Final

import msgspec

from raftcache.cache.commands import NUMBERED, Args, DeclaredCommand, Keys, command, lists
from raftcache.cache.commands.lists import List
from raftcache.cache.commands.replies import NULL_ARRAY, Reply
from raftcache.cache.commands.sets import Set
from raftcache.cache.commands.sorted_sets import members
from raftcache.cache.commands.sorted_sets.sorted_set import SortedSet
from raftcache.cache.commands.streams.ids import unpack_id
from raftcache.cache.commands.streams.stream import Stream
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX
from raftcache.cache.types.collection import Collection
from raftcache.cache.types.floats import parse_double

MAX_TIMEOUT_MS: Final = INT64_MAX - 2**41
"""Redis refuses a time-out that would end beyond 64 bits of Unix time."""


def timeout_ms(text: bytes) -> int:
    """A time-out in seconds; 0: none."""
    seconds = parse_double(text)
    if seconds is None:
        raise RedisError("ERR timeout is not a float or out of range")
    if seconds * 1000 > MAX_TIMEOUT_MS:
        raise RedisError("ERR timeout is out of range")
    if seconds * 1000 <= -1:
        raise RedisError("ERR timeout is negative")
    return ceil(seconds * 1000)


def _without(args: Args, words: Sequence[bytes]) -> Args:
    """Leave only these words in ``args``."""
    args[:] = words
    return args


_popping = partial(command, kind=Keys, key_flags="RW access delete")
_first = partial(_popping, keys_at=(1, -2, 1))


@_first("list", "blpop", -3, "write blocking", number=440)
@_first("list", "brpop", -3, "write blocking", number=441)
def blpop(keys: Keys, args: Args) -> Reply:
    timeout_ms(args[-1])
    for name in args[:-1]:
        if len(keys.read(name, List)):
            args.notify(args.name[1:], name)
            return [name, *keys.change(name, List).pop(1, left=args.name == "blpop")]
    return NULL_ARRAY


@_first("sorted-set", "bzpopmin", -3, "write blocking fast", number=442)
@_first("sorted-set", "bzpopmax", -3, "write blocking fast", number=443)
def bzpopmin(keys: Keys, args: Args) -> Reply:
    timeout_ms(args[-1])
    for name in args[:-1]:
        highest = args.name == "bzpopmax"
        if popped := members.pop(keys.change(name, SortedSet), args, 1, highest, name):
            return [name, *popped[0]]
    return NULL_ARRAY


@_popping(
    "list",
    "blmpop",
    -5,
    "write blocking movablekeys",
    number=444,
    keys=lambda words: lists.parse_mpop(words[1:]).keys,
    options="LEFT RIGHT COUNT",
)
def blmpop(keys: Keys, args: Args) -> Reply:
    timeout_ms(args[0])
    return lists.lmpop(keys, _without(args, args[1:]))


@_popping(
    "sorted-set",
    "bzmpop",
    -5,
    "write blocking movablekeys",
    number=445,
    keys=lambda words: members.MultiPop.parse(words[1:]).names,
    options="MIN MAX COUNT",
)
def bzmpop(keys: Keys, args: Args) -> Reply:
    timeout_ms(args[0])
    return members.zmpop(keys, _without(args, args[1:]))


_moving = partial(
    command, "list", kind=Keys, keys_at=(1, 2, 1), key_flags="RW access delete, RW insert"
)


@_moving("blmove", 6, "write denyoom blocking", number=446, options="LEFT RIGHT")
@_moving("brpoplpush", 4, "write denyoom blocking", number=447)
def blmove(keys: Keys, args: Args) -> Reply:
    for end in args[2:-1]:
        lists.is_left(end)
    timeout_ms(args[-1])
    return lists.lmove(keys, _without(args, args[:-1]))


# -- moves over groups

NOT_THERE: Final = "TRYAGAIN The element was taken by others every time; nothing was moved"


def _expect(keys: Keys, args: Args) -> Reply:
    """``key LEFT | RIGHT | MEMBER element``: fails unless the element is there."""
    name, where, element = args
    if where == b"MEMBER":
        there = element in keys.read(name, Set)
    else:
        items = keys.read(name, List).items
        end = 0 if where == b"LEFT" else len(items) - 1
        there = len(items) > 0 and items.at(end)[0] == element
    if not there:
        raise RedisError(NOT_THERE)
    return 1


EXPECT: Final = DeclaredCommand(
    "generic", "expect", 4, "readonly fast", _expect, 448, {}, Keys, lambda words: words[:1]
)
"""The condition of a transaction that moves an element to another group. No client can call it."""
NUMBERED[EXPECT.number] = EXPECT


# -- waiting


class Awaited(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Elements of ``key``, which is to have the type with the number ``kind``. Of a stream: entries
    that the consumer ``group`` has not had, or without one those ``after`` a packed ID."""

    key: bytes
    kind: int
    after: bytes = b""
    group: bytes | None = None


def refuses(value: object, awaited: Awaited) -> bool:
    """Whether a key with this ``value`` has another type."""
    return value is not None and getattr(value, "number", 0) != awaited.kind


def available(value: object, awaited: Awaited) -> int:
    """The number of awaited elements in the key's ``value``. A consumer whose group is gone has to
    hear that, so for it there is one."""
    if not isinstance(value, Collection) or refuses(value, awaited):
        return int(awaited.group is not None)
    if not isinstance(value, Stream):
        return len(value)
    if awaited.group is None:
        return len(value.span(unpack_id(awaited.after) + 1))
    group = value.group(awaited.group)
    return 1 if group is None else len(value.span(group.last_id + 1))
