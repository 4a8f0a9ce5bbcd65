"""Geospatial commands."""

import re
from functools import partial
from math import isclose

from tests.compat.redis.same_as_valkey.family import Arguments, Draw, Exchange, Family, same_shape

family = Family(["geoadd", 1, 2, "a"], [["zrange", 0, -1, "WITHSCORES"]])
family.reworded = {
    rb"(?s)^ERR member .* does not exist$": b"ERR could not decode requested zset member",
    rb"BYRADIUS, BYBOX and BYPOLYGON": b"BYRADIUS and BYBOX",
    rb"specified for geosearch$": b"specified for GEOSEARCH",
    rb"specified for geosearchstore$": b"specified for GEOSEARCHSTORE",
}


def similar_distances(exchange: Exchange) -> bool:
    """Accept tiny differences in long distances, where the last bit of a sine amounts to
    centimeters.
    """
    pairs = zip(exchange.ours.texts, exchange.theirs.texts, strict=False)
    return same_shape(exchange) and all(
        ours == theirs
        or (
            all(re.fullmatch(rb"\d{5,}\.\d{4}", text) for text in (ours, theirs))
            and isclose(float(ours), float(theirs), rel_tol=1e-8)
        )
        for ours, theirs in pairs
    )


generates = partial(family.generates, same=similar_distances)

CENTERS = ((13.4, 52.5), (13.4, 52.5), (0, 0), (179.9, -70), (-70, 84.9))
METERS = {"m": 1, "KM": 1000, "ft": 0.3048, "mi": 1609.34}


def position(draw: Draw) -> Arguments:
    if draw.chance(0.002 if draw.large else 0.03):
        return [draw.one(180, -180, 181, "inf"), draw.one(85.05112878, -85.05112878, 86, 0)]
    if draw.chance(0.2):
        return [draw.uniform(-180, 180), draw.uniform(-85, 85)]
    spread = draw.one(0.001, 0.1)
    return [degrees + draw.uniform(-spread, spread) for degrees in draw.choice(CENTERS)]


def lengths(draw: Draw, count: int) -> Arguments:
    unit = draw.choice(list(METERS))
    maximum = draw.one(0, 300, 3e4, 3e4, 3e6, 3e7)
    return [*(draw.uniform(0, maximum) / METERS[unit] for _ in range(count)), unit]


def member(draw: Draw, key: str) -> Arguments:
    """Return a member of ``key``, usually an existing one."""
    existing = draw.call_valkey("ZRANGE", key, 0, 20)
    return [draw.choice(existing.texts) if existing.items and draw.chance(0.9) else draw.member()]


def options(draw: Draw, with_chance: float = 0.4) -> Arguments:
    return draw.shuffled(
        *(draw.maybe(name, chance=with_chance) for name in ("WITHCOORD", "WITHDIST", "WITHHASH")),
        draw.maybe(draw.one("ASC", "DESC")),
        draw.maybe("COUNT", draw.integer(0, 4), *draw.maybe("ANY"), chance=0.3),
    )


@generates("geoadd", weight=6)
def geoadd(draw: Draw) -> Arguments:
    flags = draw.shuffled(*(draw.maybe(name, chance=0.1) for name in ("NX", "XX", "CH")))
    positions = draw.some(lambda: [*position(draw), draw.member()], 6)
    return [draw.key(), *flags, *(arg for args in positions for arg in args)]


@generates("geopos geohash")
def with_members(draw: Draw) -> Arguments:
    return [draw.key(), *draw.some(draw.member)]


@generates("geodist")
def geodist(draw: Draw) -> Arguments:
    key = draw.key()
    return [key, *member(draw, key), *member(draw, key), *draw.maybe(draw.choice(list(METERS)))]


def around(draw: Draw, by_member: bool, stores: bool) -> Arguments:
    key = draw.key()
    args = [key, *(member(draw, key) if by_member else position(draw)), *lengths(draw, 1)]
    if stores and draw.chance(0.3):
        target = draw.one(["STORE", draw.key()], ["STOREDIST", "distances"])
        return [*args, *options(draw, with_chance=0.02), *target]
    return [*args, *options(draw)]


generates("georadius")(lambda draw: around(draw, by_member=False, stores=True))
generates("georadius_ro")(lambda draw: around(draw, by_member=False, stores=False))
generates("georadiusbymember")(lambda draw: around(draw, by_member=True, stores=True))
generates("georadiusbymember_ro")(lambda draw: around(draw, by_member=True, stores=False))


@generates("geosearch", weight=4)
def geosearch(draw: Draw, with_chance: float = 0.4) -> Arguments:
    key = draw.key()
    center = draw.one(["FROMMEMBER", *member(draw, key)], ["FROMLONLAT", *position(draw)])
    shape = draw.one(["BYRADIUS", *lengths(draw, 1)], ["BYBOX", *lengths(draw, 2)])
    return [key, *draw.shuffled(center, shape, options(draw, with_chance))]


@generates("geosearchstore")
def geosearchstore(draw: Draw) -> Arguments:
    search = geosearch(draw, with_chance=0.02)
    return draw.one([draw.key(), *search], ["distances", *search, "STOREDIST"])


@family.avoids
def reads_stored_distances(args: list[bytes]) -> bool:
    """Match commands that could read stored distances, whose last digits depend on the C
    library.
    """
    if b"distances" in args and args[0] == b"geosearchstore":
        return args[1] != b"distances"
    if b"storedist" in map(bytes.lower, args):
        return [arg.lower() for arg in args[-2:]] != [b"storedist", b"distances"]
    return b"distances" in args
