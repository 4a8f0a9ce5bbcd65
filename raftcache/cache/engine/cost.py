"""Estimates of the *work* of operations: their CPU time, as the bytes copied in that time.

The size of the operation itself is not included, because it has separate limits.
"""

from collections.abc import Callable
from typing import Any, Final

from raftcache.cache.command_batch import LIGHT_PARTS
from raftcache.cache.engine import staging
from raftcache.cache.engine.registry import OPERATIONS, copies
from raftcache.cache.ops import Atomic, Decide, Effects, Idempotent, Move, Prepare

ENTRY_WORK: Final = 4096
"""Work to change one entry, measured at 4 to 7 us, which is the time to copy 2 to 16 KiB."""


class WorkEstimator:
    """An estimator of the work of a sequence of operations.

    ``size`` returns the initial length of a key's value, and ``entries`` the number of entries that
    a prepared transaction will change.
    """

    def __init__(
        self,
        size: Callable[[bytes], int],
        entries: Callable[[bytes], int] = lambda txn: 0,
    ) -> None:
        self._size = size
        self._entries = entries
        self.copied = 0
        """Total bytes written so far to edit or copy values."""
        self._edited: dict[bytes, int] = {}
        """Projected value lengths of the edited keys and of the ``Move`` destinations."""
        self._unshared: set[bytes] = set()
        """Keys not read since their last edit, whose values can be edited without a copy.

        Any other value may still be referenced by a reader or a snapshot.
        """

    def estimate(self, op: Any) -> int:
        """Return the work of ``op``, applied after the operations that were estimated so far."""
        spec = OPERATIONS.get(type(op))
        if spec is None:
            return self._estimate_compound(op)
        if spec.edits:
            work = self._edit(op)
        elif spec.work is None and not spec.multi_key and not copies(op):
            if self._unshared:
                self._unshared.discard(op.key)
            return ENTRY_WORK
        else:
            self._unshared.clear()
            work = 0
            if copies(op):
                self.copied += self._length(op.key)
        if type(op) is Move:
            self._edited[op.to] = self._length(op.key)
            self.copied += self._edited[op.to] if op.copy else 0
        return work + (ENTRY_WORK if spec.work is None else spec.work(op, self._length))

    def _estimate_compound(self, op: Any) -> int:
        """Return the work of an operation that wraps other operations or has no key."""
        match op:
            case Atomic():
                self._unshared.clear()  # a transaction may fail, so it works on copies
                if LIGHT_PARTS.issuperset(map(type, op.ops)):
                    return ENTRY_WORK * (len(op.watched) + len(op.ops))
                return ENTRY_WORK * len(op.watched) + sum(map(self.estimate, op.ops))
            case Effects():
                staged = 0 if op.staged is None else op.staged[1] * staging.STAGE_ITEMS
                return ENTRY_WORK * (1 + len(op.changes) + staged)
            case Idempotent():
                return self.estimate(op.op)
            case Prepare():
                return self.estimate(op.part)
            case Decide():
                return ENTRY_WORK * (1 + self._entries(op.txn))
        return ENTRY_WORK

    def _length(self, key: bytes) -> int:
        size = self._edited.get(key)
        return self._size(key) if size is None else size

    def _edit(self, op: Any) -> int:
        key = op.key
        before = self._length(op.key)
        after = min(op.size_after(before), max(before, op.max_bytes))
        work = after - before if key in self._unshared else after
        self._unshared.add(key)
        self._edited[key] = after
        self.copied += work
        return work
