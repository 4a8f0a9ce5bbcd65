"""Set commands (https://redis.io/docs/latest/commands/?group=set)."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice

from raftcache.cache.errors import RedisError
from raftcache.cache.types.runs import paced
from raftcache.cache.types.sets import Set
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_at_least, options
from raftcache.compat.redis.commands.replies import Array, Members, Reply
from raftcache.compat.redis.commands.sampling import (
    cursor_argument,
    filter_matching,
    parse_random_count,
    random_ranks,
    scan_options,
)
from raftcache.compat.redis.commands.spec import CommandSpec

command = partial(CommandSpec, "set")


# -- single-set commands


command(
    "sadd", -3, "write denyoom fast", Set, key_flags="RW insert", summary="Adds members to a set."
).in_c()


command(
    "srem", -3, "write fast", Set, key_flags="RW delete", summary="Removes members from a set."
).in_c()


command(
    "scard",
    2,
    "readonly fast",
    Set,
    key_flags="RO",
    summary="Returns the number of members in a set.",
).in_c()


command(
    "sismember",
    3,
    "readonly fast",
    Set,
    key_flags="RO",
    summary="Checks whether a set contains a member.",
).in_c()


@command(
    "smismember",
    -3,
    "readonly fast",
    Set,
    summary="Checks whether a set contains each of several members.",
)
def smismember(members: Set, args: Args) -> Reply:
    return [int(member in members) for member in paced(args)]


@command("smembers", 2, "readonly", Set, summary="Returns all members of a set.")
def smembers(members: Set, args: Args) -> Reply:
    return Members(len(members), members)


@command(
    "sscan",
    -3,
    "readonly",
    Set,
    parse=lambda args: cursor_argument(args[0]),
    options="MATCH COUNT",
    summary="Iterates over the members of a set.",
)
def sscan(members: Set, args: Args, cursor: int) -> Reply:
    pattern, count, _ = scan_options(args)
    found, cursor = members.page(cursor, count)
    return [b"%d" % cursor, [member for member, _ in filter_matching(found, pattern)]]


def _parse_random_count(args: Args) -> int | None:
    if len(args) > 1:
        raise RedisError(SYNTAX)
    return parse_random_count(args)[0]


@command(
    "srandmember",
    -2,
    "readonly",
    Set,
    parse=_parse_random_count,
    random=True,
    summary="Returns random members of a set.",
)
def srandmember(members: Set, args: Args, count: int | None) -> Reply:
    if count is None:
        return members.at(args.random.below(len(members)))[0] if members else None
    count, ranks = random_ranks(len(members), count, args)
    return Array(count, (members.at(rank)[0] for rank in ranks))


def _parse_pop_count(args: Args) -> int | None:
    if len(args) > 1:
        raise RedisError(SYNTAX)
    return (
        integer_at_least(0, args[0], "ERR value is out of range, must be positive")
        if args
        else None
    )


@command(
    "spop",
    -2,
    "write fast",
    Set,
    parse=_parse_pop_count,
    random=True,
    key_flags="RW access delete",
    summary="Removes and returns random members of a set.",
)
def spop(members: Set, args: Args, count: int | None) -> Reply:
    number, ranks = random_ranks(len(members), 1 if count is None else count, args)
    args.spend(number)
    if number == len(members) > 1:
        popped = [*members]
        for part in members.parts:
            part.delete(0, len(part))
    else:
        popped = [members.at(rank)[0] for rank in ranks]
        for member in popped:
            members.discard(member)
    if popped:
        args.notify("spop")
    if count is None:
        return popped[0] if popped else None
    return Members(number, popped)


# -- multi-set commands


@command(
    "smove",
    4,
    "write fast",
    Keys,
    keys_at=(1, 2, 1),
    key_flags="RW access delete, RW insert",
    cross_group="move",
    summary="Moves a member from one set to another.",
)
def smove(keys: Keys, args: Args) -> int:
    source, destination, member = args
    if keys.get(source) is None:
        return 0
    members = keys.change(source, Set)
    others = keys.change(destination, Set)
    if source == destination:
        return int(member in members)
    if not members.discard(member):
        return 0
    args.notify("srem")
    if others.put(member):
        args.notify("sadd", destination)
    return 1


def _intersect(sets: list[Set]) -> Iterator[bytes]:
    smallest, *others = sorted(sets, key=len)
    for member in smallest:
        if all(member in other for other in others):
            yield member


def _combine_sets(keys: Keys, names: Sequence[bytes], args: Args) -> Set:
    """Return the intersection, union or difference, depending on the command name."""
    start = args.name.startswith("sdiff")  # the first set of a difference may also be subtracted
    sets = [keys.read(name, Set) for name in (*names[:start], *dict.fromkeys(names[start:]))]
    if args.name.startswith("sinter"):
        args.spend(min(map(len, sets)))
        return Set.of(_intersect(sets))
    if args.name.startswith("sunion"):
        args.spend(sum(map(len, sets)))
        return Set.of(chain(*sets))
    args.spend(len(sets[0]))
    remaining = dict.fromkeys(sets[0])
    for other in sets[1:]:
        for member in (
            other if len(other) < len(remaining) else paced([m for m in remaining if m in other])
        ):
            remaining.pop(member, None)
    return Set.of(paced(remaining))


_read_command = partial(command, arity=-2, flags="readonly", kind=Keys, keys_at=(1, -1, 1))
_store_command = partial(
    _read_command, arity=-3, flags="write denyoom", key_flags="OW update, RO access"
)


@_read_command("sinter", summary="Returns the intersection of sets.")
@_read_command("sunion", summary="Returns the union of sets.")
@_read_command("sdiff", summary="Returns the difference of sets.")
def combine(keys: Keys, args: Args) -> Reply:
    result = _combine_sets(keys, args, args)
    return Members(len(result), result)


@_store_command(
    "sinterstore", key_flags="RW update, RO access", summary="Stores the intersection of sets."
)
@_store_command("sunionstore", summary="Stores the union of sets.")
@_store_command("sdiffstore", summary="Stores the difference of sets.")
def combine_and_store(keys: Keys, args: Args) -> int:
    result = _combine_sets(keys, args[1:], args)
    keys.store(args[0], result or None)
    if result:
        args.notify(args.name)
    return len(result)


def _parse_numkeys(argv: Sequence[bytes]) -> list[bytes]:
    count = integer_at_least(1, argv[0], "ERR numkeys should be greater than 0")
    if count >= len(argv):
        raise RedisError("ERR Number of keys can't be greater than number of args")
    return list(argv[1 : count + 1])


@command(
    "sintercard",
    -3,
    "readonly movablekeys",
    Keys,
    find_keys=_parse_numkeys,
    options="LIMIT",
    summary="Returns the size of the intersection of sets.",
)
def sintercard(keys: Keys, args: Args) -> int:
    names = _parse_numkeys(args)
    limit = 0
    for option, text in options(args[len(names) + 1 :]):
        if option != b"LIMIT":
            raise RedisError(SYNTAX)
        limit = integer_at_least(0, text, "ERR LIMIT can't be negative")
    common = _intersect([keys.read(name, Set) for name in dict.fromkeys(names)])
    return sum(1 for _ in islice(common, limit or None))
