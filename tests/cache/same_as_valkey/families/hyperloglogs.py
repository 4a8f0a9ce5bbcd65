"""HyperLogLogs."""

from __future__ import annotations

from tests.cache.same_as_valkey.family import Draw, Family, Words

family = Family(["pfadd", "a"], [["strlen"], ["getrange", 16, -1], ["pfcount"]])
"""All bytes are compared but those of the header, where only Valkey keeps the last count."""


@family.draws("pfadd", weight=4)
def pfadd(draw: Draw) -> Words:
    elements = draw.some(
        lambda: draw.randbytes(draw.randrange(20)) if draw.large else draw.member()
    )
    return [draw.key(), *elements[: None if draw.chance(0.9) else 0]]


@family.draws("pfcount")
@family.draws("pfmerge", weight=0.5)
def with_keys(draw: Draw) -> Words:
    return draw.keys()
