"""Handlers for single-key operations.

A handler computes the result and the effect but does not modify the cache, so that a transaction
can apply all of its effects or none.
"""

import enum
from collections.abc import Callable
from typing import Any, Final

from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.engine.registry import operation
from raftcache.cache.keyspace.notifications import Event, operation_events
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Edit, Entry, overwrite
from raftcache.cache.ops import (
    INT64_MAX,
    INT64_MIN,
    MAX_TTL_MS,
    VALUE_TOO_LONG,
    Append,
    Check,
    Delete,
    Expire,
    Get,
    Incr,
    Inspect,
    Match,
    Peek,
    Result,
    Rewrite,
    Set,
    Status,
    stale_flags,
)
from raftcache.cache.result_views import KeyMetadata, KeyRead
from raftcache.cache.types.collection import length_of
from raftcache.cache.types.integers import parse_integer

MAX_FLAGS: Final = 2**32 - 1


class Effect(enum.Enum):
    """The effect of an operation that neither replaces nor edits its key's entry."""

    NONE = enum.auto()
    READ = enum.auto()
    """The entry, if any, was read or has rejected a write. Either updates the eviction order."""
    REMOVE = enum.auto()
    MISS = enum.auto()
    """A deletion found the key missing.

    It still revokes the key's refresh lease, because the value being computed is now outdated.
    """


_OK: Final = Status.OK  # enum member lookup is about 10 times slower
Evaluated = tuple[Result, Entry | Edit | Effect]
Evaluate = Callable[[Cache, Any, Entry | None, int], Evaluated]
"""A handler, which takes the cache, the operation, the unexpired entry and the next version.

It reads only the time, the memory budget and the refresh leases from the cache.
"""


@operation(Get, reads=True, may_miss=True, native="apply_get")
def _get(cache: Cache, op: Get, entry: Entry | None, version: int) -> Evaluated:
    if entry is None:
        return Result(Status.NOT_FOUND), Effect.NONE
    return read_entry(cache, entry, cache.time_ms), Effect.READ if op.is_access else Effect.NONE


@operation(Peek, reads=True, may_miss=True)
def _peek(cache: Cache, op: Peek, entry: Entry | None, version: int) -> Evaluated:
    return peek(cache, entry, cache.time_ms), Effect.NONE


def peek(cache: Cache, entry: Entry | None, now_ms: int) -> Result:
    if entry is None or 0 < entry.deadline <= now_ms:
        return Result(Status.NOT_FOUND)
    read = read_entry(cache, entry, now_ms)
    return KeyMetadata.build(
        version=entry.version,
        ttl_ms=read.ttl_ms,
        kind=KeyRead(read).kind,
        value_bytes=length_of(entry.value),
    )


@operation(Inspect, reads=True, may_miss=True, native="apply_inspect")
def _inspect(cache: Cache, op: Inspect, entry: Entry | None, version: int) -> Evaluated:
    if entry is None:
        return Result(Status.NOT_FOUND), Effect.NONE
    return KeyRead.without_value(read_entry(cache, entry, cache.time_ms)), Effect.READ


@operation(Check, reads=True)
def _check(cache: Cache, op: Check, entry: Entry | None, version: int) -> Evaluated:
    if not condition_holds(cache, op, entry):
        return _precondition_failed(entry)
    if entry is None:
        return Result(_OK), Effect.NONE
    return Result(_OK, entry.version, token=entry.token), Effect.READ


# native="read_entry"
def read_entry(cache: Cache, entry: Entry, now_ms: int) -> Result:
    """Return the ``KeyRead`` of a ``Get`` that finds ``entry`` at ``now_ms`` on the group clock."""
    value, version, deadline, flags, date, token = entry
    status = _OK
    if type(value) is not bytes:
        status = Status.WRONG_TYPE
        flags = value.number
        value = b"%b %d" % (value.encoding().encode(), value.size)
    if not deadline:
        return Result(status, version, value, -1, flags, 0, (), token)
    expires_ms = date or deadline + cache.clock_origin_ms
    return Result(status, version, value, deadline - now_ms, flags, expires_ms, (), token)


