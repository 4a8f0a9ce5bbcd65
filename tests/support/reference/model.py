"""An executable specification of a group's state machine.

The model leaves two choices to the real state machine: which entry is evicted when memory is full,
and which key ``RandomKey`` returns. It does specify when an entry must be evicted and which entries
are eligible, and raises ``EvictionError`` on a violation.

The real state machine bounds some work per log entry. It removes at most 1024 expired keys or
stored results of idempotent writes, and evicts at most that many keys after the memory budget is
reduced. The model does all such work at once, so it applies only to logs that stay within these
bounds, and in which at most 1024 keys of a group have a TTL.

The model does not support collections that are too large to be copied whole or returned by a write.
Nor does it support transaction replies that are encoded lazily or exceed the size limit per log
entry (``engine.reply_limit``).
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, repeat
from typing import Any, Final, NamedTuple

from msgspec import msgpack
from msgspec.structs import astuple, replace

from jepsen_like.simulation.invariants.shadow import is_within, point_of
from raftcache.cache.databases import database_of, name_of
from raftcache.cache.engine import participant, vote_receipts
from raftcache.cache.engine.records import Record, StringRecord, decode_page
from raftcache.cache.engine.registry import OPERATIONS
from raftcache.cache.engine.reply_limit import REPLY_TOO_LARGE
from raftcache.cache.engine.sessions import ATTEMPT_PREFIX, fingerprint
from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.keyspace.protection import BUILT_IN_NAMES, BUILT_IN_PREFIXES
from raftcache.cache.keyspace.ring import FULL_ARC, NO_ARC, Arc
from raftcache.cache.keyspace.store import entry_bytes_at
from raftcache.cache.keyspace.table import Edit
from raftcache.cache.ops import (
    INT64_MAX,
    INT64_MIN,
    KEEP_TTL,
    MAX_RAISED_VERSION,
    MAX_TTL_MS,
    VALUE_TOO_LONG,
    Adopt,
    Append,
    Atomic,
    BoundClockOrigin,
    Call,
    Check,
    Clear,
    Condition,
    ConfigOverride,
    Configure,
    Count,
    Decide,
    Delete,
    DeleteMany,
    Detach,
    Divide,
    Effects,
    Eval,
    Evict,
    Execute,
    Expire,
    Export,
    Fence,
    Forget,
    Get,
    Idempotent,
    Incr,
    Inspect,
    LogCommand,
    Match,
    Move,
    Peek,
    Prepare,
    Query,
    QueryVote,
    RaiseVersion,
    RandomKey,
    ReleaseRefreshLease,
    Restore,
    Result,
    RevokeRefreshLeases,
    Rewrite,
    Set,
    SetMany,
    Stage,
    Status,
    TakeRefreshLease,
    WriteUsers,
)
from raftcache.cache.types.collection import Collection, pack
from raftcache.cache.types.hashing import hash_of
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, Expiry, StringUpdate
from raftcache.compat.redis.commands.replies import encode_reply
from raftcache.compat.redis.evaluation.execute import HANDLER_BUGS
from tests.support.reference.calls import (
    CallResult,
    call,
    declaration_of,
    deep_copy,
    edited_string,
    keys_of_call,
)
from tests.support.reference.effects import joined, new_value
from tests.support.reference.semantics import Event, check_call
from tests.support.reference.sessions import SessionModel
from tests.support.reference.sizes import (
    entry_bytes,
    removal_cells,
    value_bytes,
)

MAX_TIME_MS: Final = 2**62
CLOCK_ORIGIN_SLACK_MS: Final = 10
"""Changes of the clock origin up to this size are ignored, so expiration does not jitter."""
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_SESSION_LOCK: Final = b"\xffsession:"
"""Prefix that distinguishes the lock of an idempotency session from the locks of keys."""
_POLICIES: Final = ("lru", "s3fifo")
RULES: Final = (
    *(f"{scope}-{order}" for scope in ("cache", "allkeys", "volatile") for order in _POLICIES),
    "noeviction",
)
_MODELED: Final = ("lru", "noeviction")
"""Policies whose eviction order is modeled."""
_EDITS: Final = (Incr, Append, Rewrite)
_GROWING_TYPES: Final = (Set, SetMany, Restore, *_EDITS)
_EVENTS: Final[dict[type, str]] = {
    Set: "set",
    SetMany: "set",
    Incr: "incrby",
    Append: "append",
    Rewrite: "set",
    Restore: "restore",
}
"""The keyspace notification that each operation type emits for a key that it writes."""
_IDEMPOTENT_TYPES: Final = {*OPERATIONS, Atomic} - {Get, Query, Export, Inspect, Peek, Check}
"""Operation types that ``Idempotent`` may wrap."""
_EXAMINING = (Check, Set, Delete, Expire, Incr, Append, Rewrite)
"""Operations whose failure is an access to their key."""
_MAY_MISS: Final = (Get, Export, Inspect, Peek, Delete, Expire, Rewrite)
"""Operation types that do not abort an ``Atomic`` transaction when their key is missing."""
_INHERITED: Final = (
    *("entries", "used", "protected_bytes", "condemned", "_protected", "_order", "_order_known"),
    *(
        "time_ms",
        "clock_origin_ms",
        "_next_deadline",
        "removed_versions",
        "cleared",
        "refresh_leases",
    ),
    *("sessions", "large_results", "horizons", "started_us", "seed", "_unplaced", "_overhead"),
)
"""The attributes of ``ReferenceModel`` that a child takes unchanged from the handoff."""


class EvictionError(Exception):
    """The state machine evicted an entry that it had to keep, or failed to evict one."""


class ReferenceEntry(NamedTuple):
    value: Any
    """A ``bytes`` object or a ``Collection``."""
    version: int
    flags: int = 0
    deadline: int = 0
    """Expiration time in group clock milliseconds, or 0 for none."""
    unix_ms: int = 0
    """Absolute expiration time, as set by ``EXPIREAT``, or 0 for a relative TTL or none."""
    size: int = 0
    """Memory usage in bytes, excluding eviction policy overhead."""
    token: int = 0
    """The fencing token if it differs from ``version``, otherwise 0."""


class PreparedTransaction(NamedTuple):
    """A cross-group transaction for which this group has voted yes."""

    op: Prepare
    result: Result
    writes: dict[bytes, ReferenceEntry | None]
    """Entries to install on commit, by key. None removes the key."""
    events: Sequence[Event]
    committed: bool = False

    @property
    def locked(self) -> set[bytes]:
        """The locked keys and session names, or none once the transaction has committed."""
        return set() if self.committed else locks_of(self.op)


class RefreshLease(NamedTuple):
    until_ms: int
    token: int
    owner: int


class ReferenceModel(SessionModel):
    """The reference state of one group."""

    def __init__(self) -> None:
        super().__init__()
        self.users = b""
        self.settings = Configure(
            0, "cache-lru", idempotency_key_ttl_ms=600_000, max_idempotency_keys=100_000
        )
        self.time_ms = 0
        """State machine time: the highest timestamp of any applied log entry, in milliseconds."""
        self.clock_origin_ms = 0
        """Unix time at which the group clock was 0."""
        self.version = 0
        """The highest key version that the group has assigned. Each write increments it."""
        self.entries: dict[bytes, ReferenceEntry] = {}
        self.prepared: dict[bytes, PreparedTransaction] = {}
        """Cross-group transactions for which this group has voted yes, by ``Prepare.txn``."""
        self.outcomes: dict[bytes, tuple[int, bool]] = {}
        """``(until_ms, committed)`` of each transaction that aborted or committed in all groups."""
        self.vote_receipts: dict[bytes, vote_receipts.VoteReceipt] = {}
        """Vote receipts, oldest first. Their encoding is taken from the production code."""
        self.seed = 0
        self.fence = self.receipt_horizon = 0
        self.removed_versions: dict[int, int] = {}
        """Highest version of any removed entry, by ``cell_of`` its key. See ``absent_since``."""
        self.cleared = 0
        """Version of the last ``Clear`` operation, which deletes all keys of the group."""
        self.refresh_leases: dict[bytes, RefreshLease] = {}
        self.changed: dict[bytes, None] = {}
        """Keys that the last log entry may have changed or removed."""
        self.reported: dict[bytes, bool] = {}
        """Those that watches report, and whether the last change was a write or a deletion."""
        self.events: list[Event] = []
        """The keyspace notifications of the last log entry."""
        self._events: list[Event] = []
        """The keyspace notifications of the current operation."""
        self.used = 0
        self._overhead = entry_bytes_at(0)
        """Total size of all entries that are not condemned, in bytes."""
        self.condemned: dict[bytes, int] = {}
        """The sizes of the near keys that were selected for eviction."""
        self._revived = False
        """Whether the current operation has used a condemned key."""
        self._protected: dict[bytes, bool] = {}
        """Protected keys in insertion order, and whether each was written during a sweep."""
        self.protected_bytes = 0
        self._order: dict[bytes, bool] = {}
        """Evictable keys, least recently used first, and whether the use was during the sweep."""
        self._unplaced: dict[bytes, ReferenceEntry] = {}
        """Entries that were read during a sweep, which ignores reads of the keys that await it."""
        self._order_known = True
        """Whether ``_order`` matches the real order, which an unmodeled policy may have left."""
        self._reads: dict[bytes, None] = {}
        self._writes: dict[bytes, None] = {}
        """Keys that the current operation has written, in order. ``_reads`` holds the keys read."""
        self._invalidated: set[bytes] = set()
        """Keys whose value the current operation has modified or deleted, or tried to delete."""
        self._next_deadline = 0
        """Lower bound on the next expiration time, or 0 if no entry expires."""
        self._victims: Iterator[bytes] = iter(())
        self._entries_before: int | None = None
        """The number of keys before expiration. None except in a log entry's first operation."""
        self.staged: list[Stage] = []
        self._evaluated: set[bytes] | None = None
        """The keys that ``evaluate`` has changed, or None if it has not been called."""
        self._reserved_reply_bytes = 0
        self.on_valid_effects: Callable[[Effects], None] | None = None
        """Called with each ``Effects`` that passes validation, before it changes the state."""
        self.arc = FULL_ARC
        self.handoffs: dict[int, ReferenceModel] = {}
        """The detached states by ID, which the models of all groups share."""
        self._divided_with: Configure | None = None
        """During a sweep, the settings at its start, whose eviction rule still applies."""

    def apply(
        self,
        command: LogCommand,
        victims: Sequence[bytes] = (),
        actual_results: Sequence[Result] = (),
    ) -> list[Result]:
        """Apply a log entry and return its results.

        Args:
            victims: Keys that the real state machine evicted for this entry, in order.
            actual_results: Results of the real state machine. For ``RandomKey``, the model returns
                the same key if that key exists.

        Raises:
            EvictionError: ``victims`` violates the eviction rules.
            SemanticsError: The server's code for collections contradicts the independent model.
        """
        self.changed = {}
        self.reported = {}
        self.events = []
        self._victims = iter(victims)
        if command.ops and type(stage := command.ops[0]) is Stage:
            return [self._stage(stage)]
        command = self.assembled(command)
        self.staged = []
        self.version = max(self.version, min(command.min_version, MAX_RAISED_VERSION))
        clock_origin_ms = command.clock_origin_ms
        now_ms = min(command.now_ms, MAX_TIME_MS)
        if (
            abs(clock_origin_ms - self.clock_origin_ms) > CLOCK_ORIGIN_SLACK_MS
            and 0 < clock_origin_ms <= MAX_TTL_MS
        ):
            if not self.clock_origin_ms:
                self._start_sessions(clock_origin_ms)
            self.clock_origin_ms = clock_origin_ms
        ops = [*zip(command.ops, chain(actual_results, repeat(None)), strict=False)]
        results: list[Result] = []

        def run(op: Any, actual_result: Result | None) -> None:
            results.append(Result(Status.INVALID) if has_call(op) else self._run(op, actual_result))
            if type(op) not in (Detach, Adopt):  # the next entry enforces the new budget
                self._evict()

        # Leading effects are installed at the time of their evaluation.
        if ops and (effects := effects_in(ops[0][0])) is not None:
            then_ms = now_ms if effects.time_ms is None else min(now_ms, effects.time_ms)
            self.time_ms = max(self.time_ms, then_ms)
            self._entries_before = len(self.entries)
            self._expire()
            run(*ops.pop(0))
        self._entries_before = None
        self.time_ms = max(self.time_ms, now_ms)
        self._expire()
        self._drop_sessions()
        self._drop_outcomes()
        self._evict()
        for key in command.touched:
            self._use(key)
        self._writes = {}
        self._evict()
        for each in ops:
            run(*each)
        self._writes = {}
        if not (ops and type(ops[-1][0]) in (Detach, Adopt) and results[-1].status is Status.OK):
            self._evict(ahead=True)
        for victim in self._victims:
            raise EvictionError(
                f"expected no further eviction, but {victim!r} was evicted:"
                f" {self._usage_description}"
            )
        return results

    def _report(self, keys: Iterable[bytes], events: Sequence[Event], written: bool = True) -> None:
        self.reported |= dict.fromkeys(keys, written)
        self.events += events

    def copy(self) -> ReferenceModel:
        other = ReferenceModel()
        for name, value in vars(self).items():
            setattr(other, name, value.copy() if isinstance(value, (dict, list)) else value)
        return other

    def with_settings(self, settings: Configure) -> ReferenceModel:
        """Return a copy of the model on which ``evaluate`` uses ``settings``."""
        other = self.copy()
        other.settings = settings
        other.protected_bytes = sum(
            entry.size for key, entry in other.entries.items() if other._is_protected(key, entry)
        )
        return other

    def _stage(self, op: Stage) -> Result:
        earlier = self.staged if op.index else []
        follows = [each.transfer for each in earlier] == [op.transfer] * op.index
        self.staged = [*earlier, op] if follows else self.staged
        return Result(Status.OK if follows else Status.PRECONDITION_FAILED)

    def assembled(self, command: LogCommand) -> LogCommand:
        """Return ``command`` with its effects reassembled from the preceding ``Stage`` entries."""
        ops = [*command.ops]
        staged = self.staged
        for index, op in enumerate(ops if staged else ()):
            effects = effects_in(op)
            if effects is not None and effects.staged == (staged[0].transfer, len(staged)):
                whole = joined(effects, staged)
                ops[index] = replace(op, part=whole) if type(op) is Prepare else whole
                return replace(command, ops=tuple(ops))
        return command

    def evaluate(self, op: Any, reply_bytes: int = 0) -> Result:
        """Apply ``op`` as the leader evaluates it, without evicting keys or dropping sessions.

        ``reply_bytes`` is that of the enclosing ``Prepare``, if any.
        """
        if type(op) is Idempotent and type(op.op) not in _IDEMPOTENT_TYPES:
            return Result(Status.INVALID)  # the leader rejects it without waiting for locks
        self._evaluated = self._evaluated or set()
        self._reserved_reply_bytes = reply_bytes
        return self._run(op, None)

    def read(self, key: bytes) -> Result:
        """Return the result of a ``Get`` on the current state."""
        return read_result(self.entries.get(key), self.time_ms, self.clock_origin_ms)

    def next_deadline_ms(self) -> int | None:
        """Return the earliest expiration time of any stored item, or None."""
        times = [entry.deadline for entry in self.entries.values() if entry.deadline]
        times += self._session_deadlines()
        return min([*times, self.time_ms] if self.staged else times, default=None)

    # -- splits

    def _split(self, op: Divide | Detach | Adopt) -> Result:
        start, end = self.arc
        middle = sum(self.arc) // 2
        locked = any(each.locked for each in self.prepared.values())
        match op:
            case Divide() if self._divided_with is None and end - start > 1:
                self._divided_with = self.settings
                self._revive_all()
            case Detach() if self._divided_with is not None and not locked:
                self._detach(op, (start, middle), (middle, end))
            case Adopt() if self.arc == NO_ARC:
                if op.handoff:
                    self._adopt(self.handoffs.pop(op.handoff))
                else:
                    self.seed = op.seed
                self.arc = op.arc
            case _:
                return Result(Status.PRECONDITION_FAILED)
        return Result(Status.OK)

    def _detach(self, op: Detach, lower: Arc, upper: Arc) -> None:
        total = self.settings.budget_bytes
        used = self.used
        rule = self._rule
        self._divided_with = None
        child = self.handoffs[op.handoff] = self.copy()
        for half, arc in ((self, lower), (child, upper)):
            half.arc = arc
            changed = half.changed.copy()
            half.entries = {key: x for key, x in half.entries.items() if is_within(key, arc)}
            half.condemned = {key: x for key, x in half.condemned.items() if key in half.entries}
            half._classify(rule)
            half.changed = changed
        share = child.used + (total - used) // 2 if used <= total else total * child.used // used
        share = total and max(1, min(share, total - 1))
        child.settings = replace(child.settings, budget_bytes=share, members=b"", allocation=b"")
        child.settings = replace(child.settings, memory_limit=0, configured_memory=0)
        if rule.policy != self.settings.policy or (
            rule.no_evict_prefixes != self.settings.no_evict_prefixes
        ):
            for half in (self, child):
                half._revive_all()
                half._classify(rule)
        if op.divides_budget and total > share:  # a budget of 0 would mean no limit
            self.settings = replace(self.settings, budget_bytes=total - share)

    def _adopt(self, handoff: ReferenceModel) -> None:
        own = {x: getattr(self.settings, x) for x in ("cluster_id", "revision", "budget_revision")}
        self.settings = replace(handoff.settings, **own)
        self.version = max(self.version, handoff.version)
        self.fence = max(self.fence, handoff.fence)
        for name in _INHERITED:
            setattr(self, name, getattr(handoff, name))

    @property
    def _rule(self) -> Configure:
        return self._divided_with or self.settings

    # -- expiration and eviction

    def _expire(self) -> None:
        if not 0 < self._next_deadline <= self.time_ms:
            return
        volatile = {key: entry for key, entry in self.entries.items() if entry.deadline}
        for key, entry in volatile.items():
            if entry.deadline <= self.time_ms:
                del self.entries[key]
                self._account(key, entry)
                self._report([key], [("expired", key)], written=False)
        future_deadlines = [x.deadline for x in volatile.values() if x.deadline > self.time_ms]
        self._next_deadline = min(future_deadlines, default=0)

    @property
    def _condemned_prefixes(self) -> tuple[bytes, ...]:
        return (b"",) if self.settings.lease_reads else self.settings.near_cache_prefixes

    def _headroom(self, evictable: int) -> int:
        expiring = ReferenceEntry(b"", 1, deadline=1)
        keys = (prefix + b"\0" for prefix in self._condemned_prefixes)
        return 0 if all(self._is_protected(key, expiring) for key in keys) else evictable // 16

    def _must_evict(self, ahead: bool) -> bool:
        headroom = self._headroom(self.used - self.protected_bytes) if ahead else 0
        return 0 < self.settings.budget_bytes < self.used + headroom and len(self._order) > ahead

    def _evict(self, *, ahead: bool = False) -> None:
        """Repeat the real state machine's evictions. Raise ``EvictionError`` if they are wrong."""
        while self._must_evict(ahead):
            victim = next(self._victims, None)
            if victim is None:
                raise EvictionError(
                    f"expected an eviction, but no key was evicted: {self._usage_description}"
                )
            if victim not in self._order:
                raise EvictionError(
                    f"expected an evictable key to be evicted, but {victim!r} is missing or"
                    " protected"
                )
            first = self._expected_victim(victim)
            if victim != first:
                raise EvictionError(
                    f"wrong eviction order: expected {first!r} to be evicted, got {victim!r}"
                )
            if victim.startswith(self._condemned_prefixes):
                del self._order[victim]
                self.condemned[victim] = self.entries[victim].size
                self.used -= self.condemned[victim]
            else:
                self._remove_evicted(victim)
        self._revived = False

    def _remove_evicted(self, key: bytes) -> None:
        self._account(key, self.entries.pop(key))
        self._report([key], [("evicted", key)], written=False)

    def _evict_named(self, op: Evict) -> Result:
        for key in op.keys:
            entry = self.entries.get(key)
            locked = any(key in each.locked for each in self.prepared.values())
            if entry and entry.version <= op.version and not locked and key not in self._protected:
                self._remove_evicted(key)
        for key in op.held:
            self._use(key)
        return Result(Status.OK)

    def _revive(self, key: bytes) -> None:
        if key in self.condemned:
            self.used += self.condemned.pop(key)
            self._order[key] = self._divided_with is not None
            self._revived = True

    def _expected_victim(self, victim: bytes) -> bytes:
        """Return the key that must be evicted next, which is ``victim`` if the model allows it."""
        policy = self._rule.policy.rpartition("-")[2]
        if policy in _MODELED and self._order_known:
            return next(key for key in self._order if self._place(key) == self._place(victim))
        if self._revived:  # the key's old size is made up for after the write
            return victim
        if victim in self._writes and len(self._order) > len(self._writes):
            return next(key for key in self._order if key not in self._writes)
        return victim

    def _place(self, key: bytes) -> object:
        """Identify the queue of ``key``. In a sweep, each half has one of old and of used keys."""
        if self._unplaced.get(key) is self.entries[key]:
            return key
        return self._divided_with and (2 * point_of(key) < sum(self.arc), self._order[key])

    @property
    def _usage_description(self) -> str:
        return (
            f"{self.used} bytes are in use and the memory budget is {self.settings.budget_bytes}"
            " bytes"
        )

    def _drop_outcomes(self) -> None:
        """Drop the oldest transaction outcomes whose voting deadline has passed."""
        size = sum([each.cost for each in self.vote_receipts.values()])
        for each in [*self.vote_receipts.values()]:
            expired = each.time_ms + vote_receipts.RETENTION_MS <= self.time_ms
            if size > vote_receipts.TARGET_BYTES:
                expired = each.time_ms + vote_receipts.RECENT_MS <= self.time_ms
            if not expired and size <= vote_receipts.MAX_BYTES:
                break
            size -= self.vote_receipts.pop(each.txn).cost
            self.receipt_horizon = max(self.receipt_horizon, each.stamps[1])
        while self.outcomes and next(iter(self.outcomes.values()))[0] < self.time_ms:
            del self.outcomes[next(iter(self.outcomes))]

    # -- memory accounting and recency

    def _is_protected(self, key: bytes, entry: ReferenceEntry) -> bool:
        scope = self._rule.policy.partition("-")[0]
        name = name_of(key)
        if scope == "noeviction" or name.startswith(self._rule.no_evict_prefixes):
            return True
        if scope == "cache":
            kind = entry.value.name if isinstance(entry.value, Collection) else "string"
            queue = kind in ("list", "stream", "zset") and not entry.deadline
            return queue or name in BUILT_IN_NAMES or name.startswith(BUILT_IN_PREFIXES)
        return scope == "volatile" and not entry.deadline

    def _account(self, key: bytes, old: ReferenceEntry | None) -> None:
        """Update memory usage, eviction order and expiration after ``key`` has changed."""
        self.changed[key] = None
        self._revive(key)
        self._order.pop(key, None)
        new = self.entries.get(key)
        if old is None and new is None:
            self._record_removal(key, self.version)  # created and removed by the same operation
        elif old is not None and (
            new is None or self._is_protected(key, old) != self._is_protected(key, new)
        ):
            self._record_removal(key, old.version)
        if new is None or not self._is_protected(key, new):
            self._protected.pop(key, None)
        for entry, sign in ((old, -1), (new, 1)):
            if entry is None:
                continue
            size = sign * entry.size
            self.used += size
            if self._is_protected(key, entry):
                self.protected_bytes += size
                if entry is new:
                    self._protected[key] = self._protected.get(key) or bool(self._divided_with)
            elif entry is new:
                self._order[key] = self._divided_with is not None
        if new is not None and new.deadline:
            self._next_deadline = min(new.deadline, self._next_deadline or new.deadline)

    def _record_removal(self, key: bytes, version: int) -> None:
        if self._evaluated is not None:  # an evaluation tracks removals by key, not by bucket
            self._evaluated.add(key)
            return
        self.removed_versions[cell_of(key, self.seed)] = max(
            version, self.removed_versions.get(cell_of(key, self.seed), 0)
        )

    def absent_since(self, key: bytes) -> int:
        """Return a version since which the missing ``key`` has certainly been absent."""
        if key in (self._evaluated or ()):
            return self.version
        return max(self.cleared, self.removed_versions.get(cell_of(key, self.seed), 0))

    def _is_unchanged(self, key: bytes, mark: int) -> bool:
        """Return whether ``key`` has version ``mark``, or is missing since version ``~mark``."""
        if mark < 0:
            return key not in self.entries and self.absent_since(key) < -mark
        return mark == (self.entries[key].version if key in self.entries else 0)

    def _end_leases(self) -> None:
        """End the refresh leases on the keys that the current operation has invalidated."""
        for key in self._invalidated:
            self.refresh_leases.pop(key, None)

    def _lease_token(self, key: bytes) -> int | None:
        """Return the token of the refresh lease on ``key``, or None if none is in force."""
        lease = self.refresh_leases.get(key)
        return lease.token if lease is not None and self.time_ms < lease.until_ms else None

    def _owns_lease(self, op: TakeRefreshLease | ReleaseRefreshLease) -> bool:
        in_force = self._lease_token(op.key) is not None
        return in_force and self.refresh_leases[op.key].owner == op.owner != 0

    def _take_lease(self, op: TakeRefreshLease) -> Result:
        if not 0 < op.ttl_ms <= MAX_TTL_MS:
            return Result(Status.INVALID)
        entry = self.entries.get(op.key)
        version = 0 if entry is None else entry.version
        expired = not version and self.absent_since(op.key) == op.version
        if self._owns_lease(op):
            return Result(Status.CREATED, number=self.refresh_leases[op.key].token)
        if self._lease_token(op.key) is not None or not (op.version == version or expired):
            return Result(Status.PRECONDITION_FAILED, number=self._lease_token(op.key) or 0)
        self.version += 1
        self.refresh_leases[op.key] = RefreshLease(self.time_ms + op.ttl_ms, self.version, op.owner)
        return Result(Status.CREATED, number=self.version)

    def _use(self, key: bytes) -> None:
        """Mark ``key`` as most recently used."""
        self._revive(key)
        if key in self._order:
            if not self._order.pop(key) and self._divided_with:
                self._unplaced[key] = self.entries[key]
            self._order[key] = self._divided_with is not None

    def _use_all(self, op: Atomic, result: Result) -> None:
        for key in () if result.status is Status.INVALID else keys_of(op):
            self._use(key)

    def _fits(self, before: dict[bytes, ReferenceEntry | None], grows: bool) -> bool:
        """Return whether the current operation's writes fit into the memory budget.

        The check assumes that all other evictable entries can be evicted.

        Args:
            before: Previous entries of the written keys.
            grows: Whether the operation can add data. Any other operation can increase usage only
                by renaming a key to a longer name, and is allowed to exceed the budget slightly.
        """
        budget = self.settings.budget_bytes
        old_entries = {key: entry for key, entry in before.items() if entry is not None}
        new_bytes = sum([self.entries[k].size for k in self._writes if k in self.entries])
        old_bytes = sum([entry.size for key, entry in old_entries.items() if key in self._writes])
        if not budget or new_bytes <= old_bytes:
            return True
        replaced = [
            x.size for k, x in old_entries.items() if k in self._writes and self._is_protected(k, x)
        ]
        limit = budget if grows else budget + budget // 64
        return self.protected_bytes - sum(replaced) + new_bytes <= limit

    # -- operations

    def _run(self, op: Any, actual_result: Result | None) -> Result:
        self._reads = {}
        self._writes = {}
        self._events = []
        self._invalidated = set()
        match op:
            case Divide() | Detach() | Adopt():
                return self._split(op)
            case Prepare():
                return self._prepare(op)
            case QueryVote():
                if op.txn not in self.prepared and op.txn not in self.outcomes:
                    if op.until_ms < self.time_ms:
                        return Result(Status.NOT_FOUND)
                    self.outcomes[op.txn] = min(op.until_ms, self._max_until_ms()), False
                if op.txn in self.prepared:
                    self._add_receipt(op.txn)
                elif not self.outcomes[op.txn][1]:
                    return Result(Status.ABORTED, number=self.time_ms)
                return self._yes_vote(op.txn) if op.with_result else Result(Status.OK)
            case Fence():
                self.fence = max(self.fence, op.last)
                found = [
                    each
                    for each in self.vote_receipts.values()
                    if not (each.stamps[1] < op.first or each.stamps[0] > op.last)
                ]
                return Result(Status.OK, value=msgpack.encode(found), number=self.receipt_horizon)
            case Decide():
                self._decide(op)
                return Result(Status.OK)
            case Forget():
                for txn in op.txns:
                    if txn in self.prepared and self.prepared[txn].committed:
                        self.outcomes[txn] = self.prepared.pop(txn).op.until_ms, True
                return Result(Status.OK, number=self.time_ms)
        if any(transaction.locked & locks_of(op) for transaction in self.prepared.values()):
            return Result(Status.LOCKED)
        match op:
            case Effects():
                return self._install(op)
            case Idempotent():
                return self._apply_idempotent(op)
            case Configure():
                return self._configure(op)
            case ConfigOverride():
                return self._apply_override(op)
            case Clear():
                if op.database >= 0 and {*map(database_of, self.entries)} - {op.database}:
                    return Result(Status.PRECONDITION_FAILED)
                self.changed.update(dict.fromkeys(self.entries))
                self.entries = {}
                self._order = {}
                self._protected = {}
                self.condemned = {}
                self.used = self.protected_bytes = self._next_deadline = 0
                self.version += 1
                self.cleared = self.version
                self.refresh_leases = {}
                self.prepared = {txn: x._replace(writes={}) for txn, x in self.prepared.items()}
                return Result(Status.OK)
            case Evict():
                return self._evict_named(op)
            case BoundClockOrigin():
                return Result(Status.OK)
            case RaiseVersion():
                self.version = max(self.version, min(op.version, MAX_RAISED_VERSION))
                return Result(Status.OK)
            case WriteUsers():
                if op.known != self.users[:20]:
                    return Result(Status.PRECONDITION_FAILED)
                self.users = op.value
                return Result(Status.OK)
            case RevokeRefreshLeases():
                if op.attempt and op.attempt.number:
                    use = ATTEMPT_PREFIX + op.attempt.name, op.attempt.number, bytes(16)
                    if (known := self._check_session(*use)) is None:
                        self._remember(*use, Result(Status.OK))
                    elif known.status is not Status.OK:
                        return known
                for key in [*self.refresh_leases]:
                    if key.startswith(op.prefix) and not database_of(key):
                        del self.refresh_leases[key]
                return Result(Status.OK)
            case ReleaseRefreshLease():
                if op.token == self._lease_token(op.key) or self._owns_lease(op):
                    self.refresh_leases.pop(op.key, None)
                return Result(Status.OK)
            case TakeRefreshLease():
                return self._take_lease(op)
            case Count():
                return Result(
                    Status.OK, number=[*map(database_of, self.entries)].count(op.database)
                )
            case RandomKey():
                if not self.entries:
                    return Result(Status.NOT_FOUND)
                if actual_result is not None and actual_result.value in self.entries:
                    return Result(Status.OK, value=actual_result.value)
                return Result(Status.OK, value=next(iter(self.entries)))
        return self._commit(op)

    def _prepare(self, op: Prepare) -> Result:
        """Vote by applying the operations and rolling them back. A yes vote saves the writes."""
        for txn in op.unlocks:
            self._decide(Decide(txn, 0, True))
        if op.txn in self.prepared or (op.txn in self.outcomes and self.outcomes[op.txn][1]):
            return self._yes_vote(op.txn)
        in_time = self.time_ms <= op.until_ms <= self._max_until_ms()
        if op.txn in self.outcomes or not in_time:
            return Result(Status.ABORTED, number=self.time_ms)
        self.outcomes[op.txn] = op.until_ms, False
        if op.stamps is not None and op.stamps[0] <= self.fence:
            return Result(Status.ABORTED, number=self.time_ms, token=self.fence)
        if any(transaction.locked & locks_of(op) for transaction in self.prepared.values()):
            return Result(Status.ABORTED, number=self.time_ms)
        if op.session is not None and (known := self._check_session(*op.session)):
            return replace(known, status=Status.CREATED) if known.status is Status.OK else known
        before = {key: self.entries.get(key) for key in keys_of(op.part)}
        version = self.version
        if isinstance(op.part, Effects):
            result = self._vote_on_effects(op.part, op.evaluated)
            grows = op.part.needs_memory
        else:
            result = self._batch(op.part, op.reply_bytes)
            grows = any(map(_grows, op.part.ops))
        aborted = result.status is not Status.OK
        if not aborted and not self._fits(before, grows):
            result = Result(Status.OUT_OF_MEMORY)
        if result.status is not Status.OK:
            self._roll_back(before, version)
            if aborted and isinstance(op.part, Atomic):
                self._use_all(op.part, result)
            retryable = Status.INVALID, Status.OUT_OF_MEMORY, Status.LIMIT_EXCEEDED
            if result.status not in retryable and not isinstance(op.part, Effects):
                self._store_outcome(op, result)
            return result
        writes = {key: self.entries.get(key) for key in self._writes}
        self._roll_back(before, self.version)  # the versions stay consumed
        for key in self._reads:
            if key not in writes:
                self._use(key)
        self._end_leases()
        del self.outcomes[op.txn]
        events = self._events if {"K", "E"} & {*self.settings.events} else []
        self.prepared[op.txn] = PreparedTransaction(op, result, writes, events)
        if op.stamps is not None:
            self._add_receipt(op.txn, op.stamps, op.manifest)
        return result

    def _max_until_ms(self) -> int:
        return self.time_ms + participant.MAX_AHEAD_MS

    def _add_receipt(self, txn: bytes, *fields: Any) -> None:
        parts = vote_receipts.encode_retained(self.prepared[txn].result.parts)
        self.vote_receipts.setdefault(
            txn, vote_receipts.VoteReceipt(txn, self.time_ms, parts, *fields)
        )

    def _yes_vote(self, txn: bytes) -> Result:
        """Return the result of an earlier yes vote, as far as it was retained."""
        if txn in self.prepared:
            return self.prepared[txn].result
        if txn in self.vote_receipts:
            parts = vote_receipts.decode_retained(self.vote_receipts[txn].parts)
            if all(each.status is not Status.UNKNOWN for each in parts):
                return Result(Status.OK, parts=parts)
        return Result(Status.UNKNOWN)

    def _vote_on_effects(self, op: Effects, evaluated: Result | None) -> Result:
        """Tentatively apply the effects in a ``Prepare``, and return the vote."""
        if not self._is_current(op):
            return Result(Status.ABORTED, number=self.time_ms)
        result = Result(Status.OK) if evaluated is None else evaluated
        if result.status is not Status.OK:
            return result
        result = shifted(result, op.version, self.version - op.version)
        if self.on_valid_effects is not None:
            self.on_valid_effects(op)
        self._write_effects(op)
        size = sum(self.entries[key].size for key in self._writes if key in self.entries)
        return Result(Status.TOO_LARGE) if 0 < self.settings.budget_bytes < size else result

    def _is_current(self, op: Effects) -> bool:
        """Return whether the state from which ``op`` was computed is unchanged."""
        if op.staged is not None:
            return False
        unix_ms = self.time_ms + self.clock_origin_ms
        entries = len(self.entries) if self._entries_before is None else self._entries_before
        if op.entries >= 0 and (
            (self.version, self.time_ms, entries) != (op.version, op.time_ms, op.entries)
            or unix_ms > op.unix_ms
        ):
            return False
        used = [*((change.key, change.before) for change in op.changes), *op.reads]
        sessions = [(use, self.sessions.get(use.session)) for use in op.sessions if use.result]
        return (
            (op.time_ms is None or op.time_ms <= self.time_ms)
            and all(self._is_unchanged(*each) for each in used)
            and all((self._lease_token(key) or 0) == token for key, token in op.leases)
            and all(last is None or last.seq < use.seq for use, last in sessions)
            and not any(self._rejection(use.session, use.seq) for use, _ in sessions)
        )

    def _write_effects(self, op: Effects) -> None:
        """Write the changes in ``op`` to ``entries``. The effects must be well formed."""
        old = {key: self.entries.get(key) for key in keys_of(op)}
        version = self.version
        then_ms = self.time_ms if op.time_ms is None else op.time_ms
        sources: dict[bytes | None, Any] = {
            each.source: self._value(each.source) for each in op.changes if each.source is not None
        }
        for change in op.changes:
            key = change.key
            before = old[change.key]
            self._writes[key] = None
            self.entries.pop(key, None)
            if not change.keeps_lease:
                self._invalidated.add(key)
            if not change.step:
                continue
            deadline = change.ttl_ms and then_ms + change.ttl_ms
            unix_ms = change.at_ms
            if change.ttl_ms == KEEP_TTL and before is not None:
                deadline = before.deadline
                unix_ms = before.unix_ms
            elif unix_ms and not deadline:
                deadline = max(1, min(unix_ms - self.clock_origin_ms, self.time_ms + MAX_TTL_MS))
            value = new_value(change, sources.get(change.source))
            token = change.token + (version - op.version) * (change.token > op.version)
            size = entry_bytes(key, value, self._overhead)
            self.entries[key] = ReferenceEntry(
                value, version + change.step, change.flags, deadline, unix_ms, size, token
            )
        self.version += op.steps
        self._events = [*op.events]
        self._invalidated.update(op.missed)
        self._reads = {key: None for key, token in op.reads if token > 0}

    def _install(self, op: Effects) -> Result:
        if not self._is_current(op):
            return Result(Status.PRECONDITION_FAILED)
        before = {key: self.entries.get(key) for key in keys_of(op)}
        version = self.version
        shift = version - op.version
        if not shift and self.on_valid_effects is not None:
            self.on_valid_effects(op)
        self._write_effects(op)
        if shift and not self._fits(before, grows=False):
            self._roll_back(before, version)
            return Result(Status.PRECONDITION_FAILED)
        for key in self._reads:
            self._use(key)
        for key in self._writes:
            self._account(key, before[key])
        self._report(self._writes, self._events)
        self._end_leases()
        for name, seq, digest, result in map(astuple, op.sessions):
            if result is None:
                self._check_session(name, seq, digest)
            else:
                self._remember(name, seq, digest, shifted(result, op.version, shift))
        return Result(Status.OK, number=shift)

    def _decide(self, op: Decide) -> None:
        transaction = self.prepared.get(op.txn)
        if transaction is None:
            if not op.commit and op.txn not in self.outcomes and self.time_ms <= op.until_ms:
                self.outcomes[op.txn] = min(op.until_ms, self._max_until_ms()), False
        elif not transaction.committed and not op.commit:
            for key in transaction.writes:
                self._use(key)
            del self.prepared[op.txn]
            self.outcomes[op.txn] = transaction.op.until_ms, False
        elif not transaction.committed:
            self.version += 1
            self._writes = dict.fromkeys(transaction.writes)
            before = {key: self.entries.pop(key, None) for key in transaction.writes}
            for key, new in transaction.writes.items():
                if new is not None and not 0 < new.deadline <= self.time_ms:
                    self.entries[key] = new
            for key, old in before.items():
                self._account(key, old)
            expired = [x for x, new in transaction.writes.items() if new and x not in self.entries]
            events = [*transaction.events, *(("expired", key) for key in expired)]
            self._report(transaction.writes, events)
            self.prepared[op.txn] = transaction._replace(committed=True)
            self._store_outcome(transaction.op, transaction.result)

    def _store_outcome(self, op: Prepare, result: Result) -> None:
        """Store the result of a cross-group transaction in its idempotency session, if any."""
        if op.session is not None:
            self._remember(*op.session, result)

    def _check_session(self, name: bytes, seq: int, request: Any) -> Result | None:
        """Return the result of a write that must not be executed, or None."""
        if not 0 <= seq <= INT64_MAX:
            return Result(Status.INVALID)
        last = self.sessions.get(name)
        if last is None or seq > last.seq:
            # ``_is_current`` admits all writes of an evaluation together.
            return self._rejection(name, seq) if self._evaluated is None else None
        if seq < last.seq:
            return Result(Status.DATE_SUPERSEDED)
        if not same_request(request, last.op):
            return Result(Status.SESSION_MISMATCH)
        return self._replay_session(name)

    def _remember(self, name: bytes, seq: int, request: Any, result: Result) -> None:
        self._store_session(name, seq, request, result)
        if self._evaluated is None:
            self._drop_sessions(expired=False)

    def _apply_idempotent(self, op: Idempotent) -> Result:
        if type(op.op) not in _IDEMPOTENT_TYPES:
            return Result(Status.INVALID)
        if known := self._check_session(op.session, op.seq, op.op):
            return known
        result = self._commit(op.op)
        if result.status not in (Status.INVALID, Status.OUT_OF_MEMORY):
            self._remember(op.session, op.seq, op.op, result)
        return result

    def _configure(self, op: Configure) -> Result:
        if (
            op.policy not in RULES
            or not 0 <= op.budget_bytes <= INT64_MAX
            or not 0 <= op.share_bytes <= INT64_MAX
            or not 0 <= op.session_unit_bytes <= INT64_MAX // 192
            or not 0 <= op.idempotency_key_ttl_ms <= MAX_TTL_MS
            or not 0 <= op.max_idempotency_keys < 2**32
            or len(op.cluster_id) > 64
            or max(len(op.no_evict_prefixes), len(op.near_cache_prefixes)) > 65
        ):
            return Result(Status.INVALID)
        old = self.settings
        op = replace(op, configured_policy="", memory_limit=0, configured_events=None)
        if old.configured_events == op.events:
            op = replace(op, events=old.events, configured_events=op.events)
        if old.cluster_id:
            op = replace(op, cluster_id=old.cluster_id)
        if (
            old.configured_policy == op.policy
        ):  # the configured value is unchanged, so keep the override
            op = replace(op, policy=old.policy, configured_policy=op.policy)
        if old.configured_memory in (0, op.configured_memory):
            op = replace(op, memory_limit=old.memory_limit)
        return self._apply_settings(op)

    def _apply_override(self, op: ConfigOverride) -> Result:
        new = self.settings
        if new.budget_bytes == 0:
            return Result(Status.LOCKED)
        if (op.policy and op.policy not in RULES) or not 0 <= (op.memory_limit or 0) <= INT64_MAX:
            return Result(Status.INVALID)
        if op.policy:
            configured = new.configured_policy or new.policy
            new = replace(
                new,
                policy=op.policy,
                configured_policy=configured if configured != op.policy else "",
            )
        if op.memory_limit is not None:
            new = replace(new, memory_limit=op.memory_limit)
        if op.events is not None:
            configured_events = (
                new.events if new.configured_events is None else new.configured_events
            )
            new = replace(
                new,
                events=op.events,
                configured_events=configured_events if configured_events != op.events else None,
            )
        return self._apply_settings(new)

    def _apply_settings(self, op: Configure) -> Result:
        self._set_overhead(entry_bytes_at(op.cluster_version))
        old, self.settings = self.settings, op
        differs = (old.policy, old.no_evict_prefixes) != (op.policy, op.no_evict_prefixes)
        if differs and self._divided_with is None:
            self._revive_all()
            self._classify(old)
        self._drop_sessions()
        self._drop_outcomes()
        return Result(Status.OK)

    def _set_overhead(self, overhead: int) -> None:
        """Charge all entries anew."""
        if not (added := overhead - self._overhead):
            return
        self._overhead = overhead

        def charged(entries: dict[bytes, Any]) -> dict[bytes, Any]:
            return {key: x and x._replace(size=x.size + added) for key, x in entries.items()}

        self.prepared = {
            txn: x._replace(writes=charged(x.writes)) for txn, x in self.prepared.items()
        }
        unplaced = [key for key, x in self._unplaced.items() if self.entries.get(key) is x]
        self.entries = charged(self.entries)
        self._unplaced = {key: self.entries[key] for key in unplaced}
        self.condemned = {key: size + added for key, size in self.condemned.items()}
        self.used += added * (len(self.entries) - len(self.condemned))
        self.protected_bytes += added * len(self._protected)

    def _revive_all(self) -> None:
        self.used += sum(self.condemned.values())
        self._order = dict.fromkeys(self.condemned, False) | self._order
        self.condemned = {}

    def _classify(self, old: Configure) -> None:
        """Account for all entries again, in the eviction order that ``old`` has left."""
        known = self._order_known and old.policy.rpartition("-")[2] in _MODELED
        self._order_known = known or not self.entries
        # A write during a sweep may have moved a protected entry.
        moved = {key: entry for key, entry in self.entries.items() if self._protected.get(key)}
        # Newly evictable entries count as more recently used than the others.
        keys = [*self._order, *self._protected]
        self._order = {}
        self._protected = {}
        self.used = self.protected_bytes = 0
        for key in filter(self.entries.__contains__, keys):
            self._account(key, None)
        self._protected |= {key: True for key in moved if key in self._protected}
        self._unplaced = self._unplaced | moved

    def _commit(self, op: Any) -> Result:
        """Apply a key operation or an ``Atomic``, rolling it back completely on failure."""
        if type(op) is DeleteMany and op.attempt and self._evaluated is None:
            latest = self.sessions.get(ATTEMPT_PREFIX + op.attempt.name)
            if latest is not None and op.attempt.number < latest.seq:
                return Result(Status.DATE_SUPERSEDED)
        before = {key: self.entries.get(key) for key in keys_of(op)}
        version = self.version
        parts = op.ops if type(op) is Atomic else (op,)
        reserved = self._reserved_reply_bytes
        result = self._batch(op, reserved) if type(op) is Atomic else self._apply_if_fits(op)
        grows = any(map(_grows, parts))
        if type(op) is Atomic and result.status is not Status.OK:
            self._roll_back(before, version)
            self._use_all(op, result)
        elif (grows or type(op) is not Execute) and not self._fits(before, grows):
            self._roll_back(before, version)
            full = Result(Status.OUT_OF_MEMORY)
            result = replace(full, parts=(full,) * len(parts)) if type(op) is Atomic else full
        else:
            for key in self._reads:
                if key not in self._writes:
                    self._use(key)
            for key in self._writes:
                self._account(key, before[key])
            self._report(self._writes, self._events)
            self._end_leases()
        return result

    def _batch(self, op: Atomic, size: int = 0) -> Result:
        if not all(self._is_unchanged(*each) for each in op.watched):
            return Result(Status.PRECONDITION_FAILED)
        results: list[Result] = []
        for part in op.ops:
            result = self._apply_if_fits(part)
            limited = result.status in (Status.TOO_LARGE, Status.LIMIT_EXCEEDED)
            if result.value and not limited:
                if size and 0 < op.max_reply_bytes < size + len(result.value):
                    result = REPLY_TOO_LARGE
                    limited = True
                size += len(result.value or b"")
            missed = result.status is Status.NOT_FOUND and type(part) in _MAY_MISS
            missed |= result.status is Status.WRONG_TYPE and type(part) in (Get, Export, Inspect)
            if limited or (result.status > Status.CREATED and not missed and not op.independent):
                aborted = [Result(Status.ABORTED)] * len(op.ops)
                aborted[len(results)] = result
                return Result(result.status, result.version, parts=tuple(aborted))
            results.append(result)
        return Result(Status.OK, parts=tuple(results))

    def _apply_if_fits(self, op: Any) -> Result:
        """Apply ``op``, or return ``TOO_LARGE`` if the writes would exceed the whole budget."""
        before = {key: self.entries.get(key) for key in keys_of(op)}
        version = self.version
        writes = self._writes.copy()
        invalidated = self._invalidated.copy()
        notified = len(self._events)
        result = self._apply_single(op)
        rejected = result.status > Status.CREATED and result.status is not Status.INVALID
        if rejected and type(op) in _EXAMINING and before[op.key]:
            self._reads[op.key] = None
        events = self._events[notified:]
        self._events = self._events[:notified]
        if budget := self.settings.budget_bytes:
            written = [self.entries[k].size for k in self._writes if k in self.entries]
            if sum(written) > budget:
                self._roll_back(before, version)
                self._writes = writes
                self._invalidated = invalidated
                return Result(Status.TOO_LARGE)
        if result.status <= Status.CREATED:
            self._events += self._events_of(op, before, events)
        return result

    def _events_of(
        self, op: Any, before: dict[bytes, ReferenceEntry | None], recorded: list[Event]
    ) -> Iterator[Event]:
        """Yield the notifications of a successful ``op``. ``recorded`` are its handler's."""
        for key, old in before.items():
            new = self.entries.get(key)
            names = [event for event, x in recorded if x == key]
            if new is not old and type(op) is Move:
                same_database = database_of(op.key) == database_of(op.to)
                verb = "copy" if op.copy else "rename" if same_database else "move"
                names = [f"{verb}_from"] if key == op.key else ["new", f"{verb}_to"]
            elif new is None and old is not None:
                names += [] if names[-1:] == ["del"] else ["del"]
            elif new is not old:
                names = ["new"] * (old is None) + names
                times = [x for x, _ in op.items].count(key) if type(op) is SetMany else 1
                names += [_EVENTS[type(op)]] * times if type(op) in _EVENTS else []
                if type(op) in (Set, Expire) and (op.ttl_ms or op.at_ms):
                    names.append("expire")
                elif type(op) is Expire:
                    names.append("persist")
            yield from ((name, key) for name in names)

    def _roll_back(self, before: dict[bytes, ReferenceEntry | None], version: int) -> None:
        self.version = version
        for key, entry in before.items():
            self.entries.pop(key, None)
            if entry is not None:
                self.entries[key] = entry

    def _remove(self, key: bytes) -> None:
        self.version += 1
        del self.entries[key]
        self._invalidated.add(key)
        self._writes.pop(key, None)
        self._writes[key] = None

    def _store(
        self,
        key: bytes,
        value: Any,
        deadline: int = 0,
        flags: int = 0,
        unix_ms: int = 0,
        op: Set | Expire | Incr | None = None,
    ) -> Result:
        """Store an entry with the next version. ``op`` may preserve the fencing token."""
        token = 0
        by_token = op is not None and op.condition and op.condition.match is Match.FENCING_TOKEN
        if by_token or type(op) is Expire:
            token = self.entries[key].token or self.entries[key].version
        if type(op) is not Expire:
            self._invalidated.add(key)
        status = Status.OK if key in self.entries else Status.CREATED
        self.version += 1
        size = entry_bytes(key, value, self._overhead)
        entry = ReferenceEntry(value, self.version, flags, deadline, unix_ms, size, token)
        self.entries[key] = entry
        self._writes.pop(key, None)
        self._writes[key] = None
        ttl_ms = deadline - self.time_ms if deadline else -1
        return Result(status, self.version, ttl_ms=ttl_ms, token=token)

    def _edit(self, key: bytes, value: bytes, op: Incr | None = None) -> Result:
        """Replace a value, keeping its flags and TTL. An ``Incr`` can set the TTL of a new key."""
        deadline = self.time_ms + op.ttl_ms if op is not None and op.ttl_ms else 0
        old = self.entries.get(key, ReferenceEntry(b"", 0, deadline=deadline))
        return self._store(key, value, old.deadline, old.flags, old.unix_ms, op)

    def _holds(
        self,
        op: Set | Delete | Incr | Expire | Check | Append | Rewrite,
        deadline: int = 0,
        unix_ms: int = 0,
    ) -> bool:
        """Return whether the condition of ``op`` holds, given the expiration time that it sets."""
        if op.condition is not None and op.condition.match is Match.REFRESH_LEASE:
            return self._lease_token(op.key) in op.condition.versions
        return condition_holds(op.condition, self.entries.get(op.key), deadline, unix_ms)

    def _apply_single(self, op: Any) -> Result:
        old = self.entries.get(op.key) if type(op) not in (SetMany, DeleteMany) else None
        if type(op) in (Delete, Expire, *_EDITS) and _wrong_type(op, old):
            return Result(Status.WRONG_TYPE)
        match op:
            case Get() | Export():
                if old is not None and (type(op) is Export or op.is_access):
                    self._reads[op.key] = None
                return read_result(
                    old, self.time_ms, self.clock_origin_ms, export=type(op) is Export
                )
            case Inspect():
                read = self._apply_single(Get(op.key))
                string = read.status is Status.OK
                return replace(read, value=None, flags=len(read.value or b"")) if string else read
            case Peek():
                read = read_result(old, self.time_ms, self.clock_origin_ms)
                if old is None:
                    return read
                kind = read.flags if read.status is Status.WRONG_TYPE else 0
                size = b"%d" % value_bytes(old.value)
                return Result(Status.OK, old.version, size, read.ttl_ms, kind)
            case Check():
                if not self._holds(op):
                    return condition_failed(old)
                if old is None:
                    return Result(Status.OK)
                self._reads[op.key] = None
                return Result(Status.OK, old.version, token=old.token)
            case Set() | Expire():
                return self._set(op, old)
            case Delete():
                if not self._holds(op):
                    return condition_failed(old, op.get)
                if old is None:
                    self._invalidated.add(op.key)
                    return Result(Status.NOT_FOUND)
                self._remove(op.key)
                return Result(Status.OK, value=old.value if op.get else None)
            case Incr():
                return self._incr(op, old)
            case Rewrite():
                return self._rewrite(op, old)
            case Append():
                if not self._holds(op):
                    return condition_failed(old)
                value = (b"" if old is None else old.value) + op.value
                if len(value) > op.max_bytes:
                    return VALUE_TOO_LONG
                return replace(self._edit(op.key, value), number=len(value))
            case Move():
                return self._move(op, old)
            case SetMany():
                return self._set_many(op)
            case DeleteMany():
                return self._delete_many(op)
            case Call():
                return self._call(op, old)
            case Restore():
                return self._restore(op)
        return Result(Status.INVALID)

    def _call(self, op: Call, old: ReferenceEntry | None) -> Result:
        """Apply an operation that runs a Redis command handler (see the ``calls`` module)."""
        spec = declaration_of(op)
        if type(op) is Query:
            self._reads.update(dict.fromkeys(keys_of(op)))
        if spec is None:
            return Result(Status.INVALID)
        unix_ms = self.time_ms + self.clock_origin_ms
        try:
            outcome, changes, expiries, events = called = call(op, self._value, unix_ms)
            reply = encode_reply(
                outcome.reply if type(outcome) is StringUpdate else outcome, not op.resp2
            )
        except LimitError as error:
            return Result(Status.LIMIT_EXCEEDED, value=str(error).encode(errors="replace"))
        except RedisError as error:
            code = str(error).partition(" ")[0].encode()
            check_call(op, self._value, unix_ms, b"-%b\r\n" % code, CallResult(None, []))
            return Result(Status.PRECONDITION_FAILED, value=str(error).encode(errors="replace"))
        except HANDLER_BUGS:
            return Result(Status.INVALID)
        check_call(op, self._value, unix_ms, reply, called)
        self._events += events
        if type(outcome) is StringUpdate and isinstance(outcome.value, Edit):
            edited = edited_string(op, b"" if old is None else old.value, outcome.value)
            return replace(self._edit(op.key, edited), status=Status.OK, value=reply)
        if type(outcome) is StringUpdate:
            done = self._apply_single(_write_of(op.key, old, outcome))
            invalid = done.status is Status.INVALID
            return done if invalid else replace(done, status=Status.OK, value=reply)
        if spec.kind is bytes and type(op) is Execute:
            return Result(Status.OK, value=reply)
        self._change_all(changes, expiries)
        now = self.entries.get(op.key)
        return Result(Status.OK, 0 if now is None else now.version, reply)

    def _value(self, key: bytes) -> Any:
        return self.entries[key].value if key in self.entries else None

    def _change_all(
        self, changes: list[tuple[bytes, Any, bool]], expiries: Mapping[bytes, Expiry]
    ) -> None:
        """Apply ``CallResult.changes``, giving all changed keys the same new version."""
        version = self.version
        for key, value, keeps_expiry in changes:
            old = self.entries.get(key)
            if value is None and old is None:
                self._invalidated.add(key)
                continue
            self.version = version
            if value is None:
                self._remove(key)
            elif key in expiries:
                ttl_ms, at_ms, _ = expiries[key]
                at_deadline = at_ms and min(at_ms - self.clock_origin_ms, self.time_ms + MAX_TTL_MS)
                self._store(key, value, self.time_ms + ttl_ms if ttl_ms else at_deadline, 0, at_ms)
            elif old is not None and keeps_expiry:
                self._store(key, value, old.deadline, old.flags, old.unix_ms)
            else:
                self._store(key, value)

    def _restore(self, op: Restore) -> Result:
        """Store backup records with the server's own methods, which ``check_backup`` verifies."""
        now_ms = self.time_ms + self.clock_origin_ms
        skipped = 0
        restored: dict[bytes, tuple[Any, Record]] = {}
        try:
            for record in decode_page(op.value):
                key = record.key
                old = restored[key][0] if key in restored else self._value(key)
                if 0 < record.expires_ms <= now_ms:
                    continue
                if isinstance(record, StringRecord):
                    restored[key] = record.value, record
                    continue
                value = deep_copy(old if record.before and old is not None else record.kind())
                same_type = type(value) is record.kind
                if record.before and not (same_type and record.continues(value)):
                    skipped += 1
                    continue
                record.add_to(value)
                if value.exists or old is not None:
                    restored[key] = value if value.exists else None, record
        except ValueError:
            return Result(Status.INVALID)
        needed = sum(
            entry_bytes(key, x, self._overhead) for key, (x, _) in restored.items() if x is not None
        )
        needed -= sum(self.entries[key].size for key in restored if key in self.entries)
        used = self.used + self._headroom(self.used - self.protected_bytes) + self._headroom(needed)
        if not op.evict and needed > 0 and 0 < self.settings.budget_bytes < used + needed:
            return Result(Status.OUT_OF_MEMORY)
        version = self.version
        for key, (value, record) in restored.items():
            self.version = version  # all writes share one version
            at_ms = record.expires_ms
            if value is not None:
                deadline = at_ms and self.time_ms + min(at_ms - now_ms, MAX_TTL_MS)
                self._store(key, value, deadline, getattr(record, "flags", 0), at_ms)
            elif key in self.entries:
                self._remove(key)
        self.version = version + bool(restored)
        return Result(Status.OK, number=skipped)

    def _set(self, op: Set | Expire, old: ReferenceEntry | None) -> Result:
        if not 0 <= op.ttl_ms <= MAX_TTL_MS or not 0 <= op.at_ms <= INT64_MAX:
            return Result(Status.INVALID)
        keep_ttl, flags = (op.keep_ttl, op.flags) if type(op) is Set else (False, 0)
        if not 0 <= flags < 2**32 or (keep_ttl and (op.ttl_ms or op.at_ms)):
            return Result(Status.INVALID)
        if _wrong_type(op, old):
            return Result(Status.WRONG_TYPE)
        deadline = self.time_ms + op.ttl_ms if op.ttl_ms else 0
        if op.at_ms and not op.ttl_ms:
            deadline = min(op.at_ms - self.clock_origin_ms, self.time_ms + MAX_TTL_MS)
        if not self._holds(op, deadline, op.at_ms):
            return condition_failed(old, op.get)
        if op.at_ms and deadline <= self.time_ms:
            self._invalidated.add(op.key)
        if type(op) is Expire and old is None:
            return Result(Status.NOT_FOUND)
        old_value = None if old is None or not op.get else old.value
        if op.at_ms and deadline <= self.time_ms:
            if old is not None:
                self._remove(op.key)
            return Result(Status.OK, value=old_value)
        if type(op) is Set:
            unix_ms = op.at_ms
            if keep_ttl and old is not None:
                deadline = old.deadline
                unix_ms = old.unix_ms
            stored = self._store(op.key, op.value, deadline, flags, unix_ms, op)
        else:
            assert old is not None
            stored = self._store(op.key, old.value, deadline, old.flags, op.at_ms, op)
        return replace(stored, value=old_value)

    def _incr(self, op: Incr, old: ReferenceEntry | None) -> Result:
        if not INT64_MIN <= op.by <= INT64_MAX or not 0 <= op.ttl_ms <= MAX_TTL_MS:
            return Result(Status.INVALID)
        if not self._holds(op):
            return condition_failed(old)
        text = b"0" if old is None else old.value
        if not _INTEGER.fullmatch(text) or not INT64_MIN <= int(text) <= INT64_MAX:
            return Result(Status.NOT_AN_INTEGER)
        total = int(text) + op.by
        if op.bound is not None and (
            (op.by > 0 and total > op.bound) or (op.by < 0 and total < op.bound)
        ):
            ttl_ms = old.deadline - self.time_ms if old and old.deadline else -1
            return Result(Status.OUT_OF_BOUNDS, ttl_ms=ttl_ms, number=int(text))
        if not INT64_MIN <= total <= INT64_MAX:
            return Result(Status.OVERFLOW)
        return replace(self._edit(op.key, b"%d" % total, op), number=total)

    def _rewrite(self, op: Rewrite, old: ReferenceEntry | None) -> Result:
        if not self._holds(op):
            return condition_failed(old)
        if old is None:
            self._invalidated.add(op.key)
            return Result(Status.NOT_FOUND)
        value = op.value + old.value
        flags = old.flags
        number = 0
        if len(value) > op.max_bytes:
            return VALUE_TOO_LONG
        if op.subtract > 0:
            if not _INTEGER.fullmatch(value) or not 0 <= int(value) <= INT64_MAX:
                return Result(Status.NOT_AN_INTEGER)
            number = max(int(value) - op.subtract, 0)
            value = b"%d" % number
        if op.stale:
            if 0xFFFF <= flags < 0xFFFF_0000:
                return Result(Status.OVERFLOW)
            flags = 0xFFFF_0000 | (0 if flags == 0xFFFF_FFFF else flags)
        return replace(self._store(op.key, value, old.deadline, flags, old.unix_ms), number=number)

    def _move(self, op: Move, old: ReferenceEntry | None) -> Result:
        target = self.entries.get(op.to)
        self._reads |= {op.key: None, op.to: None}
        if old is None:
            return Result(Status.NOT_FOUND)
        if target is not None and not op.replace:
            return Result(Status.PRECONDITION_FAILED, target.version)
        if op.to == op.key:
            return Result(Status.OK, old.version)
        version = self.version
        if not op.copy:
            self._remove(op.key)
            self.version = version  # both writes share one version
        stored = self._store(op.to, old.value, old.deadline, old.flags, old.unix_ms)
        return Result(stored.status, stored.version)

    def _set_many(self, op: SetMany) -> Result:
        if op.only_new and (existing := [key for key, _ in op.items if key in self.entries]):
            self._reads[existing[0]] = None
            return Result(Status.PRECONDITION_FAILED)
        version = self.version
        for key, value in dict(op.items).items():
            self.version = version  # all writes share one version
            self._store(key, value)
        self.version = version + 1
        return Result(Status.OK, self.version)

    def _delete_many(self, op: DeleteMany) -> Result:
        version = self.version
        size = len(self.entries)
        for key in op.keys:
            if key in self.entries:
                self.version = version  # all removals share one version
                self._remove(key)
        return Result(Status.OK, number=size - len(self.entries))


