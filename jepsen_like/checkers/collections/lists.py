"""Model of the list commands. A list holds its elements from left to right."""

from typing import Any, Final

from jepsen_like.checkers.collections.keyspace import (
    ErrorReplyError,
    Keyspace,
    command,
    counted,
    index_range,
    integer,
    parse_options,
)

_PREFIXES: Final = {"LEFT": "l", "RIGHT": "r"}
"""The prefix of the event names for each end of a list, as in ``lpush`` and ``rpop``."""


@command("LPUSH", "LEFT")
@command("RPUSH", "RIGHT")
def _push(keys: Keyspace, end: str, key: str, *new: str) -> int:
    elements = keys.get(key, "list")
    elements[:] = [*reversed(new), *elements] if end == "LEFT" else [*elements, *new]
    keys.notify(f"{_PREFIXES[end]}push", key)
    return len(elements)


@command("LPUSHX", "LEFT")
@command("RPUSHX", "RIGHT")
def _pushx(keys: Keyspace, end: str, key: str, *new: str) -> Any:
    return _push(keys, end, key, *new) if keys.get(key, "list") else 0


@command("LPOP", "LEFT")
@command("RPOP", "RIGHT")
def _pop(keys: Keyspace, end: str, key: str, count: str | None = None) -> Any:
    elements = keys.get(key, "list")
    limit = integer(count or "1", 0)
    if not elements:
        return None
    popped = [elements.pop(0 if end == "LEFT" else -1) for _ in elements[:limit]]
    keys.notify(f"{_PREFIXES[end]}pop", key, popped)
    return popped[0] if count is None else popped


@command("LMOVE")
def _lmove(keys: Keyspace, source: str, destination: str, from_end: str, to_end: str) -> Any:
    element = _pop(keys, from_end, source)
    if element is not None:
        _push(keys, to_end, destination, element)
        keys.events.reverse()  # Redis reports the push first
    return element


@command("RPOPLPUSH")
def _rpoplpush(keys: Keyspace, source: str, destination: str) -> Any:
    return _lmove(keys, source, destination, "RIGHT", "LEFT")


@command("LMPOP")
def _lmpop(keys: Keyspace, *args: str) -> Any:
    names, (end, *rest) = counted(args)
    (count,) = parse_options(rest, COUNT=1).get("COUNT", "1")
    return next(([x, _pop(keys, end, x, count)] for x in names if keys.get(x, "list")), None)


@command("BLPOP", "LEFT")
@command("BRPOP", "RIGHT")
def _blocking_pop(keys: Keyspace, end: str, *args: str) -> Any:
    return next(([x, _pop(keys, end, x)] for x in args[:-1] if keys.get(x, "list")), None)


@command("BLMOVE", _lmove, slice(-1))
@command("BRPOPLPUSH", _rpoplpush, slice(-1))
@command("BLMPOP", _lmpop, slice(1, None))
def _without_timeout(keys: Keyspace, function: Any, kept: slice, *args: str) -> Any:
    return function(keys, *args[kept])


@command("LTRIM")
def _ltrim(keys: Keyspace, key: str, start: str, stop: str) -> str:
    keys.notify("ltrim", key, keys.get(key, "list"))
    keys.put(key, "list", _lrange(keys, key, start, stop))
    return "OK"


@command("LSET")
def _lset(keys: Keyspace, key: str, index: str, element: str) -> str:
    if _lindex(keys, key, index) is None:
        raise ErrorReplyError("ERR")
    keys.get(key, "list")[int(index)] = element
    keys.notify("lset", key)
    return "OK"


@command("LINSERT")
def _linsert(keys: Keyspace, key: str, where: str, pivot: str, element: str) -> int:
    elements = keys.get(key, "list")
    offset = ("BEFORE", "AFTER").index(where)
    if pivot not in elements:
        return -1 if elements else 0
    elements.insert(elements.index(pivot) + offset, element)
    keys.notify("linsert", key)
    return len(elements)


@command("LREM")
def _lrem(keys: Keyspace, key: str, count: str, element: str) -> int:
    elements = keys.get(key, "list")
    number = integer(count)
    found = [index for index, each in enumerate(elements) if each == element]
    removed = found[number:] if number < 0 else found[: number or None]
    for index in reversed(removed):
        del elements[index]
    keys.notify("lrem", key, removed)
    return len(removed)


@command("LPOS", reads=True)
def _lpos(keys: Keyspace, key: str, element: str, *args: str) -> Any:
    options = {
        name: integer(x) for name, (x,) in parse_options(args, RANK=1, COUNT=1, MAXLEN=1).items()
    }
    rank = options.get("RANK", 1)
    indexed = [*enumerate(keys.get(key, "list"))]
    searched = indexed[:: 1 if rank > 0 else -1][: options.get("MAXLEN") or None]
    found = [index for index, each in searched if each == element][abs(rank) - 1 :]
    return found[: options["COUNT"] or None] if "COUNT" in options else next(iter(found), None)


@command("LRANGE", reads=True)
def _lrange(keys: Keyspace, key: str, start: str, stop: str) -> Any:
    elements = keys.get(key, "list")
    return elements[index_range(start, stop, len(elements))]


@command("LINDEX", reads=True)
def _lindex(keys: Keyspace, key: str, index: str) -> Any:
    elements = keys.get(key, "list")
    return elements[int(index)] if -len(elements) <= integer(index) < len(elements) else None


@command("LLEN", reads=True)
def _llen(keys: Keyspace, key: str) -> int:
    return len(keys.get(key, "list"))
