"""Blocking list pops as a single attempt. Valkey receives them inside ``MULTI``."""

from tests.compat.redis.same_as_valkey.family import Arguments, Draw, Family
from tests.support.valkey import Arg

family = Family(example=["rpush", "x"], state=[["lrange", 0, -1]], uses=["lists"])


def timeout(draw: Draw) -> Arg:
    odd = ("-1", "-0.0001", "1e300", "inf", "nan", "", "1e-9", " 1")
    return draw.choice(odd) if draw.chance(0.1) else draw.one(0, 1, "0.5")


def _end(draw: Draw) -> str:
    return draw.one("LEFT", "RIGHT")


@family.generates("blpop brpop", weight=2)
def blpop(draw: Draw) -> Arguments:
    return [*draw.keys(), timeout(draw)]


@family.generates("blmpop")
def blmpop(draw: Draw) -> Arguments:
    keys = draw.keys()
    return [timeout(draw), len(keys), *keys, _end(draw), *draw.maybe("COUNT", draw.integer(0, 4))]


@family.generates("blmove")
def blmove(draw: Draw) -> Arguments:
    return [draw.key(), draw.key(), _end(draw), _end(draw), timeout(draw)]


@family.generates("brpoplpush")
def brpoplpush(draw: Draw) -> Arguments:
    return [draw.key(), draw.key(), timeout(draw)]
