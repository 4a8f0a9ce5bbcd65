"""Set commands."""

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

family = Family(example=["SADD", "a", "b"], state=[["SMEMBERS"]])
family.avoids(has_huge_count)
family.avoids(has_unusual_cursor)


def member(draw: Draw, key: str) -> Arg:
    """Return a member for ``key``. The set ``c`` gets mostly integers, so it stays an intset for a
    while.
    """
    if key == "c" and draw.chance(0.999 if draw.large else 0.95):
        return (
            draw.integer(-9, 9) if draw.chance(0.01) else draw.randint(-3, 900 if draw.large else 5)
        )
    return draw.member()


def same_members(exchange: Exchange) -> bool:
    """Accept any order, except for an intset, whose order is guaranteed."""
    encoding = exchange.call_valkey("OBJECT", "ENCODING", exchange.args[1]).text
    return encoding != b"intset" and in_any_order(exchange)


def equivalent_pop(exchange: Exchange) -> bool:
    """Resynchronize Valkey after ``SPOP`` by restoring its popped members and removing ours."""
    key = exchange.args[1]
    ours = exchange.ours.texts
    theirs = exchange.theirs.texts
    if not same_shape(exchange):
        return False
    exchange.call_valkey("SADD", key, *theirs)
    return exchange.call_valkey("SREM", key, *ours).text == b"%d" % len(ours)


@family.generates("sadd", weight=8)
@family.generates("srem", weight=2)
@family.generates("smismember")
def members(draw: Draw) -> Arguments:
    key = draw.key()
    return [key, *draw.some(lambda: member(draw, key))]


@family.generates("sismember")
def sismember(draw: Draw) -> Arguments:
    key = draw.key()
    return [key, member(draw, key)]


@family.generates("scard")
@family.generates("smembers", same=same_members)
def key(draw: Draw) -> Arguments:
    return [draw.key()]


family.generates("sscan", same=same_iteration(1))(scan)
family.generates("srandmember", same=equivalent_sample("SMEMBERS"))(random_count)


@family.generates("spop", same=equivalent_pop)
def spop(draw: Draw) -> Arguments:
    return [draw.key(), *draw.maybe(draw.integer(-1, 3))]


@family.generates("smove", weight=2)
def smove(draw: Draw) -> Arguments:
    key = draw.key()
    return [key, draw.key(), member(draw, key)]


@family.generates("sinter sunion sdiff", same=in_any_order)
def keys(draw: Draw) -> Arguments:
    return draw.keys()


@family.generates("sinterstore sunionstore sdiffstore", weight=0.5)
def store(draw: Draw) -> Arguments:
    return [draw.key(), *draw.keys()]


@family.generates("sintercard")
def sintercard(draw: Draw) -> Arguments:
    names = draw.keys()
    return [len(names), *names, *draw.maybe("LIMIT", draw.integer(-1, 3))]
