"""Unions, intersections and differences of sorted sets.

Plain sets are accepted as inputs, with a score of 1 for every member. As in Redis, scores are
summed from the smallest input to the largest, because the order affects floating-point rounding.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from math import isnan
from operator import itemgetter
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.types.runs import paced, sort_in_runs
from raftcache.cache.types.sets import Set
from raftcache.cache.types.sorted_sets import Scored, SortedSet
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, Args, Keys
from raftcache.compat.redis.commands.arguments import SYNTAX, double_argument, integer_argument
from raftcache.compat.redis.commands.replies import Reply
from raftcache.compat.redis.commands.sorted_sets.common import command, members_reply, store
from raftcache.compat.redis.commands.spec import CommandSpec

Aggregate = Callable[[float, float], float]


def _nan_to_zero(score: float) -> float:
    """Map NaN, the result of ``inf * 0`` or ``inf - inf``, to 0."""
    return 0.0 if isnan(score) else score


_AGGREGATES: Final[dict[bytes, Aggregate]] = {
    b"SUM": lambda score, other: _nan_to_zero(score + other),
    b"MIN": min,
    b"MAX": max,
}


class _Source(NamedTuple):
    value: SortedSet | Set
    weight: float = 1.0

    def scored(self) -> Iterator[Scored]:
        """Return the members with their unweighted scores."""
        if isinstance(self.value, SortedSet):
            return self.value.scored()
        return ((member, 1.0) for member in self.value)

    def score(self, member: bytes) -> float | None:
        """Return a member's unweighted score, or None if the member is missing."""
        if isinstance(self.value, SortedSet):
            return self.value.score(member)
        return 1.0 if member in self.value else None


class _CombineArgs(NamedTuple):
    sources: list[_Source]
    aggregate: Aggregate
    with_scores: bool
    limit: int

    def sources_by_size(self) -> list[_Source]:
        return sorted(self.sources, key=lambda source: len(source.value))


def _parse_numkeys(name: str, argv: Sequence[bytes]) -> list[bytes]:
    """Return the keys from ``numkeys key [key ...]``."""
    count = integer_argument(argv[0])
    if count < 1:
        raise RedisError(f"ERR at least 1 input key is needed for '{name}' command")
    if count >= len(argv):
        raise RedisError(SYNTAX)
    return list(argv[1 : count + 1])


def _parse_request(keys: Keys, name: str, argv: Sequence[bytes]) -> _CombineArgs:
    """Parse the arguments. As in Redis, key types are checked before the options."""
    sources = [
        _Source(value if isinstance(value := keys.get(key), Set) else keys.read(key, SortedSet))
        for key in _parse_numkeys(name, argv)
    ]
    allowed = COMMANDS_BY_NAME[name].options.encode().split()
    aggregate = _AGGREGATES[b"SUM"]
    with_scores = False
    limit = 0
    rest = iter(argv[len(sources) + 1 :])
    for option in map(bytes.upper, rest):
        needed = {b"WEIGHTS": len(sources), b"WITHSCORES": 0}.get(option, 1)
        operands = list(islice(rest, needed))
        if option not in allowed or len(operands) < needed:
            raise RedisError(SYNTAX)
        if option == b"WEIGHTS":
            sources = [
                _Source(source.value, double_argument(text, "ERR weight value is not a float"))
                for source, text in zip(sources, operands, strict=True)
            ]
        elif option == b"WITHSCORES":
            with_scores = True
        elif option == b"LIMIT":
            negative = "ERR LIMIT can't be negative"
            if (limit := integer_argument(operands[0], negative)) < 0:
                raise RedisError(negative)
        elif operands[0].upper() in _AGGREGATES:
            aggregate = _AGGREGATES[operands[0].upper()]
        else:
            raise RedisError(SYNTAX)
    return _CombineArgs(sources, aggregate, with_scores, limit)


def _union(request: _CombineArgs, args: Args) -> Iterator[Scored]:
    args.spend(sum(len(source.value) for source in request.sources))
    scores: dict[bytes, float] = {}
    for source in request.sources_by_size():
        for member, score in source.scored():
            weighted = _nan_to_zero(score * source.weight)
            before = scores.get(member)
            scores[member] = weighted if before is None else request.aggregate(before, weighted)
    return iter(paced(scores.items()))


def _intersection(request: _CombineArgs, args: Args) -> Iterator[Scored]:
    smallest, *others = request.sources_by_size()
    if not request.limit:
        args.spend(len(smallest.value))
    for member, score in smallest.scored():
        total = _nan_to_zero(score * smallest.weight)
        for source in others:
            other = source.score(member)
            if other is None:
                break
            total = request.aggregate(total, other * source.weight)
        else:
            yield member, total


def _difference(request: _CombineArgs, args: Args) -> Iterator[Scored]:
    first, *others = request.sources
    args.spend(len(first.value))
    remaining = list(first.scored())
    for source in others:
        remaining = [scored for scored in remaining if source.score(scored[0]) is None]
    return iter(remaining)


_COMBINE: Final = {"zunion": _union, "zinter": _intersection, "zdiff": _difference}


def _read_command(name: str, options: str, *, summary: str) -> CommandSpec:
    keys = partial(_parse_numkeys, name)
    return command(
        name,
        -3,
        "readonly movablekeys",
        Keys,
        summary=summary,
        find_keys=keys,
        options=options,
    )


def _store_command(name: str, options: str, *, summary: str) -> CommandSpec:
    return command(
        name,
        -4,
        "write denyoom movablekeys",
        Keys,
        summary=summary,
        keys_at=(1, 1, 1),
        find_keys=lambda argv: [argv[0], *_parse_numkeys(name, argv[1:])],
        options=options,
        key_flags="OW update, RO access",
    )


@_read_command(
    "zunion", "WEIGHTS AGGREGATE WITHSCORES", summary="Returns the union of sorted sets."
)
@_read_command(
    "zinter", "WEIGHTS AGGREGATE WITHSCORES", summary="Returns the intersection of sorted sets."
)
@_read_command("zdiff", "WITHSCORES", summary="Returns the difference of sorted sets.")
def combine(keys: Keys, args: Args) -> Reply:
    request = _parse_request(keys, args.name, args)
    scored = sort_in_runs([*_COMBINE[args.name](request, args)], key=itemgetter(1, 0))
    return members_reply(len(scored), scored, request.with_scores)


@_store_command("zunionstore", "WEIGHTS AGGREGATE", summary="Stores the union of sorted sets.")
@_store_command(
    "zinterstore", "WEIGHTS AGGREGATE", summary="Stores the intersection of sorted sets."
)
@_store_command("zdiffstore", "", summary="Stores the difference of sorted sets.")
def combine_and_store(keys: Keys, args: Args) -> int:
    request = _parse_request(keys, args.name, args[1:])
    scored = _COMBINE[args.name.removesuffix("store")](request, args)
    return store(keys, args, args[0], scored, args.name)


@_read_command(
    "zintercard", "LIMIT", summary="Returns the size of the intersection of sorted sets."
)
def zintercard(keys: Keys, args: Args) -> int:
    request = _parse_request(keys, args.name, args)
    return sum(1 for _ in islice(_intersection(request, args), request.limit or None))
