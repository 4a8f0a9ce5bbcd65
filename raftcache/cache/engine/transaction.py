"""All-or-nothing execution of operations, for atomic batches, ``MULTI`` and Lua scripts.

A transaction buffers its writes, and reads the keys that it has not written from the cache. Nothing
takes effect until ``commit``.

The state machine runs an ``Atomic`` as a transaction on the group's cache. One that contains Redis
commands or scripts runs on the leader instead (see ``overlay.Overlay``).
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftcache.cache import version_6
from raftcache.cache.engine.apply import Effect, Evaluated, events_of
from raftcache.cache.engine.cost import ENTRY_WORK, WorkEstimator
from raftcache.cache.engine.long_replies import LongReplies, ReplySink
from raftcache.cache.engine.registry import copies, keys_used, needs_memory, operation, spec_of
from raftcache.cache.engine.reply_limit import ReplyLimit, charge_entry
from raftcache.cache.errors import LimitError, TooLargeError
from raftcache.cache.keyspace.notifications import Event, move_events, with_implicit_events
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Edit, Entry, overwrite, size_of
from raftcache.cache.ops import (
    LIMITS,
    Atomic,
    Cause,
    DeleteMany,
    Expire,
    Move,
    Result,
    SetMany,
    Status,
    unchanged,
)
from raftcache.cache.types.meter import Meter
from raftcache.cache.types.runs import paced
from raftcache.native import core

MAX_EDITED_BYTES: Final = 64 * 1024 * 1024
"""Bytes that a transaction may copy to edit strings (``WorkEstimator.copied``)."""
_PARTS_PER_CHECKPOINT: Final = 64
_EDITS_TOO_LARGE: Final = Result(Status.LIMIT_EXCEEDED, number=Cause.EDITS_TOO_LARGE)

_MAX_NATIVE_PARTS: Final = 1024
"""Maximum length of an ``Atomic`` or ``SetMany`` that the C extension applies (``MAX_PARTS``)."""

type Changes = tuple[tuple[bytes, Entry | None], ...]


class Transaction:
    """A set of uncommitted changes to ``cache``."""

    def __init__(self, cache: Cache) -> None:
        self.cache = cache
        self._version = cache.table.version
        self._changed: dict[bytes, Entry | Edit | None] = {}
        """Pending changes in order of last modification. None is a deletion."""
        self._edited: dict[bytes, Entry] = {}
        """Entries with their pending ``Edit`` applied, materialized on demand."""
        self._read: dict[bytes, None] = {}
        self._missed: dict[bytes, None] = {}
        """Missing keys that the transaction tried to delete."""
        self._ttl_changes: dict[bytes, int] = {}
        """Versions from changes of only the TTL. A key committed at one keeps its refresh lease."""
        self._needs_memory = False
        self.events: list[Event] = []
        """Keyspace notifications for the changes, if the cache has notifications enabled."""
        self.cost = 0
        """Total bytes of the written entries, which must fit in the memory budget."""
        self.long_replies: ReplySink | None = None
        """May defer the encoding of long replies. None if the results become replicated state."""

    def live(self, key: bytes) -> Entry | None:
        """Return the entry of ``key`` as the transaction sees it, or None if the key is missing."""
        changed = self._changed[key] if key in self._changed else self.cache.table.get(key)
        if not isinstance(changed, Edit):
            return changed
        if key not in self._edited:
            old = self.cache.table.get(key)
            assert old is not None
            self._edited[key] = old
            overwrite(self._edited, key, changed.chunks, changed.version)
        return self._edited[key]

    def examine(self, key: bytes) -> Entry | None:
        """Like ``live``, but count an access to the key even if it remains unchanged."""
        if not self.cache.in_version_6:
            self._read[key] = None
        return self.live(key)

    def length(self, key: bytes) -> int:
        """Return the length of the key's value as the transaction sees it, or 0 if missing."""
        if key not in self._changed:
            return self.cache.size(key)
        changed = self._changed[key]
        return 0 if changed is None else size_of(changed)

    def version(self, key: bytes) -> int:
        """Return the version of the key's entry, or 0 if the key is missing."""
        entry = self.live(key)
        return 0 if entry is None else entry.version

    @property
    def next_version(self) -> int:
        """The version to give the entries that the transaction's next operation writes."""
        return self._version + 1

    def record_miss(self, key: bytes) -> None:
        """Record the deletion of a missing key, so that the commit ends its refresh lease."""
        self._missed[key] = None

    # native="validate"
    def validate(self, watched: Sequence[tuple[bytes, int]]) -> bool:
        """Return whether all keys in ``watched`` are unchanged (see ``Atomic.watched``)."""
        for key, token in watched:
            if not unchanged(
                token, self.version(key), self._missing_since(key) if token < 0 else 0
            ):
                return False
        return True

    def _missing_since(self, key: bytes) -> int:
        """Return a version since which the missing ``key`` is known not to have existed."""
        return self._version if key in self._changed else self.cache.table.missing_since(key)

    # -- evaluation

    def evaluate(self, op: Any) -> Result:
        """Evaluate the next operation, within the limits that the caller set on ``Cache.meter``."""
        try:
            return self.cache.meter.run(self._evaluate, op)
        except LimitError as error:
            return limit_result(error)

    def pause(self) -> None:
        """Let the event loop run between operations. Only an overlay does."""

    # native="evaluate"
    def _evaluate(self, op: Any) -> Result:
        spec = spec_of(op)
        self._needs_memory = self._needs_memory or needs_memory(op)
        if spec.multi_key:
            multi_key_result: Result = spec.function(self, op)
            return multi_key_result
        key: bytes = op.key
        entry = self.live(key)
        before = 0 if entry is None else entry.version
        evaluated: Evaluated = spec.function(self.cache, op, entry, self._version + 1)
        result, effect = evaluated
        del entry  # a value that is still referenced is copied when edited
        events = events_of(self.cache, op, before > 0, evaluated) if self.cache.notifies else ()
        if effect is Effect.READ:
            if not self.cache.in_version_6 or version_6.is_access(result, reads=spec.reads):
                self._read[key] = None
            else:
                result = version_6.without_counter(result)
        elif isinstance(effect, Edit):
            if not self._edit(key, effect):
                return Result(Status.TOO_LARGE)
        elif effect is Effect.MISS:
            self.record_miss(key)
        elif effect is not Effect.NONE:
            changed = None if isinstance(effect, Effect) else effect
            same_value = key not in self._changed or self._ttl_changes.get(key) == before
            if not self.change({key: changed}):
                return Result(Status.TOO_LARGE)
            if type(op) is Expire and same_value and changed is not None:
                self._ttl_changes[key] = changed.version
        self.events += events
        return result

    @operation(
        Move,
        multi_key=True,
        keys=lambda op: (op.key, op.to),
        needs_memory=lambda op: op.copy,
        work=lambda op, _: 2 * ENTRY_WORK,
    )
    def _move(self, op: Move) -> Result:
        entry = self.examine(op.key)
        target = self.examine(op.to)
        if entry is None:
            return Result(Status.NOT_FOUND)
        if target is not None and not op.replace:
            return Result(Status.PRECONDITION_FAILED, target.version)
        if op.key == op.to:
            return Result(Status.OK, entry.version)
        version = self._version + 1
        moved = Entry(entry.value, version, entry.deadline, entry.flags, entry.date)
        removed: dict[bytes, Entry | None] = {} if op.copy else {op.key: None}
        if not self.change({**removed, op.to: moved}):
            return Result(Status.TOO_LARGE)
        if self.cache.notifies:
            self.events += move_events(op)
        return Result(Status.CREATED if target is None else Status.OK, version)

    @operation(
        SetMany,
        native="evaluate_set_many",
        multi_key=True,
        keys=lambda op: [key for key, _ in op.items],
        needs_memory=True,
        work=lambda op, _: ENTRY_WORK * len(op.items),
    )
    def _set_many(self, op: SetMany) -> Result:
        # C charges no work for a SetMany, and a log entry must cost the same on every replica.
        if len(op.items) <= _MAX_NATIVE_PARTS:
            return Meter().run(self._store_items, op)
        return self._store_items(op)

    def _store_items(self, op: SetMany) -> Result:
        if op.only_new and any(self.examine(key) is not None for key, _ in paced(op.items)):
            return Result(Status.PRECONDITION_FAILED)
        version = self._version + 1
        # If a key is repeated, the last value wins.
        entries: dict[bytes, Entry | None]
        entries = {key: Entry(value, version) for key, value in paced(op.items)}
        new = (
            [key for key in paced(entries) if self.live(key) is None] if self.cache.notifies else []
        )
        if not self.change(entries):
            return Result(Status.TOO_LARGE)
        if self.cache.notifies:
            self.events += with_implicit_events([("set", key) for key, _ in op.items], new, ())
        return Result(Status.OK, version)

    @operation(
        DeleteMany,
        multi_key=True,
        keys=lambda op: op.keys,
        work=lambda op, _: ENTRY_WORK * len(op.keys),
    )
    def _delete_many(self, op: DeleteMany) -> Result:
        removed: dict[bytes, Entry | None]
        removed = {key: None for key in op.keys if self.live(key) is not None}
        if removed:
            self.change(removed)
        if self.cache.notifies:
            self.events += [("del", key) for key in removed]
        return Result(Status.OK, number=len(removed))

    def change(self, entries: dict[bytes, Entry | None]) -> bool:
        """Buffer one operation's changes under a new version, or return False if too large."""
        if not self._account(sizes_of(entries)):
            return False
        for key, entry in entries.items():
            self._edited.pop(key, None)
            self._changed.pop(key, None)
            self._changed[key] = entry
        return True

    def adopt(self, changed: dict[bytes, Entry | Edit | None], events: Sequence[Event]) -> bool:
        """Fill this empty transaction with evaluated changes, or return False if too large."""
        if not self._account(sizes_of(changed)):
            return False
        self._changed = changed
        self.events = [*events]
        return True

    def _edit(self, key: bytes, edit: Edit) -> bool:
        """Buffer an edit, or return False if it exceeds the memory budget.

        The string is copied only when it is read, or when that is cheaper than tracking the edits.
        """
        if not self._account({key: edit.size}):
            return False
        if key not in self._changed or isinstance(self._changed[key], Edit):
            before = self._changed.get(key)
            chunks = (before.chunks if isinstance(before, Edit) else ()) + edit.chunks
            if len(chunks) * ENTRY_WORK < edit.size:
                self._changed.pop(key, None)
                self._changed[key] = edit._replace(chunks=chunks)
                if key in self._edited:
                    overwrite(self._edited, key, edit.chunks, edit.version)
                return True
        entries: dict[bytes, Any] = {key: self.live(key)}
        self._edited.pop(key, None)
        self._changed.pop(key, None)  # drop the last other reference to the value
        overwrite(entries, key, edit.chunks, edit.version)
        self._changed[key] = entries[key]
        return True

    def _account(self, sizes: Mapping[bytes, int | None]) -> bool:
        """Add the cost of a change and advance the version, or return False if it does not fit."""
        cost = self.cost
        cache = self.cache
        for key, size in sizes.items():
            before = self._changed.get(key)
            cost += 0 if size is None else cache.cost(key, size)
            cost -= 0 if before is None else cache.cost(key, size_of(before))
        if cost > self.cost and not all(cache.fits(key, cost) for key in sizes):
            return False
        self._version += 1
        self.cost = cost
        return True

    # -- commit to the group's cache

    def commit(self) -> bool:
        """Apply the changes, or return False if memory is full of pinned entries."""
        if not self.reserve():
            return False
        apply_changes(self.cache, self._changed)
        self.cache.emit_events(self.events)
        return True

    # native="reserve"
    def reserve(self) -> bool:
        """Reserve versions for the changes, or return False if memory is full of pinned entries."""
        cache = self.cache
        if not cache.has_capacity(sizes_of(self._changed), renames=not self._needs_memory):
            return False
        cache.table.version = self._version
        for key in self._missed:
            cache.refresh_leases.revoke(key)
        for key, new in self._changed.items() if cache.refresh_leases.table else ():
            if new is None or new.version != self._ttl_changes.get(key):
                cache.refresh_leases.revoke(key)
        cache.touch(key for key in self._read if key not in self._changed)
        return True

    def new_entries(self) -> Sequence[tuple[bytes, Entry | None]]:
        """Return each changed key with its new entry, or with None if it was deleted."""
        return [(key, self.live(key)) for key in self._changed]