def _write_of(key: bytes, old: ReferenceEntry | None, changed: StringUpdate) -> Set | Delete:
    """Convert a command handler's ``StringUpdate`` to the equivalent ``Set`` or ``Delete``."""
    if changed.value is None:
        return Delete(key)
    expiry = changed.expiry
    keep = expiry is None or (expiry.keep_existing and old is not None and old.deadline > 0)
    ttl_ms, at_ms = (0, 0) if keep or expiry is None else expiry[:2]
    assert isinstance(changed.value, bytes)
    return Set(key, changed.value, ttl_ms, old.flags if old else 0, None, keep, False, at_ms)


def _wrong_type(op: Any, entry: ReferenceEntry | None) -> bool:
    """Return whether ``op`` edits, returns or compares a value that is not a string."""
    if entry is None or isinstance(entry.value, bytes):
        return False
    if type(op) in _EDITS or op.get:
        return True
    return op.condition is not None and op.condition.match is Match.VALUE


def _grows(op: Any) -> bool:
    """Return whether ``op`` can add data, and so is rejected when memory is full."""
    if isinstance(op, Call):
        return op.name in COMMANDS_BY_NAME and "denyoom" in COMMANDS_BY_NAME[op.name].flags
    return op.copy if type(op) is Move else type(op) in _GROWING_TYPES