def _is_collection(entry: Entry | None) -> bool:
    return entry is not None and type(entry.value) is not bytes


def _is_wrong_type(op: Set | Delete | Expire, entry: Entry | None) -> bool:
    """Return whether the operation returns or compares a value that is not a string."""
    compares = op.condition is not None and op.condition.match is Match.VALUE
    return (op.get or compares) and _is_collection(entry)


@operation(Set, needs_memory=True, native="apply_set")
def _set(cache: Cache, op: Set, entry: Entry | None, version: int) -> Evaluated:
    deadline = deadline_of(cache, op.ttl_ms, op.at_ms)
    date = op.at_ms
    if deadline is None or not 0 <= op.flags <= MAX_FLAGS:
        return failed(Status.INVALID)
    if op.keep_ttl and (op.ttl_ms or date):
        return failed(Status.INVALID)
    if _is_wrong_type(op, entry):
        return failed(Status.WRONG_TYPE)
    if not condition_holds(cache, op, entry, deadline, date):
        return _precondition_failed(entry, op.get)
    before = entry.value if op.get and entry is not None else None
    if date and deadline <= cache.time_ms:
        return _expire_now(entry, before)
    if op.keep_ttl and entry is not None:
        deadline = entry.deadline
        date = entry.date
    changed = Entry(op.value, version, deadline, op.flags, date, _retained_token(op, entry))
    return _store_entry(cache, op.key, entry, changed, value=before)


@operation(Delete, may_miss=True, native="apply_delete")
def _delete(cache: Cache, op: Delete, entry: Entry | None, version: int) -> Evaluated:
    if _is_wrong_type(op, entry):
        return failed(Status.WRONG_TYPE)
    if not condition_holds(cache, op, entry):
        return _precondition_failed(entry, op.get)
    if entry is None:
        return Result(Status.NOT_FOUND), Effect.MISS
    return Result(Status.OK, value=entry.value if op.get else None), Effect.REMOVE


@operation(Expire, may_miss=True, native="apply_expire")
def _expire(cache: Cache, op: Expire, entry: Entry | None, version: int) -> Evaluated:
    if _is_wrong_type(op, entry):
        return failed(Status.WRONG_TYPE)
    deadline = deadline_of(cache, op.ttl_ms, op.at_ms)
    date = op.at_ms
    if deadline is None:
        return failed(Status.INVALID)
    if not condition_holds(cache, op, entry, deadline, date):
        return _precondition_failed(entry, op.get)
    deletes = date and deadline <= cache.time_ms
    if entry is None:
        return Result(Status.NOT_FOUND), Effect.MISS if deletes else Effect.NONE
    value = entry.value
    returned_value = value if op.get else None
    if deletes:
        return _expire_now(entry, returned_value)
    changed = Entry(value, version, deadline, entry.flags, date, entry.token or entry.version)
    return _store_entry(cache, op.key, entry, changed, value=returned_value)


@operation(Incr, needs_memory=True, native="apply_incr")
def _incr(cache: Cache, op: Incr, entry: Entry | None, version: int) -> Evaluated:
    if _is_collection(entry):
        return failed(Status.WRONG_TYPE)
    if not INT64_MIN <= op.by <= INT64_MAX or not 0 <= op.ttl_ms <= MAX_TTL_MS:
        return failed(Status.INVALID)
    if not condition_holds(cache, op, entry):
        return _precondition_failed(entry)
    number = 0 if entry is None else parse_integer(entry.value)
    if number is None:
        return failed(Status.NOT_AN_INTEGER)
    if op.bound is not None and (number + op.by - op.bound) * op.by > 0:
        ttl_ms = -1 if entry is None else _remaining_ttl_ms(cache, entry)
        return Result(Status.OUT_OF_BOUNDS, ttl_ms=ttl_ms, number=number), Effect.READ
    number += op.by
    if not INT64_MIN <= number <= INT64_MAX:
        return failed(Status.OVERFLOW)
    if entry is None:
        changed = Entry(b"%d" % number, version, op.ttl_ms and cache.time_ms + op.ttl_ms)
    else:
        token = _retained_token(op, entry)
        changed = Entry(b"%d" % number, version, entry.deadline, entry.flags, entry.date, token)
    return _store_entry(cache, op.key, entry, changed, number)


