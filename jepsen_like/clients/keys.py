"""Life cycle of the keys that clients use, and their histories.

The time to check a key grows with the number of concurrent operations and unknown outcomes on it,
so each key is retired and replaced after a few hundred operations. Once the faults around that time
have ended, a retired key is read again to verify that acknowledged writes survived. It is then
deleted, and its history is passed to the checker. Even a run of several hours therefore holds only
about one minute of history.
"""

import enum
import math
from collections import deque
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from typing import Final

from jepsen_like.checkers.history import Operation

MAX_OPERATIONS: Final = 600
"""Maximum number of operations per key. The workload then replaces the key with a new one."""
MAX_UNKNOWN: Final = 6
"""Unknown outcomes after which a key is retired. Each may double the time to check it."""
KEY_LIFETIME_S: Final = 25.0
"""Minimum age of a key at its final reads, which exposes its writes to further faults."""
FINAL_READS: Final = 2
"""Number of times that a key is read after its last use, to verify that its writes survived."""
MAX_NAMES: Final = 100
MAX_ELEMENT_NAMES: Final = 500
ELEMENT_INTERVAL_S: Final = 2 * KEY_LIFETIME_S / MAX_ELEMENT_NAMES
"""Spreads the elements of a ``BoundedKeyPool`` over time, and leaves half of the names spare."""


class KeyKind(enum.Enum):
    """Role of a key. Each value is the name prefix and the number of keys in use at a time."""

    REGISTER = ("r", 8)
    COUNTER = ("c", 4)
    ELEMENT = ("s", 0)
    """Written once and then only read, like an element in Jepsen's set test."""
    TRANSACTION = ("t", 4)
    """A set of four related keys that transactions access together (see ``members``)."""
    EXPIRING = ("e", 32)
    """Many are in use at a time, so that most values expire before they are overwritten."""
    EVICTABLE = ("v", 4)
    """May be evicted at any time, because the test fills the memory of its group."""
    PROTECTED = ("kept", 2)
    """In the group whose memory the test fills, but listed in ``no_evict_prefixes``."""
    BATCH_REGISTER = ("b", 12)
    BATCH_COUNTER = ("d", 6)
    HASH = ("h", 2)
    LIST = ("l", 2)
    SET = ("m", 2)
    SORTED_SET = ("z", 2)
    STREAM = ("x", 2)
    NEAR = ("near", 3)
    """A register whose prefix is in ``near_cache_prefixes``."""

    def __init__(self, prefix: str, in_use: int) -> None:
        self.prefix: Final = prefix
        self.in_use: Final = in_use


MEMORY_PRESSURE_KINDS: Final = (KeyKind.EVICTABLE, KeyKind.PROTECTED)
COLLECTIONS: Final = (KeyKind.HASH, KeyKind.LIST, KeyKind.SET, KeyKind.SORTED_SET, KeyKind.STREAM)


def evictable(name: str) -> bool:
    return name.startswith(KeyKind.EVICTABLE.prefix)


@dataclass(slots=True, eq=False)
class Key:
    """The state and history of one key, or of several that are checked together (``members``)."""

    name: str
    kind: KeyKind
    created_s: float
    """Creation time, in seconds since the start of the run."""
    started: int = 0
    pending: int = 0
    """Number of operations in flight."""
    unknown: int = 0
    value: str | None = None
    """Last value that a client observed, used as the expected value of the next cas."""
    final_ops_left: int = -1
    """Number of final operations (reads, then a deletion) yet to start, or -1 if unscheduled."""
    operations: list[Operation] = field(default_factory=list)

    @property
    def exhausted(self) -> bool:
        """Whether the key must be retired, because a longer history would be slow to check."""
        return self.started >= MAX_OPERATIONS or self.unknown >= MAX_UNKNOWN


def in_one_group(tag: Key) -> bool:
    """Return whether the ``members`` of a transaction key share a hash tag."""
    return int(tag.name[1:]) % 2 == 0


def member(tag: Key, letter: str) -> str:
    """Return the key ``a`` or ``b`` (append-only), ``r`` (register) or ``n`` (counter)."""
    return f"{{{tag.name}}}{letter}" if in_one_group(tag) else f"{tag.name}.{letter}"


def members(key: Key) -> list[str]:
    """Return the names of the cache keys that ``key`` represents."""
    if key.kind in COLLECTIONS:
        return [f"{{{key.name}}}a", f"{{{key.name}}}b", f"{key.name}.c"]
    return [member(key, x) for x in "abrn"] if key.kind is KeyKind.TRANSACTION else [key.name]