def cell_of(key: bytes, seed: int) -> int:
    """Return the hash bucket of ``key`` in ``ReferenceModel.removed_versions``."""
    return hash_of(key, seed) % removal_cells()


def keys_of(op: Any) -> list[bytes]:
    match op:
        case Atomic():
            return [key for part in op.ops for key in keys_of(part)]
        case Effects():
            return [*(change.key for change in op.changes), *(key for key, _ in op.reads)]
        case SetMany():
            return [key for key, _ in op.items]
        case DeleteMany():
            return [*op.keys]
        case Move():
            return [op.key, op.to]
        case Call():
            return [*keys_of_call(op).values()]
        case Restore():
            with suppress(ValueError):
                return [record.key for record in decode_page(op.value)]
    return [op.key]


def locks_of(op: Any) -> set[bytes]:
    """Return the keys that ``op`` accesses or watches, and the locks of its sessions."""
    match op:
        case Prepare():
            names = {_SESSION_LOCK + op.session[0]} if op.session is not None else set()
            return locks_of(op.part) | names
        case Idempotent():
            return locks_of(op.op) | {_SESSION_LOCK + op.session}
        case Effects():
            return {*keys_of(op), *(_SESSION_LOCK + use.session for use in op.sessions)}
        case Atomic():
            return {*keys_of(op), *(key for key, _ in op.watched)}
        case WriteUsers() | RevokeRefreshLeases() | Evict():
            return set()
        case (
            Clear()
            | RaiseVersion()
            | BoundClockOrigin()
            | ConfigOverride()
            | Configure()
            | Count()
            | RandomKey()
        ):
            return set()
    return set(keys_of(op))