def is_failure(op: Any, result: Result) -> bool:
    """Return whether ``result`` aborts the transaction of ``op``, unless that is independent."""
    if result.status <= Status.CREATED:
        return False
    spec = spec_of(op)
    missed = result.status is Status.NOT_FOUND or (
        spec.reads and result.status is Status.WRONG_TYPE
    )
    return not (spec.may_miss and missed)


def aborted_by(failure: Result, index: int, count: int) -> Result:
    """Return the result of a transaction of ``count`` operations, if one at ``index`` fails."""
    parts = [Result(Status.ABORTED)] * count
    parts[index] = failure
    return Result(failure.status, failure.version, parts=tuple(parts))


def limit_result(error: LimitError) -> Result:
    if isinstance(error, TooLargeError):
        return Result(Status.TOO_LARGE)
    return Result(Status.LIMIT_EXCEEDED, value=str(error).encode())


def sizes_of(changed: Mapping[bytes, Entry | Edit | None]) -> dict[bytes, int | None]:
    """Map each changed key to the length of its new value. Deleted keys map to None."""
    return {key: None if new is None else size_of(new) for key, new in paced(changed.items())}


# native="apply_changes commit_entries"
def apply_changes(cache: Cache, changed: Mapping[bytes, Entry | Edit | None]) -> None:
    """Apply the changes of a transaction: deletions first, then writes."""
    for key, entry in paced(changed.items()):
        cache.record_change(key)
        if entry is None and cache.table.get(key) is not None:
            cache.table.remove(key)
        elif entry is None:  # created and deleted within the transaction
            cache.table.record_removal(key, cache.table.version)
    cache.store_all({key: entry for key, entry in paced(changed.items()) if entry is not None})