class KeyPool:
    """The keys of a run's workloads, from their creation until their history is complete.

    Args:
        evicts: Returns whether a key name maps to the Raft group whose memory the test fills.
        closed: Called with each key whose history is complete.
        share: Fraction of the default number of keys to use at a time. Fewer keys mean more
            contention.
        first: Number after which the names of the keys begin.
        counts: Replaces the default number of keys of these kinds.
    """

    def __init__(
        self,
        kinds: frozenset[KeyKind],
        evicts: Callable[[str], bool],
        closed: Callable[[Key], None],
        share: float = 1.0,
        first: int = 0,
        counts: Mapping[KeyKind, int] = {},
    ) -> None:
        self._kinds = kinds
        self._evicts = evicts
        self._closed = closed
        self._target_counts = {x: math.ceil(counts.get(x, x.in_use) * share) for x in kinds}
        self._numbers = dict.fromkeys(KeyKind, first)
        self._open: dict[Key, None] = {}
        self._retired: deque[Key] = deque()
        self._closing: deque[Key] = deque()
        self.in_use: dict[KeyKind, list[Key]] = {kind: [] for kind in kinds}
        self.ending = False
        """Whether the run is ending, so that keys are only read and deleted."""

    def fill(self, now_s: float) -> None:
        """Replace exhausted keys, and create keys until each kind has its target number."""
        for kind in KeyKind:
            if kind not in self._kinds or self.ending:
                continue
            in_use = self.in_use[kind]
            for index, key in enumerate(in_use):
                if key.exhausted and self.can_create(kind, now_s):
                    self._retired.append(key)
                    in_use[index] = self.new(kind, now_s)
            while len(in_use) < self._target_counts[kind]:
                in_use.append(self.new(kind, now_s))

    def can_create(self, kind: KeyKind, now_s: float) -> bool:
        """Return whether a name is available for ``new``."""
        del now_s
        return kind in self._kinds

    def new(self, kind: KeyKind, now_s: float) -> Key:
        """Create a key with an unused name."""
        while True:
            self._numbers[kind] += 1
            name = f"{kind.prefix}{self._numbers[kind]}"
            key = Key(name, kind, now_s)
            if {self._evicts(each) for each in members(key)} == {kind in MEMORY_PRESSURE_KINDS}:
                self._open[key] = None
                return key

    def schedule_final_operations(self, now_s: float) -> None:
        """Schedule the final reads and the deletion of the retired keys that are old enough."""
        elements = self.in_use.get(KeyKind.ELEMENT, [])
        old = 0
        for key in elements:  # oldest first
            if now_s - key.created_s < KEY_LIFETIME_S and not self.ending:
                break
            old += 1
            self._close(key)
        del elements[:old]
        while self._retired and (
            self.ending or now_s - self._retired[0].created_s >= KEY_LIFETIME_S
        ):
            self._close(self._retired.popleft())

    def end(self) -> None:
        """Stop creating keys, and schedule the final reads and the deletion of all keys in use."""
        self.ending = True
        for in_use in self.in_use.values():
            for key in in_use:
                self._close(key)
            in_use.clear()

    def _close(self, key: Key) -> None:
        # The key is unused if no worker's protocol supports collections.
        if key.kind in COLLECTIONS and not key.started:
            del self._open[key]
            return
        key.final_ops_left = FINAL_READS + 1
        self._closing.append(key)

    def next_final(self, unsupported: Container[KeyKind] = ()) -> Key | None:
        """Return a key for its next final operation, or None if none can start now.

        The caller must delete the key if its ``final_ops_left`` is now 0, and read it otherwise.
        """
        while self._closing:
            key = self._closing[0]
            if key.final_ops_left == 0:
                self._closing.popleft()
                continue
            if key.kind in unsupported:
                return None
            if key.final_ops_left == 1 and key.pending:
                # Wait for pending operations: a concurrent read could legally miss the value.
                self._closing.rotate(-1)
                return None
            key.final_ops_left -= 1
            return key
        return None

    def start(self, key: Key) -> None:
        key.started += 1
        key.pending += 1

    def finish(self, key: Key, operation: Operation) -> None:
        """Add a completed operation to the history of ``key``, and repeat a failed final one."""
        if key.final_ops_left >= 0 and not operation.ok:
            if key.final_ops_left == 0:
                self._closing.append(key)
            key.final_ops_left += 1
        key.pending -= 1
        key.unknown += operation.ok is None
        key.operations.append(operation)
        if key.final_ops_left == 0 and key.pending == 0 and key in self._open:
            del self._open[key]
            self._closed(key)

    @property
    def open(self) -> tuple[Key, ...]:
        """Keys whose history is not yet complete, in order of creation."""
        return tuple(self._open)

    @property
    def open_count(self) -> int:
        return len(self._open)

    def close_all(self) -> None:
        """End all histories without final reads, when the run ends early or the cluster is down."""
        for key in self._open:
            self._closed(key)
        self._open.clear()


class BoundedKeyPool(KeyPool):
    """A pool that reuses a fixed set of names, for a cluster that holds other data.

    A name is reused only after an acknowledged deletion. Writes with an unknown outcome may take
    effect even later, so they remain part of every later history of that name. Because they can
    hide a violation, such a name is used only if no other is free.
    """

    def __init__(self, kinds: frozenset[KeyKind], closed: Callable[[Key], None]) -> None:
        super().__init__(kinds, lambda _: False, closed)
        counts = dict.fromkeys(kinds, MAX_NAMES) | {KeyKind.ELEMENT: MAX_ELEMENT_NAMES}
        self._free: dict[KeyKind, dict[str, list[Operation]]] = {
            kind: {f"{kind.prefix}{number}": [] for number in range(counts[kind])} for kind in kinds
        }
        """The names that are not in use, each with its writes of unknown outcome."""

    def can_create(self, kind: KeyKind, now_s: float) -> bool:
        elements = self.in_use[kind] if kind is KeyKind.ELEMENT else ()
        too_soon = elements and now_s < elements[-1].created_s + ELEMENT_INTERVAL_S
        return bool(self._free[kind]) and not too_soon

    def new(self, kind: KeyKind, now_s: float) -> Key:
        free = self._free[kind]
        name = min(free, key=lambda name: len(free[name]))
        key = Key(name, kind, now_s, operations=free.pop(name))
        self._open[key] = None
        return key

    def finish(self, key: Key, operation: Operation) -> None:
        super().finish(key, operation)
        if key not in self._open:
            self._free[key.kind][key.name] = [x for x in key.operations if x.ok is None]
