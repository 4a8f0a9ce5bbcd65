"""Conversion of stored values and backup records to the form of ``checkers.collections``."""

from copy import deepcopy
from typing import Any

from raftcache.cache.engine import records

Plain = list[Any]
"""A value in the form of the independent model: ``[type, data]``."""


def text(data: bytes) -> str:
    """Decode ``data`` without changing its length or its sort order."""
    return data.decode("latin-1")


def plain(value: Any) -> Plain:
    """Convert a stored string or collection to the form of the independent model."""
    data: Any
    match kind := getattr(value, "name", "string"):
        case "string":
            data = text(value)
        case "hash":
            data = {text(name): text(x) for name, x in value.items()}
        case "list":
            data = [*map(text, value.items.keys())]
        case "set":
            data = dict.fromkeys(map(text, value), 1)
        case "zset":
            data = {text(member): score for member, score in value.scored()}
        case _:
            data = _plain_stream(value)
    return [kind, data]


def _id(entry_id: int | bytes) -> str:
    number = entry_id if isinstance(entry_id, int) else int.from_bytes(entry_id)
    return f"{number >> 64}-{number % 2**64}"


def _plain_stream(stream: Any) -> dict[str, Any]:
    last, deleted, added = stream.read_header()
    entries = {_id(entry_id): [*map(text, fields)] for entry_id, fields in stream.all_entries()}
    groups = {
        text(group.name): {
            "last": _id(group.last_id),
            "read": group.position[1],
            "consumers": {text(name): times for name, *times in group.consumers()},
            "pending": {_id(x): [text(y), *rest] for x, y, *rest in group.pending_in(group.span())},
        }
        for group in stream.all_groups()
    }
    header = {"last": _id(last), "deleted": _id(deleted), "added": added}
    return {**header, "entries": entries, "groups": groups}


def with_record(value: Plain | None, record: records.Record) -> Plain:
    """Return a key's value after a backup ``record`` has been added to the part restored so far."""
    if isinstance(record, records.StringRecord):
        return ["string", text(record.value)]
    kind = record.kind.name
    data: Any = deepcopy(value[1]) if value and record.before else [] if kind == "list" else {}
    row: Any
    for row in record.rows:
        match kind:
            case "list":
                data.append(text(row))
            case "set":
                data[text(row)] = 1
            case "zset":
                data[text(row[0])] = row[1]
            case "hash":
                data[text(row[0])] = text(row[1])
            case _:
                _add_stream_row(data, row)
    return [kind, data]


def _add_stream_row(stream: dict[str, Any], row: records.StreamRow) -> None:
    match row:
        case records.StreamHeaderRow(last, deleted, added):
            stream.update(last=_id(last), deleted=_id(deleted), added=added, entries={}, groups={})
        case records.StreamEntryRow(entry_id, fields):
            stream["entries"][_id(entry_id)] = [*map(text, fields)]
        case records.StreamGroupRow(name, last, read):
            group = {"last": _id(last), "read": read, "consumers": {}, "pending": {}}
            stream["groups"][text(name)] = group
        case records.StreamConsumerRow(name, consumer, seen_ms, active_ms):
            stream["groups"][text(name)]["consumers"][text(consumer)] = [seen_ms, active_ms]
        case records.StreamPendingRow(name, consumer, entry_id, delivered_ms, deliveries):
            pending = [text(consumer), delivered_ms, deliveries]
            stream["groups"][text(name)]["pending"][_id(entry_id)] = pending
