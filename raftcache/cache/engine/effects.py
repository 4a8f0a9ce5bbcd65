"""Validation and installation of ``Effects``, the logged outcome of an ``Overlay``.

Every replica runs this code, and none runs the commands that produced the effects. The leader
normally evaluates while no log entry is in flight, so validation succeeds. Safety does not depend
on that: effects that were computed from an outdated state change nothing.
"""

import struct
from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from raftcache.cache.engine.apply import MAX_FLAGS
from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.engine.sessions import Sessions
from raftcache.cache.engine.transaction import apply_changes, sizes_of
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import MAX_KEY_BYTES, Edit, Entry, overwrite
from raftcache.cache.ops import (
    INT64_MAX,
    KEEP_TTL,
    MAX_TTL_MS,
    Change,
    Effects,
    Result,
    Status,
    unchanged,
)
from raftcache.cache.result_views import InstalledEffects
from raftcache.cache.types.collection import TYPES
from raftcache.cache.types.runs import paced
from raftcache.native import core

MAX_STEPS: Final = 2**32
"""Upper bound for the version, hit and miss counts in a valid ``Effects`` operation."""
MAX_EDIT_OFFSET: Final = 2**30
"""Maximum offset of a partial string overwrite, which is the maximum length of a string."""
READ_WORK: Final = ENTRY_WORK // 8
"""Work to validate the version of one key that was read."""
SPLICE_WORK: Final = 8
"""Work to apply one byte of logged changes to a collection."""

Changes = dict[bytes, Entry | Edit | None]
"""New entries by key, with an ``Edit`` for a partial overwrite and None for a deletion."""

_OK: Final = Result(Status.OK)
_OUTDATED: Final = Result(Status.PRECONDITION_FAILED)

core.set_change_type(Change)


def install(cache: Cache, sessions: Sessions, op: Effects, *, large: bool = False) -> Result:
    """Validate ``op`` and apply it. The caller must have checked the locks.

    ``large`` selects the Python implementation, which can be suspended.
    """
    table = cache.table
    shift = table.version - op.version
    emitted = len(table.events or ())
    count = len(op.changes) if not (shift or large) and _install_in_c(cache, sessions, op) else None
    if count is None:
        if not is_current(cache, sessions, op):
            return _OUTDATED
        changes = build_changes(cache, op)
        if changes is None:
            return Result(Status.INVALID)
        # The overlay checked the memory budget, but other writes have used memory since.
        if shift and not cache.has_capacity(sizes_of(changes), renames=True):
            return _OUTDATED
        reserve(cache, op)
        if count := len(changes):
            apply_changes(cache, changes)
    if op.events:
        cache.emit_transaction_events(op.events, emitted)
    if count and table.used > table.budget:  # the changes alone may exceed the budget
        table.evict(count)
    for use in op.sessions:
        if use.result is None:
            sessions.check_retry(cache, use.session, use.seq, use.digest)
        else:
            result = rebase(use.result, op.version, shift)
            sessions.remember(cache, use.session, use.seq, use.digest, result)
    return InstalledEffects.build(shift) if shift else _OK


def _install_in_c(cache: Cache, sessions: Sessions, op: Effects) -> bool:
    """Install ``op``, or change nothing and return False if it is outdated or unsupported."""
    table = cache.table
    if (
        not (cache.shortcuts and type(table) is core.Table)
        or (op.time_ms, op.unix_ms) != (table.time_ms, table.time_ms + cache.clock_origin_ms)
        or cache.changing_policy
        or not _has_valid_counters(op)
        or not is_current(cache, sessions, replace(op, changes=(), reads=()))
        or (built := core.build_entries(table, op.changes, op.reads, op.steps)) is None
    ):
        return False
    entries, splice_bytes = built
    cache.add_work(_key_work(op) + SPLICE_WORK * splice_bytes)
    reserve(cache, op)
    committed = not entries or cache.commit(entries)
    assert committed, "``build_entries`` returns only entries that ``commit`` supports"
    return True


def _has_valid_counters(op: Effects) -> bool:
    return 0 <= op.steps <= MAX_STEPS and 0 <= op.hits <= MAX_STEPS >= op.misses >= 0


def _key_work(op: Effects) -> int:
    return ENTRY_WORK * len(op.changes) + READ_WORK * len(op.reads)


# native="build_entries"
def is_current(cache: Cache, sessions: Sessions, op: Effects) -> bool:
    """Return whether the state that the effects depend on is unchanged."""
    table = cache.table
    get = cache.table.get
    if op.staged is not None or (op.time_ms is not None and op.time_ms > table.time_ms):
        return False
    # Without a new version, entries can only be removed, so their number reveals an eviction.
    group = table.version, table.time_ms, len(table)
    if op.entries >= 0 and group != (op.version, op.time_ms, op.entries):
        return False
    if op.entries >= 0 and table.time_ms + cache.clock_origin_ms > op.unix_ms:
        return False
    for key, token in paced([(each.key, each.before) for each in paced(op.changes)] + [*op.reads]):
        entry = get(key)
        if entry is None:
            if token and not unchanged(token, 0, table.missing_since(key)):
                return False
        elif entry.version != token:
            return False
    for key, token in op.leases:
        if (cache.refresh_leases.token(key, table.time_ms) or 0) != token:
            return False
    for use in op.sessions:
        if use.result is not None and sessions.peek(cache, use) is not None:
            return False
    return True


