"""``User``: a name, the ways to log in, and rights. ``Need``: what a request needs of them.

Users never change: other rules make another object.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import filterfalse
from typing import Final, NamedTuple

from raftcache.cache.databases import DATABASES
from raftcache.cache.keyspace.glob import as_regex
from raftcache.server.acl.categories import CATEGORIES_OF

DEFAULT: Final = b"default"
ANY, READ, WRITE = 0, 1, 2
"""Modes in which a key is used. ``ANY``: either right will do, as for ``EXISTS``."""
ALL_DATABASES: Final = range(DATABASES)
REASONS: Final = ("database", "command", "key", "channel")
"""Reasons of denials, in the order in which they are checked."""
_PREFIX: Final = re.compile(rb"[^*?\[\\]*\*")


class Need(NamedTuple):
    """What a request needs. One selector has to allow all of it."""

    command: str
    """A name of ``acl.categories``. Empty: none."""
    keys: Sequence[tuple[int, Sequence[bytes]]] = ()
    """Modes, each with the keys that are used so, without the prefix of their database."""
    databases: Sequence[int] = ()
    channels: Sequence[bytes] = ()
    patterns: Sequence[bytes] = ()
    """Patterns of channels. A rule has to have the very same one."""
    all_keys: int | None = None
    """The mode in which it may use any key."""
    argument: bytes = b""
    """The first one, for rules such as ``+select|1``."""


class Denial(NamedTuple):
    """Why a request is refused: one of ``REASONS``, and the name of what the user lacks."""

    reason: str
    object: bytes


def closest(denials: Iterable[Denial]) -> Denial:
    """Of the denials by all selectors, that of the one which allows most."""
    return max(denials, key=lambda denial: REASONS.index(denial.reason))


def _matcher(patterns: Iterable[bytes]) -> Callable[[bytes], object]:
    return re.compile(b"|".join(map(as_regex, patterns)) or b"(?!)", re.DOTALL).fullmatch


@dataclass(frozen=True)
class Selector:
    """A set of rights."""

    commands: tuple[str, ...] = ("-@all",)
    """Rules such as ``+get`` and ``-@admin``. The last one that concerns a command decides."""
    keys: tuple[tuple[bytes, int], ...] = ()
    """Patterns, each with its modes."""
    channels: tuple[bytes, ...] = ()
    databases: frozenset[int] | None = None
    """``None``: all."""

    def denial(self, need: Need) -> Denial | None:
        """What is lacking first; ``None``: nothing."""
        if self.databases is not None:
            for database in need.databases:
                if database not in self.databases:
                    return Denial("database", b"%d" % database)
        if need.command and not self.allows(need.command, need.argument):
            return Denial("command", need.command.encode())
        if need.all_keys is not None and not self.has_all_keys(need.all_keys):
            return Denial("key", b"*")
        for mode, keys in need.keys:
            for key in filterfalse(self._key_matchers[mode], keys):
                return Denial("key", key)
        if (need.channels or need.patterns) and b"*" not in self.channels:
            for channel in filterfalse(self._channel_matcher, need.channels):
                return Denial("channel", channel)
            for pattern in filterfalse(self.channels.__contains__, need.patterns):
                return Denial("channel", pattern)
        return None

    def allows(self, command: str, argument: bytes = b"") -> bool:
        """Whether the rules allow a command, perhaps only with this first argument."""
        allowed = self._allowed.get(command)
        if allowed is None:
            allowed = self._allowed[command] = self._decide(command)
        if allowed or not argument:
            return allowed
        return self._decide(command, f"{command}|{argument[:128].decode('latin-1').lower()}")

    def _decide(self, command: str, *more: str) -> bool:
        categories = (f"@{each}" for each in CATEGORIES_OF.get(command, ()))
        names = {"@all", command, command.partition("|")[0], *categories, *more}
        return next(rule for rule in reversed(self.commands) if rule[1:] in names)[0] == "+"

    def hidden(self, keys: Iterable[bytes], database: int) -> Iterable[bytes]:
        """Those of the keys to which it gives no right."""
        applies = self.databases is None or database in self.databases
        return filterfalse(self._key_matchers[ANY], keys) if applies else keys

    def has_all_keys(self, mode: int) -> bool:
        """Whether every key may be used in this mode."""
        return b"*" in self._patterns(mode)

    @cached_property
    def readable(self) -> tuple[bytes, ...]:
        """Beginnings of keys that may be read. There may be other such keys."""
        return self._prefixes(READ)

    @cached_property
    def writable(self) -> tuple[bytes, ...]:
        """The same for keys that may be both read and written."""
        return self._prefixes(READ | WRITE)

    def _prefixes(self, mode: int) -> tuple[bytes, ...]:
        return tuple(each[:-1] for each in self._patterns(mode) if _PREFIX.fullmatch(each))

    def _patterns(self, mode: int) -> list[bytes]:
        return [pattern for pattern, modes in self.keys if modes & mode == mode]

    @cached_property
    def _allowed(self) -> dict[str, bool]:
        return {}

    @cached_property
    def _key_matchers(self) -> list[Callable[[bytes], object]]:
        return [_matcher(self._patterns(mode)) for mode in (ANY, READ, WRITE, READ | WRITE)]

    @cached_property
    def _channel_matcher(self) -> Callable[[bytes], object]:
        return _matcher(self.channels)


EVERYTHING: Final = Selector(("+@all",), ((b"*", READ | WRITE),), (b"*",))


@dataclass(frozen=True)
class User:
    """A user. A new one is off, and may do nothing."""

    name: bytes
    enabled: bool = False
    """Clients may log in. Those that have go on when it is turned off, as in Redis."""
    no_password: bool = False
    """Any password is right."""
    passwords: tuple[bytes, ...] = ()
    """Hashes (``acl.passwords``)."""
    configured: bool = False
    """The passwords in the node's settings are right, too. Only ``default`` has this."""
    certificates: tuple[bytes, ...] = ()
    """Names of clients' certificates."""
    selectors: tuple[Selector, ...] = (Selector(),)
    """The first one has the rules outside parentheses."""
    identity: int = 0
    """Tells the user from a deleted one of the same name."""

    @cached_property
    def unrestricted(self) -> bool:
        """Whether the user may do everything, so that nothing has to be checked."""
        return EVERYTHING in self.selectors

    @cached_property
    def administers(self) -> bool:
        """Whether the user may call some command of the category ``admin``."""
        names = [name for name, categories in CATEGORIES_OF.items() if "admin" in categories]
        return any(selector.allows(name) for selector in self.selectors for name in names)

    def denial(self, need: Need) -> Denial | None:
        """Why the user may not do this, by the selector that comes closest; ``None``: they may."""
        denials = []
        for selector in self.selectors:
            if (denial := selector.denial(need)) is None:
                return None
            denials.append(denial)
        return closest(denials)

    def sees(self, key: bytes, database: int) -> bool:
        """Whether the user may learn the name of a key: they have some right to it."""
        return self.unrestricted or bool(self.seen([key], database))

    def seen(self, keys: list[bytes], database: int) -> list[bytes]:
        """Those of the keys that the user ``sees``."""
        hidden: Iterable[bytes] = () if self.unrestricted else keys
        for selector in self.selectors:
            hidden = selector.hidden(hidden, database)
        return [*filterfalse(left.__contains__, keys)] if (left := {*hidden}) else keys


DEFAULT_USER: Final = User(DEFAULT, enabled=True, configured=True, selectors=(EVERYTHING,))
"""``default``, until somebody changes it."""
