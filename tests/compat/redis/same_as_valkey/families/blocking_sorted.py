"""Blocking sorted set pops as a single attempt. Valkey receives them inside ``MULTI``."""

from tests.compat.redis.same_as_valkey.families.blocking import timeout
from tests.compat.redis.same_as_valkey.families.sorted_sets import equal_ignoring_minus_zero
from tests.compat.redis.same_as_valkey.family import Arguments, Draw, Family

family = Family(example=["zadd", 1, "a"], state=[["zrange", 0, -1]], uses=["sorted_sets"])


@family.generates("bzpopmin bzpopmax", weight=2, same=equal_ignoring_minus_zero)
def bzpopmin(draw: Draw) -> Arguments:
    return [*draw.keys(), timeout(draw)]


@family.generates("bzmpop", weight=2, same=equal_ignoring_minus_zero)
def bzmpop(draw: Draw) -> Arguments:
    keys = draw.keys()
    count = draw.maybe("COUNT", draw.integer(0, 4))
    return [timeout(draw), len(keys), *keys, draw.one("MIN", "MAX"), *count]