@operation(Append, needs_memory=True, edits=True)
def _append(cache: Cache, op: Append, entry: Entry | None, version: int) -> Evaluated:
    if _is_collection(entry):
        return failed(Status.WRONG_TYPE)
    if not condition_holds(cache, op, entry):
        return _precondition_failed(entry)
    start = 0 if entry is None else len(entry.value)
    size = op.size_after(start)
    if size > op.max_bytes:
        return VALUE_TOO_LONG, Effect.READ
    return overwrite_value(cache, op.key, entry, Edit(((start, op.value),), size, version))


@operation(
    Rewrite,
    needs_memory=True,
    may_miss=True,
    copies=True,
    work=lambda op, length: ENTRY_WORK + length(op.key),
)
def _rewrite(cache: Cache, op: Rewrite, entry: Entry | None, version: int) -> Evaluated:
    if _is_collection(entry):
        return failed(Status.WRONG_TYPE)
    if not condition_holds(cache, op, entry):
        return _precondition_failed(entry)
    if entry is None:
        return Result(Status.NOT_FOUND), Effect.MISS
    if len(op.value) + len(entry.value) > op.max_bytes:
        return VALUE_TOO_LONG, Effect.READ
    value = op.value + entry.value
    number = 0
    if op.subtract > 0:
        if (counter := parse_integer(value)) is None or counter < 0:
            return failed(Status.NOT_AN_INTEGER)
        number = max(0, counter - op.subtract)
        value = b"%d" % number
    if (flags := stale_flags(entry.flags) if op.stale else entry.flags) is None:
        return failed(Status.OVERFLOW)
    changed = Entry(value, version, entry.deadline, flags, entry.date)
    return _store_entry(cache, op.key, entry, changed, number)


def events_of(cache: Cache, op: Any, existed: bool, evaluated: Evaluated) -> list[Event]:
    """Return the keyspace notifications to emit if the just-evaluated operation takes effect."""
    result, effect = evaluated
    command_events, cache.command_events = cache.command_events, ()
    if result.status > Status.CREATED:
        return []
    return operation_events(
        op, command_events, existed, effect is Effect.REMOVE, not isinstance(effect, Effect)
    )


def failed(status: Status) -> Evaluated:
    """Reject an operation. That is an access, unless it is malformed or too large."""
    is_access = status not in (Status.INVALID, Status.TOO_LARGE)
    return Result(status), Effect.READ if is_access else Effect.NONE


def _precondition_failed(entry: Entry | None, get: bool = False) -> Evaluated:
    if entry is None:
        return failed(Status.PRECONDITION_FAILED)
    value = entry.value if get else None
    return Result(Status.PRECONDITION_FAILED, entry.version, value), Effect.READ


def _expire_now(entry: Entry | None, value: bytes | None) -> Evaluated:
    """Return the result for an expiration time in the past, which deletes the key immediately."""
    return Result(Status.OK, value=value), Effect.MISS if entry is None else Effect.REMOVE


# native="store_entry"
def _store_entry(
    cache: Cache,
    key: bytes,
    old: Entry | None,
    entry: Entry,
    number: int = 0,
    value: bytes | None = None,
) -> Evaluated:
    """Replace ``old`` with ``entry`` if it fits. ``number`` and ``value`` go into the result."""
    if not cache.fits(key, cache.cost(key, length_of(entry.value))):
        return failed(Status.TOO_LARGE)
    ttl_ms = _remaining_ttl_ms(cache, entry)
    status = Status.CREATED if old is None else Status.OK
    return Result(status, entry.version, value, ttl_ms, 0, number, (), entry.token), entry