def read_result(
    entry: ReferenceEntry | None, now_ms: int, clock_origin_ms: int, export: bool = False
) -> Result:
    """Return the result of a ``Get`` at ``now_ms``, or of an ``Export`` if ``export`` is set."""
    if entry is None:
        return Result(Status.NOT_FOUND)
    ttl_ms = expires_ms = 0
    if entry.deadline:
        ttl_ms = entry.deadline - now_ms
        expires_ms = entry.unix_ms or entry.deadline + clock_origin_ms
    status = Status.OK
    value = entry.value
    flags = entry.flags
    if isinstance(value, Collection):
        status = Status.WRONG_TYPE
        flags = value.number
        value = pack(value) if export else f"{value.encoding()} {value_bytes(value)}".encode()
    return Result(status, entry.version, value, ttl_ms or -1, flags, expires_ms, (), entry.token)


def same_request(op: Any, earlier: Any) -> bool:
    """Return whether ``op`` retries ``earlier``, ignoring reply limits, which vary by node."""
    if isinstance(op, bytes) or isinstance(earlier, bytes):
        first, second = (x if isinstance(x, bytes) else fingerprint(x) for x in (op, earlier))
        return first == second
    if type(op) is Atomic and type(earlier) is Atomic:
        op = replace(op, max_reply_bytes=earlier.max_reply_bytes)
    if type(op) is Restore and type(earlier) is Restore and op.whole:
        return (op.whole, op.evict) == (earlier.whole, earlier.evict)
    return bool(op == earlier)


