"""Active defragmentation, and the release of unused memory to the operating system.

When the sizes of the stored values change, a few remaining old values keep mostly empty pages
resident. Entries and the nodes of collections are in slabs, and are moved out of the sparsest ones
(``native/base/slabs.h``). Values above 4 KB come from ``malloc``. They cannot be moved, but glibc
can release the pages between them.
"""

from __future__ import annotations

import ctypes
from typing import Final

from raftcache.cache.keyspace.table import AnyTable
from raftcache.config.memory import PROCESS_BYTES
from raftcache.native import core
from raftcache.node import Node
from raftcache.runtime.effects import Cancellable
from raftcache.runtime.process import resident_bytes

INTERVAL_S: Final = 0.025
MIN_WASTE_BYTES: Final = 8 * 1024 * 1024
WASTE_DIVISOR: Final = 32
"""Unused memory is reclaimed above both ``max_memory / WASTE_DIVISOR`` and ``MIN_WASTE_BYTES``."""
MIN_EFFORT: Final = 0.1
MAX_EFFORT: Final = 0.5
"""Bounds on the fraction of time spent on defragmentation, which grows with the unused memory."""
MAX_STEP_S: Final = 0.02
STEP_WORK: Final = 100_000
"""Number of hash table slots to defragment between two checks of the clock, about 0.5 ms."""
RETRY_S: Final = 0.5
"""Delay after a pass that snapshots prevented from reclaiming enough memory."""
RELEASED_SLABS: Final = 256
"""Maximum number of empty 64 KB slabs that one step returns to the operating system."""
TRIM_EFFORT: Final = 0.05
"""Maximum fraction of time spent in ``malloc_trim``."""


class Defragmenter:
    """A background task that keeps resident memory close to allocated memory."""

    def __init__(self, node: Node) -> None:
        self._node, self._runtime = node, node.runtime
        self._threshold = max(MIN_WASTE_BYTES, node.settings.max_memory // WASTE_DIVISOR)
        self._pending: list[AnyTable] = []
        """The key tables that the current defragmentation pass has yet to finish."""
        self._stepped_at = self._retry_at = self._trim_at = self._runtime.now()
        self._malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._min_other_bytes = 0
        """The lowest resident memory, excluding stored data, since the last ``malloc_trim``."""
        self._timer: Cancellable | None = None

    def start(self) -> None:
        self._timer = self._runtime.call_later(INTERVAL_S, self.start)
        self.step()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def step(self) -> None:
        """Do one step of defragmentation, and return free memory to the operating system."""
        self._defragment()
        core.release_slabs(RELEASED_SLABS)
        self._trim_malloc()
        self._stepped_at = self._runtime.now()

    def _defragment(self) -> None:
        now, waste = self._runtime.now, core.fragmented_bytes()
        if not self._pending:
            if waste < self._threshold or now() < self._retry_at:
                return
            for replica in self._node.replica_manager.replicas.values():
                self._pending += replica.machine.cache.table, *replica.machine.sessions.tables
            core.drain_slabs(True)
        effort = min(max(MIN_EFFORT * waste / self._threshold, MIN_EFFORT), MAX_EFFORT)
        deadline = now() + min((now() - self._stepped_at) * effort / (1 - effort), MAX_STEP_S)
        while self._pending and now() < deadline:
            if not self._pending[-1].defragment(STEP_WORK):
                self._pending.pop()
        if not self._pending:
            core.drain_slabs(False)
            if core.fragmented_bytes() > waste * 0.9 > self._threshold:
                self._retry_at = now() + RETRY_S

    def _trim_malloc(self) -> None:
        """Call ``malloc_trim`` if resident memory is high and has grown more than the stored data.

        Otherwise, the free pages are kept, so that large requests reuse them without page faults.
        """
        started_at = self._runtime.now()
        if self._malloc_trim is None or started_at < self._trim_at:
            return
        resident = resident_bytes() or 0
        other = resident - core.allocated_bytes()
        self._min_other_bytes = min(self._min_other_bytes, other)
        if (
            resident > self._node.settings.max_memory + PROCESS_BYTES * 0.9
            and other > self._min_other_bytes + 2 * self._threshold
        ):
            self._malloc_trim(0)
            self._min_other_bytes = (resident_bytes() or 0) - core.allocated_bytes()
            self._trim_at = started_at + (self._runtime.now() - started_at) / TRIM_EFFORT
