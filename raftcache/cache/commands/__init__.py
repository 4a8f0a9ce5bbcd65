"""Commands that are declared once, each with the function that does it.

A module in this package is a family of commands, and is found by itself. Nothing else has to know
of a new command: clients may call it alone, in ``MULTI`` and in scripts, ``COMMAND`` shows it, and
it travels in its client's words (``ops.Execute``)::

    @command("hash", "hset", -4, "write denyoom fast", Hash, number=100)
    def hset(fields: Hash, args: Args) -> int:
        return sum(fields.put(field, value) for field, value in args.pairs())

What the function gets first depends on the ``kind`` of the command:

- For a ``Collection``: the key's value, an empty one if there is none. A write gets a copy and
  changes it. The machine says ``WRONGTYPE``, stores the copy, or removes the key if that is empty.
- For ``bytes``: the string, ``None`` without one. A write returns ``Changed``.
- For ``Keys``: all its keys. Its arguments begin behind the name, not behind the key.

It returns the reply (``replies``). After a ``RedisError`` nothing has changed. Like everything in
the log it must depend on nothing but its parameters: no clock, no random number, no order of a set.
``cache.engine.execute`` calls the functions.

Command families: ``strings``, ``hashes`` with ``field_expiry``, ``sets``, ``lists``,
``sorted_sets``, ``streams``, ``geo``, ``hyperloglogs``, ``sort``, and ``blocking`` (one attempt of
each blocking command). They share ``arguments`` (validation), ``context`` (what a function
receives), ``replies`` (what it returns) and ``sampling`` (cursors and random members).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pkgutil import iter_modules
from typing import Any, Final, NamedTuple, TypeVar

from raftcache.cache.commands.context import Args as Args
from raftcache.cache.commands.context import Keys as Keys
from raftcache.cache.commands.replies import Reply as Reply
from raftcache.cache.databases import PREFIXES
from raftcache.cache.ops import Execute, ExecuteMany, Query

FindKeys = Callable[[Sequence[bytes]], Sequence[bytes]]
"""The keys among the words behind a command's name. May raise ``RedisError``."""

_Function = TypeVar("_Function", bound=Callable[..., Any])


class Expiry(NamedTuple):
    """The new expiry of a key: none, unless one of the first two is given."""

    ttl_ms: int = 0
    at_ms: int = 0
    """Unix time."""
    first: bool = False
    """A key that expires anyway does so when it would have."""


class Changed(NamedTuple):
    """The outcome of a command that writes a string."""

    reply: Reply
    value: bytes | None
    """The new value; ``None``: the key is removed."""
    expiry: Expiry | None = None
    """``None``: as before."""


class DeclaredCommand(NamedTuple):
    """The declaration of a command."""

    group: str
    """The command's group in Redis's documentation."""
    name: str
    arity: int
    """Number of arguments, the name and the key included; -3 means 3 or more."""
    flags: str
    """Redis's flags."""
    function: Callable[..., Any]
    number: int
    """Stands in the log for ever, and is never given to another command. 0: a read of a string that
    the client's node does, on the value that it gets."""
    more: Mapping[str, Any]
    """Other fields of the front end's declaration (``server.resp.table.Command``)."""
    kind: type[Any] = bytes
    """``bytes``, a type of ``Collection``, or ``Keys``."""
    keys: FindKeys | None = None
    """For ``Keys``."""
    parse: Callable[[Args], Any] | None = None
    """Checks the arguments before the key's type is looked at. What it returns is the third
    parameter of the function."""
    random: bool = False
    """It uses ``Args.random``."""

    def accepts(self, count: int) -> bool:
        """Whether it takes so many arguments."""
        return count == self.arity if self.arity > 0 else count >= -self.arity

    @property
    def writes(self) -> bool:
        """Whether it may change a key."""
        return "write" in self.flags

    @property
    def takes_elements(self) -> bool:
        """Whether its arguments may be many elements. Such commands are numbered from 100."""
        return self.number >= 100


COMMANDS: Final[list[DeclaredCommand]] = []
"""Declared commands."""
NUMBERED: Final[dict[int, DeclaredCommand]] = {}
"""Commands by their numbers in the log."""
NAMED: Final[dict[str, DeclaredCommand]] = {}
"""Commands by their names."""


def command(
    group: str, name: str, arity: int, flags: str, kind: type[Any] = bytes, **more: Any
) -> Callable[[_Function], _Function]:
    """Declare that the decorated function does a command. The parameters are the fields of
    ``DeclaredCommand``; for ``keys`` it is enough to give ``keys_at``. ``ValueError``: the number
    is missing, or another command has it."""
    number = more.pop("number", 0)
    own = {field: more.pop(field) for field in ("keys", "parse", "random") if field in more}
    if kind is Keys and "keys" not in own:
        first, last, step = more["keys_at"]
        stop = last if last > 0 else last + 1 or None
        own["keys"] = lambda words: words[first - 1 : stop : step]

    def add(function: _Function) -> _Function:
        declared = DeclaredCommand(group, name, arity, flags, function, number, more, kind, **own)
        if not number and (declared.writes or kind is not bytes):
            raise ValueError(f"{name}: all commands but reads of strings have a number")
        if number and NUMBERED.setdefault(number, declared) is not declared:
            raise ValueError(f"{name} has the number of {NUMBERED[number].name}, {number}")
        COMMANDS.append(declared)
        NAMED[name] = declared
        return function

    return add


def operation_for(
    known: DeclaredCommand,
    words: Sequence[bytes],
    database: int = 0,
    resp3: bool = True,
    seed: int = 0,
) -> Execute | ExecuteMany | Query:
    """The operation for a call with these ``words`` behind the name. ``RedisError``: its keys
    cannot be told. ``LookupError``: it has none."""
    resp2 = not resp3
    if known.keys is None:
        key, args = PREFIXES[database] + words[0], tuple(words[1:])
        return (Execute if known.writes else Query)(known.number, key, args, resp2, seed)
    key = PREFIXES[database] + known.keys(words)[0]
    return (ExecuteMany if known.writes else Query)(known.number, key, tuple(words), resp2, seed)


for _module in iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
