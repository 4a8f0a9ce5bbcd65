"""Commands that add, remove, look up, pop, sample or scan members of a sorted set."""

from collections.abc import Sequence
from functools import partial
from itertools import takewhile
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.types.member_map import page
from raftcache.cache.types.runs import drained
from raftcache.cache.types.sorted_sets import SCORE_BYTES, Scored, SortedSet, unpack_score
from raftcache.compat.redis.commands import Args, Keys, sampling
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_at_least
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Array, Pairs, Reply, format_double
from raftcache.compat.redis.commands.sorted_sets.common import command, members_reply

ADD_OPTIONS: Final = frozenset(b"NX XX GT LT CH INCR".split())


def _has_incr_option(args: Sequence[bytes]) -> bool:
    """Return whether the ``ZADD`` options, which may repeat, include ``INCR``."""
    return b"INCR" in takewhile(ADD_OPTIONS.__contains__, (arg[:5].upper() for arg in args[2:]))


command(
    "zadd",
    -4,
    "write denyoom fast",
    SortedSet,
    options="NX XX GT LT CH INCR",
    key_flags="RW update",
    reveals=_has_incr_option,
    summary="Adds members to a sorted set or updates their scores.",
).in_c()
command(
    "zincrby", 4, "write denyoom fast", SortedSet, summary="Increments the score of a member."
).in_c()


command(
    "zrem",
    -3,
    "write fast",
    SortedSet,
    key_flags="RW delete",
    summary="Removes members from a sorted set.",
).in_c()


command(
    "zcard",
    2,
    "readonly fast",
    SortedSet,
    key_flags="RO",
    summary="Returns the number of members in a sorted set.",
).in_c()


@command("zscore", 3, "readonly fast", SortedSet, summary="Returns the score of a member.")
def zscore(zset: SortedSet, args: Args) -> Reply:
    return zset.score(args[0])


@command(
    "zmscore", -3, "readonly fast", SortedSet, summary="Returns the scores of several members."
)
def zmscore(zset: SortedSet, args: Args) -> Reply:
    return Array(len(args), map(zset.score, args))


def _parse_with_score(args: Args) -> bool:
    if len(args) > 2:
        raise RedisError(f"ERR wrong number of arguments for '{args.name}' command")
    if len(args) == 2 and args[1].upper() != b"WITHSCORE":
        raise RedisError(SYNTAX)
    return len(args) == 2


_rank_command = partial(command, parse=_parse_with_score, options="WITHSCORE")


@_rank_command(
    "zrank",
    -3,
    "readonly fast",
    SortedSet,
    summary="Returns the rank of a member by ascending score.",
)
@_rank_command(
    "zrevrank",
    -3,
    "readonly fast",
    SortedSet,
    summary="Returns the rank of a member by descending score.",
)
def zrank(zset: SortedSet, args: Args, with_score: bool) -> Reply:
    score = zset.score(args[0])
    if score is None:
        return NULL_ARRAY if with_score else None
    rank = zset.rank(args[0], score)
    if args.name == "zrevrank":
        rank = len(zset) - 1 - rank
    return [rank, score] if with_score else rank


# -- pop commands


def pop(
    zset: SortedSet, args: Args, count: int, highest: bool, name: bytes | None = None
) -> list[Scored]:
    """Pop up to ``count`` members. ``name`` is the key for the keyspace notification."""
    count = min(count, len(zset))
    if not count:
        return []
    args.spend(count)
    ranks = range(len(zset) - count, len(zset)) if highest else range(count)
    popped = list(zset.scored(ranks, reverse=highest))
    zset.delete(ranks.start, ranks.stop)
    args.notify("zpopmax" if highest else "zpopmin", name)
    return popped


def _parse_count(args: Args) -> int:
    if len(args) > 1:
        raise RedisError(SYNTAX)
    return (
        integer_at_least(0, args[0], "ERR value is out of range, must be positive") if args else 1
    )


_pop_command = partial(command, key_flags="RW access delete")


@_pop_command(
    "zpopmin",
    -2,
    "write fast",
    SortedSet,
    parse=_parse_count,
    summary="Removes and returns the members with the lowest scores.",
)
@_pop_command(
    "zpopmax",
    -2,
    "write fast",
    SortedSet,
    parse=_parse_count,
    summary="Removes and returns the members with the highest scores.",
)
def zpop(zset: SortedSet, args: Args, count: int) -> Reply:
    popped = pop(zset, args, count, highest=args.name == "zpopmax")
    return popped[0] if popped and not args else Pairs(len(popped), drained(popped))


class SortedSetPopArgs(NamedTuple):
    """The arguments of ``ZMPOP``."""

    names: list[bytes]
    highest: bool
    limit: int

    @classmethod
    def parse(cls, argv: Sequence[bytes]) -> SortedSetPopArgs:
        """Parse ``numkeys key [key ...] MIN | MAX [COUNT count]``."""
        end = 1 + integer_at_least(1, argv[0], "ERR numkeys should be greater than 0")
        if end >= len(argv) or argv[end].upper() not in (b"MIN", b"MAX"):
            raise RedisError(SYNTAX)
        limit = 1
        rest = argv[end + 1 :]
        if len(rest) >= 2 and rest[0].upper() == b"COUNT":
            limit = integer_at_least(1, rest[1], "ERR count should be greater than 0")
            rest = rest[2:]
        if rest:
            raise RedisError(SYNTAX)
        return cls(list(argv[1:end]), argv[end].upper() == b"MAX", limit)


@_pop_command(
    "zmpop",
    -4,
    "write movablekeys",
    Keys,
    find_keys=lambda argv: SortedSetPopArgs.parse(argv).names,
    options="MIN MAX COUNT",
    cross_group="pop",
    summary="Pops members from the first non-empty sorted set.",
)
def zmpop(keys: Keys, args: Args) -> Reply:
    names, highest, limit = SortedSetPopArgs.parse(args)
    for name in names:
        if popped := pop(keys.change(name, SortedSet), args, limit, highest, name):
            return [name, Array(len(popped), drained(popped))]
    return NULL_ARRAY


# -- sampling and scanning


@command(
    "zrandmember",
    -2,
    "readonly",
    SortedSet,
    parse=partial(sampling.parse_random_count, option=b"WITHSCORES"),
    random=True,
    options="WITHSCORES",
    summary="Returns random members of a sorted set.",
)
def zrandmember(zset: SortedSet, args: Args, parsed: tuple[int | None, bool]) -> Reply:
    count, with_scores = parsed
    if count is None:
        return zset.at(args.random.below(len(zset)))[0] if zset else None
    sample_size, ranks = sampling.random_ranks(len(zset), count, args)
    return members_reply(sample_size, map(zset.at, ranks), with_scores)


@command(
    "zscan",
    -3,
    "readonly",
    SortedSet,
    parse=lambda args: sampling.cursor_argument(args[0]),
    options="MATCH COUNT NOSCORES",
    summary="Iterates over the members of a sorted set.",
)
def zscan(zset: SortedSet, args: Args, cursor: int) -> Reply:
    """Execute ``ZSCAN``. A small sorted set is returned in full, in score order."""
    options = sampling.scan_options(args)
    if zset.is_small:
        found = [(key[SCORE_BYTES:], key) for key in zset.order.keys(0, len(zset))]
        cursor = 0
    else:
        found, cursor = page(zset.scores, cursor, options.limit)
    texts = []
    for member, packed in sampling.filter_matching(found, options.pattern):
        texts += [member] if options.members_only else [member, format_double(unpack_score(packed))]
    return [b"%d" % cursor, texts]
