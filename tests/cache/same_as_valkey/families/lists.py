"""Lists."""

from __future__ import annotations

from tests.cache.same_as_valkey.family import Draw, Family, Words
from tests.support.valkey import Word

family = Family(example=["rpush", "x"], state=[["lrange", 0, -1]])


def _end(draw: Draw) -> str:
    return draw.one("LEFT", "RIGHT")


def _element(draw: Draw) -> Word:
    return draw.one("a", "b") if draw.chance(0.5) else draw.member()


@family.draws("lpush rpush", weight=4)
@family.draws("lpushx rpushx")
def push(draw: Draw) -> Words:
    return [draw.key(), *draw.some(lambda: _element(draw))]


@family.draws("lpop rpop")
def pop(draw: Draw) -> Words:
    return [draw.key(), *draw.maybe(draw.integer(-1, 4))]


@family.draws("lmpop")
def lmpop(draw: Draw) -> Words:
    keys = draw.keys()
    return [len(keys), *keys, _end(draw), *draw.maybe("COUNT", draw.integer(0, 4))]


@family.draws("lmove", weight=2)
def lmove(draw: Draw) -> Words:
    return [draw.key(), draw.key(), _end(draw), _end(draw)]


@family.draws("rpoplpush")
def rpoplpush(draw: Draw) -> Words:
    return [draw.key(), draw.key()]


@family.draws("llen")
def llen(draw: Draw) -> Words:
    return [draw.key()]


@family.draws("lindex")
def lindex(draw: Draw) -> Words:
    return [draw.key(), draw.integer()]


@family.draws("lset lrem", weight=2)
def number_and_element(draw: Draw) -> Words:
    return [draw.key(), draw.integer(-3, 3), _element(draw)]


@family.draws("lrange", weight=3)
@family.draws("ltrim")
def indexes(draw: Draw) -> Words:
    return [draw.key(), draw.one(0, 1, draw.integer()), draw.one(-1, -2, draw.integer(-9, 9))]


@family.draws("linsert", weight=2)
def linsert(draw: Draw) -> Words:
    return [draw.key(), draw.one("BEFORE", "AFTER"), _element(draw), _element(draw)]


@family.draws("lpos", weight=3)
def lpos(draw: Draw) -> Words:
    options = draw.shuffled(
        draw.maybe("RANK", draw.integer(-3, 3)),
        draw.maybe("COUNT", draw.integer(-1, 3)),
        draw.maybe("MAXLEN", draw.integer(-1, 8)),
    )
    return [draw.key(), _element(draw), *options]


@family.avoids
def index_beyond_32_bits(words: list[bytes]) -> bool:
    """Valkey's ``LSET`` drops the upper bits."""
    return words[0] == b"lset" and len(b"".join(words[2:3])) >= 19
