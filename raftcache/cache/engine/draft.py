"""The buffer for a Lua script's changes until they are committed to the log.

A script runs on one node, on local copies of the keys. Each key is copied on first use, which takes
constant time for a collection. The changes are submitted to the groups as one ``Atomic``, which is
rejected if any key that the script used has changed in the meantime. A command runs in the same way
if its effect in one group depends on keys in another group.

The ``Atomic`` contains the new state of each string. For collections, it contains the commands that
modified them, with the script's time and random seeds. Replaying those commands on the original
values gives the same result as the script. TTLs are set last, so that no command depends on when
the log entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from raftcache.cache.databases import database_of, name_of
from raftcache.cache.engine.registry import copies, keys_used, spec_of
from raftcache.cache.engine.transaction import Transaction
from raftcache.cache.keyspace.glob import matches
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Edit, Entry, Table
from raftcache.cache.ops import (
    Atomic,
    Call,
    Delete,
    Expire,
    Import,
    Move,
    Result,
    Set,
    Simple,
    Status,
)
from raftcache.cache.types.collection import Value, pack, unpack
from raftcache.cache.types.meter import charge
from raftcache.config.limits import WorkLimits

_UNCOMMITTED: Final = 2**55
"""Entries that a script has written but not committed get versions above this value. The versions
of committed entries never reach it.
"""
_ARG_OVERHEAD_BYTES: Final = 8
"""Encoding overhead of one command argument."""

Pattern = tuple[int, bytes]
"""A database number and a glob pattern for keys in that database."""


class KeyCopy(NamedTuple):
    """A point-in-time copy of a key. It has the fields of a ``Get`` result, but can hold a
    collection.
    """

    value: Value | None = None
    version: int = 0
    ttl_ms: int = -1
    flags: int = 0
    number: int = 0

    @classmethod
    def of(cls, read: Result, collection: Value | None = None) -> KeyCopy:
        """Create a copy of a key from the result of reading it.

        Args:
            read: The result of an ``Export``, or of a ``Get`` if ``collection`` is given.
            collection: The key's collection, if it is available without deserializing it.
        """
        if read.status is not Status.WRONG_TYPE:
            return cls(read.value, read.version, read.ttl_ms, read.flags, read.number)
        value = unpack(read.value or b"") if collection is None else collection
        return cls(value, read.version, read.ttl_ms, 0, read.number)


class KeySource(Protocol):
    """The source from which a Lua script obtains local, point-in-time copies of stored keys."""

    def copy(self, key: bytes) -> KeyCopy | None:
        """Return a copy of ``key``, or None if the key must first be fetched from another node."""
        ...

    def in_one_group(self, keys: Sequence[bytes]) -> bool:
        """Return whether all ``keys`` belong to the same group."""
        ...


class Savepoint(NamedTuple):
    """The state of a script's uncommitted changes (``Workspace``), saved for a later rollback."""

    changed: dict[bytes, Entry | Edit | None]
    version: int
    cost: int
    missed: dict[bytes, None]
    unlogged: dict[bytes, int]
    expiry_changed: dict[bytes, None]
    written: int
    logged: int
    copied: int
    watched: int
    messages: int


