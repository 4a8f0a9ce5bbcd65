"""Model of the set commands. A set maps each member to 1."""

from typing import Any

from jepsen_like.checkers.collections.keyspace import (
    Keyspace,
    command,
    counted,
    integer,
    parse_options,
    remove_all,
)


@command("SADD")
def _sadd(keys: Keyspace, key: str, *new: str) -> int:
    members = keys.get(key, "set")
    added = {*new} - members.keys()
    members.update(dict.fromkeys(new, 1))
    keys.notify("sadd", key, added)
    return len(added)


@command("SREM")
def _srem(keys: Keyspace, key: str, *names: str) -> int:
    removed = remove_all(keys.get(key, "set"), names)
    keys.notify("srem", key, removed)
    return removed


@command("SMOVE")
def _smove(keys: Keyspace, source: str, destination: str, member: str) -> int:
    if source not in keys.values:
        return 0
    keys.get(destination, "set")
    found = member in keys.get(source, "set")
    if found and source != destination:
        _srem(keys, source, member)
        _sadd(keys, destination, member)
    return int(found)


@command("SRANDMEMBER", reads=True)
def _srandmember(keys: Keyspace, key: str, count: str | None = None) -> Any:
    members = sorted(keys.get(key, "set"))
    number = integer(count or "1", 0)
    observed = keys.observed if isinstance(keys.observed, list) else [keys.observed]
    chosen = [*dict.fromkeys([*(x for x in observed if x in members), *members])][:number]
    return next(iter(chosen), None) if count is None else chosen


@command("SPOP")
def _spop(keys: Keyspace, key: str, count: str | None = None) -> Any:
    reply = _srandmember(keys, key, count)
    keys.notify("spop", key, remove_all(keys.get(key, "set"), reply if count else [reply]))
    return reply


@command("SMEMBERS", set.union, reads=True)
@command("SUNION", set.union, reads=True)
@command("SINTER", set.intersection, reads=True)
@command("SDIFF", set.difference, reads=True)
def _combine(keys: Keyspace, operation: Any, *names: str) -> list[str]:
    return sorted(operation(*({*keys.get(name, "set")} for name in names)))


@command("SUNIONSTORE", "sunionstore", set.union)
@command("SINTERSTORE", "sinterstore", set.intersection)
@command("SDIFFSTORE", "sdiffstore", set.difference)
def _store(keys: Keyspace, event: str, operation: Any, destination: str, *names: str) -> int:
    members = _combine(keys, operation, *names)
    keys.put(destination, "set", dict.fromkeys(members, 1))
    keys.notify(event, destination, members)
    return len(members)


@command("SINTERCARD", reads=True)
def _sintercard(keys: Keyspace, *args: str) -> int:
    names, rest = counted(args)
    (limit,) = parse_options(rest, LIMIT=1).get("LIMIT", "0")
    return len(_combine(keys, set.intersection, *names)[: integer(limit, 0) or None])


@command("SCARD", reads=True)
def _scard(keys: Keyspace, key: str) -> int:
    return len(keys.get(key, "set"))


@command("SISMEMBER", reads=True)
def _sismember(keys: Keyspace, key: str, member: str) -> int:
    return int(member in keys.get(key, "set"))


@command("SMISMEMBER", reads=True)
def _smismember(keys: Keyspace, key: str, *members: str) -> list[int]:
    return [_sismember(keys, key, member) for member in members]
