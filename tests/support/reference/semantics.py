"""Comparison of the server's collection code with the independent model ``checkers.collections``.

The reference model runs the server's own handlers, so that it can predict memory usage and
encodings. This module converts their inputs and outputs to the plain values of the independent
model, and compares replies, new values and keyspace notifications. It does the same for backup
records.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from jepsen_like.checkers import collections
from jepsen_like.clients.collections import plain_reply
from jepsen_like.clients.resp import RespReader
from jepsen_like.simulation.workloads.plain_values import Plain, plain, text, with_record
from raftcache.cache.databases import name_of
from raftcache.cache.engine import records
from raftcache.cache.ops import Call
from raftcache.compat.redis.commands import COMMANDS_BY_NAME
from tests.support.reference.calls import CallResult, keys_of_call

Event = tuple[str, bytes]
"""The name of a keyspace notification, and its key."""

_MODELED_ERRORS: Final = ("WRONGTYPE", "NOGROUP", "BUSYGROUP")
"""The errors that the independent model predicts, which depend on state and not on syntax."""
_STREAM_PARTS: Final = {"consumers": "consumers", "pending": "pending", "owned": "pending"}
"""Containers of a stream, each with the item of a modeled consumer group whose rows it stores."""


class SemanticsError(Exception):
    """The server's code for collections contradicts the independent model."""


def _modeled(value: Plain | None) -> Plain | None:
    """Return ``value`` without ``entries-read`` counters, which the model does not predict."""
    if value is None:
        return None
    kind, data = value
    if kind == "stream":
        data = {**data, "groups": {x: {**y, "read": None} for x, y in data["groups"].items()}}
    return [kind, data] if data or kind == "string" else None


def check_call(
    op: Call, value_of: Callable[[bytes], Any], unix_ms: int, reply: bytes, result: CallResult
) -> None:
    """Raise ``SemanticsError`` if a handler's outcome contradicts the independent model.

    ``value_of`` returns the values before the command. The encoded ``reply`` may be an error.
    """
    name = op.name.upper()
    if name not in collections.COMMANDS:
        return
    args = op.args if COMMANDS_BY_NAME[op.name].find_keys else (name_of(op.key), *op.args)
    command = (name, *map(text, args))
    stored = keys_of_call(op)
    if name == "SPOP" and not op.resp2:
        return  # the model needs the reply, but only knows RESP2
    is_error = reply.startswith(b"-")
    found: Any = plain_reply(RespReader().feed(reply)[0]) if op.resp2 or is_error else None
    if is_error and found["error"] not in _MODELED_ERRORS:
        return
    values = {text(x): value_of(key) for x, key in stored.items()}
    before = {x: plain(value) for x, value in values.items() if value is not None}
    try:
        after, expected, events = collections.execute(before, command, unix_ms, found)
    except collections.UnsupportedError:
        return

    def compare(subject: str, actual: Any, predicted: Any) -> None:
        if actual != predicted:
            raise SemanticsError(
                f"{' '.join(command)!r} on {before} at Unix time {unix_ms}: {subject} is {actual},"
                f" expected {predicted}"
            )

    compare("the failure", is_error, isinstance(expected, dict))
    if op.resp2 and not is_error:
        replies = (
            collections.normalize_reply(command, x, idle_times=True) for x in (found, expected)
        )
        compare("the reply", *replies)
    changes = {key: value for key, value, _ in result.changes}
    for each, key in stored.items():
        value = before.get(text(each))
        if key in changes:
            value = None if changes[key] is None else plain(changes[key])
        if key in changes and value is not None and value[0] == "stream":
            # ``plain`` omits the rows of deleted groups, and the index of the pending entries.
            for part, rows in _STREAM_PARTS.items():
                count = sum(len(group[rows]) for group in value[1]["groups"].values())
                compare(f"the size of {part!r}", len(getattr(changes[key], part)), count)
        compare(repr(each), _modeled(value), _modeled(after.get(text(each))))
    notified = [(event, text(name_of(key))) for event, key in result.events if event != "del"]
    compare("the list of notifications", notified, events)


def events_by_key(events: Iterable[Event]) -> dict[bytes, list[str]]:
    """Return the names of the notifications for each key, in order."""
    names: dict[bytes, list[str]] = {}
    for event, key in events:
        names.setdefault(key, []).append(event)
    return names


def check_backup(value: Any) -> None:
    """Raise ``SemanticsError`` unless a collection is unchanged by a backup and a restore."""
    saved = None
    restored = type(value)()
    expected = plain(value)
    for page in records.pages([(b"key", value, 0, 0)]):
        for record in records.decode_page(page):
            assert not isinstance(record, records.StringRecord)
            saved = with_record(saved, record)
            if not record.before or record.continues(restored):
                record.add_to(restored)
    if saved != expected or plain(restored) != expected:
        raise SemanticsError(f"{expected} is saved as {saved}, and restored as {plain(restored)}")
