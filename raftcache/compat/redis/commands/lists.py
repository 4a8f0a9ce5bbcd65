"""List commands (https://redis.io/docs/latest/commands/?group=list), except the blocking ones."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX, INT64_MIN
from raftcache.cache.types.btree import walk
from raftcache.cache.types.lists import List
from raftcache.cache.types.meter import charge
from raftcache.cache.types.runs import paced
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import (
    SYNTAX,
    integer_argument,
    integer_at_least,
    options,
)
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Array, Reply
from raftcache.compat.redis.commands.spec import CommandSpec

command = partial(CommandSpec, "list")

SEARCH_CHUNK: Final = 4096
"""Number of list elements that a search compares before it lets the event loop run."""


def _search(
    elements: List, element: bytes, args: Args, reverse: bool, limit: int = 0
) -> Iterator[int]:
    """Yield the positions of ``element``, comparing at most ``limit`` (0 for all)."""
    length = len(elements)
    searched = min(limit or length, length)
    for offset in range(0, searched, SEARCH_CHUNK):
        chunk = min(SEARCH_CHUNK, searched - offset)
        charge(chunk // 32, 0)
        start = length - offset - chunk if reverse else offset
        stop = start + chunk
        while (rank := elements.items.find(element, start, stop, reverse)) >= 0:
            args.spend(1)
            yield rank
            start, stop = (start, rank) if reverse else (rank + 1, stop)


def _parse_signed(text: bytes) -> int:
    """Parse an integer whose sign indicates a direction."""
    number = integer_argument(text)
    if number == INT64_MIN:
        raise RedisError(
            f"ERR value is out of range, value must between {-INT64_MAX} and {INT64_MAX}"
        )
    return number


def is_left(arg: bytes) -> bool:
    if arg.upper() not in (b"LEFT", b"RIGHT"):
        raise RedisError(SYNTAX)
    return arg.upper() == b"LEFT"


# -- push and pop

_push_command = partial(command, key_flags="RW insert")


@_push_command(
    "lpush",
    -3,
    "write denyoom fast",
    List,
    native="call_lpush",
    summary="Prepends elements to a list.",
)
@_push_command(
    "rpush",
    -3,
    "write denyoom fast",
    List,
    native="call_rpush",
    summary="Appends elements to a list.",
)
@_push_command(
    "lpushx",
    -3,
    "write denyoom fast",
    List,
    summary="Prepends elements to a list if the list exists.",
)
@_push_command(
    "rpushx",
    -3,
    "write denyoom fast",
    List,
    summary="Appends elements to a list if the list exists.",
)
def push(elements: List, args: Args) -> int:
    if args.found or not args.name.endswith("x"):
        left = args.name.startswith("l")
        for element in args:
            elements.push(element, left)
        args.notify("lpush" if left else "rpush")
    return len(elements)


def _parse_pop(args: Args) -> int | None:
    if len(args) > 1:
        raise RedisError(f"ERR wrong number of arguments for '{args.name}' command")
    return (
        integer_at_least(0, args[0], "ERR value is out of range, must be positive")
        if args
        else None
    )


_pop_command = partial(command, parse=_parse_pop, options="count", key_flags="RW access delete")


@_pop_command(
    "lpop",
    -2,
    "write fast",
    List,
    native="call_lpop",
    summary="Removes and returns the first elements of a list.",
)
@_pop_command(
    "rpop",
    -2,
    "write fast",
    List,
    native="call_rpop",
    summary="Removes and returns the last elements of a list.",
)
def pop(elements: List, args: Args, count: int | None) -> Reply:
    if not args.found:
        return None if count is None else NULL_ARRAY
    if count == 0:
        return []
    args.spend(min(count or 1, len(elements)))
    popped = elements.pop(count or 1, left=args.name == "lpop")
    args.notify(args.name)
    return popped[0] if count is None else [*popped]


class ListPopArgs(NamedTuple):
    """The arguments of ``LMPOP``."""

    keys: Sequence[bytes]
    left: bool
    limit: int


def parse_mpop(argv: Sequence[bytes]) -> ListPopArgs:
    """Parse ``numkeys key [key ...] LEFT | RIGHT [COUNT count]``."""
    end = 1 + integer_at_least(1, argv[0], "ERR numkeys should be greater than 0")
    if end >= len(argv):
        raise RedisError(SYNTAX)
    left = is_left(argv[end])
    count = 0
    for option, value in options(argv[end + 1 :]):
        if option != b"COUNT" or count:
            raise RedisError(SYNTAX)
        count = integer_at_least(1, value, "ERR count should be greater than 0")
    return ListPopArgs(argv[1:end], left, count or 1)


@command(
    "lmpop",
    -4,
    "write movablekeys",
    Keys,
    find_keys=lambda argv: parse_mpop(argv).keys,
    numkeys_at=1,
    options="LEFT RIGHT COUNT",
    key_flags="RW access delete",
    cross_group="pop",
    summary="Pops elements from the first non-empty list.",
)
def lmpop(keys: Keys, args: Args) -> Reply:
    names, left, limit = parse_mpop(args)
    for name in names:
        if length := len(keys.read(name, List)):
            args.spend(min(limit, length))
            args.notify("lpop" if left else "rpop", name)
            return [name, [*keys.change(name, List).pop(limit, left)]]
    return NULL_ARRAY


_move_command = partial(command, keys_at=(1, 2, 1), key_flags="RW access delete, RW insert")


@_move_command(
    "lmove",
    5,
    "write denyoom",
    Keys,
    options="LEFT RIGHT",
    cross_group="move",
    native="step_move",
    summary="Moves an element from one list to another.",
)
@_move_command(
    "rpoplpush",
    3,
    "write denyoom",
    Keys,
    cross_group="move",
    native="step_move",
    summary="Moves the last element of a list to the start of another.",
)
def lmove(keys: Keys, args: Args) -> Reply:
    source, destination, *ends = args
    from_left, to_left = map(is_left, ends) if ends else (False, True)
    if not len(keys.read(source, List)):
        return None
    (element,) = keys.change(source, List).pop(1, from_left)
    keys.change(destination, List).push(element, to_left)
    args.notify("lpush" if to_left else "rpush", destination)
    args.notify("lpop" if from_left else "rpop", source)
    return element


# -- access by index


@command(
    "llen",
    2,
    "readonly fast",
    List,
    key_flags="RO",
    native="call_length",
    summary="Returns the length of a list.",
)
def llen(elements: List, args: Args) -> int:
    return len(elements)


@command(
    "lindex",
    3,
    "readonly",
    List,
    native="call_lindex",
    summary="Returns the list element at an index.",
)
def lindex(elements: List, args: Args) -> Reply:
    rank = elements.rank(integer_argument(args[0])) if args.found else None
    return None if rank is None else elements.items.at(rank)[0]


@command(
    "lset",
    4,
    "write denyoom",
    List,
    key_flags="RW update",
    native="call_lset",
    summary="Replaces the list element at an index.",
)
def lset(elements: List, args: Args) -> Reply:
    if not args.found:
        raise RedisError("ERR no such key")
    rank = elements.rank(integer_argument(args[0]))
    if rank is None:
        raise RedisError("ERR index out of range")
    elements.items.replace(rank, args[1])
    args.notify("lset")
    return "OK"


def _parse_indexes(args: Args) -> list[int]:
    return [integer_argument(index) for index in args]


@command(
    "lrange",
    4,
    "readonly",
    List,
    parse=_parse_indexes,
    native="call_lrange",
    summary="Returns a range of list elements.",
)
def lrange(elements: List, args: Args, indexes: list[int]) -> Reply:
    span = elements.span(*indexes)
    if not span:
        return []
    return Array(len(span), (key for key, _ in walk(elements.items, span.start, span.stop)))


@command(
    "ltrim",
    4,
    "write",
    List,
    parse=_parse_indexes,
    key_flags="RW delete",
    native="call_ltrim",
    summary="Removes the list elements outside a range.",
)
def ltrim(elements: List, args: Args, indexes: list[int]) -> Reply:
    if args.found:
        kept = elements.span(*indexes) or range(0)
        elements.items.delete(kept.stop, len(elements))
        elements.items.delete(0, kept.start)
        args.notify("ltrim")
    return "OK"


# -- access by value


def _parse_after(args: Args) -> bool:
    if args[0].upper() not in (b"BEFORE", b"AFTER"):
        raise RedisError(SYNTAX)
    return args[0].upper() == b"AFTER"


@command(
    "linsert",
    5,
    "write denyoom",
    List,
    parse=_parse_after,
    options="BEFORE AFTER",
    key_flags="RW insert",
    summary="Inserts an element before or after another list element.",
)
def linsert(elements: List, args: Args, after: bool) -> int:
    if not args.found:
        return 0
    _, pivot, element = args
    rank = next(_search(elements, pivot, args, reverse=False), None)
    if rank is None:
        return -1
    elements.items.insert(rank + after, element)
    args.notify("linsert")
    return len(elements)


@command(
    "lrem",
    4,
    "write",
    List,
    parse=lambda args: _parse_signed(args[0]),
    key_flags="RW delete",
    native="call_lrem",
    summary="Removes occurrences of an element from a list.",
)
def lrem(elements: List, args: Args, count: int) -> int:
    """Remove ``count`` occurrences of an element: from the right if negative, or all if 0."""
    ranks = [*islice(_search(elements, args[1], args, reverse=count < 0), abs(count) or None)]
    for rank in paced(ranks if count < 0 else ranks[::-1]):
        elements.items.delete(rank, rank + 1)
    if ranks:
        args.notify("lrem")
    return len(ranks)


class _LposOptions(NamedTuple):
    rank: int = 1
    matches: int | None = None
    maxlen: int = 0


def _parse_search(args: Args) -> _LposOptions:
    search = _LposOptions()
    for option, value in options(args[1:]):
        if option == b"RANK":
            search = search._replace(rank=_parse_signed(value))
            if not search.rank:
                raise RedisError(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the"
                    " second ... or use negative to start from the end of the list"
                )
        elif option == b"COUNT":
            search = search._replace(
                matches=integer_at_least(0, value, "ERR COUNT can't be negative")
            )
        elif option == b"MAXLEN":
            search = search._replace(
                maxlen=integer_at_least(0, value, "ERR MAXLEN can't be negative")
            )
        else:
            raise RedisError(SYNTAX)
    return search


@command(
    "lpos",
    -3,
    "readonly",
    List,
    parse=_parse_search,
    options="RANK COUNT MAXLEN",
    summary="Returns the indexes of matching list elements.",
)
def lpos(elements: List, args: Args, search: _LposOptions) -> Reply:
    found = _search(elements, args[0], args, search.rank < 0, search.maxlen)
    ranks = islice(found, abs(search.rank) - 1, None)
    if search.matches is None:
        return next(ranks, None)
    return [*islice(ranks, search.matches or None)]
