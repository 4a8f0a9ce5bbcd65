"""Sorted set commands."""

from functools import partial
from itertools import pairwise

from tests.compat.redis.same_as_valkey import picking
from tests.compat.redis.same_as_valkey.family import (
    Arguments,
    Draw,
    Exchange,
    Family,
    Send,
    same_shape,
)
from tests.support.valkey import Arg

family = Family(["zadd", 1, "a"], [["zrange", 0, -1, "WITHSCORES"], ["zcard"]], uses=["sets"])


def equal_ignoring_minus_zero(exchange: Exchange) -> bool:
    """Treat -0 as 0. We always store it as 0, and Valkey does so only in a small sorted set."""
    ours, theirs = (
        [b"0" if text == b"-0" else text for text in reply.texts]
        for reply in (exchange.ours, exchange.theirs)
    )
    return same_shape(exchange) and ours == theirs


generates = partial(family.generates, same=equal_ignoring_minus_zero)

ODD_SCORES = (
    *("inf", "-inf", "+inf", "Infinity", "nan", "1e400", "1e-400", "0e-400", "5e-324", "1e308"),
    *("1.", ".5", "1e", "+1", "1_0", "1 ", "1e17", "1e21", "1e-5", "1e-7", 2**53 + 1, 2**62),
)


def score(draw: Draw) -> Arg:
    if draw.chance(0.002 if draw.large else 0.08):
        return draw.choice(ODD_SCORES)
    return draw.one(draw.randint(-2, 3), draw.randint(-2, 3), draw.randint(-30, 30) / 10)


def score_end(draw: Draw) -> str:
    return draw.one("", "", "(") + str(draw.one(score(draw), score(draw), "-inf", "+inf"))


def lex_end(draw: Draw) -> Arg:
    member = draw.member()
    name = member if isinstance(member, bytes) else str(member).encode()
    return draw.one("-", "+", b"[" + name, b"[" + name, b"(" + name, b"(" + name)


def limit(draw: Draw) -> Arguments:
    return draw.maybe("LIMIT", draw.integer(0, 3), draw.integer(-1, 4))


# Lexicographical ranges are defined only if all scores are equal, as in the key "lex".


@generates("zadd", weight=8)
def zadd(draw: Draw) -> Arguments:
    if draw.chance(0.2):
        return ["lex", *(arg for member in draw.some(draw.member) for arg in (0, member))]
    options = [draw.maybe(name, chance=0.12) for name in ("NX", "XX", "GT", "LT", "CH", "INCR")]
    members = draw.some(draw.member, 1 if options[-1] else 5)
    scored = [arg for member in members for arg in (score(draw), member)]
    return [draw.key(), *draw.shuffled(*options), *scored]


@generates("zincrby")
def zincrby(draw: Draw) -> Arguments:
    return [draw.key(), score(draw), draw.member()]


@generates("zrem zmscore")
def with_members(draw: Draw) -> Arguments:
    return [draw.key(), *draw.some(draw.member)]


@generates("zscore")
def zscore(draw: Draw) -> Arguments:
    return [draw.key(), draw.member()]


@generates("zrank zrevrank")
def zrank(draw: Draw) -> Arguments:
    return [draw.key(), draw.member(), *draw.maybe("WITHSCORE")]


@generates("zcard")
def zcard(draw: Draw) -> Arguments:
    return [draw.key()]


@generates("zpopmin zpopmax", weight=0.5)
def zpop(draw: Draw) -> Arguments:
    return [draw.key(), *draw.maybe(draw.integer(-1, 3))]


@generates("zmpop", weight=0.7)
def zmpop(draw: Draw) -> Arguments:
    keys = draw.keys()
    return [len(keys), *keys, draw.one("MIN", "max"), *draw.maybe("COUNT", draw.integer(0, 3))]


@generates("zremrangebyrank", weight=0.5)
def ranks(draw: Draw) -> Arguments:
    return [draw.key(), draw.integer(), draw.integer()]


@generates("zremrangebyscore", weight=0.5)
@generates("zcount")
def scores(draw: Draw) -> Arguments:
    return [draw.key(), score_end(draw), score_end(draw)]


