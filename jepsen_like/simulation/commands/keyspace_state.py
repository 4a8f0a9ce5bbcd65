"""One possible state of the keys and connections of a model-based test client.

The effect of a command can depend on when it executed, but a client knows only that this was
between the request and the reply. A command can therefore have several outcomes (see
``KeyspaceState.outcomes``). For example, a key that expires during that interval exists in one
outcome and not in another. Outcomes that contradict the reply are discarded. If none remain, the
reply is a violation.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from jepsen_like.clients.resp import Map, Null, Simple, Verbatim
from jepsen_like.workloads.self_checking import DRIFT, MAX_CLOCK_RATE

SLACK_S: Final = 0.003
"""Timing tolerance for the millisecond resolution of clocks."""
MAX_OUTCOMES: Final = 64


class UndecidedError(Exception):
    """The model cannot determine the outcome, for example because too many are possible."""


# -- expected replies


class Between(NamedTuple):
    """An expected integer reply, which may be any value from ``lower`` to ``upper``, inclusive."""

    lower: float
    upper: float


class VerbatimText(NamedTuple):
    """Human-readable text, sent as a verbatim string in RESP3."""

    predicate: Callable[[bytes], bool] = lambda text: True


class ExecReply(NamedTuple):
    """The expected reply to a command in a transaction, and the protocol version when it ran."""

    reply: Any
    resp3: bool


NULL_ARRAY: Final = Null.ARRAY
OK: Final = Simple(b"OK")


class CommandError(Exception):
    """Raised by a modeled command to produce an error reply."""


def reply_matches(expected: Any, actual: Any, resp3: bool) -> bool:
    """Match a reply. In ``expected``, None is a null, a dict a map, and a callable a predicate."""
    if expected is None or expected is NULL_ARRAY:
        return actual is (Null.RESP3 if resp3 else Null.VALUE if expected is None else NULL_ARRAY)
    if isinstance(expected, ExecReply):
        return reply_matches(expected.reply, actual, expected.resp3)
    if isinstance(expected, Between):
        return type(actual) is int and expected.lower <= actual <= expected.upper
    if isinstance(expected, VerbatimText):
        text = actual.text if resp3 and isinstance(actual, Verbatim) else actual
        return isinstance(text, bytes) and expected.predicate(text)
    if isinstance(expected, dict):
        items = [each for pair in expected.items() for each in pair]
        if resp3:
            return isinstance(actual, Map) and reply_matches(items, list(actual.items), resp3)
        return reply_matches(items, actual, resp3)
    if isinstance(expected, list):
        return (
            isinstance(actual, list)
            and len(actual) == len(expected)
            and all(
                reply_matches(one, other, resp3)
                for one, other in zip(expected, actual, strict=True)
            )
        )
    if callable(expected):
        return bool(expected(actual))
    return type(actual) is type(expected) and bool(actual == expected)


# -- time


@dataclass(frozen=True, slots=True)
class ExecutionInterval:
    """The interval in which a command took effect, in Unix seconds."""

    start: float
    end: float
    fault_free_since: float = 0.0
    """End of the last fault. Until then, keys may expire late, since the group clock can stall."""
    wall_error_s: float = 0.0
    """Maximum error, in seconds, of any node's wall clock."""


class Expiry(NamedTuple):
    """Bounds on the expiration time of a key, in Unix seconds."""

    earliest: float
    latest: float
    set_at: float
    """Earliest Unix time, in seconds, at which the TTL may have been set."""
    unix_ms: int = 0
    """The absolute expiration time that the client specified, which must be returned exactly."""


class ModelEntry(NamedTuple):
    value: bytes
    version: int
    expiry: Expiry | None = None
    flags: int = 0
    """Opaque flags that HTTP and memcached clients store with the value."""
    cas: int = 0
    """The memcached CAS token of this version, or 0 if the server has not returned it yet."""
    stale: bool = False
    """Whether a memcached client has marked the value as stale."""
    placeholder: bool = False
    """Whether the entry is the empty value that ``mg`` with the ``N`` flag creates on a miss."""
    fencing_token: int = 0
    """The fencing token that an HTTP client expects."""


QualifiedKey = tuple[int, bytes]
"""A database index and a key."""


