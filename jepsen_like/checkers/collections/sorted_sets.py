"""Model of the sorted set commands. A sorted set maps each member to its score.

Only scores with an exact, short decimal representation are supported.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from jepsen_like.checkers.collections.keyspace import (
    Keyspace,
    command,
    counted,
    flatten,
    index_range,
    integer,
    pairs,
    parse_options,
    remove_all,
    require,
)

Scored = list[tuple[str, float]]

_SCORE: Final = re.compile(r"-?[0-9]{1,9}(\.5)?|[+-]inf")
_ADD_FLAGS: Final = ("NX", "XX", "GT", "LT", "CH", "INCR")
_AGGREGATES: Final[dict[str, Callable[[list[float]], float]]] = {"SUM": sum, "MIN": min, "MAX": max}


def _score(text: str) -> float:
    require(_SCORE.fullmatch(text))
    return float(text) + 0.0


def _format(score: float | None) -> str | None:
    require(score is None or (abs(score) < 1e12 and (score * 4).is_integer()))
    return None if score is None else f"{score + 0.0:.17g}"


def _reply(scored: Scored, with_scores: object) -> list[Any]:
    return flatten((name, _format(score)) if with_scores else (name,) for name, score in scored)


def _in_order(scores: dict[str, float]) -> Scored:
    return sorted(scores.items(), key=lambda pair: (pair[1], pair[0]))


@command("ZADD")
def _zadd(keys: Keyspace, key: str, *args: str) -> Any:
    first = next((index for index, arg in enumerate(args) if arg not in _ADD_FLAGS), 0)
    flags = args[:first]
    scores = keys.get(key, "zset")
    added = 0
    changed = 0
    last: float | None = None
    for text, member in pairs(args[first:]):
        old = scores.get(member)
        last = None
        new = _score(text) + (scores.get(member, 0) if "INCR" in flags else 0)
        _format(new)
        if ("XX" if old is None else "NX") in flags:
            continue
        if old is not None and (("GT" in flags and new <= old) or ("LT" in flags and new >= old)):
            continue
        added += old is None
        changed += new != old
        scores[member] = last = new
    keys.notify("zincr" if "INCR" in flags else "zadd", key, changed)
    return _format(last) if "INCR" in flags else changed if "CH" in flags else added


@command("ZINCRBY")
def _zincrby(keys: Keyspace, key: str, increment: str, member: str) -> Any:
    return _zadd(keys, key, "INCR", increment, member)


@command("ZREM")
def _zrem(keys: Keyspace, key: str, *members: str) -> int:
    removed = remove_all(keys.get(key, "zset"), members)
    keys.notify("zrem", key, removed)
    return removed


@command("ZCARD", reads=True)
def _zcard(keys: Keyspace, key: str) -> int:
    return len(keys.get(key, "zset"))


@command("ZSCORE", reads=True)
def _zscore(keys: Keyspace, key: str, member: str) -> str | None:
    return _format(keys.get(key, "zset").get(member))


@command("ZMSCORE", reads=True)
def _zmscore(keys: Keyspace, key: str, *members: str) -> list[str | None]:
    return [_zscore(keys, key, member) for member in members]


@command("ZRANK", 1, reads=True)
@command("ZREVRANK", -1, reads=True)
def _zrank(keys: Keyspace, step: int, key: str, member: str) -> int | None:
    members = [*dict(_in_order(keys.get(key, "zset")))][::step]
    return members.index(member) if member in members else None


# -- pops


@command("ZPOPMIN", "MIN")
@command("ZPOPMAX", "MAX")
def _zpop(keys: Keyspace, end: str, key: str, count: str = "1") -> list[str]:
    scores = keys.get(key, "zset")
    popped = _in_order(scores)[:: {"MIN": 1, "MAX": -1}[end]][: integer(count, 0)]
    keys.notify(f"zpop{end.lower()}", key, remove_all(scores, dict(popped)))
    return _reply(popped, True)


@command("BZPOPMIN", "MIN")
@command("BZPOPMAX", "MAX")
def _bzpop(keys: Keyspace, end: str, *args: str) -> Any:
    return next(([x, *_zpop(keys, end, x)] for x in args[:-1] if keys.get(x, "zset")), None)


@command("ZMPOP", 0)
@command("BZMPOP", 1)
def _zmpop(keys: Keyspace, skipped: int, *args: str) -> Any:
    names, (end, *rest) = counted(args[skipped:])
    (count,) = parse_options(rest, COUNT=1).get("COUNT", "1")
    key = next((name for name in names if keys.get(name, "zset")), None)
    return None if key is None else [key, [[*x] for x in pairs(_zpop(keys, end, key, count))]]


# -- ranges


def _within(value: Any, low: tuple[Any, bool], high: tuple[Any, bool]) -> bool:
    """Return whether ``value`` is between two bounds, each inclusive or exclusive."""
    return bool(low[0] <= value <= high[0] and (value, True) not in (low, high))


def _lex_bound(text: str) -> tuple[tuple[int, str], bool]:
    require(text in ("-", "+") or text[0] in "([")
    return ({"-": -1, "+": 1}.get(text, 0), text[1:]), text[0] == "("


def _select(keys: Keyspace, key: str, start: str, stop: str, *args: str) -> Scored:
    """Return the members that ``ZRANGE`` selects."""
    options = parse_options(args, BYSCORE=0, BYLEX=0, REV=0, LIMIT=2, WITHSCORES=0)
    scored = _in_order(keys.get(key, "zset"))[:: -1 if "REV" in options else 1]
    bounds = (stop, start) if "REV" in options else (start, stop)
    if "BYSCORE" in options:
        low, high = ((_score(x.removeprefix("(")), x.startswith("(")) for x in bounds)
        scored = [each for each in scored if _within(each[1], low, high)]
    elif "BYLEX" in options:
        require(len({score for _, score in scored}) < 2)
        scored = [each for each in scored if _within((0, each[0]), *map(_lex_bound, bounds))]
    else:
        scored = scored[index_range(start, stop, len(scored))]
    offset, count = options.get("LIMIT", ("0", "-1"))
    return scored[integer(offset, 0) :][: None if integer(count) < 0 else int(count)]


@command("ZRANGE", (), reads=True)
@command("ZREVRANGE", ("REV",), reads=True)
@command("ZRANGEBYSCORE", ("BYSCORE",), reads=True)
@command("ZREVRANGEBYSCORE", ("BYSCORE", "REV"), reads=True)
@command("ZRANGEBYLEX", ("BYLEX",), reads=True)
def _zrange(keys: Keyspace, implied: Sequence[str], *args: str) -> list[str]:
    return _reply(_select(keys, *args, *implied), "WITHSCORES" in args[3:])


@command("ZCOUNT", "BYSCORE", reads=True)
@command("ZLEXCOUNT", "BYLEX", reads=True)
def _zcount(keys: Keyspace, option: str, key: str, low: str, high: str) -> int:
    return len(_select(keys, key, low, high, option))


@command("ZREMRANGEBYRANK", "rank", ())
@command("ZREMRANGEBYSCORE", "score", ("BYSCORE",))
@command("ZREMRANGEBYLEX", "lex", ("BYLEX",))
def _zremrange(keys: Keyspace, by: str, implied: Sequence[str], key: str, *bounds: str) -> int:
    removed = remove_all(keys.get(key, "zset"), dict(_select(keys, key, *bounds, *implied)))
    keys.notify(f"zremrangeby{by}", key, removed)
    return removed


# -- combinations


def _combine(keys: Keyspace, operation: Any, *args: str) -> Scored:
    """Return the result of ``ZUNION``, ``ZINTER`` or ``ZDIFF``, whose keys may also be sets."""
    names, rest = counted(args)
    options = parse_options(rest, WEIGHTS=len(names), AGGREGATE=1, WITHSCORES=0)
    weights = [*map(_score, options.get("WEIGHTS", "1" * len(names)))]
    aggregate = _AGGREGATES[options.get("AGGREGATE", ["SUM"])[0]]
    inputs = [keys.get(x, "set" if keys.values.get(x, [""])[0] == "set" else "zset") for x in names]
    scores = {
        name: aggregate([w * x[name] for w, x in zip(weights, inputs, strict=True) if name in x])
        for name in operation(*map(set, inputs))
    }
    # Only some commands preserve the sign of a negative zero.
    require(
        all(str(w * y) != "-0.0" for w, x in zip(weights, inputs, strict=True) for y in x.values())
    )
    _reply([*scores.items()], True)  # rejects scores whose rounding is unspecified
    return _in_order(scores)


@command("ZUNION", set.union, reads=True)
@command("ZINTER", set.intersection, reads=True)
@command("ZDIFF", set.difference, reads=True)
def _zcombine(keys: Keyspace, operation: Any, *args: str) -> list[str]:
    return _reply(_combine(keys, operation, *args), "WITHSCORES" in counted(args)[1])


@command("ZUNIONSTORE", "zunionstore", _combine, (set.union,))
@command("ZINTERSTORE", "zinterstore", _combine, (set.intersection,))
@command("ZDIFFSTORE", "zdiffstore", _combine, (set.difference,))
@command("ZRANGESTORE", "zrangestore", _select, ())
def _store(keys: Keyspace, event: str, function: Any, bound: Any, key: str, *args: str) -> int:
    scored = function(keys, *bound, *args)
    keys.put(key, "zset", dict(scored))
    keys.notify(event, key, scored)
    return len(scored)
