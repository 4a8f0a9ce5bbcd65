"""List commands."""

from tests.compat.redis.same_as_valkey.family import Arguments, Draw, Family
from tests.support.valkey import Arg

family = Family(example=["rpush", "x"], state=[["lrange", 0, -1]])


def _end(draw: Draw) -> str:
    return draw.one("LEFT", "RIGHT")


def _element(draw: Draw) -> Arg:
    return draw.one("a", "b") if draw.chance(0.5) else draw.member()


@family.generates("lpush rpush", weight=4)
@family.generates("lpushx rpushx")
def push(draw: Draw) -> Arguments:
    return [draw.key(), *draw.some(lambda: _element(draw))]


@family.generates("lpop rpop")
def pop(draw: Draw) -> Arguments:
    return [draw.key(), *draw.maybe(draw.integer(-1, 4))]


@family.generates("lmpop")
def lmpop(draw: Draw) -> Arguments:
    keys = draw.keys()
    return [len(keys), *keys, _end(draw), *draw.maybe("COUNT", draw.integer(0, 4))]


@family.generates("lmove", weight=2)
def lmove(draw: Draw) -> Arguments:
    return [draw.key(), draw.key(), _end(draw), _end(draw)]


@family.generates("rpoplpush")
def rpoplpush(draw: Draw) -> Arguments:
    return [draw.key(), draw.key()]


@family.generates("llen")
def llen(draw: Draw) -> Arguments:
    return [draw.key()]


@family.generates("lindex")
def lindex(draw: Draw) -> Arguments:
    return [draw.key(), draw.integer()]


@family.generates("lset lrem", weight=2)
def number_and_element(draw: Draw) -> Arguments:
    return [draw.key(), draw.integer(-3, 3), _element(draw)]


@family.generates("lrange", weight=3)
@family.generates("ltrim")
def indexes(draw: Draw) -> Arguments:
    return [draw.key(), draw.one(0, 1, draw.integer()), draw.one(-1, -2, draw.integer(-9, 9))]


@family.generates("linsert", weight=2)
def linsert(draw: Draw) -> Arguments:
    return [draw.key(), draw.one("BEFORE", "AFTER"), _element(draw), _element(draw)]


@family.generates("lpos", weight=3)
def lpos(draw: Draw) -> Arguments:
    options = draw.shuffled(
        draw.maybe("RANK", draw.integer(-3, 3)),
        draw.maybe("COUNT", draw.integer(-1, 3)),
        draw.maybe("MAXLEN", draw.integer(-1, 8)),
    )
    return [draw.key(), _element(draw), *options]


@family.avoids
def index_beyond_32_bits(args: list[bytes]) -> bool:
    """Match ``LSET`` with a huge index, whose upper bits Valkey drops."""
    return args[0] == b"lset" and len(b"".join(args[2:3])) >= 19
