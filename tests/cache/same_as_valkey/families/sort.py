"""``SORT`` without patterns; those with are in ``tests/server/resp/scripts/sort.txt``."""

from __future__ import annotations

from tests.cache.same_as_valkey.family import Draw, Exchange, Family, Words, same_shape

family = Family(["rpush", 1], [["sort_ro", "ALPHA"], ["lrange", 0, -1]])


def numbers(draw: Draw) -> Words:
    odd = draw.maybe(draw.one("a", "B", "inf", "nan", "1e400", "1 "), chance=0.1)
    return [*draw.some(lambda: draw.one(draw.randint(-20, 20), draw.randint(-30, 30) / 10)), *odd]


@family.draws("rpush sadd", weight=0.5)
def add(draw: Draw) -> Words:
    return [draw.key(), *numbers(draw)]


@family.draws("zadd", weight=0.5)
def zadd(draw: Draw) -> Words:
    return [draw.key(), *(word for number in numbers(draw) for word in (draw.randrange(3), number))]


def any_of_a_set(exchange: Exchange) -> bool:
    """A set that is not sorted comes in the order of each server's hashes."""
    unsorted = b"BY" in map(bytes.upper, exchange.words)
    is_set = exchange.ask("TYPE", exchange.words[1]).text == b"set"
    return unsorted and is_set and same_shape(exchange)


@family.draws("sort sort_ro", same=any_of_a_set)
def sort(draw: Draw) -> Words:
    options = (
        draw.maybe("BY", "nosort", chance=0.3),
        draw.maybe("LIMIT", draw.integer(-1, 4), draw.integer(-1, 4)),
        *(draw.maybe("GET", draw.one("#", "#", "constant"), chance=0.2) for _ in range(2)),
        draw.maybe(draw.one("ASC", "DESC")),
        draw.maybe("ALPHA"),
        draw.maybe("STORE", draw.key(), chance=0.2),
    )
    return [draw.key(), *draw.shuffled(*options)]


@family.avoids
def empty_member(words: list[bytes]) -> bool:
    """It counts as 0 in Redis 7.2, and as no number in Valkey."""
    return b"" in words or {b"GET", b"STORE"} <= set(map(bytes.upper, words))
