"""ACL users, the permissions that a request requires, and the check between the two.

Users are immutable: applying rules creates a new object.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import filterfalse
from typing import Final, NamedTuple

from raftcache.cache.databases import DATABASES
from raftcache.cache.keyspace.glob import as_regex, ends_with_star, literal_prefix
from raftcache.server.acl.categories import COMMAND_CATEGORIES

DEFAULT: Final = b"default"
# Key access modes. `ANY` is satisfied by either read or write permission, as for `EXISTS`.
ANY = 0
READ = 1
WRITE = 2

KEY_MODES: Final = {
    "get": READ,
    "set": WRITE,
    "del": WRITE,
    "expire": WRITE,
    "append": WRITE,
    "getex": READ | WRITE,
    "incrby": READ | WRITE,
    "decrby": READ | WRITE,
}
"""The access mode of each command under which HTTP and memcached requests use a key."""
ALL_DATABASES: Final = range(DATABASES)
REASONS: Final = ("database", "command", "key", "channel")
"""Denial reasons, in the order in which they are checked."""
_OBJECT_NAMES: Final = {"key": "a key", "channel": "a channel", "database": "database"}
_PREFIX: Final = re.compile(rb"[^*?\[\\]*\*")


class RequiredPermissions(NamedTuple):
    """The permissions that a request requires. A single selector must grant all of them."""

    command: str
    """A command name from ``acl.categories``, or empty to skip the command check."""
    keys: Sequence[tuple[int, Sequence[bytes]]] = ()
    """(access mode, key names) pairs. The names have no database prefix."""
    databases: Sequence[int] = ()
    channels: Sequence[bytes] = ()
    patterns: Sequence[bytes] = ()
    """Channel patterns. Without ``allchannels``, each must appear literally in the rules."""
    all_keys: int | None = None
    """The access mode required on all keys, for requests such as a flush."""
    argument: bytes = b""
    """The command's first argument, for rules such as ``+select|1``."""
    key_prefixes: Sequence[tuple[int, bytes]] = ()
    """(access mode, prefix) pairs. The request may access any key that starts with the prefix."""


class Denial(NamedTuple):
    """The reason for denying a request (one of ``REASONS``) and the name of the denied resource."""

    reason: str
    object: bytes


def closest_denial(denials: Iterable[Denial]) -> Denial:
    """Return the denial of the selector that passed the most checks."""
    return max(denials, key=lambda denial: REASONS.index(denial.reason))


def _matcher(patterns: Iterable[bytes]) -> Callable[[bytes], object]:
    return re.compile(b"|".join(map(as_regex, patterns)) or b"(?!)", re.DOTALL).fullmatch


@dataclass(frozen=True)
class Selector:
    """A set of permissions on commands, keys, channels and databases."""

    commands: tuple[str, ...] = ("-@all",)
    """Rules such as ``+get`` and ``-@admin``. The last rule that matches a command wins."""
    keys: tuple[tuple[bytes, int], ...] = ()
    """Key patterns with their access modes."""
    channels: tuple[bytes, ...] = ()
    databases: frozenset[int] | None = None
    """Allowed databases; None allows all."""

    def denial(self, required: RequiredPermissions) -> Denial | None:
        """Return the first missing permission, if any."""
        if self.databases is not None:
            for database in required.databases:
                if database not in self.databases:
                    return Denial("database", b"%d" % database)
        if required.command and not self.allows(required.command, required.argument):
            return Denial("command", required.command.encode())
        if required.all_keys is not None and not self.has_all_keys(required.all_keys):
            return Denial("key", b"*")
        for mode, keys in required.keys:
            for key in filterfalse(self._key_matchers[mode], keys):
                return Denial("key", key)
        for mode, prefix in required.key_prefixes:
            if not self._prefix_matchers[mode](prefix):
                return Denial("key", prefix + b"*")
        if (required.channels or required.patterns) and b"*" not in self.channels:
            for channel in filterfalse(self._channel_matcher, required.channels):
                return Denial("channel", channel)
            for pattern in filterfalse(self.channels.__contains__, required.patterns):
                return Denial("channel", pattern)
        return None

    def allows(self, command: str, argument: bytes = b"") -> bool:
        """Return whether ``command`` is allowed, in general or with this first argument."""
        allowed = self._allowed.get(command)
        if allowed is None:
            allowed = self._allowed[command] = self._decide(command)
        if allowed or not argument:
            return allowed
        return self._decide(command, f"{command}|{argument[:128].decode('latin-1').lower()}")

    def _decide(self, command: str, *extra_names: str) -> bool:
        categories = (f"@{each}" for each in COMMAND_CATEGORIES.get(command, ()))
        names = {"@all", command, command.partition("|")[0], *categories, *extra_names}
        return next(rule for rule in reversed(self.commands) if rule[1:] in names)[0] == "+"

    def covers(self, other: Selector) -> bool:
        """Return whether this grants all that ``other`` does. Patterns are compared literally."""
        modes = dict(self.keys)
        databases = ALL_DATABASES if other.databases is None else (*other.databases,)
        required = RequiredPermissions("", databases=databases, patterns=other.channels)
        calls = [(name, "") for name in COMMAND_CATEGORIES]
        calls += [rule[1:].partition("|")[::2] for rule in other.commands if "|" in rule]
        return (
            self.denial(required) is None
            and all(self.has_all_keys(x) or modes.get(key, 0) & x == x for key, x in other.keys)
            and all(
                self.allows(name, argument.encode("latin-1"))
                for name, argument in calls
                if other.allows(name, argument.encode("latin-1"))
            )
        )

    def hidden_keys(self, keys: Iterable[bytes], database: int) -> Iterable[bytes]:
        """Return the members of ``keys`` on which this selector grants no permission."""
        applies = self.databases is None or database in self.databases
        return filterfalse(self._key_matchers[ANY], keys) if applies else keys

    def has_all_keys(self, mode: int) -> bool:
        return b"*" in self._patterns(mode)

    @cached_property
    def readable(self) -> tuple[bytes, ...]:
        """Prefixes of the readable ``prefix*`` patterns. Other keys may be readable too."""
        return self._prefixes(READ)

    @cached_property
    def writable(self) -> tuple[bytes, ...]:
        """Like ``readable``, for the patterns that grant both read and write access."""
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
    def _prefix_matchers(self) -> list[Callable[[bytes], object]]:
        """For each access mode, a test of whether one pattern covers all keys with a prefix."""
        modes = (ANY, READ, WRITE, READ | WRITE)
        return [_matcher(filter(ends_with_star, self._patterns(mode))) for mode in modes]

    @cached_property
    def _channel_matcher(self) -> Callable[[bytes], object]:
        return _matcher(self.channels)


