"""Range commands for sorted sets. Every kind of range is resolved to ranks in logarithmic time."""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.types.sorted_sets import SortedSet
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.encodings.floats import parse_bound
from raftcache.compat.redis.commands.replies import Array, Pairs, Reply
from raftcache.compat.redis.commands.sorted_sets.common import command, store
from raftcache.compat.redis.commands.spec import CommandSpec

Range = Callable[[SortedSet], range]
"""Returns the matching ranks in ascending order. An empty range has an arbitrary start."""
RangeParser = Callable[[bytes, bytes], Range]
"""A function that parses the lower and upper bounds of a range."""


def by_rank(first: bytes, last: bytes) -> Range:
    """Parse an inclusive range of ranks. Negative ranks count from the end."""
    start, end = integer_argument(first), integer_argument(last)

    def ranks(zset: SortedSet) -> range:
        size = len(zset)
        return range(size)[start : None if end == -1 else end + 1]

    return ranks


def by_score(min_text: bytes, max_text: bytes) -> Range:
    """Parse a range of scores. A bound is inclusive unless it starts with ``(``."""
    low, high = (parse_bound(text.removeprefix(b"(")) for text in (min_text, max_text))
    if low is None or high is None:
        raise RedisError("ERR min or max is not a float")
    return lambda zset: range(
        zset.count_below(low, or_equal=min_text.startswith(b"(")),
        zset.count_below(high, or_equal=not max_text.startswith(b"(")),
    )


def by_lex(min_text: bytes, max_text: bytes, reverse: bool = False, offset: int = 0) -> Range:
    """Parse a lexicographical range. A bound is ``[inclusive``, ``(exclusive``, ``-`` or ``+``.

    Redis specifies the result only if all scores are equal, but compares the members alone. The
    result here is the same if the members ascend with their scores, or if the sorted set is small.
    """
    low, high = _lex_bound(min_text, after=b"("), _lex_bound(max_text, after=b"[")

    def ranks(zset: SortedSet) -> range:
        if not zset or low is None:
            return range(0)
        score = zset.at(0)[1]
        size = len(zset)
        if score == zset.at(size - 1)[1]:
            return range(zset.rank(low, score), size if high is None else zset.rank(high, score))
        if zset.is_small:
            return _scan_members([*zset.members()], low, high, reverse, offset)
        search = partial(bisect_left, range(size), key=lambda rank: zset.at(rank)[0])
        return range(search(low), size if high is None else search(high))

    return ranks


def _lex_bound(text: bytes, after: bytes) -> bytes | None:
    """Return the first string after a bound, or None for ``+``.

    The prefix ``after`` places the bound after the named member, and the other prefix before it.
    """
    if text in (b"-", b"+"):
        return b"" if text == b"-" else None
    if not text.startswith((b"(", b"[")):
        raise RedisError("ERR min or max not valid string range item")
    return text[1:] + b"\0" if text.startswith(after) else text[1:]


def _scan_members(
    members: list[bytes], low: bytes, high: bytes | None, reverse: bool, offset: int
) -> range:
    """Emulate Redis's linear search for ``low <= member < high`` in a small sorted set.

    Redis starts at the first member that satisfies the starting bound, skips ``offset`` members,
    and stops at the first that violates the other bound. The members need not be in order.
    """
    above = [member >= low for member in members]
    below = [high is None or member < high for member in members]
    near, far = (below[::-1], above[::-1]) if reverse else (above, below)
    if not (above[-1] and below[0] and far[start := near.index(True)]):
        return range(0)
    size = len(members)
    stop = next((x for x in range(start + max(offset, 0), size) if not far[x]), size)
    return range(size - stop, size - start) if reverse else range(start, stop)


_RANGE_PARSERS: Final[dict[bytes, RangeParser]] = {b"BYSCORE": by_score, b"BYLEX": by_lex}


class RangeQuery(NamedTuple):
    """The parsed arguments of ``ZRANGE`` and its variants."""

    within: Range
    reverse: bool
    with_scores: bool
    limit: slice
    """The ``LIMIT`` option as a slice of the range, in reply order."""
    mirrored: bool
    """Whether rank 0 is the member with the highest score."""

    def ranks(self, zset: SortedSet) -> range:
        """Return the selected ranks in ascending order."""
        ranks = self.within(zset)
        if self.mirrored:
            return range(len(zset) - ranks.stop, len(zset) - ranks.start) or range(0)
        if self.reverse:
            ranks = ranks[::-1][self.limit][::-1]
        else:
            ranks = ranks[self.limit]
        return ranks or range(0)


