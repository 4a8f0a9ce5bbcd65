"""Sequential model of the common Redis commands on hashes, lists, sets, sorted sets and streams.

The model follows the Redis documentation and shares no code with the server. The linearizability
checker uses it through ``run``, where all keys form one object and an operation is a command or a
``MULTI`` block. The state machine's fuzzer compares every executed command with ``execute``.

- ``keyspace``: the representation of values, argument parsing, and commands on any type.
- ``hashes``, ``lists``, ``sets``, ``sorted_sets``: the commands of these types.
- ``streams``: stream commands and consumer groups.
"""

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from jepsen_like.checkers.collections import hashes, lists, sets, sorted_sets, streams
from jepsen_like.checkers.collections.keyspace import (
    COMMANDS,
    READ_COMMANDS,
    ErrorReplyError,
    Keyspace,
    UnsupportedError,
    Values,
    flatten,
)

__all__ = [
    "COMMANDS",
    "Command",
    "Outcome",
    "UnsupportedError",
    "Values",
    "canonical",
    "execute",
    "hashes",
    "is_read_only",
    "lists",
    "normalize_reply",
    "run",
    "sets",
    "sorted_sets",
    "streams",
]

Command = tuple[str, ...]


class Outcome(NamedTuple):
    values: Values
    reply: Any
    """The RESP2 reply, with strings as ``str`` and an error as ``{"error": code}``."""
    events: list[tuple[str, str]]
    """The keyspace notifications as (event, key), except for the implicit ``new`` and ``del``."""


def canonical(command: Any) -> Command:
    """Return the command as a tuple. Raise ``TypeError`` if it is malformed or not modeled."""
    all_strings = isinstance(command, list | tuple) and all(
        isinstance(word, str) for word in command
    )
    if not all_strings or len(command) < 2 or command[0] not in COMMANDS:
        raise TypeError(f"{command!r} is not a supported collection command")
    return tuple(command)


def is_read_only(commands: Sequence[Command]) -> bool:
    return all(command[0] in READ_COMMANDS for command in commands)


def normalize_reply(command: Command, reply: Any, *, idle_times: bool = False) -> Any:
    """Remove nondeterministic details from a reply: hash and set order, and idle times.

    Error replies must be passed as ``{"error": code}``.

    Args:
        idle_times: Whether to keep the idle times, because the time of the command is known.
    """
    if not isinstance(reply, list):
        return reply
    match command:
        case ("HGETALL", *_):
            return flatten(sorted(zip(reply[::2], reply[1::2], strict=True)))
        case ("HKEYS" | "HVALS" | "SMEMBERS" | "SINTER" | "SUNION" | "SDIFF", *_):
            return sorted(reply)
        case ("XPENDING", _, _, _, *_) if not idle_times:
            return [[entry_id, consumer, deliveries] for entry_id, consumer, _, deliveries in reply]
    return reply


def execute(values: Values, command: Command, now_ms: int = 0, observed: Any = None) -> Outcome:
    """Execute ``command`` without modifying ``values``. A blocking command does not block.

    Args:
        now_ms: The Unix time in milliseconds.
        observed: The server's reply. A command that chooses at random makes the same choice if
            that choice is valid.

    Raises:
        UnsupportedError: The command is not modeled or has invalid arguments.
    """
    keys = Keyspace(values, now_ms, observed)
    try:
        reply = COMMANDS[command[0]](keys, *command[1:])
    except ErrorReplyError as error:
        return Outcome(values, {"error": str(error)}, [])
    except (LookupError, TypeError, ValueError) as error:
        raise UnsupportedError(f"{command}: {error!r}") from error
    return Outcome(keys.result(), reply, keys.events)


@lru_cache(maxsize=16384)
def run(state: str | None, commands: tuple[Command, ...]) -> tuple[str | None, tuple[Any, ...]]:
    """Apply ``commands`` to ``state`` and return the new state and the normalized replies.

    The state is ``Values`` as JSON text, or None if no key exists. The commands must not depend on
    the time.
    """
    values = json.loads(state or "{}")
    replies = []
    for command in commands:
        values, reply, _ = execute(values, command)
        replies.append(normalize_reply(command, reply))
    return json.dumps(values, sort_keys=True) if values else None, tuple(replies)