# native="build_entries"
def build_changes(cache: Cache, op: Effects) -> Changes | None:
    """Return the entries that ``op`` describes without storing them, or None if it is malformed."""
    if not _has_valid_counters(op):
        return None
    if not 0 <= op.version <= INT64_MAX or (op.time_ms or 0) < 0:
        return None
    changes: Changes = {}
    work = _key_work(op)
    try:
        for change in paced(op.changes):
            if not change.step:
                changes[change.key] = None
                continue
            changes[change.key] = build_entry(cache, op, change)
            if change.kind:
                work += SPLICE_WORK * sum(map(len, change.splices))
            elif change.edits:
                work += cache.size(change.source or b"")
    except LookupError, ValueError, struct.error:
        return None
    cache.add_work(work)
    return changes


def build_entry(cache: Cache, op: Effects, change: Change) -> Entry | Edit:
    """Return the new entry for a change other than a deletion. Raise if it is malformed."""
    table = cache.table
    key = change.key
    source = change.source
    token = change.token
    if token > op.version:
        token += table.version - op.version
    if not (
        0 < change.step <= op.steps
        and 0 <= change.flags <= MAX_FLAGS
        and 0 <= token <= table.version + op.steps
        and len(key) <= MAX_KEY_BYTES
    ):
        raise ValueError(key)
    version = table.version + change.step
    deadline, date = _expiration(cache, op, change) if change.ttl_ms or change.at_ms else (0, 0)
    old = None if source is None else table.get(source)
    kind: Any = TYPES[change.kind] if change.kind else bytes
    if source is not None and (old is None or type(old.value) is not kind):
        raise ValueError(source)
    if change.kind:
        value = kind() if old is None else old.value.copy()
        value.patch(change.splices)
        if not value.exists:
            raise ValueError(key)
        return Entry(value, version, deadline, change.flags, date, token)
    value = change.value if old is None else old.value
    if change.edits:
        if not all(0 <= offset <= MAX_EDIT_OFFSET for offset, _ in change.edits):
            raise ValueError(key)
        if (
            source == key
            and old is not None
            and (*old[2:5], 0) == (deadline, change.flags, date, token)
        ):
            size = max(len(value), *(offset + len(new) for offset, new in change.edits))
            return Edit(change.edits, size, version)
        edited = {key: Entry(value, 0)}
        overwrite(edited, key, change.edits, 0)
        value = edited[key].value
    return Entry(value, version, deadline, change.flags, date, token)


def _expiration(cache: Cache, op: Effects, change: Change) -> tuple[int, int]:
    """Return the ``Entry.deadline`` and ``Entry.date`` that ``change`` sets."""
    ttl_ms = change.ttl_ms
    at_ms = change.at_ms
    now_ms = cache.time_ms
    old = cache.table.get(change.key) if ttl_ms == KEEP_TTL else None
    if old is not None:
        return old.deadline, old.date
    if not (0 <= ttl_ms <= MAX_TTL_MS and 0 <= at_ms <= INT64_MAX):
        raise ValueError(change.key)
    if ttl_ms:
        return (now_ms if op.time_ms is None else op.time_ms) + ttl_ms, at_ms
    return max(1, min(at_ms - cache.clock_origin_ms, now_ms + MAX_TTL_MS)), at_ms


def reserve(cache: Cache, op: Effects) -> None:
    """Apply everything except the key changes: versions, refresh leases and reads."""
    table = cache.table
    leases = cache.refresh_leases
    table.version += op.steps
    table.hits += op.hits
    table.misses += op.misses
    if leases.table:
        for key in paced([*op.missed, *(each.key for each in op.changes if not each.keeps_lease)]):
            leases.revoke(key)
    if op.reads:
        cache.touch([key for key, token in paced(op.reads) if token > 0])


def keys_of(op: Effects) -> Sequence[bytes]:
    """Return every key that the effects ``op`` validate or change."""
    return [*(each.key for each in op.changes), *(key for key, _ in op.reads)]


def rebase(result: Result, version: int, shift: int) -> Result:
    """Replace the provisional versions in the result of an evaluation with the installed ones.

    ``version`` is ``Effects.version``. ``shift``, the ``number`` in the result of the ``Effects``,
    is the amount by which other writes advanced the version counter in between.
    """
    if not shift:
        return result
    return replace(
        result,
        version=result.version + shift * (result.version > version),
        token=result.token + shift * (result.token > version),
        parts=tuple(rebase(part, version, shift) for part in result.parts),
    )