def _parse_query(
    argv: Sequence[bytes],
    kind: RangeParser | None = None,
    reverse: bool | None = None,
    stored: bool = False,
) -> RangeQuery:
    """Parse ``start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]``.

    If the command name implies ``kind`` or ``reverse``, the corresponding options are not accepted.
    """
    with_scores = False
    offset = 0
    count = -1
    index = 2
    while index < len(argv):
        option = argv[index].upper()
        if option == b"WITHSCORES" and not stored:
            with_scores = True
        elif option == b"LIMIT" and index + 2 < len(argv):
            offset = integer_argument(argv[index + 1])
            count = integer_argument(argv[index + 2])
            index += 2
        elif option == b"REV" and reverse is None:
            reverse = True
        elif option in _RANGE_PARSERS and kind is None:
            kind = _RANGE_PARSERS[option]
        else:
            raise RedisError(SYNTAX)
        index += 1
    if kind is None or kind is by_rank:
        if count != -1:
            raise RedisError(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or"
                " BYLEX"
            )
        reverse = bool(reverse)
        return RangeQuery(by_rank(argv[0], argv[1]), reverse, with_scores, slice(None), reverse)
    if with_scores and kind is by_lex:
        raise RedisError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    if kind is by_lex:
        kind = partial(by_lex, reverse=bool(reverse), offset=offset)
    within = kind(argv[1], argv[0]) if reverse else kind(argv[0], argv[1])
    limit = slice(0) if offset < 0 else slice(offset, None if count < 0 else offset + count)
    return RangeQuery(within, bool(reverse), with_scores, limit, False)


def _read_command(
    name: str,
    options: str,
    kind: RangeParser | None = None,
    reverse: bool | None = None,
    *,
    native: str = "",
    summary: str,
) -> CommandSpec:
    parse = partial(_parse_query, kind=kind, reverse=reverse)
    return command(
        name,
        -4,
        "readonly",
        SortedSet,
        summary=summary,
        parse=parse,
        options=options,
        native=native,
    )


@_read_command(
    "zrange",
    "BYSCORE BYLEX REV LIMIT WITHSCORES",
    native="call_zrange",
    summary="Returns a range of members of a sorted set.",
)
@_read_command(
    "zrevrange",
    "WITHSCORES",
    kind=by_rank,
    reverse=True,
    native="call_zrevrange",
    summary="Returns the members in a range of ranks, in reverse order.",
)
@_read_command(
    "zrangebyscore",
    "LIMIT WITHSCORES",
    kind=by_score,
    reverse=False,
    native="call_zrangebyscore",
    summary="Returns the members in a range of scores.",
)
@_read_command(
    "zrevrangebyscore",
    "LIMIT WITHSCORES",
    kind=by_score,
    reverse=True,
    summary="Returns the members in a range of scores, in reverse order.",
)
@_read_command(
    "zrangebylex",
    "LIMIT",
    kind=by_lex,
    reverse=False,
    summary="Returns the members in a lexicographic range.",
)
@_read_command(
    "zrevrangebylex",
    "LIMIT",
    kind=by_lex,
    reverse=True,
    summary="Returns the members in a lexicographic range, in reverse order.",
)
def zrange(zset: SortedSet, args: Args, query: RangeQuery) -> Reply:
    ranks = query.ranks(zset)
    if query.with_scores:
        return Pairs(len(ranks), zset.scored(ranks, query.reverse))
    return Array(len(ranks), zset.members(ranks, query.reverse))


@command(
    "zrangestore",
    -5,
    "write denyoom",
    Keys,
    keys_at=(1, 2, 1),
    options="BYSCORE BYLEX REV LIMIT",
    key_flags="OW update, RO access",
    summary="Stores a range of members of a sorted set.",
)
def zrangestore(keys: Keys, args: Args) -> int:
    query = _parse_query(args[2:], stored=True)
    source = keys.read(args[1], SortedSet)
    ranks = query.ranks(source)
    args.spend(len(ranks))
    return store(keys, args, args[0], source.scored(ranks), "zrangestore")


def _bounds_parser(kind: RangeParser) -> Callable[[Args], Range]:
    return lambda args: kind(args[0], args[1])


@command(
    "zcount",
    4,
    "readonly fast",
    SortedSet,
    parse=_bounds_parser(by_score),
    summary="Counts the members in a range of scores.",
)
@command(
    "zlexcount",
    4,
    "readonly fast",
    SortedSet,
    parse=_bounds_parser(by_lex),
    summary="Counts the members in a lexicographic range.",
)
def zcount(zset: SortedSet, args: Args, within: Range) -> int:
    return len(within(zset))


_remove_command = partial(command, key_flags="RW delete")


@_remove_command(
    "zremrangebyrank",
    4,
    "write",
    SortedSet,
    parse=_bounds_parser(by_rank),
    native="call_zremrangebyrank",
    summary="Removes the members in a range of ranks.",
)
@_remove_command(
    "zremrangebyscore",
    4,
    "write",
    SortedSet,
    parse=_bounds_parser(by_score),
    native="call_zremrangebyscore",
    summary="Removes the members in a range of scores.",
)
@_remove_command(
    "zremrangebylex",
    4,
    "write",
    SortedSet,
    parse=_bounds_parser(by_lex),
    summary="Removes the members in a lexicographic range.",
)
def zremrange(zset: SortedSet, args: Args, within: Range) -> int:
    ranks = within(zset)
    if ranks:
        zset.delete(ranks)
        args.notify(args.name)
    return len(ranks)
