"""The memory limit of a node's container, and the termination of a node that outgrows it.

One node's lower limit evicts nothing (see ``cluster.control.agreement``), so a node can load or
receive more data than its container holds. The limit can also be lowered while the node runs. The
node then reports a problem, and keeps serving. Just before the kernel would kill it without an
explanation, it exits and logs the remedy.
"""

from collections.abc import Callable
from typing import Final, NamedTuple
from weakref import WeakSet

import structlog

from raftcache.cache.engine.state_machine import SnapshotRestorer
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.config import Settings
from raftcache.config.memory import MB, are_similar, reserve_bytes
from raftcache.runtime.effects import Runtime

MARGIN_DIVISOR: Final = 32
MIN_MARGIN_BYTES: Final = 8 * MB
"""A node with excess data exits when this much of its container is left."""
READ_INTERVAL_S: Final = 2.0

_log = structlog.get_logger()


class ContainerLimits(NamedTuple):
    """Memory limits in bytes, or 0 for none."""

    lowest: int
    hard: int
    """The lowest limit at which the kernel kills the node, instead of throttling it."""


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
        self._settings = settings
        self._stored_bytes = stored_bytes
        self._resident_bytes = resident_bytes
        self._restorers: WeakSet[SnapshotRestorer] = WeakSet()
        self._set_limits(ContainerLimits(settings.cgroup_limit, settings.cgroup_limit))

    def follow(self, read: Callable[[], ContainerLimits]) -> None:
        """Keep ``limits`` equal to what ``read`` returns."""
        limits = read()
        if limits.lowest != self.limits.lowest:
            log = _log.warning if 0 < limits.lowest < self._settings.max_memory else _log.info
            log("memory limit changed", limit_bytes=limits.lowest, previous=self.limits.lowest)
        self._set_limits(limits)
        self._runtime.call_later(READ_INTERVAL_S, self.follow, read)

    def _set_limits(self, limits: ContainerLimits) -> None:
        self.limits = limits
        capacity = self._settings.capacity_within(limits.hard)
        # A healthy node can exceed its capacity by the reserve, while it replaces a replica.
        excess = reserve_bytes(capacity) + self._settings.max_memory_clients // 2
        self._max_data_bytes = capacity + min(excess, limits.hard // 8)

    def shortage(self, capacity: int) -> str | None:
        """Describe a limit that has fallen below what ``capacity`` needs since the start."""
        limit = self.limits.lowest
        if not limit or 0 < self._settings.cgroup_limit <= limit:
            return None
        fitting = self._settings.capacity_within(limit)
        if capacity <= fitting or are_similar(capacity, fitting):
            return None
        return (
            f"its memory limit was lowered to {limit // MB} MB, which holds a capacity of"
            f" {fitting // MB} MB instead of {capacity // MB} MB"
        )

    def new_restorer(self) -> SnapshotRestorer:
        """Return a restorer that is checked after each chunk, because no timer runs at startup."""
        restorer = SnapshotRestorer(self.check)
        self._restorers.add(restorer)
        return restorer

    @handles(NodeEvent.TIMER)
    def check(self) -> None:
        limit = self.limits.hard
        if not limit:
            return
        data_bytes = self._stored_bytes()
        data_bytes += sum([restorer.pending_bytes for restorer in self._restorers])
        if data_bytes <= self._max_data_bytes:
            return
        if self._resident_bytes() > limit - max(limit // MARGIN_DIVISOR, MIN_MARGIN_BYTES):
            reason = MemoryError(
                f"this node's groups store more than its container of {limit // MB} MB can"
                " hold. Raise the container's memory limit. To lower it afterward, first run"
                f" CONFIG SET maxmemory {self._settings.capacity_within(limit) // MB}mb"
            )
            self._runtime.abort("container is too small", reason)
