"""Majority agreement on the values of cluster-wide settings.

A wrong setting on one node must not remove data. Each node therefore reports its values (see
``reports``), and a new value takes effect only when a majority of the members has it:

- A leader writes a replicated setting (a field of ``Configure``) to its log only with the value
  that a majority has. Without a majority, the group keeps its current value.
- The controller (the node that manages membership and rebalancing) applies a node's lower
  ``max_memory`` to the memory budgets of the node's groups only if
  ``MemberList.allows_memory_reduction`` approves.
- Groups split only up to a ``groups`` value that a majority has or exceeds.
- A node is declared dead only when it has been unreachable for longer than the
  ``dead_node_timeout`` values of a majority of the connected members.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import structlog
from msgspec.structs import replace

from raftcache.cache.ops import Configure
from raftcache.cluster.control.reports import REPORT_TTL_S, Reports
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.config.memory import MB, are_similar
from raftcache.runtime.effects import Runtime

_DERIVED: Final = (
    *("budget_bytes", "budget_revision", "share_bytes", "allocation", "memory_limit"),
    *("cluster_id", "cluster_version", "revision", "members", "session_unit_bytes"),
)
SHARED_FIELDS: Final = tuple(
    name
    for name in Configure.__struct_fields__
    if name not in _DERIVED and not name.startswith("configured_")
)
"""The cluster-wide settings among the fields of ``Configure``."""
_SETTING_NAMES: Final = {
    "idempotency_key_ttl_ms": "idempotency_key_ttl",
    "near_cache_lease_ms": "near_cache_lease",
    "lease_reads": "reads",
    "events": "notify_keyspace_events",
}

_log = structlog.get_logger()


class SettingsAgreement:
    """One node's view of the majority value of each cluster-wide setting."""

    granted_bytes: Callable[[], int]
    """Returns the sum of the budgets on this node. ``Node`` sets it."""

    def __init__(
        self,
        runtime: Runtime,
        topology: Topology,
        replicas: Mapping[int, Replica],
        reports: Reports,
    ) -> None:
        self._now = runtime.now
        self._topology = topology
        self._replicas = replicas
        self._reports = reports
        self._majority: dict[str, Any] = dict.fromkeys(SHARED_FIELDS)
        """The majority value of each setting, or None if there is none."""
        self.dead_node_timeout_s = math.inf
        """Seconds after which an unreachable node is declared dead; infinite if disabled."""
        self._reports_seen = 0
        self._next_log_at = runtime.now() + REPORT_TTL_S
        self._logged: tuple[tuple[str, ...], bool] = ((), False)

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        """Recount the reported settings, and log the local values that are not in effect."""
        if self._reports_seen != self._reports.count:
            self._reports_seen = self._reports.count
            self._count()
        if self._now() >= self._next_log_at:
            self._next_log_at = self._now() + REPORT_TTL_S
            self._log_pending()

    def _count(self) -> None:
        members = self._topology.listed
        reports = [report for node, report in self._reports.nodes.items() if node in members]
        for name in SHARED_FIELDS:
            counts = Counter(getattr(report.settings, name) for report in reports)
            agreed = (value for value, count in counts.items() if 2 * count > len(members))
            self._majority[name] = next(agreed, None)
        timeouts = sorted(report.dead_node_timeout_s or math.inf for report in reports)
        self.dead_node_timeout_s = timeouts[len(timeouts) // 2] if timeouts else math.inf

    def settings_for(self, current: Configure | None) -> Configure:
        """Return the settings that a group should use.

        Without a majority, a group keeps its ``current`` value, and a new group gets this node's.
        """
        values = {name: value for name, value in self._majority.items() if value is not None}
        if len(values) < len(SHARED_FIELDS) and current is not None and current.budget_bytes:
            values = _without_overrides(current) | values
        return replace(self._reports.settings, **values)

    def pending(self) -> tuple[str, ...]:
        """Return the names of this node's settings that no majority shares."""
        topology = self._topology
        known = topology.member_list.revision > 0 and topology.node in topology.listed
        return tuple(self._pending()) if known else ()

    def _pending(self) -> Iterator[str]:
        topology = self._topology
        local = self._reports.settings
        if self._reduction_pending():
            yield "max_memory"
        current = next((replica.machine.settings for replica in self._replicas.values()), None)
        agreed = self.settings_for(current)
        for name in SHARED_FIELDS:
            if getattr(local, name) != getattr(agreed, name):
                yield _SETTING_NAMES.get(name, name)
        if topology.me.replication != topology.member_list.replication:
            yield "replication"
        if topology.me.groups > topology.member_list.requested_groups():
            yield "groups"
        if (self._reports.dead_node_timeout_s or math.inf) != self.dead_node_timeout_s:
            yield "dead_node_timeout"

    def _reduction_pending(self) -> bool:
        topology = self._topology
        lower = topology.me.memory_bytes < topology.memory_bytes(topology.node)
        return lower and not topology.member_list.allows_memory_reduction(topology.me)

    def memory_conflict(self) -> str | None:
        """Return an error if this node is too small for its groups."""
        return self._container_conflict() or self._reduction_conflict()

    def _container_conflict(self) -> str | None:
        capacity = self._topology.me.max_capacity_bytes
        if not capacity:
            return None
        granted = self.granted_bytes()
        if granted <= capacity or are_similar(granted, capacity):
            return None
        return (
            f"the container is too small: this node's groups may store {granted // MB} MB, and it"
            f" can hold {capacity // MB} MB. Raise its memory limit, or accept the eviction: run"
            f" CONFIG SET maxmemory {capacity // MB}mb"
        )

    def _reduction_conflict(self) -> str | None:
        """Return an error if an unapproved reduction of ``max_memory`` would evict keys."""
        if not self._reduction_pending():
            return None
        capacity = self._topology.me.memory_bytes
        stored = sum(replica.machine.stats.bytes for replica in self._replicas.values())
        if stored <= capacity:
            return None
        return (
            f"max_memory is too low: this node's groups store {stored} bytes, and its setting"
            f" allows {capacity}. The setting is ignored and evicts nothing. Raise max_memory, or"
            " accept the eviction: set the same value on a majority of the members, or set"
            " confirm_max_memory to that value on this node"
        )

    def _log_pending(self) -> None:
        pending = self.pending()
        conflict = self.memory_conflict()
        before, self._logged = self._logged, (pending, conflict is not None)
        if pending and pending != before[0]:
            _log.warning(
                "ignoring settings until a majority of members has the same values",
                settings=pending,
            )
        elif before[0] and not pending:
            _log.info("all settings are in effect")
        if conflict is not None and not before[1]:
            _log.error("not ready", reason=conflict)


def _without_overrides(settings: Configure) -> dict[str, Any]:
    """Return the cluster-wide settings without the changes made by ``CONFIG SET``."""
    values = {name: getattr(settings, name) for name in SHARED_FIELDS}
    values["policy"] = settings.configured_policy or settings.policy
    if settings.configured_events is not None:
        values["events"] = settings.configured_events
    return values
