"""Model of the stream commands and consumer groups.

A stream is a dictionary with these items. IDs have the form ``ms-seq``, and times are Unix times in
milliseconds.

- ``last`` and ``deleted``: the last generated ID, and the highest ID that ``XDEL`` has deleted.
- ``added``: the number of entries ever added.
- ``entries``: the fields and values of each entry, by ID.
- ``groups``: the consumer groups by name. Each has its ``last`` delivered ID, its ``consumers``
  with their ``[seen time, active time]``, and its ``pending`` entries with their ``[consumer,
  delivery time, delivery count]``.

The ``entries-read`` counter and approximate trimming are not modeled.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from jepsen_like.checkers.collections.keyspace import (
    ErrorReplyError,
    Keyspace,
    command,
    integer,
    pairs,
    parse_options,
    remove_all,
    require,
)

Id = tuple[float, float]


def _id(text: str, default_sequence: float = 0) -> Id:
    ms, dash, sequence = text.partition("-")
    return integer(ms, 0), integer(sequence, 0) if dash else default_sequence


def _text(entry_id: Id) -> str:
    return f"{entry_id[0]}-{entry_id[1]}"


def _between(ids: Iterable[str], start: str = "-", end: str = "+") -> list[str]:
    """Return the sorted ``ids`` that are within the bounds of ``XRANGE``."""
    low = (0, 0) if start == "-" else _id(start.removeprefix("("))
    high = (math.inf, 0) if end == "+" else _id(end.removeprefix("("), math.inf)
    excluded = [bound for bound, text in ((low, start), (high, end)) if text.startswith("(")]
    return [_text(x) for x in sorted(map(_id, ids)) if low <= x <= high and x not in excluded]


def _create(keys: Keyspace, key: str) -> Any:
    stream = keys.get(key, "stream")
    if not stream:
        stream.update(last="0-0", deleted="0-0", added=0, entries={}, groups={})
    return stream


def _stored(keys: Keyspace, key: str) -> Any:
    return keys.get(key, "stream").get("entries", {})


def _rows(keys: Keyspace, key: str, ids: Iterable[str]) -> list[Any]:
    return [[entry_id, _stored(keys, key).get(entry_id)] for entry_id in ids]


@command("XADD")
def _xadd(keys: Keyspace, key: str, *args: str) -> str | None:
    if args[0] == "NOMKSTREAM":
        return _xadd(keys, key, *args[1:]) if keys.get(key, "stream") else None
    trim, (text, *fields) = (args[:2], args[2:]) if args[0] in ("MAXLEN", "MINID") else ((), args)
    stream = _create(keys, key)
    last = _id(stream["last"])
    new = (keys.now_ms, 0) if text == "*" else _id(text.removesuffix("-*"))
    if text.endswith("*") and (new[0] == last[0] or (text == "*" and new < last)):
        new = last[0], last[1] + 1
    if new <= last:
        raise ErrorReplyError("ERR")
    require(pairs(fields))
    stream["last"] = _text(new)
    stream["added"] += 1
    stream["entries"][_text(new)] = fields
    keys.notify("xadd", key)
    if trim:
        _xtrim(keys, key, *trim)
    return _text(new)


@command("XTRIM")
def _xtrim(keys: Keyspace, key: str, strategy: str, threshold: str) -> int:
    entries = _stored(keys, key)
    if ("MAXLEN", "MINID").index(strategy):
        removed = [each for each in entries if _id(each) < _id(threshold)]
    else:
        removed = _between(entries)[::-1][integer(threshold, 0) :]
    keys.notify("xtrim", key, remove_all(entries, removed))
    return len(removed)


@command("XDEL")
def _xdel(keys: Keyspace, key: str, *ids: str) -> int:
    stream = keys.get(key, "stream")
    removed = [x for x in (_text(_id(x)) for x in ids) if remove_all(_stored(keys, key), [x])]
    if removed:
        stream["deleted"] = max(stream["deleted"], *removed, key=_id)
        keys.notify("xdel", key)
    return len(removed)


@command("XLEN", reads=True)
def _xlen(keys: Keyspace, key: str) -> int:
    return len(_stored(keys, key))


@command("XRANGE", 1, reads=True)
@command("XREVRANGE", -1, reads=True)
def _xrange(keys: Keyspace, step: int, key: str, *args: str) -> list[Any]:
    ids = _between(_stored(keys, key), *args[:2][::step])[::step]
    return _rows(keys, key, ids[: _count(parse_options(args[2:], COUNT=1))])


def _count(options: dict[str, Sequence[str]]) -> int | None:
    return integer(options["COUNT"][0], 1) if "COUNT" in options else None


def _parse_read(args: Sequence[str]) -> tuple[dict[str, Sequence[str]], list[tuple[str, str]]]:
    """Return the options of ``XREAD`` or ``XREADGROUP``, and each key with its ID."""
    index = args.index("STREAMS")
    options = parse_options(args[:index], GROUP=2, COUNT=1, BLOCK=1, NOACK=0)
    rest = args[index + 1 :]
    return options, [*zip(rest[: len(rest) // 2], rest[len(rest) // 2 :], strict=True)]


@command("XREAD", reads=True)
def _xread(keys: Keyspace, *args: str) -> Any:
    options, streams = _parse_read(args)
    found = []
    for key, after in streams:
        entries = _stored(keys, key)
        if ids := [] if after == "$" else _between(entries, f"({after}"):
            found.append([key, _rows(keys, key, ids[: _count(options)])])
    return found or None


# -- consumer groups


def _group(keys: Keyspace, key: str, name: str) -> Any:
    if name not in keys.get(key, "stream").get("groups", ()):
        raise ErrorReplyError("NOGROUP")
    return keys.get(key, "stream")["groups"][name]


def _touch(keys: Keyspace, key: str, group: Any, consumer: str, active: object) -> None:
    """Update a consumer's seen time, and also its active time if ``active`` is true."""
    keys.notify("xgroup-createconsumer", key, consumer not in group["consumers"])
    _, active_ms = group["consumers"].get(consumer, (0, -1))
    group["consumers"][consumer] = [keys.now_ms, keys.now_ms if active else active_ms]


