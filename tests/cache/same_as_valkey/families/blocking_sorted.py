"""Pops of sorted sets that wait, as in ``blocking``."""

from __future__ import annotations

from tests.cache.same_as_valkey.families.blocking import timeout
from tests.cache.same_as_valkey.families.sorted_sets import but_for_minus_zero
from tests.cache.same_as_valkey.family import Draw, Family, Words

family = Family(example=["zadd", 1, "a"], state=[["zrange", 0, -1]], uses=["sorted_sets"])


@family.draws("bzpopmin bzpopmax", weight=2, same=but_for_minus_zero)
def bzpopmin(draw: Draw) -> Words:
    return [*draw.keys(), timeout(draw)]


@family.draws("bzmpop", weight=2, same=but_for_minus_zero)
def bzmpop(draw: Draw) -> Words:
    keys, count = draw.keys(), draw.maybe("COUNT", draw.integer(0, 4))
    return [timeout(draw), len(keys), *keys, draw.one("MIN", "MAX"), *count]
