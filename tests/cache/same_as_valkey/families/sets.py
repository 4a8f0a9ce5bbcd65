"""Sets."""

from __future__ import annotations

from tests.cache.same_as_valkey.family import (
    Draw,
    Exchange,
    Family,
    Words,
    in_any_order,
    same_shape,
)
from tests.cache.same_as_valkey.picking import (
    drawn_alike,
    endless,
    odd_cursor,
    random_count,
    same_iteration,
    scan,
)
from tests.support.valkey import Word

family = Family(example=["SADD", "a", "b"], state=[["SMEMBERS"]])
family.avoids(endless)
family.avoids(odd_cursor)


def member(draw: Draw, key: str) -> Word:
    """The set ``c`` has only integers, for a while."""
    if key == "c" and draw.chance(0.999 if draw.large else 0.95):
        return (
            draw.integer(-9, 9) if draw.chance(0.01) else draw.randint(-3, 900 if draw.large else 5)
        )
    return draw.member()


def same_members(exchange: Exchange) -> bool:
    """The order is promised only for integers."""
    encoding = exchange.ask("OBJECT", "ENCODING", exchange.words[1]).text
    return encoding != b"intset" and in_any_order(exchange)


def popped_alike(exchange: Exchange) -> bool:
    """Valkey takes back what it has popped, and loses what we have."""
    key, ours, theirs = exchange.words[1], exchange.ours.texts, exchange.theirs.texts
    if not same_shape(exchange):
        return False
    exchange.ask("SADD", key, *theirs)
    return exchange.ask("SREM", key, *ours).text == b"%d" % len(ours)


@family.draws("sadd", weight=8)
@family.draws("srem", weight=2)
@family.draws("smismember")
def members(draw: Draw) -> Words:
    key = draw.key()
    return [key, *draw.some(lambda: member(draw, key))]


@family.draws("sismember")
def sismember(draw: Draw) -> Words:
    key = draw.key()
    return [key, member(draw, key)]


@family.draws("scard")
@family.draws("smembers", same=same_members)
def key(draw: Draw) -> Words:
    return [draw.key()]


family.draws("sscan", same=same_iteration(1))(scan)
family.draws("srandmember", same=drawn_alike("SMEMBERS"))(random_count)


@family.draws("spop", same=popped_alike)
def spop(draw: Draw) -> Words:
    return [draw.key(), *draw.maybe(draw.integer(-1, 3))]


@family.draws("smove", weight=2)
def smove(draw: Draw) -> Words:
    key = draw.key()
    return [key, draw.key(), member(draw, key)]


@family.draws("sinter sunion sdiff", same=in_any_order)
def keys(draw: Draw) -> Words:
    return draw.keys()


@family.draws("sinterstore sunionstore sdiffstore", weight=0.5)
def store(draw: Draw) -> Words:
    return [draw.key(), *draw.keys()]


@family.draws("sintercard")
def sintercard(draw: Draw) -> Words:
    names = draw.keys()
    return [len(names), *names, *draw.maybe("LIMIT", draw.integer(-1, 3))]
