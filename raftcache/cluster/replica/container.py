"""Termination of a node whose data outgrows its container.

One node's lower limit evicts nothing (see ``cluster.control.agreement``), so a node can load or
receive more data than its container holds. The kernel would kill it without an explanation. The
node exits shortly before that, and logs the remedy.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from weakref import WeakSet

from raftcache.cache.engine.state_machine import SnapshotRestorer
from raftcache.cache.keyspace.table import AnyTable
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.config import Settings
from raftcache.config.memory import MB, reserve_bytes
from raftcache.runtime.effects import Runtime

MAX_RESIDENT: Final = 7 / 8
"""Fraction of the container up to which a node may hold excess data, for example to evict it."""


class ContainerGuard:
    """Counts the data in a node's replicas, and in the snapshots that it is restoring."""

    def __init__(
        self,
        runtime: Runtime,
        settings: Settings,
        stored_bytes: Callable[[], int],
        resident_bytes: Callable[[], int],
    ) -> None:
        self._runtime = runtime
        self._stored_bytes = stored_bytes
        self._resident_bytes = resident_bytes
        self._limit = settings.cgroup_limit
        self._capacity = settings.max_capacity_bytes
        # A healthy node can exceed its capacity by the reserve, while it replaces a replica.
        excess = reserve_bytes(self._capacity) + settings.max_memory_clients // 2
        self._max_data_bytes = self._capacity + min(excess, self._limit // 8)
        self._restorers: WeakSet[SnapshotRestorer] = WeakSet()

    def new_restorer(self, table_type: type[AnyTable]) -> SnapshotRestorer:
        """Return a restorer that is checked after each chunk, because no timer runs at startup."""
        restorer = SnapshotRestorer(table_type, self.check)
        self._restorers.add(restorer)
        return restorer

    @handles(NodeEvent.TIMER)
    def check(self) -> None:
        if not self._limit:
            return
        data_bytes = self._stored_bytes()
        data_bytes += sum([restorer.pending_bytes for restorer in self._restorers])
        if data_bytes <= self._max_data_bytes:
            return
        if self._resident_bytes() > MAX_RESIDENT * self._limit:
            reason = MemoryError(
                f"this node's groups store more than its container of {self._limit // MB} MB can"
                " hold. Raise the container's memory limit. To lower it afterward, first run"
                f" CONFIG SET maxmemory {self._capacity // MB}mb"
            )
            self._runtime.abort("container is too small", reason)
