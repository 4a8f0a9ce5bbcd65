"""Hash field expiration. Times are far in the past or future, so no reply depends on the clock."""

from __future__ import annotations

from collections.abc import Callable

from raftcache.cache.types.integers import parse_integer
from tests.compat.redis.same_as_valkey.families.hashes import pairs
from tests.compat.redis.same_as_valkey.family import Arguments, Draw, Family, within
from tests.support.valkey import Arg

FIELDS = ["FIELDS", 4, "a", "b", "c", "d"]
family = Family(example=["HSET", "a", 1], state=[["HGETALL"], ["HTTL", *FIELDS]], uses=["hashes"])

SLACK_S = 60
YEAR_2100 = 4_102_444_800
UNITS = {"EX": "hexpire", "PX": "hpexpire", "EXAT": "hexpireat", "PXAT": "hpexpireat"}


def time(draw: Draw, unit: str) -> Arg:
    """Return an expiration time in ``unit``. Distinct TTLs are never close to each other."""
    if draw.chance(0.15):
        return draw.one(0, 0, -1, "x", 2**63 - 1, 2**63 // 1000 + 1)
    if unit.endswith("AT"):
        seconds = draw.one(1, YEAR_2100, YEAR_2100 + 1, YEAR_2100 + 2)
    else:
        seconds = 1000 * draw.randrange(1, 2**24)
    return seconds * 1000 + draw.one(0, 499, 500) if unit.startswith("P") else seconds


def fields(draw: Draw) -> list[Arg]:
    names = draw.some(draw.member)
    return ["FIELDS", len(names), *names]


def expiry(draw: Draw, other: str) -> list[Arg]:
    unit = draw.choice(list(UNITS))
    return draw.one([unit, time(draw, unit)], [unit, time(draw, unit)], [other], [])


@family.avoids
def key_called_fields(args: list[bytes]) -> bool:
    """Match a key named ``FIELDS``, which Valkey mistakes for the keyword."""
    return len(args) > 1 and args[1].upper() == b"FIELDS"


@family.avoids
def has_short_ttl(args: list[bytes]) -> bool:
    """Match a mutated command whose TTL could elapse during the run."""
    times = [
        args[index + 1] for index, word in enumerate(args[:-1]) if word.upper() in (b"EX", b"PX")
    ]
    times += args[2:3] if args[0] in (b"hexpire", b"hpexpire") else []
    return any(0 < (parse_integer(text) or 0) < 1_000_000 for text in times if len(text) < 5)


def hexpire(unit: str) -> Callable[[Draw], Arguments]:
    def args(draw: Draw) -> Arguments:
        conditions = draw.choices(["NX", "XX", "GT", "LT"], k=draw.one(0, 0, 1, 1, 1, 2))
        return [draw.key(), time(draw, unit), *conditions, *fields(draw)]

    return args


for unit, name in UNITS.items():
    family.generates(name)(hexpire(unit))


@family.generates("hpersist hgetdel")
@family.generates("httl hexpiretime", same=within(SLACK_S))
@family.generates("hpttl hpexpiretime", same=within(SLACK_S * 1000))
def key_and_fields(draw: Draw) -> Arguments:
    return [draw.key(), *fields(draw)]


@family.generates("hgetex", weight=2)
def hgetex(draw: Draw) -> Arguments:
    options = expiry(draw, "PERSIST") + draw.maybe(*expiry(draw, "PERSIST"), chance=0.1)
    return [draw.key(), *options, *fields(draw)]


@family.generates("hsetex", weight=5)
def hsetex(draw: Draw) -> Arguments:
    conditions = draw.choices(["NX", "XX", "FNX", "FXX"], k=draw.one(0, 0, 0, 1, 1, 2))
    times = expiry(draw, "KEEPTTL"), draw.maybe(*expiry(draw, "KEEPTTL"), chance=0.1)
    args = pairs(draw)
    return [draw.key(), *draw.shuffled(conditions, *times), "FIELDS", len(args) // 2, *args]
