"""Hash commands."""

from tests.compat.redis.same_as_valkey.family import (
    Arguments,
    Draw,
    Exchange,
    Family,
    in_any_order,
    same_shape,
)
from tests.compat.redis.same_as_valkey.picking import (
    equivalent_sample,
    has_huge_count,
    has_unusual_cursor,
    random_count,
    same_iteration,
    scan,
)
from tests.support.valkey import Arg

family = Family(example=["HSET", "a", 1], state=[["HGETALL"]])
family.avoids(has_huge_count)
family.avoids(has_unusual_cursor)

FLOATS = ("1.5", "-0.1", "1e3", "0x10", "inf", "-inf", "nan", "1e4932", "3", " 1", "", "1e-20")


def value(draw: Draw) -> Arg:
    return draw.one(draw.integer(), draw.integer(), draw.member(), draw.choice(FLOATS))


def pairs(draw: Draw) -> list[Arg]:
    return [arg for pair in draw.some(lambda: (draw.member(), value(draw))) for arg in pair]


def same_fields(exchange: Exchange) -> bool:
    """Accept any field order, except for a small hash, which must keep insertion order."""
    name, key = exchange.args
    if exchange.call_valkey("OBJECT", "ENCODING", key).text == b"listpack":
        return False
    if name != b"hgetall":
        return in_any_order(exchange)
    ours, theirs = (
        dict(zip(reply.texts[::2], reply.texts[1::2], strict=True))
        for reply in (exchange.ours, exchange.theirs)
    )
    return same_shape(exchange) and ours == theirs


@family.generates("hset", weight=6)
@family.generates("hmset")
def hset(draw: Draw) -> Arguments:
    return [draw.key(), *pairs(draw)]


@family.generates("hsetnx")
def hsetnx(draw: Draw) -> Arguments:
    return [draw.key(), draw.member(), value(draw)]


@family.generates("hdel hmget", weight=2)
def fields(draw: Draw) -> Arguments:
    return [draw.key(), *draw.some(draw.member)]


@family.generates("hget hexists hstrlen")
def field(draw: Draw) -> Arguments:
    return [draw.key(), draw.member()]


@family.generates("hlen")
@family.generates("hgetall hkeys hvals", same=same_fields)
def key(draw: Draw) -> Arguments:
    return [draw.key()]


@family.generates("hincrby", weight=2)
def hincrby(draw: Draw) -> Arguments:
    return [draw.key(), draw.member(), draw.integer()]


@family.generates("hincrbyfloat", weight=2)
def hincrbyfloat(draw: Draw) -> Arguments:
    return [draw.key(), draw.member(), draw.one(draw.integer(), draw.choice(FLOATS))]


family.generates("hscan", same=same_iteration(2))(scan)


@family.generates("hrandfield", same=equivalent_sample("HGETALL"))
def hrandfield(draw: Draw) -> Arguments:
    return [*random_count(draw), *draw.maybe("WITHVALUES")]


# Valkey's argument errors for field TTLs differ from those of Redis 7.4.
@family.generates("httl hpttl hexpiretime hpexpiretime hpersist", weight=0.3, mutable=False)
@family.generates("hgetdel")
def counted_fields(draw: Draw) -> Arguments:
    names = draw.some(draw.member)
    return [draw.key(), "FIELDS", len(names), *names]
