"""Hashes."""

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

family = Family(example=["HSET", "a", 1], state=[["HGETALL"]])
family.avoids(endless)
family.avoids(odd_cursor)

FLOATS = ("1.5", "-0.1", "1e3", "0x10", "inf", "-inf", "nan", "1e4932", "3", " 1", "", "1e-20")


def value(draw: Draw) -> Word:
    return draw.one(draw.integer(), draw.integer(), draw.member(), draw.choice(FLOATS))


def pairs(draw: Draw) -> list[Word]:
    return [word for pair in draw.some(lambda: (draw.member(), value(draw))) for word in pair]


def same_fields(exchange: Exchange) -> bool:
    """A small hash has its fields in the order in which they came; others have any."""
    name, key = exchange.words
    if exchange.ask("OBJECT", "ENCODING", key).text == b"listpack":
        return False
    if name != b"hgetall":
        return in_any_order(exchange)
    ours, theirs = (
        dict(zip(reply.texts[::2], reply.texts[1::2], strict=True))
        for reply in (exchange.ours, exchange.theirs)
    )
    return same_shape(exchange) and ours == theirs


@family.draws("hset", weight=6)
@family.draws("hmset")
def hset(draw: Draw) -> Words:
    return [draw.key(), *pairs(draw)]


@family.draws("hsetnx")
def hsetnx(draw: Draw) -> Words:
    return [draw.key(), draw.member(), value(draw)]


@family.draws("hdel hmget", weight=2)
def fields(draw: Draw) -> Words:
    return [draw.key(), *draw.some(draw.member)]


@family.draws("hget hexists hstrlen")
def field(draw: Draw) -> Words:
    return [draw.key(), draw.member()]


@family.draws("hlen")
@family.draws("hgetall hkeys hvals", same=same_fields)
def key(draw: Draw) -> Words:
    return [draw.key()]


@family.draws("hincrby", weight=2)
def hincrby(draw: Draw) -> Words:
    return [draw.key(), draw.member(), draw.integer()]


@family.draws("hincrbyfloat", weight=2)
def hincrbyfloat(draw: Draw) -> Words:
    return [draw.key(), draw.member(), draw.one(draw.integer(), draw.choice(FLOATS))]


family.draws("hscan", same=same_iteration(2))(scan)


@family.draws("hrandfield", same=drawn_alike("HGETALL"))
def hrandfield(draw: Draw) -> Words:
    return [*random_count(draw), *draw.maybe("WITHVALUES")]