ALL_PERMISSIONS: Final = Selector(("+@all",), ((b"*", READ | WRITE),), (b"*",))


@dataclass(frozen=True)
class User:
    """An ACL user. A new user is disabled and has no permissions."""

    name: bytes
    enabled: bool = False
    """Whether clients may authenticate. As in Redis, existing connections are unaffected."""
    no_password: bool = False
    """Whether any password is accepted (``nopass``)."""
    passwords: tuple[bytes, ...] = ()
    """Hashes of the user's passwords, in the formats that the ``passwords`` module describes."""
    configured: bool = False
    """Whether the passwords in the settings are also accepted. Only ``default`` can set this."""
    certificates: tuple[bytes, ...] = ()
    """Client certificate names that authenticate as this user."""
    selectors: tuple[Selector, ...] = (Selector(),)
    """The root selector, which holds the rules outside parentheses, followed by any others."""
    identity: int = 0
    """A number that distinguishes this user from an earlier, deleted user of the same name."""

    @cached_property
    def unrestricted(self) -> bool:
        """Whether the user has all permissions, so that checks can be skipped."""
        return ALL_PERMISSIONS in self.selectors

    @cached_property
    def is_admin(self) -> bool:
        """Whether the user may run at least one command in the ``admin`` category."""
        names = [name for name, categories in COMMAND_CATEGORIES.items() if "admin" in categories]
        return any(selector.allows(name) for selector in self.selectors for name in names)

    def denial(self, required: RequiredPermissions) -> Denial | None:
        """Return the missing permission, or None if any selector grants all of ``required``."""
        denials = []
        for selector in self.selectors:
            if (denial := selector.denial(required)) is None:
                return None
            denials.append(denial)
        return closest_denial(denials)

    def covers(self, other: User) -> bool:
        """Return whether this user certainly has all permissions of ``other``."""
        return self.selectors == other.selectors or _covers(self.selectors, other.selectors)

    def can_see(self, key: bytes, database: int) -> bool:
        """Return whether the user has any permission on ``key``, and so may see its name."""
        return self.unrestricted or bool(self.visible_keys([key], database))

    def visible_prefixes(self, prefix: bytes) -> list[bytes]:
        """Return sorted, disjoint prefixes that cover the visible keys with ``prefix``."""
        found: list[bytes] = []
        for each in sorted(literal_prefix(key) for x in self.selectors for key, _ in x.keys):
            if prefix.startswith(each):
                return [prefix]
            if each.startswith(prefix) and not (found and each.startswith(found[-1])):
                found.append(each)
        return found

    def visible_keys(self, keys: list[bytes], database: int) -> list[bytes]:
        hidden: Iterable[bytes] = () if self.unrestricted else keys
        for selector in self.selectors:
            hidden = selector.hidden_keys(hidden, database)
        return [*filterfalse(hidden_set.__contains__, keys)] if (hidden_set := {*hidden}) else keys


@lru_cache(maxsize=256)  # each connection of a user makes the same comparison
def _covers(selectors: tuple[Selector, ...], others: tuple[Selector, ...]) -> bool:
    return all(x in selectors or any(each.covers(x) for each in selectors) for x in others)


DEFAULT_USER: Final = User(DEFAULT, enabled=True, configured=True, selectors=(ALL_PERMISSIONS,))
"""The initial definition of the user ``default``."""


def denial_message(user: User, denial: Denial, *, verbose: bool = False) -> str:
    """Return Redis's error text for a denial, naming the denied object if ``verbose`` is true."""
    name, subject = (each.decode(errors="replace") for each in (user.name, denial.object))
    if denial.reason == "command":
        return f"User {name} has no permissions to run the '{subject}' command"
    if not verbose:
        return f"No permissions to access {_OBJECT_NAMES[denial.reason]}"
    subject = (
        f"database {subject}" if denial.reason == "database" else f"the '{subject}' {denial.reason}"
    )
    return f"User {name} has no permissions to access {subject}"
