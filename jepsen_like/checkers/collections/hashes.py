"""Model of the hash commands."""

from typing import Any

from jepsen_like.checkers.collections.keyspace import (
    Keyspace,
    command,
    flatten,
    integer,
    pairs,
    remove_all,
    require,
)


@command("HSET")
def _hset(keys: Keyspace, key: str, *args: str) -> int:
    fields = keys.get(key, "hash")
    before = len(fields)
    fields.update(pairs(args))
    keys.notify("hset", key)
    return len(fields) - before


@command("HSETNX")
def _hsetnx(keys: Keyspace, key: str, name: str, value: str) -> Any:
    return 0 if name in keys.get(key, "hash") else _hset(keys, key, name, value)


@command("HINCRBY")
def _hincrby(keys: Keyspace, key: str, name: str, increment: str) -> int:
    fields = keys.get(key, "hash")
    total = integer(fields.get(name, "0")) + integer(increment)
    fields[name] = str(total)
    keys.notify("hincrby", key)
    return total


@command("HDEL")
def _hdel(keys: Keyspace, key: str, *names: str) -> int:
    removed = remove_all(keys.get(key, "hash"), names)
    keys.notify("hdel", key, removed)
    return removed


@command("HMGET", reads=True)
def _hmget(keys: Keyspace, key: str, *names: str) -> Any:
    return [keys.get(key, "hash").get(name) for name in names]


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
    return flatten(item[columns] for item in keys.get(key, "hash").items())


@command("HGETDEL")
def _hgetdel(keys: Keyspace, key: str, keyword: str, count: str, *names: str) -> list[str | None]:
    require(keyword == "FIELDS" and integer(count, 1) == len(names))
    values = [keys.get(key, "hash").pop(name, None) for name in names]
    keys.notify("hdel", key, {*values} != {None})
    return values