def _remaining_ttl_ms(cache: Cache, entry: Entry) -> int:
    return entry.deadline - cache.time_ms if entry.deadline else -1


def _retained_token(op: Set | Incr, old: Entry | None) -> int:
    """Return the new ``Entry.token``. Only a write that is conditional on the token keeps it."""
    if old is None or op.condition is None or op.condition.match is not Match.FENCING_TOKEN:
        return 0
    return old.token or old.version


def overwrite_value(cache: Cache, key: bytes, old: Entry | None, edit: Edit) -> Evaluated:
    """Overwrite parts of a string if the result fits. A missing key counts as an empty string."""
    if not cache.fits(key, cache.cost(key, edit.size)):
        return failed(Status.TOO_LARGE)
    if old is None:
        entries = {key: Entry(b"", 0)}
        overwrite(entries, key, edit.chunks, edit.version)
        return Result(Status.CREATED, edit.version, number=edit.size), entries[key]
    ttl_ms = _remaining_ttl_ms(cache, old)
    return Result(_OK, edit.version, None, ttl_ms, 0, edit.size), edit


def deadline_of(cache: Cache, ttl_ms: int, at_ms: int) -> int | None:
    """Convert a TTL or a Unix time to the group clock: 0 for neither, or None if out of range."""
    if not 0 <= ttl_ms <= MAX_TTL_MS or not 0 <= at_ms <= INT64_MAX:
        return None
    if at_ms and not ttl_ms:
        return min(at_ms - cache.clock_origin_ms, cache.time_ms + MAX_TTL_MS)
    return cache.time_ms + ttl_ms if ttl_ms else 0


# native="condition_holds"
def condition_holds(
    cache: Cache,
    op: Set | Delete | Incr | Expire | Check | Append | Rewrite,
    entry: Entry | None,
    deadline: int = 0,
    date: int = 0,
) -> bool:
    """Return whether ``entry`` satisfies the condition of ``op``.

    ``deadline`` and ``date`` are the expiration that the operation would set (see ``Entry``).
    """
    condition = op.condition
    if condition is None:
        return True
    match condition.match:
        case Match.EXISTS:
            return entry is not None
        case Match.ABSENT:
            return entry is None
        case Match.VERSION_IN:
            return entry is not None and entry.version in condition.versions
        case Match.VERSION_NOT_IN:
            return entry is None or entry.version not in condition.versions
        case Match.VALUE:
            return entry is not None and entry.value == condition.value
        case Match.PERSISTENT:
            return entry is not None and not entry.deadline
        case Match.VOLATILE:
            return entry is not None and entry.deadline > 0
        case Match.LATER:
            return _expiry_delta(entry, deadline, date) > 0
        case Match.SOONER:
            return _expiry_delta(entry, deadline, date) < 0
        case Match.VOLATILE_SOONER:
            volatile = entry is not None and entry.deadline > 0
            return volatile and _expiry_delta(entry, deadline, date) < 0
        case Match.FENCING_TOKEN:
            return entry is not None and (entry.token or entry.version) in condition.versions
        case Match.REFRESH_LEASE:
            return cache.refresh_leases.token(op.key, cache.time_ms) in condition.versions


def _expiry_delta(entry: Entry | None, deadline: int, date: int) -> int:
    """Return the new expiration time minus the current one, or -1 if the entry does not expire.

    Two Unix times are compared directly, so that clock adjustments do not affect the result.
    """
    if entry is None:
        return 0
    old_deadline = entry.deadline
    old_date = entry.date
    if not old_deadline:
        return -1
    return date - old_date if date and old_date else deadline - old_deadline
