"""``SORT`` without patterns. ``tests/compat/redis/server/scripts/sort.txt`` covers patterns."""

from tests.compat.redis.same_as_valkey.family import Arguments, Draw, Exchange, Family, same_shape

family = Family(["rpush", 1], [["sort_ro", "ALPHA"], ["lrange", 0, -1]])


def numbers(draw: Draw) -> Arguments:
    odd = draw.maybe(draw.one("a", "B", "inf", "nan", "1e400", "1 "), chance=0.1)
    return [*draw.some(lambda: draw.one(draw.randint(-20, 20), draw.randint(-30, 30) / 10)), *odd]


@family.generates("rpush sadd", weight=0.5)
def add(draw: Draw) -> Arguments:
    return [draw.key(), *numbers(draw)]


@family.generates("zadd", weight=0.5)
def zadd(draw: Draw) -> Arguments:
    return [draw.key(), *(arg for number in numbers(draw) for arg in (draw.randrange(3), number))]


def unsorted_set_in_any_order(exchange: Exchange) -> bool:
    """Accept any order for an unsorted set, which each server returns in its own hash order."""
    unsorted = b"BY" in map(bytes.upper, exchange.args)
    is_set = exchange.call_valkey("TYPE", exchange.args[1]).text == b"set"
    return unsorted and is_set and same_shape(exchange)


@family.generates("sort sort_ro", same=unsorted_set_in_any_order)
def sort(draw: Draw) -> Arguments:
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
def empty_member(args: list[bytes]) -> bool:
    """Match commands involving an empty member, which is 0 in Redis 7.2 but not a number in
    Valkey.
    """
    return b"" in args or {b"GET", b"STORE"} <= set(map(bytes.upper, args))
