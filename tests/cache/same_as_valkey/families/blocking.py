"""Pops that wait, as one attempt: Valkey gets them within ``MULTI``."""

from __future__ import annotations

from tests.cache.same_as_valkey.family import Draw, Family, Words
from tests.support.valkey import Word

family = Family(example=["rpush", "x"], state=[["lrange", 0, -1]], uses=["lists"])


def timeout(draw: Draw) -> Word:
    odd = ("-1", "-0.0001", "1e300", "inf", "nan", "", "1e-9", " 1")
    return draw.choice(odd) if draw.chance(0.1) else draw.one(0, 1, "0.5")


def _end(draw: Draw) -> str:
    return draw.one("LEFT", "RIGHT")


@family.draws("blpop brpop", weight=2)
def blpop(draw: Draw) -> Words:
    return [*draw.keys(), timeout(draw)]


@family.draws("blmpop")
def blmpop(draw: Draw) -> Words:
    keys = draw.keys()
    return [timeout(draw), len(keys), *keys, _end(draw), *draw.maybe("COUNT", draw.integer(0, 4))]


@family.draws("blmove")
def blmove(draw: Draw) -> Words:
    return [draw.key(), draw.key(), _end(draw), _end(draw), timeout(draw)]


@family.draws("brpoplpush")
def brpoplpush(draw: Draw) -> Words:
    return [draw.key(), draw.key(), timeout(draw)]
