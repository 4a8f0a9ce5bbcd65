"""A group's entries, their memory budget, and the rules for which of them can be evicted.

The entries are stored in a ``Table``, which also evicts and expires them. An entry whose TTL has
ended in state machine time (the timestamp of the last applied log entry) counts as missing, even if
it is still in memory. Each log entry removes a bounded number of expired entries, so a mass
expiration does not stall the log. After the budget is reduced, the excess entries are likewise
evicted over several log entries. At all other times, memory usage is within the budget after every
operation.

*Pinned* entries are never evicted. A write that needs more memory than eviction can free is
rejected (see ``has_capacity``). As in Redis, ``RENAME`` is not rejected for that reason, unless
longer key names would exceed the budget by more than the fraction ``1 / RENAME_SLACK_DIVISOR``.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Protocol, cast

from raftcache.cache.command_batch import CommandBatch, Results
from raftcache.cache.keyspace.eviction import DEFAULT_POLICY, ORDERS, RULES, EvictionScope, Ghosts
from raftcache.cache.keyspace.notifications import Event, notifications_enabled
from raftcache.cache.keyspace.protection import ProtectedKeys, protected_keys
from raftcache.cache.keyspace.refresh_leases import RefreshLeases
from raftcache.cache.keyspace.scan import KeyIndex
from raftcache.cache.keyspace.table import (
    DEFAULT_TABLE,
    MAX_KEY_BYTES,
    AnyTable,
    Edit,
    Entry,
    size_of,
)
from raftcache.cache.ops import MAX_RAISED_VERSION, Configure, Result, Stage, Status
from raftcache.cache.types.collection import length_of
from raftcache.cache.types.hashing import hash_of
from raftcache.cache.types.meter import UNLIMITED, Meter, charge
from raftcache.cache.types.runs import paced
from raftcache.config.limits import WorkLimits

EvictionRule = tuple[str, tuple[bytes, ...]]
"""The settings that determine eviction: a policy name (a key of ``eviction.RULES``) and the
prefixes of keys that are never evicted.
"""

PURGES_PER_BATCH: Final = 1024
"""Maximum number of cache entries that each cleanup step processes per log entry.

Cleanup runs before the log entry is applied. Its steps include removing expired entries, and
evicting entries after the memory budget was reduced.
"""
ENTRY_BYTES: Final = 88
"""Memory overhead of an entry beyond its key and value, in bytes.

In the C table, the header takes 46 bytes, the allocator's rounding 8 on average, the index 11 to 32
and the eviction queue 8 to 16. A TTL adds 16. All replicas must use the same value, or they would
evict different entries.
"""
RENAME_SLACK_DIVISOR: Final = 64
COUNTERS: Final = ("hits", "misses", "evictions", "evictions_early", "expirations")
"""Names of a table's statistics counters."""
CARRIED_OVER: Final = (
    *COUNTERS,
    *("time_ms", "version", "cleared", "entry_bytes", "budget", "evicted", "has_pinned"),
    *("changed", "events"),
)
"""Attributes that are copied to the new, empty ``Table`` when all entries are deleted."""
_CHANGE_BUCKETS: Final = 4096
"""Number of hash buckets in ``Cache.changes``."""
_CACHE: Final = EvictionScope.CACHE  # faster than looking up the member on every write


class IncrementallyFreed(Protocol):
    """An object that can be too large to free at once, such as a discarded table of cache
    entries.
    """

    def drop(self, limit: int) -> bool:
        """Free about ``limit`` of the items that this object holds, and return whether any
        remain.
        """
        ...


def _is_queue(entry: Entry) -> bool:
    return type(entry.value) is not bytes and bool(entry.value.queue)


