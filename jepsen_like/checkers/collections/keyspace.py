"""The model's keys and values, argument parsing, and the commands on keys of any type.

A value is a list ``[type, data]`` that JSON can represent. The module of each type describes its
data. A command's function takes a ``Keyspace`` and the arguments, and returns the reply.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

Values = dict[str, list[Any]]
Handler = Callable[..., Any]

COMMANDS: Final[dict[str, Handler]] = {}
READ_COMMANDS: Final[set[str]] = set()
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,14}")


class ErrorReplyError(Exception):
    """Error reply to a command. The message is the error code."""


class UnsupportedError(Exception):
    """The model does not cover a command or its arguments."""


class Keyspace:
    """The keys as one command sees and modifies them.

    Attributes:
        now_ms: The Unix time in milliseconds.
        observed: The server's reply, for commands that choose at random.
        events: The keyspace notifications so far, as (event, key).
    """

    def __init__(self, values: Values, now_ms: int, observed: Any) -> None:
        self.values = dict(values)
        self.now_ms = now_ms
        self.observed = observed
        self.events: list[tuple[str, str]] = []
        self._copied: set[str] = set()

    def get(self, key: str, kind: str) -> Any:
        """Return the modifiable data of ``key``, which is empty if the key is missing."""
        found, data = self.values.get(key) or (kind, [] if kind == "list" else {})
        if found != kind:
            raise ErrorReplyError("WRONGTYPE")
        if key not in self._copied:
            self.put(key, kind, _copy(data))
        return self.values[key][1]

    def put(self, key: str, kind: str, data: Any) -> None:
        """Replace the value of ``key``. Empty data deletes the key."""
        self.values[key] = [kind, data]
        self._copied.add(key)

    def notify(self, event: str, key: str, condition: object = True) -> None:
        if condition:
            self.events.append((event, key))

    def result(self) -> Values:
        return {key: x for key, x in self.values.items() if x[1] or key not in self._copied}


def _copy(data: Any) -> Any:
    if type(data) is dict:
        return {name: _copy(each) for name, each in data.items()}
    return [*map(_copy, data)] if type(data) is list else data


def command(name: str, *bound: Any, reads: bool = False) -> Callable[[Handler], Handler]:
    """Register the model of a command, which receives ``bound`` before the arguments."""

    def add(function: Handler) -> Handler:
        COMMANDS[name] = lambda keys, *args: function(keys, *bound, *args)
        READ_COMMANDS.update([name] if reads else [])
        return function

    return add


def require(condition: object) -> None:
    if not condition:
        raise UnsupportedError


def integer(text: str, minimum: float = -float("inf")) -> int:
    """Parse an integer argument that is far from overflowing, and at least ``minimum``."""
    require(_INTEGER.fullmatch(text) and int(text) >= minimum)
    return int(text)


def parse_options(args: Sequence[str], **arities: int) -> dict[str, Sequence[str]]:
    """Parse options, given the number of arguments that each one takes."""
    options: dict[str, Sequence[str]] = {}
    while args:
        name = args[0]
        end = 1 + arities[args[0]]
        require(name not in options and len(args) >= end)
        options[name] = args[1:end]
        args = args[end:]
    return options


def counted(args: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Split ``numkeys key ... rest ...`` into the keys and the rest."""
    end = 1 + integer(args[0], 1)
    require(len(args) >= end)
    return args[1:end], args[end:]


def index_range(start: str, stop: str, length: int) -> slice:
    """Return the slice for an inclusive range of indexes, which count from the end if negative."""
    first, last = (x + length if x < 0 else x for x in map(integer, (start, stop)))
    return slice(max(first, 0), max(last + 1, 0))


def pairs(args: Sequence[str]) -> list[tuple[str, str]]:
    """Group a nonempty, even number of arguments into pairs."""
    require(args)
    return [*zip(args[::2], args[1::2], strict=True)]


def flatten(rows: Iterable[Iterable[Any]]) -> list[Any]:
    return [item for row in rows for item in row]


def remove_all(mapping: dict[str, Any], names: Iterable[str]) -> int:
    """Remove ``names`` from ``mapping``, and return how many of them existed."""
    return sum(mapping.pop(name, None) is not None for name in names)


@command("DEL")
def _delete(keys: Keyspace, *names: str) -> int:
    return remove_all(keys.values, names)


@command("RENAME")
def _rename(keys: Keyspace, source: str, destination: str) -> str:
    if source not in keys.values:
        raise ErrorReplyError("ERR")
    keys.values[destination] = keys.values.pop(source)
    return "OK"


@command("COPY")
def _copy_key(keys: Keyspace, source: str, destination: str, replace: str = "") -> int:
    if source not in keys.values or (destination in keys.values and not replace):
        return 0
    keys.values[destination] = keys.values[source]
    return 1
