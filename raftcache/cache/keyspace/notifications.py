"""Events of keys (https://redis.io/docs/latest/develop/pubsub/keyspace-notifications/): their
names, and which of them the setting ``notify_keyspace_events`` asks for.

Events are no part of the state. A replica lists them in ``Table.events`` while somebody listens.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from raftcache.cache.databases import database_of
from raftcache.cache.ops import (
    Append,
    BitField,
    Expire,
    Import,
    Incr,
    IncrFloat,
    Move,
    Set,
    SetRange,
)

Event = tuple[str, bytes]
"""The name of an event, and its key."""

_OF_OPERATION: Final[dict[type, str]] = {
    Set: "set",
    Incr: "incrby",
    IncrFloat: "incrbyfloat",
    Append: "append",
    SetRange: "setrange",
    BitField: "setbit",
    Import: "restore",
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
"""The classes of all other events: ``rpush`` is one of lists, ``geosearchstore`` of sorted sets."""


def is_wanted(event: str, flags: str) -> bool:
    """Whether the setting ``flags`` has the class of this event."""
    letter = _CLASSES.get(event) or _BY_INITIAL.get(event[0], "g")
    return letter in flags or ("A" in flags and letter != "n")


def is_on(flags: str) -> bool:
    """Whether the setting names a kind of channel, without which nothing is published."""
    return "K" in flags or "E" in flags


def of_operation(
    op: Any, said: Sequence[Event], existed: bool, removed: bool, written: bool
) -> list[Event]:
    """The events of an operation on one key. ``said``: those that a declared command has named."""
    names = []
    if written and type(op) in _OF_OPERATION:
        names.append(_OF_OPERATION[type(op)])
    if written and type(op) in (Set, Expire) and (op.ttl_ms or op.at_ms):
        names.append("expire")
    elif written and type(op) is Expire:
        names.append("persist")
    events = [*said, *((name, op.key) for name in names)]
    return completed(events, [op.key] * (written and not existed), [op.key] * removed)


def completed(events: list[Event], new: Sequence[bytes], removed: Sequence[bytes]) -> list[Event]:
    """The events of a command, with ``new`` before the first one of each key that it has made, and
    ``del`` behind the last one of each that it has removed."""
    last = {key: place for place, (_, key) in enumerate(events)}
    unnamed, gone = dict.fromkeys(new), dict.fromkeys(removed)
    whole: list[Event] = []
    for place, (event, key) in enumerate(events):
        if key in unnamed:
            del unnamed[key]
            whole.append(("new", key))
        whole.append((event, key))
        if key in gone and place == last[key] and event != "del":
            whole.append(("del", key))
    whole += (("new", key) for key in unnamed)
    return whole + [("del", key) for key in gone if key not in last]


def of_move(op: Move) -> list[Event]:
    """The events of a ``Move`` that was done."""
    if op.copy:
        return [("new", op.to), ("copy_to", op.to)]
    verb = "rename" if database_of(op.key) == database_of(op.to) else "move"
    return [("new", op.to), (f"{verb}_from", op.key), (f"{verb}_to", op.to)]
