"""``World``: a state that the keys of one client may have, and that of its connections.

What a command does may depend on when it took effect, and a client knows no more than when it was
sent and answered. So a command has several possible ``outcomes``: a key whose time to live ends
just then is there in one and gone in another. Those that do not fit the reply are impossible; when
none is left, the server was wrong.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from jepsen_like.simulation.commands.resp import Map, Null, Simple, Verbatim

DRIFT: Final = 0.05
"""Clocks run up to 3 % fast or slow, so two of them differ by 6 % at most, and usually much
less."""
SLACK_S: Final = 0.003
"""Clocks are read in milliseconds."""
MAX_OUTCOMES: Final = 64


class UndecidedError(Exception):
    """A command has more outcomes than can be followed."""


# -- expected replies


class Between(NamedTuple):
    """An integer in this range, both ends included."""

    least: float
    most: float


class Text(NamedTuple):
    """Text for people: verbatim in RESP3."""

    holds: Callable[[bytes], bool] = lambda text: True


class Spoken(NamedTuple):
    """A reply within that of ``EXEC``, in the protocol that its connection spoke just then."""

    reply: Any
    resp3: bool


NO_LIST: Final = Null.ARRAY
"""Null where there would be an array."""
OK: Final = Simple(b"OK")


class RefusalError(Exception):
    """Ends a command with this error."""


def fits(expected: Any, seen: Any, resp3: bool) -> bool:
    """Whether a reply is the expected one. ``None`` stands for null, a ``dict`` for a map, and a
    function decides by itself."""
    if expected is None or expected is NO_LIST:
        return seen is (Null.RESP3 if resp3 else Null.VALUE if expected is None else NO_LIST)
    if isinstance(expected, Spoken):
        return fits(expected.reply, seen, expected.resp3)
    if isinstance(expected, Between):
        return type(seen) is int and expected.least <= seen <= expected.most
    if isinstance(expected, Text):
        text = seen.text if resp3 and isinstance(seen, Verbatim) else seen
        return isinstance(text, bytes) and expected.holds(text)
    if isinstance(expected, dict):
        items = [each for pair in expected.items() for each in pair]
        if resp3:
            return isinstance(seen, Map) and fits(items, list(seen.items), resp3)
        return fits(items, seen, resp3)
    if isinstance(expected, list):
        return (
            isinstance(seen, list)
            and len(seen) == len(expected)
            and all(fits(one, other, resp3) for one, other in zip(expected, seen, strict=True))
        )
    if callable(expected):
        return bool(expected(seen))
    return type(seen) is type(expected) and bool(seen == expected)


# -- time


@dataclass(frozen=True, slots=True)
class Moment:
    """The time at which a command took effect: between ``start`` and ``end``, in Unix seconds."""

    start: float
    end: float
    calm_since: float = 0.0
    """No fault was active since then. While there are faults, a group's clock may stand still."""
    wall_error_s: float = 0.0
    """Largest error of the nodes' wall clocks."""


class Expiry(NamedTuple):
    """A key expires between ``earliest`` and ``latest``, in Unix seconds."""

    earliest: float
    latest: float
    given: float
    """The time at which the key got its time to live."""
    date_ms: int = 0
    """The Unix time of expiry in milliseconds, if the client gave one: it is told as it was
    given."""


class Entry(NamedTuple):
    """The value of a key."""

    value: bytes
    version: int
    expiry: Expiry | None = None
    flags: int = 0
    """The number that HTTP and memcached clients keep with a value."""
    cas: int = 0
    """The token that memcached clients were told for this version; 0: none yet."""
    stale: bool = False
    """A memcached client has marked the value as one to be replaced."""
    placeholder: bool = False
    """The value is empty, and stands for one that a memcached client is about to store."""


Place = tuple[int, bytes]
"""A database and a key in it."""