def _owned(group: Any, consumer: str) -> list[str]:
    return _between(x for x, (owner, _, _) in group["pending"].items() if owner == consumer)


@command("XGROUP")
def _xgroup(keys: Keyspace, action: str, key: str, name: str, *args: str) -> Any:
    if not keys.get(key, "stream") and "MKSTREAM" not in map(str.upper, args[1:]):
        raise ErrorReplyError("ERR")
    stream = _create(keys, key)
    event = f"xgroup-{action.lower()}"
    match action, args:
        case ("CREATE", [last] | [last, "MKSTREAM"]) | ("SETID", [last]):
            if action == "CREATE" and name in stream["groups"]:
                raise ErrorReplyError("BUSYGROUP")
            if action == "CREATE":
                stream["groups"][name] = {"consumers": {}, "pending": {}}
            _group(keys, key, name)["last"] = stream["last"] if last == "$" else _text(_id(last))
            keys.notify(event, key)
            return "OK"
        case "DESTROY", []:
            keys.notify(event, key, name in stream["groups"])
            return remove_all(stream["groups"], [name])
        case "CREATECONSUMER", [consumer]:
            if new := consumer not in _group(keys, key, name)["consumers"]:
                _touch(keys, key, _group(keys, key, name), consumer, active=False)
            return int(new)
        case "DELCONSUMER", [consumer]:
            group = _group(keys, key, name)
            keys.notify(event, key, remove_all(group["consumers"], [consumer]))
            return remove_all(group["pending"], _owned(group, consumer))
    raise ValueError(action)


