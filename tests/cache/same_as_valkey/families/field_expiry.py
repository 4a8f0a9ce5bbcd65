"""Fields that expire. Times are long ago or far ahead, so that no clock decides a reply."""

from __future__ import annotations

from collections.abc import Callable

from raftcache.cache.types.integers import parse_integer
from tests.cache.same_as_valkey.families.hashes import pairs
from tests.cache.same_as_valkey.family import Draw, Family, Words, within
from tests.support.valkey import Word

FIELDS = ["FIELDS", 4, "a", "b", "c", "d"]
family = Family(example=["HSET", "a", 1], state=[["HGETALL"], ["HTTL", *FIELDS]], uses=["hashes"])

SLACK_S = 60
YEAR_2100 = 4_102_444_800
UNITS = {"EX": "hexpire", "PX": "hpexpire", "EXAT": "hexpireat", "PXAT": "hpexpireat"}


def time(draw: Draw, unit: str) -> Word:
    """Two times to live are never close to each other."""
    if draw.chance(0.15):
        return draw.one(0, 0, -1, "x", 2**63 - 1, 2**63 // 1000 + 1)
    if unit.endswith("AT"):
        seconds = draw.one(1, YEAR_2100, YEAR_2100 + 1, YEAR_2100 + 2)
    else:
        seconds = 1000 * draw.randrange(1, 2**24)
    return seconds * 1000 + draw.one(0, 499, 500) if unit.startswith("P") else seconds


def fields(draw: Draw) -> list[Word]:
    names = draw.some(draw.member)
    return ["FIELDS", len(names), *names]


def expiry(draw: Draw, other: str) -> list[Word]:
    unit = draw.choice(list(UNITS))
    return draw.one([unit, time(draw, unit)], [unit, time(draw, unit)], [other], [])


@family.avoids
def key_called_fields(words: list[bytes]) -> bool:
    """Valkey takes it for the word."""
    return len(words) > 1 and words[1].upper() == b"FIELDS"


@family.avoids
def soon(words: list[bytes]) -> bool:
    """A spoiled command may have a time to live that ends during the run."""
    times = [words[at + 1] for at, word in enumerate(words[:-1]) if word.upper() in (b"EX", b"PX")]
    times += words[2:3] if words[0] in (b"hexpire", b"hpexpire") else []
    return any(0 < (parse_integer(text) or 0) < 1_000_000 for text in times if len(text) < 5)


def hexpire(unit: str) -> Callable[[Draw], Words]:
    def words(draw: Draw) -> Words:
        conditions = draw.choices(["NX", "XX", "GT", "LT"], k=draw.one(0, 0, 1, 1, 1, 2))
        return [draw.key(), time(draw, unit), *conditions, *fields(draw)]

    return words


for unit, name in UNITS.items():
    family.draws(name)(hexpire(unit))


@family.draws("hpersist hgetdel")
@family.draws("httl hexpiretime", same=within(SLACK_S))
@family.draws("hpttl hpexpiretime", same=within(SLACK_S * 1000))
def key_and_fields(draw: Draw) -> Words:
    return [draw.key(), *fields(draw)]


@family.draws("hgetex", weight=2)
def hgetex(draw: Draw) -> Words:
    options = expiry(draw, "PERSIST") + draw.maybe(*expiry(draw, "PERSIST"), chance=0.1)
    return [draw.key(), *options, *fields(draw)]


@family.draws("hsetex", weight=5)
def hsetex(draw: Draw) -> Words:
    conditions = draw.choices(["NX", "XX", "FNX", "FXX"], k=draw.one(0, 0, 0, 1, 1, 2))
    times = expiry(draw, "KEEPTTL"), draw.maybe(*expiry(draw, "KEEPTTL"), chance=0.1)
    words = pairs(draw)
    return [draw.key(), *draw.shuffled(conditions, *times), "FIELDS", len(words) // 2, *words]