@generates("zremrangebylex", weight=0.5)
@generates("zlexcount")
def names(draw: Draw) -> Arguments:
    key = "lex" if draw.chance(0.8) else draw.key()
    found = set(draw.call_valkey("ZRANGE", key, 0, -1, "WITHSCORES").texts[1::2])
    return [key if len(found) < 2 else "missing", lex_end(draw), lex_end(draw)]


@generates("zrevrange")
def zrevrange(draw: Draw) -> Arguments:
    return [*ranks(draw), *draw.maybe("WITHSCORES")]


@generates("zrangebyscore zrevrangebyscore")
def zrangebyscore(draw: Draw) -> Arguments:
    return [*scores(draw), *draw.shuffled(draw.maybe("WITHSCORES"), limit(draw))]


@generates("zrangebylex zrevrangebylex")
def zrangebylex(draw: Draw) -> Arguments:
    return [*names(draw), *limit(draw)]


@generates("zrange", weight=3)
def zrange(draw: Draw, with_scores: float = 0.4) -> Arguments:
    ends, kind = draw.one((ranks, []), (scores, ["BYSCORE"]), (names, ["BYLEX"]))
    limited = limit(draw) if kind or draw.chance(0.1) else []
    options = kind, limited, draw.maybe("REV"), draw.maybe("WITHSCORES", chance=with_scores)
    return [*ends(draw), *draw.shuffled(*options)]


@generates("zrangestore")
def zrangestore(draw: Draw) -> Arguments:
    return [draw.key(), *zrange(draw, with_scores=0.05)]


@family.avoids
def names_among_different_scores(args: list[bytes]) -> bool:
    return args[:2] == [b"zrangestore", b"lex"]


@family.avoids
def negative_offset(args: list[bytes]) -> bool:
    """Match a negative offset. Redis 7.2 returns nothing, but Valkey counts from the end in a large
    set.
    """
    return any(a.upper() == b"LIMIT" and b[:1] == b"-" for a, b in pairwise(args[2:-1]))


@generates("zunion zinter")
def zunion(draw: Draw, with_scores: float = 0.7) -> Arguments:
    keys = draw.keys()
    weights = draw.maybe("WEIGHTS", *(score(draw) for _ in keys))
    aggregate = draw.maybe("AGGREGATE", draw.one("SUM", "MIN", "max"))
    scored = draw.maybe("WITHSCORES", chance=with_scores)
    return [len(keys), *keys, *draw.shuffled(weights, aggregate, scored)]


@generates("zdiff")
def zdiff(draw: Draw, with_scores: float = 0.7) -> Arguments:
    keys = draw.keys()
    return [len(keys), *keys, *draw.maybe("WITHSCORES", chance=with_scores)]


@generates("zunionstore zinterstore", weight=0.6)
def zunionstore(draw: Draw) -> Arguments:
    return [draw.key(), *zunion(draw, with_scores=0.05)]


@generates("zdiffstore", weight=0.6)
def zdiffstore(draw: Draw) -> Arguments:
    return [draw.key(), *zdiff(draw, with_scores=0.05)]


@generates("zintercard")
def zintercard(draw: Draw) -> Arguments:
    keys = draw.keys()
    return [len(keys), *keys, *draw.maybe("LIMIT", draw.integer(-1, 3))]


@generates("zrandmember", same=picking.equivalent_sample("ZRANGE", "0", "-1", "WITHSCORES"))
def zrandmember(draw: Draw) -> Arguments:
    return [*picking.random_count(draw), *draw.maybe("WITHSCORES", chance=0.4)]


family.avoids(picking.has_huge_count)
family.avoids(picking.has_unusual_cursor)


def same_iteration(exchange: Exchange) -> bool:
    """Compare full iterations, since cursors differ and Valkey formats some scores with more
    digits.
    """
    name, key, _, *options = exchange.args

    def found(send: Send) -> set[tuple[bytes, float | None]]:
        cursor = b""
        texts = list[bytes]()
        while cursor != b"0":
            cursor, *page = send(name, key, cursor or b"0", *options).texts
            texts += page
        if b"NOSCORES" in map(bytes.upper, options):
            return {(member, None) for member in texts}
        return set(zip(texts[::2], map(float, texts[1::2]), strict=True))

    return found(exchange.call_ours) == found(exchange.call_valkey)


generates("zscan", same=same_iteration)(picking.scan)
