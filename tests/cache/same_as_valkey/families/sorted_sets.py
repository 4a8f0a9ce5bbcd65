"""Sorted sets."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

from tests.cache.same_as_valkey import picking
from tests.cache.same_as_valkey.family import Ask, Draw, Exchange, Family, Words, same_shape
from tests.support.valkey import Word

family = Family(["zadd", 1, "a"], [["zrange", 0, -1, "WITHSCORES"], ["zcard"]], uses=["sets"])


def but_for_minus_zero(exchange: Exchange) -> bool:
    """We keep the score -0 as 0. Valkey does so only in a small set."""
    ours, theirs = (
        [b"0" if text == b"-0" else text for text in reply.texts]
        for reply in (exchange.ours, exchange.theirs)
    )
    return same_shape(exchange) and ours == theirs


draws = partial(family.draws, same=but_for_minus_zero)

ODD_SCORES = (
    *("inf", "-inf", "+inf", "Infinity", "nan", "1e400", "1e-400", "0e-400", "5e-324", "1e308"),
    *("1.", ".5", "1e", "+1", "1_0", "1 ", "1e17", "1e21", "1e-5", "1e-7", 2**53 + 1, 2**62),
)


def score(draw: Draw) -> Word:
    if draw.chance(0.002 if draw.large else 0.08):
        return draw.choice(ODD_SCORES)
    return draw.one(draw.randint(-2, 3), draw.randint(-2, 3), draw.randint(-30, 30) / 10)


def score_end(draw: Draw) -> str:
    return draw.one("", "", "(") + str(draw.one(score(draw), score(draw), "-inf", "+inf"))


def lex_end(draw: Draw) -> Word:
    member = draw.member()
    name = member if isinstance(member, bytes) else str(member).encode()
    return draw.one("-", "+", b"[" + name, b"[" + name, b"(" + name, b"(" + name)


def limit(draw: Draw) -> Words:
    return draw.maybe("LIMIT", draw.integer(0, 3), draw.integer(-1, 4))


# Ranges by name mean something only where all scores are equal, as in the key "lex".


@draws("zadd", weight=8)
def zadd(draw: Draw) -> Words:
    if draw.chance(0.2):
        return ["lex", *(word for member in draw.some(draw.member) for word in (0, member))]
    options = [draw.maybe(name, chance=0.12) for name in ("NX", "XX", "GT", "LT", "CH", "INCR")]
    members = draw.some(draw.member, 1 if options[-1] else 5)
    scored = [word for member in members for word in (score(draw), member)]
    return [draw.key(), *draw.shuffled(*options), *scored]


@draws("zincrby")
def zincrby(draw: Draw) -> Words:
    return [draw.key(), score(draw), draw.member()]


@draws("zrem zmscore")
def with_members(draw: Draw) -> Words:
    return [draw.key(), *draw.some(draw.member)]


@draws("zscore")
def zscore(draw: Draw) -> Words:
    return [draw.key(), draw.member()]


@draws("zrank zrevrank")
def zrank(draw: Draw) -> Words:
    return [draw.key(), draw.member(), *draw.maybe("WITHSCORE")]


@draws("zcard")
def zcard(draw: Draw) -> Words:
    return [draw.key()]


@draws("zpopmin zpopmax", weight=0.5)
def zpop(draw: Draw) -> Words:
    return [draw.key(), *draw.maybe(draw.integer(-1, 3))]


@draws("zmpop", weight=0.7)
def zmpop(draw: Draw) -> Words:
    keys = draw.keys()
    return [len(keys), *keys, draw.one("MIN", "max"), *draw.maybe("COUNT", draw.integer(0, 3))]


@draws("zremrangebyrank", weight=0.5)
def ranks(draw: Draw) -> Words:
    return [draw.key(), draw.integer(), draw.integer()]


@draws("zremrangebyscore", weight=0.5)
@draws("zcount")
def scores(draw: Draw) -> Words:
    return [draw.key(), score_end(draw), score_end(draw)]


@draws("zremrangebylex", weight=0.5)
@draws("zlexcount")
def names(draw: Draw) -> Words:
    key = "lex" if draw.chance(0.8) else draw.key()
    found = set(draw.ask("ZRANGE", key, 0, -1, "WITHSCORES").texts[1::2])
    return [key if len(found) < 2 else "missing", lex_end(draw), lex_end(draw)]


@draws("zrevrange")
def zrevrange(draw: Draw) -> Words:
    return [*ranks(draw), *draw.maybe("WITHSCORES")]


@draws("zrangebyscore zrevrangebyscore")
def zrangebyscore(draw: Draw) -> Words:
    return [*scores(draw), *draw.shuffled(draw.maybe("WITHSCORES"), limit(draw))]


@draws("zrangebylex zrevrangebylex")
def zrangebylex(draw: Draw) -> Words:
    return [*names(draw), *limit(draw)]


@draws("zrange", weight=3)
def zrange(draw: Draw, with_scores: float = 0.4) -> Words:
    ends, kind = draw.one((ranks, []), (scores, ["BYSCORE"]), (names, ["BYLEX"]))
    limited = limit(draw) if kind or draw.chance(0.1) else []
    options = kind, limited, draw.maybe("REV"), draw.maybe("WITHSCORES", chance=with_scores)
    return [*ends(draw), *draw.shuffled(*options)]


@draws("zrangestore")
def zrangestore(draw: Draw) -> Words:
    return [draw.key(), *zrange(draw, with_scores=0.05)]


@family.avoids
def names_among_different_scores(words: list[bytes]) -> bool:
    return words[:2] == [b"zrangestore", b"lex"]


@family.avoids
def negative_offset(words: list[bytes]) -> bool:
    """It finds nothing in Redis 7.2; Valkey counts from the end, but only in a large set."""
    return any(a.upper() == b"LIMIT" and b[:1] == b"-" for a, b in pairwise(words[2:-1]))


@draws("zunion zinter")
def zunion(draw: Draw, with_scores: float = 0.7) -> Words:
    keys = draw.keys()
    weights = draw.maybe("WEIGHTS", *(score(draw) for _ in keys))
    aggregate = draw.maybe("AGGREGATE", draw.one("SUM", "MIN", "max"))
    scored = draw.maybe("WITHSCORES", chance=with_scores)
    return [len(keys), *keys, *draw.shuffled(weights, aggregate, scored)]


@draws("zdiff")
def zdiff(draw: Draw, with_scores: float = 0.7) -> Words:
    keys = draw.keys()
    return [len(keys), *keys, *draw.maybe("WITHSCORES", chance=with_scores)]


@draws("zunionstore zinterstore", weight=0.6)
def zunionstore(draw: Draw) -> Words:
    return [draw.key(), *zunion(draw, with_scores=0.05)]


@draws("zdiffstore", weight=0.6)
def zdiffstore(draw: Draw) -> Words:
    return [draw.key(), *zdiff(draw, with_scores=0.05)]


@draws("zintercard")
def zintercard(draw: Draw) -> Words:
    keys = draw.keys()
    return [len(keys), *keys, *draw.maybe("LIMIT", draw.integer(-1, 3))]


@draws("zrandmember", same=picking.drawn_alike("ZRANGE", "0", "-1", "WITHSCORES"))
def zrandmember(draw: Draw) -> Words:
    return [*picking.random_count(draw), *draw.maybe("WITHSCORES", chance=0.4)]


family.avoids(picking.endless)
family.avoids(picking.odd_cursor)


def same_iteration(exchange: Exchange) -> bool:
    """Whole iterations find the same; cursors differ, and Valkey writes some scores longer."""
    name, key, _, *options = exchange.words

    def found(ask: Ask) -> set[tuple[bytes, float | None]]:
        cursor, texts = b"", list[bytes]()
        while cursor != b"0":
            cursor, *page = ask(name, key, cursor or b"0", *options).texts
            texts += page
        if b"NOSCORES" in map(bytes.upper, options):
            return {(member, None) for member in texts}
        return set(zip(texts[::2], map(float, texts[1::2]), strict=True))

    return found(exchange.ask_ours) == found(exchange.ask)


draws("zscan", same=same_iteration)(picking.scan)