@dataclass(slots=True)
class ModelSession:
    """The state of one connection."""

    resp3: bool = False
    database: int = 0
    queue: list[tuple[bytes, ...]] | None = None
    """Commands queued since ``MULTI``, or None outside a transaction."""
    dirty: bool = False
    """Whether a command was rejected while queuing, which aborts the transaction."""
    watched: dict[QualifiedKey, tuple[int, int]] = field(default_factory=dict)
    """Each watched key's version (0 if missing) and the keyspace's version at ``WATCH``."""
    name: bytes = b""

    def end_transaction(self) -> list[tuple[bytes, ...]]:
        """Reset the transaction state and return the queued commands."""
        queue, self.queue, self.dirty, self.watched = self.queue, None, False, {}
        return queue or []

    def copy(self) -> ModelSession:
        queue = None if self.queue is None else list(self.queue)
        return replace(self, queue=queue, watched=dict(self.watched))


class KeyspaceState:
    """One possible state of the keyspace, with the primitives that the command models use."""

    def __init__(self) -> None:
        self.databases: dict[int, dict[bytes, ModelEntry]] = {}
        self.sessions: dict[int, ModelSession] = {}
        self.scripts: dict[bytes, float] = {}
        """The Unix time by which each loaded script has reached all nodes, by SHA1 digest."""
        self.scripts_flushed_at = -math.inf
        """Unix time of the last ``SCRIPT FLUSH``."""
        self.other_keys: dict[bytes, None] = {}
        """Keys of other clients. The model does not track them, so each may or may not exist."""
        self.recache_leases: dict[QualifiedKey, float] = {}
        """The earliest end of each refresh lease. A write ends a lease, but expiration does not."""
        self.recache_tokens: dict[QualifiedKey, int] = {}
        """The token of the last refresh lease granted to an HTTP client, by key."""
        self.tokens: dict[QualifiedKey, int] = {}
        """Highest CAS token observed for each key, including deleted keys."""
        self.version = 0
        """Counter of writes and removals, which supplies the versions of keys."""
        self.interval = ExecutionInterval(0.0, 0.0)
        self.session = ModelSession()
        """Connection state of the client whose command is being executed."""
        self._removed: dict[QualifiedKey, int] = {}
        self._settled: set[QualifiedKey] = (
            set()
        )  # keys whose expiration this command has already decided
        self._path: Sequence[bool] = ()
        self._choices: list[bool] = []
        self.spurious_abort = False
        """Whether the last command took a watched key that stayed missing for changed."""

    def __eq__(self, other: object) -> bool:
        names = ("databases", "sessions", "scripts", "recache_leases", "recache_tokens", "tokens")
        return (
            isinstance(other, KeyspaceState)
            and all(getattr(self, name) == getattr(other, name) for name in names)
            and self._removed_while_watched() == other._removed_while_watched()
        )

    __hash__ = None  # type: ignore[assignment]

    def _removed_while_watched(self) -> set[tuple[int, QualifiedKey]]:
        """Return each connection and key for which the key was removed after ``WATCH``."""
        return {
            (connection, key)
            for connection, session in self.sessions.items()
            for key, (_, watched_at) in session.watched.items()
            if self._removed.get(key, 0) > watched_at
        }

    def outcomes(
        self, interval: ExecutionInterval, connection: int, command: Callable[[KeyspaceState], Any]
    ) -> Iterator[tuple[Any, KeyspaceState]]:
        """Yield the expected reply and the new state for each combination of ``maybe`` choices.

        Raises:
            UndecidedError: The number of outcomes reaches ``MAX_OUTCOMES``.
        """
        paths: list[Sequence[bool]] = [()]
        for _ in range(MAX_OUTCOMES):
            if not paths:
                return
            path = paths.pop()
            state = self._fork(interval, connection, path)
            state.spurious_abort = False
            reply = command(state)
            choices = state._choices
            paths += [(*choices[:index], True) for index in range(len(path), len(choices))]
            yield reply, state
        raise UndecidedError

    def copy(self) -> KeyspaceState:
        """Return an independent copy. Call this only between commands."""
        state = KeyspaceState()
        state.databases = {number: dict(keys) for number, keys in self.databases.items()}
        state.scripts, state.scripts_flushed_at = dict(self.scripts), self.scripts_flushed_at
        state.sessions = {number: each.copy() for number, each in self.sessions.items()}
        state.other_keys, state.recache_leases = self.other_keys, dict(self.recache_leases)
        state.version, state._removed = self.version, dict(self._removed)
        state.tokens, state.recache_tokens = dict(self.tokens), dict(self.recache_tokens)
        return state

    def _fork(
        self, interval: ExecutionInterval, connection: int, path: Sequence[bool]
    ) -> KeyspaceState:
        state = self.copy()
        state.interval, state._path = interval, path
        state.session = state.sessions.setdefault(connection, ModelSession())
        return state

    def maybe(self) -> bool:
        """Make a nondeterministic choice. ``outcomes`` explores both False and True."""
        index = len(self._choices)
        self._choices.append(index < len(self._path) and self._path[index])
        return self._choices[index]

    # -- keys

    @property
    def keys(self) -> dict[bytes, ModelEntry]:
        """Entries of the selected database."""
        return self.databases.setdefault(self.session.database, {})

    @contextmanager
    def selected(self, database: int) -> Iterator[None]:
        before, self.session.database = self.session.database, database
        yield
        self.session.database = before

    def qualify(self, key: bytes) -> QualifiedKey:
        return self.session.database, key

    def lookup(self, key: bytes) -> ModelEntry | None:
        """Return the entry of ``key``, or None if it is missing or expired."""
        entry = self.keys.get(key)
        if entry is None or entry.expiry is None or self.qualify(key) in self._settled:
            return entry
        interval, expiry = self.interval, entry.expiry
        if interval.end >= expiry.earliest:
            if interval.start > self.latest(expiry) or self.maybe():
                leases = dict(self.recache_leases)
                self.remove(key)
                self.recache_leases = leases
                return None
            expiry = expiry._replace(earliest=max(expiry.earliest, interval.start))
            entry = self.keys[key] = entry._replace(expiry=expiry)
        self._settled.add(self.qualify(key))
        return entry

    def advance_time(self) -> None:
        """Let keys that the command has already found expire, between its non-atomic steps."""
        self._settled.clear()

    def value(self, key: bytes) -> bytes | None:
        entry = self.lookup(key)
        return None if entry is None else entry.value

    def put(self, key: bytes, value: bytes, expiry: Expiry | None = None) -> None:
        """Store ``value`` under ``key``, replacing any existing entry.

        If ``expiry`` was already in the past when the client set it, the key is removed
        immediately. Otherwise the key is stored even if ``expiry`` has passed by now, because
        faults may delay expiration on the server.
        """
        self.version += 1
        self.recache_leases.pop(self.qualify(key), None)
        self._settled.discard(self.qualify(key))
        old = self.keys.get(key)
        self.keys[key] = ModelEntry(value, self.version, expiry)
        if expiry is not None and expiry.latest < expiry.set_at:
            if old is None:
                del self.keys[key]  # the server never creates the key
            else:
                self.remove(key)
        # Only WATCH can distinguish a key that was never created from one that expired immediately.
        elif old is None and expiry and expiry.unix_ms and expiry.earliest <= self.interval.end:
            watched = any(self.qualify(key) in each.watched for each in self.sessions.values())
            if watched and self.maybe():
                del self.keys[key]

    def edit(self, key: bytes, value: bytes) -> None:
        """Replace the value of ``key``, preserving its TTL."""
        entry = self.lookup(key)
        self.put(key, value, None if entry is None else entry.expiry)

    def remove(self, key: bytes) -> bool:
        """Remove ``key`` and return whether it existed."""
        self.version += 1
        self.recache_leases.pop(self.qualify(key), None)
        if self.keys.pop(key, None) is None:
            return False
        self._removed[self.qualify(key)] = self.version
        return True

    def has_changed(self, qualified_key: QualifiedKey) -> bool:
        """Return whether a watched key has changed since ``WATCH``."""
        version, watched_at = self.session.watched[qualified_key]
        with self.selected(qualified_key[0]):
            entry = self.lookup(qualified_key[1])
        if version or entry is not None:
            return entry is None or entry.version != version
        removed = self._removed.get(qualified_key, 0) > watched_at
        self.spurious_abort = not removed and self.maybe()
        return removed or self.spurious_abort

    # -- expiration

    def expires_after(self, ttl_ms: int) -> Expiry:
        """Return the expiration bounds for a TTL that the current command sets."""
        start, end, seconds = self.interval.start, self.interval.end, ttl_ms / 1000
        return Expiry(
            start + seconds / MAX_CLOCK_RATE - SLACK_S, end + seconds * (1 + DRIFT) + SLACK_S, start
        )

    def expires_at(self, unix_ms: int) -> Expiry:
        """Return the expiration bounds for an absolute Unix time."""
        seconds, start = unix_ms / 1000, self.interval.start
        error = self.interval.wall_error_s + SLACK_S + abs(seconds - start) * DRIFT
        return Expiry(seconds - error, seconds + error, start, unix_ms)

    def latest(self, expiry: Expiry) -> float:
        """Return the latest expiration time, allowing for faults that stall the group clock."""
        return expiry.latest + max(0.0, self.interval.fault_free_since - expiry.set_at)

    def remaining_ms(self, expiry: Expiry) -> Between:
        """Return the bounds on the remaining TTL in milliseconds."""
        lower = (expiry.earliest - self.interval.end) * 1000
        return Between(max(0.0, lower - 1), (self.latest(expiry) - self.interval.start) * 1000 + 1)
