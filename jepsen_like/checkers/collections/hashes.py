"""Model of the hash commands.

A hash maps each field to ``[value, expiration]``. The expiration is a Unix time in milliseconds, or
0 if the field does not expire.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from jepsen_like.checkers.collections.keyspace import (
    Keyspace,
    command,
    flatten,
    integer,
    pairs,
    parse_options,
    remove_all,
    require,
)

_TIMES: Final = {"EX": 1, "PX": 1, "EXAT": 1, "PXAT": 1}
"""The options that specify an expiration time, each with the number of arguments that it takes."""


@command("HSET")
def _hset(keys: Keyspace, key: str, *args: str) -> int:
    fields = keys.get(key, "hash")
    before = len(fields)
    fields.update({name: [value, 0] for name, value in pairs(args)})
    keys.notify("hset", key)
    return len(fields) - before


@command("HSETNX")
def _hsetnx(keys: Keyspace, key: str, name: str, value: str) -> Any:
    return 0 if name in keys.get(key, "hash") else _hset(keys, key, name, value)


@command("HINCRBY")
def _hincrby(keys: Keyspace, key: str, name: str, increment: str) -> int:
    field = keys.get(key, "hash").setdefault(name, ["0", 0])
    total = integer(field[0]) + integer(increment)
    field[0] = str(total)
    keys.notify("hincrby", key)
    return total


@command("HDEL")
def _hdel(keys: Keyspace, key: str, *names: str) -> int:
    removed = remove_all(keys.get(key, "hash"), names)
    keys.notify("hdel", key, removed)
    return removed


@command("HMGET", reads=True)
def _hmget(keys: Keyspace, key: str, *names: str) -> Any:
    return [keys.get(key, "hash").get(name, [None])[0] for name in names]


@command("HGET", reads=True)
def _hget(keys: Keyspace, key: str, name: str) -> Any:
    return _hmget(keys, key, name)[0]


@command("HEXISTS", reads=True)
def _hexists(keys: Keyspace, key: str, name: str) -> int:
    return int(name in keys.get(key, "hash"))


@command("HSTRLEN", reads=True)
def _hstrlen(keys: Keyspace, key: str, name: str) -> int:
    return len(_hget(keys, key, name) or "")


@command("HLEN", reads=True)
def _hlen(keys: Keyspace, key: str) -> int:
    return len(keys.get(key, "hash"))


@command("HGETALL", slice(2), reads=True)
@command("HKEYS", slice(1), reads=True)
@command("HVALS", slice(1, 2), reads=True)
def _hgetall(keys: Keyspace, columns: slice, key: str) -> list[str]:
    return flatten((name, value)[columns] for name, (value, _) in keys.get(key, "hash").items())


# -- field expiration


def _split(args: Sequence[str], per_field: int = 1) -> tuple[Sequence[str], Sequence[str]]:
    """Split ``option ... FIELDS count arg ...`` into the options and the arguments."""
    index = args.index("FIELDS")
    require(integer(args[index + 1], 1) * per_field == len(args) - index - 2)
    return args[:index], args[index + 2 :]


def _unit(keys: Keyspace, option: str) -> tuple[int, int]:
    """Return how to interpret an option such as ``EX`` or ``PXAT``: the milliseconds per unit, and
    the Unix time to which the value is added.
    """
    return 1 if option.startswith("P") else 1000, 0 if option.endswith("AT") else keys.now_ms


def _expiration(keys: Keyspace, options: dict[str, Sequence[str]]) -> int | None:
    """Return the Unix time that ``options`` specify, if any."""
    for option in _TIMES:
        if option in options:
            factor, origin = _unit(keys, option)
            return origin + factor * integer(options[option][0], 0)
    return None


def _expire(keys: Keyspace, fields: dict[str, Any], name: str, at_ms: int) -> int:
    """Set the expiration time of a hash field, and return the reply code of ``HEXPIRE``: 1, or 2 if
    that time has passed and the field was deleted.
    """
    if at_ms <= keys.now_ms:
        del fields[name]
        return 2
    fields[name][1] = at_ms
    return 1


@command("HEXPIRE", "EX")
@command("HPEXPIRE", "PX")
@command("HEXPIREAT", "EXAT")
@command("HPEXPIREAT", "PXAT")
def _hexpire(keys: Keyspace, option: str, key: str, time: str, *args: str) -> list[int]:
    conditions, names = _split(args)
    fields, at_ms, replies = keys.get(key, "hash"), _expiration(keys, {option: [time]}) or 0, []
    for name in names:
        if name not in fields:
            replies.append(-2)
            continue
        old = fields[name][1] or float("inf")
        holds = {"NX": not fields[name][1], "XX": fields[name][1], "GT": at_ms > old}
        holds["LT"] = at_ms < old
        replies.append(
            _expire(keys, fields, name, at_ms) if all(holds[x] for x in conditions) else 0
        )
    keys.notify("hexpire", key, 1 in replies)
    keys.notify("hexpired", key, 2 in replies)
    return replies


@command("HPERSIST")
def _hpersist(keys: Keyspace, key: str, *args: str) -> list[int]:
    fields, replies = keys.get(key, "hash"), []
    for name in _split(args)[1]:
        replies.append(-2 if name not in fields else 1 if fields[name][1] else -1)
        if name in fields:
            fields[name][1] = 0
    keys.notify("hpersist", key, 1 in replies)
    return replies


@command("HTTL", "EX", reads=True)
@command("HPTTL", "PX", reads=True)
@command("HEXPIRETIME", "EXAT", reads=True)
@command("HPEXPIRETIME", "PXAT", reads=True)
def _httl(keys: Keyspace, option: str, key: str, *args: str) -> list[int]:
    fields, (factor, origin) = keys.get(key, "hash"), _unit(keys, option)
    times = [fields[name][1] if name in fields else None for name in _split(args)[1]]
    return [-2 if x is None else (x - origin + factor // 2) // factor if x else -1 for x in times]


@command("HGETDEL")
def _hgetdel(keys: Keyspace, key: str, *args: str) -> list[str | None]:
    values = [keys.get(key, "hash").pop(name, [None])[0] for name in _split(args)[1]]
    keys.notify("hdel", key, {*values} != {None})
    return values


@command("HGETEX")
def _hgetex(keys: Keyspace, key: str, *args: str) -> Any:
    head, names = _split(args)
    options = parse_options(head, PERSIST=0, **_TIMES)
    require(len({*names}) == len(names))
    values = _hmget(keys, key, *names)
    if "PERSIST" in options:
        _hpersist(keys, key, *args[1:])
    elif options:
        _hexpire(keys, head[0], key, *args[1:])
    return values


@command("HSETEX")
def _hsetex(keys: Keyspace, key: str, *args: str) -> int:
    head, rest = _split(args, 2)
    options = parse_options(head, FNX=0, FXX=0, KEEPTTL=0, **_TIMES)
    fields, at_ms = keys.get(key, "hash"), _expiration(keys, options)
    require(at_ms is None or at_ms > keys.now_ms)
    if any(("FNX" if name in fields else "FXX") in options for name in rest[::2]):
        return 0
    for name, value in pairs(rest):
        kept = fields[name][1] if name in fields and "KEEPTTL" in options else 0
        fields[name] = [value, at_ms or kept]
    keys.notify("hset", key)
    keys.notify("hexpire", key, at_ms)
    return 1
