"""Keyspace notifications (https://redis.io/docs/latest/develop/pubsub/keyspace-notifications/).

This module names the events and filters them by the ``notify_keyspace_events`` setting. Events are
not replicated state. A replica collects them in ``Table.events`` while there are subscribers.
"""

from collections.abc import Sequence
from typing import Any, Final

from raftcache.cache.databases import database_of
from raftcache.cache.ops import Append, Expire, Incr, Move, Rewrite, Set

Event = tuple[str, bytes]
"""An event name and the key that it applies to."""

_OF_OPERATION: Final[dict[type, str]] = {
    Set: "set",
    Incr: "incrby",
    Append: "append",
    Rewrite: "set",
}
_CLASSES: Final = {
    name: letter
    for letter, names in {
        "g": "del expire persist rename_from rename_to move_from move_to copy_to restore",
        "$": "set setrange incrby incrbyfloat append setbit pfadd",
        "l": "sortstore",
        "x": "expired",
        "e": "evicted",
        "n": "new",
    }.items()
    for name in names.split()
}
_BY_INITIAL: Final = {"l": "l", "r": "l", "s": "s", "h": "h", "z": "z", "g": "z", "x": "t"}
"""The class flag of each event outside ``_CLASSES``, by the first letter of its name."""


def is_event_enabled(event: str, flags: str) -> bool:
    """Return whether the ``notify_keyspace_events`` ``flags`` enable the class of ``event``."""
    letter = _CLASSES.get(event) or _BY_INITIAL.get(event[0], "g")
    return letter in flags or ("A" in flags and letter != "n")


def notifications_enabled(flags: str) -> bool:
    """Return whether ``flags`` selects a channel, without which nothing is published."""
    return "K" in flags or "E" in flags


def operation_events(
    op: Any, command_events: Sequence[Event], existed: bool, removed: bool, written: bool
) -> list[Event]:
    """Return the events of a single-key operation, including those that its handler recorded."""
    names = []
    if written and type(op) in _OF_OPERATION:
        names.append(_OF_OPERATION[type(op)])
    if written and type(op) in (Set, Expire) and (op.ttl_ms or op.at_ms):
        names.append("expire")
    elif written and type(op) is Expire:
        names.append("persist")
    events = [*command_events, *((name, op.key) for name in names)]
    return with_implicit_events(events, [op.key] * (written and not existed), [op.key] * removed)


def with_implicit_events(
    events: list[Event], new: Sequence[bytes], removed: Sequence[bytes]
) -> list[Event]:
    """Insert ``new`` before a created key's events, and ``del`` after a removed key's events."""
    last = {key: index for index, (_, key) in enumerate(events)}
    pending_new = dict.fromkeys(new)
    deleted = dict.fromkeys(removed)
    result: list[Event] = []
    for index, (event, key) in enumerate(events):
        if key in pending_new:
            del pending_new[key]
            result.append(("new", key))
        result.append((event, key))
        if key in deleted and index == last[key] and event != "del":
            result.append(("del", key))
    result += (("new", key) for key in pending_new)
    return result + [("del", key) for key in deleted if key not in last]


def move_events(op: Move) -> list[Event]:
    """Return the events of a successful ``Move``."""
    if op.copy:
        return [("new", op.to), ("copy_to", op.to)]
    verb = "rename" if database_of(op.key) == database_of(op.to) else "move"
    return [("new", op.to), (f"{verb}_from", op.key), (f"{verb}_to", op.to)]
