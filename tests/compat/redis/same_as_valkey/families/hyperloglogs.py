"""HyperLogLog commands."""

from tests.compat.redis.same_as_valkey.family import Arguments, Draw, Family

family = Family(["pfadd", "a"], [["strlen"], ["getrange", 16, -1], ["pfcount"]])
"""All bytes are compared except the header, in which only Valkey caches the count."""


@family.generates("pfadd", weight=4)
def pfadd(draw: Draw) -> Arguments:
    elements = draw.some(
        lambda: draw.randbytes(draw.randrange(20)) if draw.large else draw.member()
    )
    return [draw.key(), *elements[: None if draw.chance(0.9) else 0]]


@family.generates("pfcount")
@family.generates("pfmerge", weight=0.5)
def with_keys(draw: Draw) -> Arguments:
    return draw.keys()
