"""Geographic indexes."""

from __future__ import annotations

import re
from functools import partial
from math import isclose

from tests.cache.same_as_valkey.family import Draw, Exchange, Family, Words, same_shape

family = Family(["geoadd", 1, 2, "a"], [["zrange", 0, -1, "WITHSCORES"]])
family.reworded = {
    rb"(?s)^ERR member .* does not exist$": b"ERR could not decode requested zset member",
    rb"BYRADIUS, BYBOX and BYPOLYGON": b"BYRADIUS and BYBOX",
    rb"specified for geosearch$": b"specified for GEOSEARCH",
    rb"specified for geosearchstore$": b"specified for GEOSEARCHSTORE",
}


def nearly_as_far(exchange: Exchange) -> bool:
    """Across half of the earth, the last bit of a sine makes centimetres of a distance."""
    pairs = zip(exchange.ours.texts, exchange.theirs.texts, strict=False)
    return same_shape(exchange) and all(
        ours == theirs
        or (
            all(re.fullmatch(rb"\d{5,}\.\d{4}", text) for text in (ours, theirs))
            and isclose(float(ours), float(theirs), rel_tol=1e-8)
        )
        for ours, theirs in pairs
    )


draws = partial(family.draws, same=nearly_as_far)

CENTRES = ((13.4, 52.5), (13.4, 52.5), (0, 0), (179.9, -70), (-70, 84.9))
METRES = {"m": 1, "KM": 1000, "ft": 0.3048, "mi": 1609.34}


def place(draw: Draw) -> Words:
    if draw.chance(0.002 if draw.large else 0.03):
        return [draw.one(180, -180, 181, "inf"), draw.one(85.05112878, -85.05112878, 86, 0)]
    if draw.chance(0.2):
        return [draw.uniform(-180, 180), draw.uniform(-85, 85)]
    spread = draw.one(0.001, 0.1)
    return [degrees + draw.uniform(-spread, spread) for degrees in draw.choice(CENTRES)]


def lengths(draw: Draw, count: int) -> Words:
    unit, most = draw.choice(list(METRES)), draw.one(0, 300, 3e4, 3e4, 3e6, 3e7)
    return [*(draw.uniform(0, most) / METRES[unit] for _ in range(count)), unit]


def member(draw: Draw, key: str) -> Words:
    """Mostly one that is there."""
    there = draw.ask("ZRANGE", key, 0, 20)
    return [draw.choice(there.texts) if there.items and draw.chance(0.9) else draw.member()]


def options(draw: Draw, described: float = 0.4) -> Words:
    return draw.shuffled(
        *(draw.maybe(name, chance=described) for name in ("WITHCOORD", "WITHDIST", "WITHHASH")),
        draw.maybe(draw.one("ASC", "DESC")),
        draw.maybe("COUNT", draw.integer(0, 4), *draw.maybe("ANY"), chance=0.3),
    )


@draws("geoadd", weight=6)
def geoadd(draw: Draw) -> Words:
    flags = draw.shuffled(*(draw.maybe(name, chance=0.1) for name in ("NX", "XX", "CH")))
    places = draw.some(lambda: [*place(draw), draw.member()], 6)
    return [draw.key(), *flags, *(word for words in places for word in words)]


@draws("geopos geohash")
def with_members(draw: Draw) -> Words:
    return [draw.key(), *draw.some(draw.member)]


@draws("geodist")
def geodist(draw: Draw) -> Words:
    key = draw.key()
    return [key, *member(draw, key), *member(draw, key), *draw.maybe(draw.choice(list(METRES)))]


def around(draw: Draw, by_member: bool, stores: bool) -> Words:
    key = draw.key()
    words = [key, *(member(draw, key) if by_member else place(draw)), *lengths(draw, 1)]
    if stores and draw.chance(0.3):
        target = draw.one(["STORE", draw.key()], ["STOREDIST", "distances"])
        return [*words, *options(draw, described=0.02), *target]
    return [*words, *options(draw)]


draws("georadius")(lambda draw: around(draw, by_member=False, stores=True))
draws("georadius_ro")(lambda draw: around(draw, by_member=False, stores=False))
draws("georadiusbymember")(lambda draw: around(draw, by_member=True, stores=True))
draws("georadiusbymember_ro")(lambda draw: around(draw, by_member=True, stores=False))


@draws("geosearch", weight=4)
def geosearch(draw: Draw, described: float = 0.4) -> Words:
    key = draw.key()
    centre = draw.one(["FROMMEMBER", *member(draw, key)], ["FROMLONLAT", *place(draw)])
    shape = draw.one(["BYRADIUS", *lengths(draw, 1)], ["BYBOX", *lengths(draw, 2)])
    return [key, *draw.shuffled(centre, shape, options(draw, described))]


@draws("geosearchstore")
def geosearchstore(draw: Draw) -> Words:
    search = geosearch(draw, described=0.02)
    return draw.one([draw.key(), *search], ["distances", *search, "STOREDIST"])


@family.avoids
def distances_that_are_read_again(words: list[bytes]) -> bool:
    """Their last digits depend on the C library."""
    if b"distances" in words and words[0] == b"geosearchstore":
        return words[1] != b"distances"
    if b"storedist" in map(bytes.lower, words):
        return [word.lower() for word in words[-2:]] != [b"storedist", b"distances"]
    return b"distances" in words
