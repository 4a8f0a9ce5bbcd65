"""The *growth* of a write: the bytes that it adds to the entries that are not pinned."""

import struct
from typing import Any

from raftcache.cache.engine.effects import build_entry
from raftcache.cache.engine.registry import keys_used
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Edit, Entry, size_of
from raftcache.cache.ops import (
    Append,
    Atomic,
    Effects,
    Expire,
    Idempotent,
    Incr,
    Move,
    Restore,
    Rewrite,
    Set,
    SetMany,
)


def growth_of(cache: Cache, op: Any) -> int:
    """Estimate the growth of ``op`` in the current state, assuming that its conditions hold."""
    get = cache.table.get
    match op:
        case Set() | Expire() if 0 < op.at_ms <= cache.clock_origin_ms + cache.time_ms:
            return 0
        case Set():
            old = get(op.key) if op.keep_ttl else None
            deadline = old.deadline if old else op.ttl_ms or op.at_ms
            return _replace(cache, op.key, Entry(op.value, 0, deadline))
        case SetMany():
            return sum(_replace(cache, key, Entry(value, 0)) for key, value in op.items)
        case Incr():
            return 0 if get(op.key) else _cost(cache, op.key, Entry(b"", 0, op.ttl_ms))
        case Append() | Rewrite():
            return len(op.value) if _cost(cache, op.key, get(op.key) or Entry(b"", 0)) else 0
        case Expire():  # an unapplied write may create the key
            current = get(op.key) or Entry(b"", 0)
            new = Entry(current.value, 0, op.ttl_ms or op.at_ms)
            return _cost(cache, op.key, new) if cache.is_pinned(op.key, current) else 0
        case Move():  # even for a rename, because an unapplied write may recreate the source
            return _replace(cache, op.to, get(op.key) or Entry(b"", 0))
        case Restore():
            keys = [key for key in keys_used(op) if key not in cache.protected]
            return len(op.value) + cache.table.entry_bytes * len(keys) if keys else 0
        case Atomic():
            return sum(growth_of(cache, each) for each in op.ops)
        case Idempotent():
            return growth_of(cache, op.op)
        case Effects():
            return _of_effects(cache, op)
    return 0


def _of_effects(cache: Cache, op: Effects) -> int:
    if op.staged is not None:  # too large to build, so the first addition stands for all
        changes = (x for stage in cache.staged for x in stage.changes if x.step)
        return int(op.needs_memory and any(x.key not in cache.protected for x in changes))
    try:
        written = (each for each in op.changes if each.step and each.key not in cache.protected)
        return sum(_replace(cache, x.key, build_entry(cache, op, x)) for x in written)
    except LookupError, ValueError, struct.error:
        return 0  # the effects are outdated


def _replace(cache: Cache, key: bytes, new: Entry | Edit) -> int:
    before = _cost(cache, key, cache.table.get(key))
    if isinstance(new, Edit):
        return before and cache.cost(key, new.size) - before
    return max(0, _cost(cache, key, new) - before)


def _cost(cache: Cache, key: bytes, entry: Entry | None) -> int:
    return 0 if entry is None or cache.is_pinned(key, entry) else cache.cost(key, size_of(entry))
