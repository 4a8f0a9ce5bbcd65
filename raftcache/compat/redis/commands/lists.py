"""List commands (https://redis.io/docs/latest/commands/?group=list), except the blocking ones."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX, INT64_MIN
from raftcache.cache.types.lists import List
from raftcache.cache.types.meter import charge
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import (
    SYNTAX,
    integer_argument,
    integer_at_least,
    options,
)
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Reply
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


_push_command(
    "lpush", -3, "write denyoom fast", List, summary="Prepends elements to a list."
).in_c()
_push_command("rpush", -3, "write denyoom fast", List, summary="Appends elements to a list.").in_c()
_push_command(
    "lpushx",
    -3,
    "write denyoom fast",
    List,
    summary="Prepends elements to a list if the list exists.",
).in_c()
_push_command(
    "rpushx",
    -3,
    "write denyoom fast",
    List,
    summary="Appends elements to a list if the list exists.",
).in_c()


_pop_command = partial(command, options="count", key_flags="RW access delete")


_pop_command(
    "lpop", -2, "write fast", List, summary="Removes and returns the first elements of a list."
).in_c()
_pop_command(
    "rpop", -2, "write fast", List, summary="Removes and returns the last elements of a list."
).in_c()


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
    summary="Moves an element from one list to another.",
)
@_move_command(
    "rpoplpush",
    3,
    "write denyoom",
    Keys,
    cross_group="move",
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


command(
    "llen", 2, "readonly fast", List, key_flags="RO", summary="Returns the length of a list."
).in_c()


command("lindex", 3, "readonly", List, summary="Returns the list element at an index.").in_c()


command(
    "lset",
    4,
    "write denyoom",
    List,
    key_flags="RW update",
    summary="Replaces the list element at an index.",
).in_c()


command("lrange", 4, "readonly", List, summary="Returns a range of list elements.").in_c()


command(
    "ltrim",
    4,
    "write",
    List,
    key_flags="RW delete",
    summary="Removes the list elements outside a range.",
).in_c()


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


command(
    "lrem",
    4,
    "write",
    List,
    key_flags="RW delete",
    summary="Removes occurrences of an element from a list.",
).in_c()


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