class Workspace(Transaction):
    """The uncommitted changes of a sequence of scripts or commands that run on copies of their
    keys.

    The copies expire by Unix time, with ``now_ms`` as the current time, whereas a replica's keys
    expire by the timestamp of the last applied log entry. Absolute expiration times therefore need
    no conversion and stay exact.
    """

    def __init__(self, source: KeySource, now_ms: int, limits: WorkLimits | None = None) -> None:
        cache = Cache(Table)
        cache.limits = limits or cache.limits
        cache.table.time_ms, cache.table.version = now_ms, _UNCOMMITTED
        assert isinstance(cache.table, Table)
        self._entries = cache.table.entries
        super().__init__(cache)
        self._source = source
        self.copied: dict[bytes, KeyCopy] = {}
        self._watched: list[tuple[bytes, int]] = []
        """The keys from ``WATCH``, each with its token from ``watch_token``.

        ``validate`` adds the keys once it has found them unchanged. They are checked again at
        commit.
        """
        self._log: list[Simple] = []
        """The replay list: the commands that modified collections, in order.

        The replicas replay these commands at commit. If a command's key has earlier changes that
        are not in the list, a write of that key's value is inserted before the command.
        """
        self._unlogged: dict[bytes, int] = {}
        """Keys whose full values must be written at commit, because replaying the commands in
        ``_log`` would not reproduce their changes.

        Each key maps to the combined size of the key and its value, in bytes.
        """
        self._expiry_changed: dict[bytes, None] = {}
        """Keys whose expiration time must be set with a separate ``Expire`` at commit.

        The replicas commit changes to collections by re-executing the script's commands (``_log``),
        which alone might leave these keys with the wrong expiration.
        """
        self._replayed = False
        """Whether the commit can reproduce the current operation without writing the key's whole
        value.

        This is true for an operation that is recorded in ``_log``, which the replicas replay at
        commit, and for one that only sets an expiration time.
        """
        self.written = 0
        """Approximate size in bytes of the uncommitted changes."""
        self.libraries = b""
        """The encoded Redis Function libraries, read from group 0. Empty unless a command in the
        batch needs them, as ``FCALL`` does.
        """
        self.begin({})

    def begin(self, listed: Mapping[Pattern, Sequence[bytes]]) -> None:
        """Reset the CPU cost limit and the per-script state before the next script or command runs.

        Args:
            listed: Maps each glob pattern to the stored keys that match it. The ``matching`` method
                looks up patterns here, so the caller must list the keys in advance.
        """
        self._listed = listed
        self.cache.allow(self.cache.meter)
        self.used: dict[bytes, None] = {}
        """The keys that the running script or command has read or written."""
        self.messages: list[Any] = []
        """The Pub/Sub messages to publish if the changes of the running script commit."""
        self.needs_fetch = False
        """Whether the running script or command used a key that must first be fetched from another
        node. The key is treated as missing, and execution continues in order to discover more such
        keys. The script or command must run again once they have been fetched.
        """
        self.missing_pattern: Pattern | None = None
        """A glob pattern that the running script or command used, but that was not passed to
        ``begin``.

        The script or command must run again once the keys that match the pattern have been listed.
        """

    # -- keys

    def _use(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.used[key] = None
            if key in self.copied:
                continue
            copy = self._source.copy(key)
            if copy is None:
                copy, self.needs_fetch = KeyCopy(), True
            self.copied[key] = copy
            if copy.value is not None:
                deadline = self.cache.time_ms + copy.ttl_ms if copy.ttl_ms >= 0 else 0
                entry = Entry(copy.value, copy.version, deadline, copy.flags, copy.number)
                self._entries[key] = entry  # ``add`` would convert its elements

    def validate(self, watched: Sequence[tuple[bytes, int]]) -> bool:
        self._use([key for key, _ in watched])
        valid = super().validate(watched)
        self._watched += watched if valid else ()
        return valid

    def _missing_since(self, key: bytes) -> int:
        return self._version if key in self._changed else self.copied[key].number

    def matching(
        self,
        database: int,
        pattern: bytes,
        visible: Callable[[bytes], bool],
        kind: bytes | None = None,
    ) -> list[bytes]:
        """Return the names of the keys in ``database`` that match the glob ``pattern``.

        Args:
            visible: Returns whether the caller may see a key name. Hidden keys are neither read nor
                returned. This includes keys that an earlier script wrote to this buffer of
                uncommitted changes.
            kind: If given, the type name, such as ``hash``, that the keys must have.
        """
        if (database, pattern) not in self._listed:
            self.missing_pattern = self.missing_pattern or (database, pattern)
            return []
        new = (key for key in self._changed if database_of(key) == database)
        keys = [*self._listed[database, pattern], *(k for k in new if matches(pattern, name_of(k)))]
        keys = [key for key in keys if visible(name_of(key))]
        self._use(keys)
        found = ((key, entry.value) for key in dict.fromkeys(keys) if (entry := self.live(key)))
        return [
            name_of(key)
            for key, value in found
            if kind in (None, getattr(value, "name", "string").encode())
        ]

    def size(self, ops: Sequence[Any]) -> int:
        """Return the total size in bytes of the existing string values at the keys of ``ops``."""
        keys = [key for op in ops for key in keys_used(op)]
        self._use(keys)
        return sum(self.length(key) for key in keys if not self._has_collection(key))

    def _has_collection(self, key: bytes) -> bool:
        entry = self._changed[key] if key in self._changed else self.cache.table.get(key)
        return isinstance(entry, Entry) and type(entry.value) is not bytes

    # -- commands

    def run(self, ops: Sequence[Any]) -> list[Result]:
        """Run the operations of one Redis command and return their results.

        Raises:
            LimitError: The script has exceeded its CPU cost limit. A collection that is moved or
                copied to a key in another Raft group counts toward this limit.
        """
        return [self._run(op) for op in ops]

    def _run(self, op: Any) -> Result:
        keys, before = keys_used(op), self._version
        self._use(keys)
        if isinstance(op, Call):
            op = replace(op, at_ms=self.cache.time_ms)
            is_logged = not spec_of(op).reads and not copies(op)
        else:
            is_logged = type(op) is Move and self._has_collection(op.key)
        if is_logged and len(keys) > 1 and not self._source.in_one_group(keys):
            is_logged = False
            if type(op) is Move and (moved := self.live(op.key)) is not None:
                # The copy shares its elements now, but is encoded for the other group later.
                self.cache.meter.run(charge, sum(map(len, moved.value.parts)), 0)
        for key in keys if is_logged else ():
            self._log_state(key)
        self._replayed = is_logged or type(op) is Expire
        result = self.evaluate(op)
        if self._version == before:
            return result
        if is_logged:
            self._log.append(op)
            self.written += sum(
                len(x) + _ARG_OVERHEAD_BYTES for x in (*keys, *getattr(op, "args", ()))
            )
            if type(op) is Move and op.key in self._expiry_changed:
                self._expiry_changed[op.to] = None
        elif type(op) is Expire and self._changed[op.key] is not None:
            self._expiry_changed[op.key] = None
        elif len(keys) == 1:  # edits bypass ``change``
            self._mark_unlogged(keys[0])
        return result

    def change(self, entries: dict[bytes, Entry | None]) -> bool:
        applied = super().change(entries)
        for key in entries if applied and not self._replayed else ():
            self._mark_unlogged(key)
        return applied

    def _mark_unlogged(self, key: bytes) -> None:
        """Record that the commit must write the whole value of ``key``.

        Call this after a change that replaying the commands in ``_log`` would not reproduce.
        """
        size = len(key) + self.length(key)
        self.written += size - self._unlogged.pop(key, 0)
        self._unlogged[key] = size

    def _log_state(self, key: bytes) -> None:
        """Append a write of the key's current value to ``_log``, the operations that the replicas
        replay at commit.

        Do nothing if the key has no changes beyond those already in ``_log``.
        """
        if self._unlogged.pop(key, None) is None:
            return
        entry = self.live(key)
        self._log.append(Delete(key) if entry is None else _store_op(key, entry))
        if entry is not None and entry.deadline:
            self._expiry_changed[key] = None

    # -- rollback

    def savepoint(self) -> Savepoint:
        """Return the current state for a later ``roll_back``."""
        return Savepoint(
            dict(self._changed),
            self._version,
            self.cost,
            dict(self._missed),
            dict(self._unlogged),
            dict(self._expiry_changed),
            self.written,
            len(self._log),
            len(self.copied),
            len(self._watched),
            len(self.messages),
        )

    def roll_back(self, to: Savepoint) -> None:
        """Undo all changes since the savepoint ``to``.

        Keys first read after the savepoint leave the read set, so they cannot cause a conflict at
        commit.
        """
        self._changed, self._version, self.cost = dict(to.changed), to.version, to.cost
        self._missed, self._unlogged = dict(to.missed), dict(to.unlogged)
        self._expiry_changed, self.written = dict(to.expiry_changed), to.written
        del self._log[to.logged :]
        self._edited.clear()
        del self._watched[to.watched :], self.messages[to.messages :]
        while len(self.copied) > to.copied:
            key, copy = self.copied.popitem()
            if copy.value is not None:
                self._entries.pop(key, None)

    # -- conversion to operations

    @property
    def commands(self) -> int:
        """Number of the script's buffered operations that the replicas will re-execute when its
        changes are committed.
        """
        return len(self._log)

    def as_operations(self) -> tuple[Simple, ...]:
        """Return the operations that reproduce the buffered changes when the groups apply them."""
        ops = [*self._log]
        logged = {key for op in ops for key in keys_used(op)}
        reported_dates = {copy.number for copy in self.copied.values() if copy.value is not None}
        for key in self._unlogged:
            before = self.cache.table.get(key)
            if (entry := self.live(key)) is not None:
                old_expiry = None if before is None else (before.deadline, before.date)
                # If the expiration is unchanged, keep the group's own deadline.
                keep_ttl = old_expiry == (entry.deadline, entry.date) and key not in logged
                ttl_ms, at_ms = (0, 0) if keep_ttl else self._expiry(entry, reported_dates)
                write = _store_op(key, entry)
                ops.append(replace(write, ttl_ms=ttl_ms, keep_ttl=keep_ttl, at_ms=at_ms))
            elif before is not None or key in logged:
                ops.append(Delete(key))
            else:  # created and then deleted, which WATCH must detect
                ops += Set(key, b""), Delete(key)
        for key in self._expiry_changed:
            if key not in self._unlogged and (entry := self.live(key)) is not None:
                ttl_ms, at_ms = self._expiry(entry, reported_dates)
                ops.append(Expire(key, ttl_ms, at_ms=at_ms))
        ops += [Delete(key) for key in self._missed if key not in self._changed]
        return tuple(ops)

    def _expiry(self, entry: Entry, reported_dates: set[int]) -> tuple[int, int]:
        """Return the ``(ttl_ms, at_ms)`` arguments that give ``entry`` its expiration at commit.

        Args:
            reported_dates: The Unix expiration times of the keys that the script read. If ``entry``
                has one of these times, it inherited its expiration from such a key, for example by
                a rename. The remaining TTL then takes precedence over the Unix time, because each
                Raft group expires keys by its own clock, and groups may convert the same Unix time
                differently.
        """
        relative = entry.deadline and (not entry.date or entry.date in reported_dates)
        return entry.deadline - self.cache.time_ms if relative else 0, entry.date

    def to_atomic(self) -> Atomic:
        """Return the buffered changes as one ``Atomic`` operation.

        The operation fails if another write has changed a key since the script read it.
        """
        # A missing key has version 0, which requires only that it is missing at commit. Unlike with
        # ``WATCH``, it may have been created and deleted since, because the script takes effect at
        # commit.
        read = ((key, copy.version) for key, copy in self.copied.items())
        return Atomic(self.as_operations(), watched=(*read, *self._watched))


def _store_op(key: bytes, entry: Entry) -> Set | Import:
    """Return the operation that stores the entry's value without an expiration."""
    value = entry.value
    return Set(key, value, flags=entry.flags) if type(value) is bytes else Import(key, pack(value))