@command("XREADGROUP")
def _xreadgroup(keys: Keyspace, *args: str) -> Any:
    options, streams = _parse_read(args)
    found = []
    name, consumer = options["GROUP"]
    tracked = "NOACK" not in options
    for key, after in streams:
        group = _group(keys, key, name)
        entries = _stored(keys, key)
        pending = group["pending"]
        if after == ">":
            ids = _between(entries, f"({group['last']}")[: _count(options)]
            group["last"] = ids[-1] if ids else group["last"]
            pending.update({x: [consumer, keys.now_ms, 1] for x in ids if tracked})
        else:
            ids = _between(_owned(group, consumer), f"({after}")[: _count(options)]
            pending.update(
                {x: [consumer, keys.now_ms, pending[x][2] + 1] for x in ids if x in entries}
            )
        _touch(keys, key, group, consumer, after == ">" and ids and tracked)
        if ids or after != ">":
            found.append([key, _rows(keys, key, ids)])
    return found or None


@command("XACK")
def _xack(keys: Keyspace, key: str, name: str, *ids: str) -> int:
    group = keys.get(key, "stream").get("groups", {}).get(name)
    return 0 if group is None else remove_all(group["pending"], (_text(_id(x)) for x in ids))


def _idle_ms(keys: Keyspace, group: Any, entry_id: str) -> int:
    return max(0, keys.now_ms - int(group["pending"][entry_id][1]))


@command("XCLAIM")
def _xclaim(keys: Keyspace, key: str, name: str, consumer: str, min_idle: str, *args: str) -> Any:
    end = next((index for index, arg in enumerate(args) if arg.isalpha()), len(args))
    options = parse_options(args[end:], IDLE=1, RETRYCOUNT=1, FORCE=0, JUSTID=0)
    group = _group(keys, key, name)
    claimed = []
    pending = group["pending"]
    time_ms = keys.now_ms - integer(options.get("IDLE", "0")[0], 0)
    require(time_ms >= 0)
    for entry_id in (_text(_id(x)) for x in args[:end]):
        if entry_id not in _stored(keys, key):
            pending.pop(entry_id, None)
            continue
        if entry_id not in pending and "FORCE" in options:
            pending[entry_id] = [consumer, 0, 1]
        elif entry_id not in pending or _idle_ms(keys, group, entry_id) < integer(min_idle):
            continue
        deliveries = pending[entry_id][2] + ("JUSTID" not in options)
        if "RETRYCOUNT" in options:
            deliveries = integer(options["RETRYCOUNT"][0], 0)
        pending[entry_id] = [consumer, time_ms, deliveries]
        claimed.append(entry_id)
    _touch(keys, key, group, consumer, claimed)
    return claimed if "JUSTID" in options else _rows(keys, key, claimed)


@command("XAUTOCLAIM")
def _xautoclaim(keys: Keyspace, key: str, name: str, consumer: str, *args: str) -> list[Any]:
    min_idle, start, *rest = args
    options = parse_options(rest, COUNT=1, JUSTID=0)
    group = _group(keys, key, name)
    ids = _between(group["pending"], start)
    count = _count(options) or 100
    taken: list[str] = []
    for _ in range(10 * count):
        if not ids or len(taken) == count:
            break
        entry_id = ids.pop(0)
        if entry_id not in _stored(keys, key) or _idle_ms(keys, group, entry_id) >= integer(
            min_idle
        ):
            taken.append(entry_id)
    claimed = _xclaim(keys, key, name, consumer, "0", *taken, *["JUSTID"] * ("JUSTID" in options))
    return [ids[0] if ids else "0-0", claimed, [x for x in taken if x not in _stored(keys, key)]]


@command("XPENDING", reads=True)
def _xpending(keys: Keyspace, key: str, name: str, *args: str) -> list[Any]:
    group = _group(keys, key, name)
    pending = group["pending"]
    if not args:
        ids = _between(pending)
        owners = Counter(owner for owner, _, _ in pending.values())
        counts = [[owner, str(count)] for owner, count in sorted(owners.items())]
        return [len(ids), ids[0], ids[-1], counts] if ids else [0, None, None, None]
    min_idle, args = (integer(args[1]), args[2:]) if args[0] == "IDLE" else (0, args)
    start, end, count, *consumer = args
    ids = _between(_owned(group, *consumer) if consumer else pending, start, end)
    ids = [x for x in ids if _idle_ms(keys, group, x) >= min_idle][: integer(count, 0)]
    return [[x, pending[x][0], _idle_ms(keys, group, x), pending[x][2]] for x in ids]