# native="apply_multi_key"
def run_atomic(cache: Cache, op: Atomic) -> Result:
    """Evaluate an ``Atomic`` and commit it to the group's cache."""
    if len(op.ops) <= _MAX_NATIVE_PARTS and (reserved := reserve_natively(cache, op)):
        result, changes, _ = reserved
        if not cache.commit(changes):
            apply_changes(cache, dict(changes))
        return result
    transaction = Transaction(cache)
    result = evaluate(transaction, op)
    if result.status is not Status.OK:
        touch_aborted(cache, op, result)
    elif not transaction.commit():
        rejected = Result(Status.OUT_OF_MEMORY)
        return Result(Status.OUT_OF_MEMORY, parts=(rejected,) * len(result.parts))
    return result


def reserve_natively(
    cache: Cache, op: Atomic, reply_bytes: int = 0
) -> tuple[Result, Changes, int] | None:
    """Do ``evaluate`` and ``Transaction.reserve`` in C, and return the result, changes and cost.

    If that is unsupported or the transaction fails, change nothing and return None.
    """
    if op.watched or cache.notifies or cache.changing_policy or cache.in_version_6:
        return None
    limit = op.max_reply_bytes and op.max_reply_bytes - reply_bytes
    if op.max_reply_bytes and not 0 < limit <= op.max_reply_bytes:
        return None
    if (native := cache.native) is None:
        return None
    reserved = core.prepare_slice(native, op.ops, op.independent, limit, Entry)
    return reserved and (Result(Status.OK, parts=reserved[0]), reserved[1], reserved[2])