@dataclass(slots=True)
class Session:
    """The state of one connection."""

    resp3: bool = False
    database: int = 0
    queue: list[tuple[bytes, ...]] | None = None
    """Commands after ``MULTI``."""
    dirty: bool = False
    """A command was refused after ``MULTI``."""
    watched: dict[Place, tuple[int, int]] = field(default_factory=dict)
    """Keys after ``WATCH`` -> the version of the entry, 0 for none, and that of the world."""
    name: bytes = b""

    def end_transaction(self) -> list[tuple[bytes, ...]]:
        """Leave ``MULTI``. Returns the queued commands."""
        queue, self.queue, self.dirty, self.watched = self.queue, None, False, {}
        return queue or []

    def copy(self) -> Session:
        """An independent copy."""
        queue = None if self.queue is None else list(self.queue)
        return replace(self, queue=queue, watched=dict(self.watched))


class World:
    """A possible state. Its methods are for the commands (``redis_model``)."""

    def __init__(self) -> None:
        self.databases: dict[int, dict[bytes, Entry]] = {}
        self.sessions: dict[int, Session] = {}
        self.scripts: dict[bytes, float] = {}
        """SHA1 sums of the scripts that the server got -> since when all nodes know it for sure, in
        Unix seconds."""
        self.forgot_at = -math.inf
        """The time of the last ``SCRIPT FLUSH``, in Unix seconds."""
        self.other_keys: dict[bytes, None] = {}
        """Keys that may be there, or not."""
        self.turns: dict[Place, float] = {}
        """Keys for which somebody was told to make the value anew, since they have changed last ->
        the Unix time before which nobody else is."""
        self.tokens: dict[Place, int] = {}
        """The highest cas token that was told for each key, also for one that is gone."""
        self.version = 0
        """Number of changes so far."""
        self.when = Moment(0.0, 0.0)
        self.session = Session()
        """The connection of the command under way."""
        self._removed: dict[Place, int] = {}
        self._settled: set[Place] = set()  # whose expiry the command under way has asked for
        self._path: Sequence[bool] = ()
        self._choices: list[bool] = []

    def __eq__(self, other: object) -> bool:
        names = ("databases", "sessions", "scripts", "turns", "tokens")
        return isinstance(other, World) and all(
            getattr(self, name) == getattr(other, name) for name in names
        )

    __hash__ = None  # type: ignore[assignment]

    def outcomes(
        self, when: Moment, connection: int, command: Callable[[World], Any]
    ) -> Iterator[tuple[Any, World]]:
        """Everything that a command may have done: the expected reply, and the state after it."""
        paths: list[Sequence[bool]] = [()]
        for _ in range(MAX_OUTCOMES):
            if not paths:
                return
            path = paths.pop()
            world = self._at(when, connection, path)
            reply = command(world)
            chosen = world._choices
            paths += [(*chosen[:place], True) for place in range(len(path), len(chosen))]
            yield reply, world
        raise UndecidedError

    def copy(self) -> World:
        """An independent copy, between two commands."""
        world = World()
        world.databases = {number: dict(keys) for number, keys in self.databases.items()}
        world.scripts, world.forgot_at = dict(self.scripts), self.forgot_at
        world.sessions = {number: each.copy() for number, each in self.sessions.items()}
        world.other_keys, world.turns = self.other_keys, dict(self.turns)
        world.version, world._removed = self.version, dict(self._removed)
        world.tokens = dict(self.tokens)
        return world

    def _at(self, when: Moment, connection: int, path: Sequence[bool]) -> World:
        world = self.copy()
        world.when, world._path = when, path
        world.session = world.sessions.setdefault(connection, Session())
        return world

    def maybe(self) -> bool:
        """Both are possible: one outcome goes on with ``False``, another one with ``True``."""
        place = len(self._choices)
        self._choices.append(place < len(self._path) and self._path[place])
        return self._choices[place]

    # -- keys

    @property
    def keys(self) -> dict[bytes, Entry]:
        """The keys of the database that the client has chosen."""
        return self.databases.setdefault(self.session.database, {})

    @contextmanager
    def selected(self, database: int) -> Iterator[None]:
        """Meanwhile the client has chosen this database."""
        before, self.session.database = self.session.database, database
        yield
        self.session.database = before

    def place(self, key: bytes) -> Place:
        """The database and the name of a key."""
        return self.session.database, key

    def live(self, key: bytes) -> Entry | None:
        """The entry of a key, unless it has expired."""
        entry = self.keys.get(key)
        if entry is None or entry.expiry is None or self.place(key) in self._settled:
            return entry
        when, expiry = self.when, entry.expiry
        if when.end >= expiry.earliest:
            if when.start > self.latest(expiry) or self.maybe():
                self.remove(key)
                return None
            expiry = expiry._replace(earliest=max(expiry.earliest, when.start))
            entry = self.keys[key] = entry._replace(expiry=expiry)
        self._settled.add(self.place(key))
        return entry

    def go_on(self) -> None:
        """The rest of the command comes a little later: a key may have expired in between."""
        self._settled.clear()

    def value(self, key: bytes) -> bytes | None:
        """The value of a key, or ``None``."""
        entry = self.live(key)
        return None if entry is None else entry.value

    def put(self, key: bytes, value: bytes, expiry: Expiry | None = None) -> None:
        """Replace the entry of a key. It is gone at once if its time of expiry was in the past when
        it was given. One that is overdue because of faults stays."""
        self.version += 1
        self.turns.pop(self.place(key), None)
        self._settled.discard(self.place(key))
        old = self.keys.get(key)
        self.keys[key] = Entry(value, self.version, expiry)
        if expiry is not None and expiry.latest < expiry.given:
            if old is None:
                del self.keys[key]  # it was never there, as a replicated cache sees it
            else:
                self.remove(key)

    def edit(self, key: bytes, value: bytes) -> None:
        """Replace the value of a key, and keep its time to live."""
        entry = self.live(key)
        self.put(key, value, None if entry is None else entry.expiry)

    def remove(self, key: bytes) -> bool:
        """Remove a key. Whether it was there."""
        self.version += 1
        self.turns.pop(self.place(key), None)
        if self.keys.pop(key, None) is None:
            return False
        self._removed[self.place(key)] = self.version
        return True

    def changed(self, place: Place) -> bool:
        """Whether a watched key has changed since ``WATCH``."""
        version, then = self.session.watched[place]
        with self.selected(place[0]):
            entry = self.live(place[1])
        if version or entry is not None:
            return entry is None or entry.version != version
        # It was absent and is again. Of such keys a replicated cache remembers some only together.
        return self._removed.get(place, 0) > then or self.maybe()

    # -- times to live

    def expires_after(self, ttl_ms: int) -> Expiry:
        """The expiry of a key with this time to live."""
        start, end, seconds = self.when.start, self.when.end, ttl_ms / 1000
        return Expiry(
            start + seconds * (1 - DRIFT) - SLACK_S, end + seconds * (1 + DRIFT) + SLACK_S, start
        )

    def expires_at(self, date_ms: int) -> Expiry:
        """The expiry of a key that expires at this Unix time."""
        seconds, start = date_ms / 1000, self.when.start
        error = self.when.wall_error_s + SLACK_S + abs(seconds - start) * DRIFT
        return Expiry(seconds - error, seconds + error, start, date_ms)

    def latest(self, expiry: Expiry) -> float:
        """The latest time at which a key expires, with what groups have lost through faults."""
        return expiry.latest + max(0.0, self.when.calm_since - expiry.given)

    def left_ms(self, expiry: Expiry) -> Between:
        """The remaining time to live in milliseconds."""
        least = (expiry.earliest - self.when.end) * 1000
        return Between(max(0.0, least - 1), (self.latest(expiry) - self.when.start) * 1000 + 1)
