"""The inputs of a command handler: ``Args`` and ``Keys``."""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raftcache.cache.databases import PREFIXES, database_of, name_of
from raftcache.cache.errors import RedisError
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.types.collection import Collection, Value
from raftcache.cache.types.meter import charge
from raftcache.config.limits import MAX_VALUE_BYTES

ELEMENT_STEPS: Final = 5
"""Work steps for processing one collection element."""
TEMPORARY_BYTES: Final = 32
"""Overhead per element of an intermediate result, counted toward ``max_work_bytes``."""
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"


class SplitMix64:
    """Random numbers that are identical on every replica (Steele et al., OOPSLA 2014)."""

    def __init__(self, seed: int) -> None:
        self._state = seed

    def below(self, limit: int) -> int:
        """Return the next random integer in ``range(limit)``."""
        mixed = self._state = (self._state + 0x9E3779B97F4A7C15) % 2**64
        mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB % 2**64
        return (mixed ^ mixed >> 31) % limit


class Expiry(NamedTuple):
    """The new expiration of a key. If both times are 0, the key does not expire."""

    ttl_ms: int = 0
    at_ms: int = 0
    """Expiration as a Unix time."""
    keep_existing: bool = False
    """Whether to leave an existing expiration time unchanged instead of replacing it."""


class Args(list[bytes]):
    """The arguments of a command and its execution context."""

    name = ""
    """The command name."""
    stored_key = b""
    """The first key, with its database prefix."""
    resp3 = True
    found = False
    """Whether the command's first key exists in the cache."""
    now_ms = 0
    """The current Unix time, identical on every replica."""
    seed = 0
    max_value_bytes = MAX_VALUE_BYTES
    """The ``max_value_bytes`` setting of the node that evaluates the command."""
    events: tuple[tuple[str, bytes | None], ...] = ()
    """The keyspace notifications that ``notify`` has recorded."""
    _random: SplitMix64 | None = None

    @property
    def key(self) -> bytes:
        """The first key, without its database prefix."""
        return name_of(self.stored_key)

    @property
    def random(self) -> SplitMix64:
        """The random number generator. Only commands declared with ``random`` may use it."""
        if self._random is None:
            self._random = SplitMix64(self.seed)
        return self._random

    def pairs(self, start: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Return the arguments from ``start`` as pairs, or raise ``RedisError`` if odd."""
        if (len(self) - start) % 2:
            raise RedisError(f"ERR wrong number of arguments for '{self.name}' command")
        return zip(self[start::2], self[start + 1 :: 2], strict=True)

    def spend(self, elements: int) -> None:
        """Charge for an intermediate result before it is built, or raise ``LimitError``."""
        charge(ELEMENT_STEPS * elements, TEMPORARY_BYTES * elements if elements > 1 else 0)

    def notify(self, event: str, name: bytes | None = None) -> None:
        """Record a keyspace notification for the key ``name``, which defaults to the first key."""
        self.events += ((event, name),)


def require_type[C: Collection](value: Value | None, kind: type[C]) -> C:
    """Return ``value``, or an empty collection for None. Another type is a ``RedisError``."""
    if value is None:
        return kind()
    if type(value) is not kind:
        raise RedisError(WRONG_TYPE)
    return value


class Keys:
    """The keys of a multi-key command, addressed by the names that the client uses.

    ``stored`` maps each name to its stored key, for which ``live`` returns the unexpired entry.
    Access with the wrong type raises ``RedisError``.
    """

    def __init__(self, live: Callable[[bytes], Entry | None], stored: dict[bytes, bytes]) -> None:
        self._live = live
        self._stored = stored
        self._copies: dict[bytes, Collection] = {}
        self._new: dict[bytes, tuple[Value | None, bool]] = {}
        self.expiries: dict[bytes, Expiry] = {}
        """The expirations set with ``expire``, by stored key."""

    def get(self, name: bytes) -> Value | None:
        """Return a key's value, or None if the key is missing. The value must not be modified."""
        if name in self._copies:
            return self._copies[name] if self._copies[name].exists else None
        if name in self._new:
            return self._new[name][0]
        entry = self._live(self._stored[name])
        return None if entry is None else entry.value

    def lookup(self, name: bytes) -> Value | None:
        """Like ``get``, for any key of the database. Requires ``reads_other_keys``."""
        if name in self._stored:
            return self.get(name)
        database = database_of(next(iter(self._stored.values())))
        key = PREFIXES[database] + name
        entry = self._live(key) if database_of(key) == database else None
        return None if entry is None else entry.value

    def string(self, name: bytes, message: str = WRONG_TYPE) -> bytes:
        """Return a key's string, which is empty if the key is missing."""
        value = self.get(name)
        if value is not None and type(value) is not bytes:
            raise RedisError(message)
        return value or b""

    def read[C: Collection](self, name: bytes, kind: type[C]) -> C:
        """Return a key's collection for reading, or an empty one if the key is missing."""
        return require_type(self.get(name), kind)

    def change[C: Collection](self, name: bytes, kind: type[C]) -> C:
        """Return a writable copy of a key's collection. The copy is stored if it is modified."""
        if name not in self._copies:
            self._copies[name] = self.read(name, kind).copy()
        return require_type(self._copies[name], kind)

    def store(self, name: bytes, value: Value | None, keep_expiry: bool = False) -> None:
        """Replace a key's value. None or an empty collection deletes the key."""
        is_empty = isinstance(value, Collection) and not value.exists
        self._copies.pop(name, None)
        self._new[name] = None if is_empty else value, keep_expiry

    def expire(self, name: bytes, expiry: Expiry) -> None:
        """Set a future expiration time for a key that was written with ``store``."""
        self.expiries[self._stored[name]] = expiry

    def changes(self) -> Iterator[tuple[bytes, Value | None, bool]]:
        """Return ``(stored key, new value, keep_expiry)`` for every modified key."""
        new = dict(self._new)
        for name, copy in self._copies.items():
            if copy.changed:
                new[name] = copy if copy.exists else None, new.get(name, (None, True))[1]
        return ((self._stored[name], *change) for name, change in new.items())