def has_call(op: Any) -> bool:
    """Return whether ``op`` contains a Redis command or script. Neither is allowed in the log."""
    match op:
        case Prepare():
            return has_call(op.part)
        case Idempotent():
            return has_call(op.op)
        case Atomic():
            return any(map(has_call, op.ops))
    return isinstance(op, Call | Eval)


def effects_in(op: Any) -> Effects | None:
    """Return ``op`` if it is an ``Effects``, or the ``Effects`` in a ``Prepare``."""
    inner = op.part if type(op) is Prepare else op
    return inner if type(inner) is Effects else None


def shifted(result: Result, version: int, shift: int) -> Result:
    """Add ``shift`` to the versions and fencing tokens in ``result`` that exceed ``version``."""
    new, token = (x + shift if x > version else x for x in (result.version, result.token))
    parts = tuple(shifted(part, version, shift) for part in result.parts)
    return replace(result, version=new, token=token, parts=parts)


def condition_failed(entry: ReferenceEntry | None, get: bool = False) -> Result:
    """Return the result of a failed condition, with the current value if ``get`` is true."""
    if entry is None:
        return Result(Status.PRECONDITION_FAILED)
    return Result(Status.PRECONDITION_FAILED, entry.version, entry.value if get else None)


def condition_holds(
    condition: Condition | None, entry: ReferenceEntry | None, deadline: int = 0, unix_ms: int = 0
) -> bool:
    """Return whether ``condition`` holds, given the new expiration time (``ReferenceEntry``)."""
    if condition is None:
        return True
    match = condition.match
    versions = condition.versions
    if entry is None:
        return match in (Match.ABSENT, Match.VERSION_NOT_IN)
    if entry.unix_ms and unix_ms:  # both are Unix times
        difference = unix_ms - entry.unix_ms
    else:
        difference = deadline - entry.deadline if entry.deadline else -1
    return {
        Match.EXISTS: True,
        Match.ABSENT: False,
        Match.VERSION_IN: entry.version in versions,
        Match.VERSION_NOT_IN: entry.version not in versions,
        Match.VALUE: bool(entry.value == condition.value),
        Match.PERSISTENT: not entry.deadline,
        Match.VOLATILE: entry.deadline > 0,
        Match.LATER: difference > 0,
        Match.SOONER: difference < 0,
        Match.VOLATILE_SOONER: entry.deadline > 0 and difference < 0,
        Match.FENCING_TOKEN: (entry.token or entry.version) in versions,
    }[match]