class Cache:
    """The cache entries of one group, with their memory budget, eviction policy and indexes.

    The state machine keeps ``epoch_ms``, ``table.time_ms`` and ``table.version`` up to date.
    """

    def __init__(self, table_type: type[AnyTable] = DEFAULT_TABLE) -> None:
        self.table = table_type(RULES[DEFAULT_POLICY][0], Ghosts())
        self.table.entry_bytes = ENTRY_BYTES
        self._set_rule((DEFAULT_POLICY, ()))
        self.next_rule: EvictionRule | None = None
        """The next eviction policy and protected prefixes, or None if no change is queued.

        After a change, existing entries are gradually reclassified as evictable or not (see
        ``classify``). A second change waits here until that pass has finished.
        """
        self.epoch_ms = 0
        """The Unix time in milliseconds at which the group's replicated monotonic clock was 0.

        An entry's ``deadline`` is measured on that clock, so adding this value yields the Unix
        expiration time.
        """
        self.discarded: deque[IncrementallyFreed] = deque()
        """Discarded objects whose memory ``reclaim`` has not freed yet."""
        self.index: KeyIndex | None = None
        """The ``SCAN`` index, which exists only while a client is scanning."""
        self.refresh_leases = RefreshLeases()
        self.users = b""
        """The encoded ACL user table, in group 0 only.

        It is opaque to the state machine (see ``cluster.metadata.users``).
        """
        self.staged: list[Stage] = []
        """The chunks of a large command's effects that have been logged in advance (see
        ``engine.staging``).
        """
        self.notifies = False
        """Whether the ``notify_keyspace_events`` setting enables keyspace notifications."""
        self.command_events: Sequence[Event] = ()
        """The keyspace notifications that the handler of the last Redis command recorded.

        ``engine.apply.events_of`` collects and clears them.
        """
        self.changes = array("Q", bytes(8 * _CHANGE_BUCKETS))
        """For each bucket of key hashes, the value of the version counter at the last recorded
        change.

        A deleted key no longer has a version that would reveal the change. ``record_change`` notes
        such changes here, so that ``changed_since`` can detect them.
        """
        self.changes_known_from = 0
        """The key version from which ``changes`` is complete.

        Earlier changes are unknown, for example because the state was loaded from a snapshot.
        """
        self.reply_bytes = 0
        """Total size in bytes of the replies to the writes in the current log entry, counting only
        replies larger than ``SMALL_REPLY_BYTES``.

        The ``engine.reply_limit`` module limits this total.
        """
        self.meter = Meter()
        """Counter of the CPU cost of the log entry being applied. The count is identical on all
        replicas.
        """
        self.limits = WorkLimits()
        """This node's limits on the evaluation of commands. They are not replicated."""

    def allow(self, meter: Meter) -> None:
        """Set ``meter`` to enforce the CPU cost limit of one command, counted from now.

        A transaction or script has the same limit as a single command.
        """
        steps, size, data_factor, _ = self.limits
        meter.allow(steps, size + data_factor * self.table.used)

    def add_work(self, size: int) -> None:
        """Add the cost of copying ``size`` bytes to the CPU cost of the current log entry, without
        enforcing a limit.

        This lifts the CPU cost limit of ``meter`` until ``allow`` sets it again for the next
        command.
        """
        self.meter.allow(UNLIMITED, UNLIMITED)
        self.meter.run(charge, 0, size)

    def _set_rule(self, rule: EvictionRule) -> None:
        policy, prefixes = rule
        self.rule: EvictionRule = rule
        self.scope: EvictionScope = RULES[policy][1]
        """The kinds of entries that the eviction policy may evict.

        Keys in ``protected`` are never evicted, regardless of the scope.
        """
        self.protected: ProtectedKeys = protected_keys(
            prefixes, built_in=self.scope is EvictionScope.CACHE
        )
        self.has_pinned: bool = self.scope is not EvictionScope.ALL or len(prefixes) > 0
        """Whether some entries can be exempt from eviction (pinned) under the current settings.

        This is False only for an ``allkeys-*`` policy without ``no_evict_prefixes``.
        """
        self.table.has_pinned = self.has_pinned

    def __len__(self) -> int:
        return len(self.table)

    def size_of(self, database: int) -> int:
        """Return the number of entries in ``database``."""
        return sum(entries for number, entries, _ in self.table.databases() if number == database)

    @property
    def time_ms(self) -> int:
        """The timestamp of the last applied log entry in milliseconds, which never decreases."""
        return self.table.time_ms

    def cost(self, key: bytes, size: int) -> int:
        """Return the memory in bytes that an entry for ``key`` with a ``size``-byte value uses."""
        return self.table.entry_bytes + len(key) + size

    def size(self, key: bytes) -> int:
        """Return the length of the key's value, or 0 if the key is missing."""
        entry = self.table.get(key)
        return 0 if entry is None else length_of(entry.value)

    def fits(self, key: bytes, cost: int) -> bool:
        """Return whether an entry for ``key`` that uses ``cost`` bytes could ever be stored."""
        return len(key) <= MAX_KEY_BYTES and (not self.table.budget or cost <= self.table.budget)

    def is_pinned(self, key: bytes, entry: Entry) -> bool:
        """Return whether the entry is pinned, that is, exempt from eviction."""
        scope = self.scope
        if scope is _CACHE:
            by_scope = not entry.deadline and _is_queue(entry)
        else:
            by_scope = scope is EvictionScope.NOTHING or (
                scope is EvictionScope.VOLATILE and not entry.deadline
            )
        return by_scope or key in self.protected

    def has_capacity(self, changed: Mapping[bytes, int | None], renames: bool = False) -> bool:
        """Return whether the new values would fit after evicting every other evictable entry.

        A change that does not increase memory usage always fits. After the eviction policy changes,
        an existing entry counts as non-evictable until it has been reclassified as evictable or
        exempt under the new policy. If necessary, this method first reclassifies enough entries to
        make room for the write.

        Args:
            changed: The new value size of each key, or None for a deletion.
            renames: Whether the change only renames keys, which may slightly exceed the memory
                budget.
        """
        table = self.table
        if not self.has_pinned or not table.budget:
            return True
        before = after = 0
        for key, size in paced(changed.items()):
            if size is not None:
                after += self.cost(key, size)
        if table.pinned_bytes + table.unclassified_bytes + after <= table.budget:
            return True
        if table.unclassified:
            table.classify(after // ENTRY_BYTES + 1, self.is_pinned)
        pinned_bytes = table.pinned_bytes + table.unclassified_bytes
        for key in paced(changed):
            old = table.find(key)
            if old is not None:
                cost = self.cost(key, size_of(old))
                before += cost
                if self.is_pinned(key, old) or table.is_unclassified(key):
                    pinned_bytes -= cost
        limit = table.budget + (table.budget // RENAME_SLACK_DIVISOR if renames else 0)
        return after <= before or pinned_bytes + after <= limit

    def store(self, key: bytes, new: Entry | Edit, *, space_reserved: bool = False) -> None:
        """Create, replace or edit an entry, evicting other entries if necessary.

        The caller must have verified with ``fits`` that the entry can be stored.

        Args:
            space_reserved: Whether the caller has already freed enough memory, so that no eviction
                is needed.
        """
        if isinstance(new, Edit):
            pinned = self.has_pinned and self.is_pinned(key, cast(Entry, self.table.find(key)))
            self.table.edit(key, new, pinned, space_reserved)
        else:
            self.table.store(key, new, self.is_pinned(key, new), space_reserved)

    def store_all(self, written: dict[bytes, Entry | Edit]) -> None:
        """Store several entries that together fit in the memory budget.

        Memory is freed for all of them in advance, so that storing one cannot evict another.
        """
        table, needed = self.table, 0
        for key, new in paced(written.items()):
            old = table.find(key)
            if old is not None and 0 < old.deadline <= table.time_ms:
                table.remove_expired(key)
                old = None
            needed += self.cost(key, size_of(new))
            needed -= 0 if old is None else self.cost(key, size_of(old))
            del old  # a value is edited in place only if nothing else references it
        table.evict_for(needed, tuple(written))
        for key, new in paced(written.items()):
            self.store(key, new, space_reserved=True)

    def run(
        self,
        commands: CommandBatch,
        start: int,
        stop: int,
        results: Results | None,
        max_work: int,
        sessions: tuple[AnyTable, int, int, int],
        locks: Mapping[bytes | str, bytes],
    ) -> int:
        """Apply ``commands[start:stop]`` on the C fast path, up to the first operation that it does
        not support.

        Args:
            max_work: Limit on the CPU cost of the current log entry. Once it is reached, only cheap
                single-key operations (``LIGHT``) are applied.
            sessions: The group's idempotency sessions (``Sessions.native``).
            locks: ``Participant.locks``. An operation that needs one of them is not applied.

        Returns:
            The index of the first operation that was not applied, or ``stop`` if all were.
        """
        context = (
            self.epoch_ms,
            self.changes,
            self.scope.value,
            self.protected.prefixes,
            self.protected.names,
            self.refresh_leases.table,
            self.meter,
            max_work,
            sessions,
            locks,
        )
        return self.table.run(commands, start, stop, results, *context)

    def commit(self, entries: tuple[tuple[bytes, Entry | None], ...]) -> bool:
        """Apply the writes of an ``Effects`` or of a prepared cross-group transaction in C.

        Returns:
            False if C does not support the writes. Nothing has then changed.
        """
        protected = self.protected
        return not self.changing_policy and self.table.commit(
            entries, self.changes, self.scope.value, protected.prefixes, protected.names
        )

    def emit_events(self, events: Iterable[Event]) -> None:
        """Emit keyspace notifications for changes that were just applied, if there are
        subscribers.
        """
        if self.table.events is not None:
            self.table.events += events

    def emit_transaction_events(self, events: Sequence[Event], since: int) -> None:
        """Emit the notifications of a transaction whose changes were just stored.

        A command can cause a notification without changing its key. If storing the changes has
        evicted such a key, ``evicted`` must still be its last notification.

        Args:
            since: The length of ``table.events`` before the changes were stored.
        """
        emitted = self.table.events
        if emitted is None:
            return
        removals = emitted[since:]
        keys = {key for _, key in events} if removals else ()
        early, late = list[Event](), list[Event]()
        for name, key in removals:
            is_last = name == "evicted" and key in keys and self.table.find(key) is None
            (late if is_last else early).append((name, key))
        emitted[since:] = [*early, *events, *late]

    def raise_version(self, version: int) -> None:
        """Raise the version counter to at least ``version``, so that later changes get higher
        versions.

        The counter is never raised above ``MAX_RAISED_VERSION``.
        """
        self.table.version = max(self.table.version, min(version, MAX_RAISED_VERSION))

    def record_change(self, key: bytes) -> None:
        """Record a change of ``key`` so that ``changed_since`` can detect it.

        This is needed when the change cannot be detected from the version of the key's entry, for
        example because the entry was deleted.
        """
        self.changes[hash_of(key) % _CHANGE_BUCKETS] = self.table.version

    def changed_since(self, version: int, keys: Iterable[bytes]) -> bool:
        """Return whether any of ``keys`` may have changed since the group's version counter was
        ``version``.

        Eviction and expiration do not count as changes. If ``version`` is above the current
        counter, the group must have lost its log since then, so the result is True.
        """
        if not self.changes_known_from <= version <= self.table.version:
            return True
        for key in keys:
            entry = self.table.find(key)
            written = 0 if entry is None else entry.version
            if max(written, self.changes[hash_of(key) % _CHANGE_BUCKETS]) > version:
                return True
        return False

    def clear(self) -> None:
        """Delete every entry as a single change."""
        self.drop_index()
        self.discarded += self.table, self.table.ghosts
        self.table = self._new_table(self.table.policy)
        self.table.version += 1
        self.table.cleared = self.changes_known_from = self.table.version
        self.table.removals = {}
        self.refresh_leases = RefreshLeases()

    def _new_table(self, policy: str) -> AnyTable:
        """Return an empty table that inherits the counters and settings of the current one."""
        old, new = self.table, type(self.table)(policy, Ghosts())
        for name in CARRIED_OVER:
            setattr(new, name, getattr(old, name))
        new.removals, old.changed, old.events = dict(old.removals), None, None
        return new

    def key_index(self) -> KeyIndex:
        """Return the ``SCAN`` index, creating it if necessary."""
        if self.index is None:
            self.index = KeyIndex(self.table)
        return self.index

    def drop_index(self) -> None:
        """Discard the ``SCAN`` index."""
        if self.index is not None:
            self.index.close()
            self.discarded.append(self.index)
            self.index = None

    def reclaim(self, limit: int) -> None:
        """Free the memory of about ``limit`` discarded entries or keys.

        This does not affect replicated state, so replicas may call it at different times.
        """
        self.table.reclaim(limit)
        if self.discarded:
            # Visit a fixed fraction of the objects, so that frequent flushes cannot outpace this.
            count = 1 + len(self.discarded) // 8
            for _ in range(count):
                first = self.discarded.popleft()
                if first.drop(max(1, limit // count)):
                    self.discarded.append(first)

    def random_key(self, draw: int) -> Result:
        """Return a result with an unexpired key selected by the random number ``draw``, or
        ``NOT_FOUND`` if a bounded search finds none.
        """
        key = self.table.random_key(draw)
        return Result(Status.NOT_FOUND) if key is None else Result(Status.OK, value=key)

    @property
    def uses_recency(self) -> bool:
        """Whether reads affect the eviction order.

        If so, reads must be recorded in the Raft log so that all replicas evict the same keys.
        """
        return ORDERS[self.table.policy].uses_recency

    def touch(self, keys: Iterable[bytes]) -> None:
        """Update the eviction order for a read of ``keys``. Missing keys are ignored."""
        if self.uses_recency:
            self.table.touch(tuple(keys))

    def expire_some(self) -> None:
        """Do the bounded maintenance that precedes each log entry.

        This removes expired entries and refresh leases, and evicts entries if the memory budget was
        reduced.
        """
        self.reclaim(PURGES_PER_BATCH)
        self.table.expire(PURGES_PER_BATCH)
        if self.refresh_leases.table:
            self.refresh_leases.expire(self.time_ms, PURGES_PER_BATCH)
        self.classify(PURGES_PER_BATCH)
        if self.index is not None and self.index.is_stale:
            self.drop_index()
        self.table.evict(PURGES_PER_BATCH)

    def over_budget(self) -> bool:
        """Return whether memory usage exceeds the budget and an entry can be evicted."""
        table = self.table
        return 0 < table.budget < table.used and table.evictable > 0

    @property
    def changing_policy(self) -> bool:
        """Whether existing entries are still being classified as evictable or not after an eviction
        policy change.

        This is True only if the new policy protects some keys from eviction. The C fast path is
        disabled until all entries have been classified.
        """
        return self.has_pinned and (self.table.unclassified > 0 or self.next_rule is not None)

    def next_deadline_ms(self) -> int | None:
        """Return when the next cleanup is due, or None if no cleanup is pending.

        The time is in milliseconds on the group clock, the replicated monotonic clock by which keys
        expire. A cleanup removes expired entries, evicts entries to meet the memory budget, and
        marks entries as evictable or not after a change of eviction policy. Any log entry also
        discards staged effects.
        """
        if self.table.unclassified or self.staged or self.over_budget():
            return self.time_ms
        return self.table.next_deadline() or None

    def configure(self, settings: Configure) -> None:
        """Apply the memory budget, eviction policy and related limits from ``settings``.

        A new policy or list of protected prefixes applies to new entries immediately. ``classify``
        then gradually marks each existing entry as evictable or not, preserving the eviction order.
        If the previous policy change is still in progress, the new one is queued.
        """
        rule = settings.policy, settings.protected_prefixes
        self.notifies = notifications_enabled(settings.events)
        self.next_rule = None
        if rule != self.rule:
            if self.table.unclassified:
                self.next_rule = rule
            else:
                self.switch_rule(rule)
        self.table.budget = settings.budget_bytes

    def switch_rule(self, rule: EvictionRule) -> None:
        """Start using the eviction policy and protected prefixes in ``rule``.

        Before the call, ``classify`` must have finished checking all entries against the previous
        rule.
        """
        self.discarded.append(self.table.ghosts)
        self.table.change_policy(RULES[rule[0]][0])
        self._set_rule(rule)

    def classify(self, limit: int) -> None:
        """Check up to ``limit`` existing entries against a changed eviction policy.

        Each entry is marked as evictable or not. Once all entries have been checked, start the next
        policy change if one is queued in ``next_rule``.
        """
        if self.table.unclassified:
            self.table.classify(limit, self.is_pinned if self.has_pinned else None)
        if self.next_rule is not None and not self.table.unclassified:
            rule, self.next_rule = self.next_rule, None
            self.switch_rule(rule)
