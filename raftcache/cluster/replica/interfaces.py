"""A replica's options, and the interfaces through which its components reach shared state."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import DEFAULT_TABLE, AnyTable
from raftcache.cache.ops import (
    Configure,
)
from raftcache.cluster.batches import (
    MAX_SHARED_BATCH_BYTES,
)
from raftcache.cluster.replica.demand import BudgetSource, DemandTracker
from raftcache.cluster.replica.evaluator import Evaluator
from raftcache.cluster.replica.lock_table import LockTable
from raftcache.cluster.replica.near_holders import NearHolders
from raftcache.cluster.replica.near_leases import NearLeases
from raftcache.cluster.replica.touches import TokenBucket
from raftcache.cluster.topology import Topology
from raftcache.config.limits import WorkLimits
from raftcache.raft.clock import GroupClock
from raftcache.raft.group import RaftGroup
from raftcache.raft.options import RaftOptions
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.cluster_version import (
    ReleaseError,
)
from raftcache.runtime.counters import GroupMetrics
from raftcache.runtime.effects import Runtime


class ReplicaOptions(NamedTuple):
    """Configuration of a replica."""

    configure: Configure
    """This node's values of the replicated settings. See ``ReplicaHost.agreed_settings``."""
    raft: RaftOptions
    touch_interval_s: float
    """Delay after which key reads are replicated in a log entry of their own.

    Replicas need the reads to update their LRU/LFU eviction order. The reads are normally included
    in the log entry of the next write.
    """
    max_in_flight: int
    """Maximum number of log entries that are proposed but not yet applied."""
    large_bytes: int = MAX_SHARED_BATCH_BYTES
    """Size of a write batch's keys and values, in bytes, above which the batch is queued separately
    from small batches.
    """
    table_type: type[AnyTable] = DEFAULT_TABLE
    """The implementation of the key table; the one in the C extension if it is available."""
    max_response_bytes: int = 32 * 1024 * 1024
    """Maximum size of the reply to a collection read."""
    max_frame: int = 64 * 1024 * 1024
    """Maximum size of one encoded batch in a log entry that this node proposes."""
    work: WorkLimits = WorkLimits()
    """Limits on the evaluation of one command, transaction or script."""
    max_idle_log_bytes: int = 8 * 1024 * 1024
    """Log size above which an idle leader appends empty entries.

    A log always keeps its last two entries, so large ones can be trimmed only after further
    appends.
    """


class EpochSource(Protocol):
    """A replica's source of cluster time (the Unix time that all nodes share).

    Keys expire by the group clock, a replicated monotonic clock that counts milliseconds since the
    group was created. The replica needs the cluster time to convert between that clock and Unix
    time.
    """

    def now_us(self) -> int:
        """Return the cluster time (the Unix time that all nodes share) in microseconds."""
        ...

    def epoch_ms(self, now_ms: int, logged_ms: int) -> int:
        """Return the group's epoch: the Unix time in milliseconds at which its group clock read 0.

        The group clock is the replicated monotonic clock by which the group's keys expire. The
        result is 0 if this node does not know the cluster time yet.

        Args:
            now_ms: The current reading of the group clock.
            logged_ms: The clock epoch recorded in the group's log, or 0 if the log has none.
        """
        ...


class ReplicaHost(Protocol):
    """The node interface that a replica requires."""

    runtime: Runtime
    peers: Peers
    topology: Topology
    touches: TokenBucket
    """Rate limiter for LRU/LFU access updates, shared by all groups on the node."""
    group_metrics: dict[int, GroupMetrics]
    holders: NearHolders

    @property
    def clock(self) -> EpochSource:
        """The source of cluster time (the Unix time that all nodes share)."""
        ...

    @property
    def budgets(self) -> BudgetSource:
        """The source of the groups' current memory budgets."""
        ...

    def on_group_change(self, group: int) -> None:
        """Handle a possible change in the leader of ``group`` or in whether that leader can serve
        requests.
        """
        ...

    def cluster_metadata(self, settings: Configure) -> tuple[str, bytes]:
        """Return the cluster ID and the encoded membership list to write to the log of group 0 (the
        metadata group).

        Either value is empty if it is not available yet.

        Args:
            settings: The current settings of group 0.
        """
        ...

    def agreed_settings(self, current: Configure) -> Configure:
        """Return the cluster-wide settings that a group should use, given its ``current`` settings.

        The values are those that a majority of the members has (see ``control.agreement``). Fields
        that are derived from the membership list, such as the memory budget, are not set.
        """
        ...

    def on_unsupported_release(self, error: ReleaseError) -> None:
        """Handle a group whose cluster version is too new for this release of raftcache.

        The cluster version identifies the peer protocol and log format in use.
        """
        ...


class ReplicaState(Protocol):
    """The members of ``Replica`` that its proposer, reader and settings writer share."""

    id: int
    options: ReplicaOptions
    machine: Machine
    """Replaced when a snapshot is installed, so it must not be cached."""
    raft: RaftGroup
    clock: GroupClock
    metrics: GroupMetrics
    locks: LockTable
    leases: NearLeases
    demand: DemandTracker
    evaluator: Evaluator
    applying: bool
    target_voters: tuple[str, ...] | None

    @property
    def locked(self) -> bool:
        """Whether a cross-group transaction has locked any key, or is about to."""
        ...

    def isolated(self, callback: Callable[..., None], *args: object) -> None:
        """Run ``callback`` without letting its exceptions reach the Raft group."""
        ...