# native="touch_aborted"
def touch_aborted(cache: Cache, op: Atomic, result: Result) -> None:
    """Count an access to every key of an aborted transaction, even after the failed operation."""
    if result.status is not Status.INVALID and not cache.in_version_6:
        cache.touch(key for part in op.ops for key in keys_used(part))


# native="evaluate_atomic"
def evaluate(
    transaction: Transaction,
    op: Atomic,
    long_replies: LongReplies | None = None,
    reply_bytes: int = 0,
) -> Result:
    """Evaluate an ``Atomic`` in a new ``transaction`` without committing it.

    ``long_replies`` and ``reply_bytes`` are passed to ``ReplyLimit``.
    """
    if not transaction.validate(op.watched):
        return Result(Status.PRECONDITION_FAILED)
    parts: list[Result] = []
    work = WorkEstimator(transaction.length)
    replies = None
    if op.max_reply_bytes > 0:
        replies = ReplyLimit(transaction.cache, op.max_reply_bytes, reply_bytes, long_replies)
    transaction.long_replies = replies or long_replies
    for part in op.ops:
        spec = spec_of(part)
        if work.copied > MAX_EDITED_BYTES and (spec.edits or copies(part)):
            result = _EDITS_TOO_LARGE
        else:
            work.estimate(part)
            if replies is None:
                result = transaction.evaluate(part)
            else:
                replies.begin(part, transaction.length)
                result = replies.count(transaction.evaluate(part))
        if is_failure(part, result) and (not op.independent or result.status in LIMITS):
            transaction.cache.add_work(work.copied)
            return aborted_by(result, len(parts), len(op.ops))
        parts.append(result)
        if len(parts) % _PARTS_PER_CHECKPOINT == 0:
            transaction.pause()
    transaction.cache.add_work(work.copied)
    if replies is not None:
        charge_entry(transaction.cache, replies.size)
    return Result(Status.OK, parts=tuple(parts))
