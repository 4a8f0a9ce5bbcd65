"""A replica's options, and the interfaces through which its components reach shared state."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from raftcache.cache import Machine
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.ops import Configure
from raftcache.cluster.batches import MAX_SHARED_BATCH_BYTES, Batch
from raftcache.cluster.replica.backpressure import Backpressure
from raftcache.cluster.replica.container import ContainerGuard
from raftcache.cluster.replica.demand import BudgetSource, DemandTracker
from raftcache.cluster.replica.evaluator import Evaluator
from raftcache.cluster.replica.lock_table import LockTable
from raftcache.cluster.replica.near_eviction import NearEvictor
from raftcache.cluster.replica.near_holders import NearHolders
from raftcache.cluster.replica.near_leases import NearLeases
from raftcache.cluster.replica.touches import TokenBucket
from raftcache.cluster.topology import Topology
from raftcache.config.limits import WorkLimits
from raftcache.raft.clock import GroupClock
from raftcache.raft.group import RaftGroup
from raftcache.raft.options import RaftOptions
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.cluster_version import ReleaseError
from raftcache.runtime.counters import GroupMetrics
from raftcache.runtime.effects import Runtime


class ReplicaOptions(NamedTuple):
    """Configuration of a replica."""

    configure: Configure
    """This node's values of the replicated settings. See ``ReplicaHost.agreed_settings``."""
    raft: RaftOptions
    touch_interval_s: float
    """Delay after which touches get their own log entry if no write has carried them."""
    max_in_flight: int
    """Maximum number of log entries that are proposed but not yet applied."""
    large_bytes: int = MAX_SHARED_BATCH_BYTES
    """A larger write batch is queued separately from small batches."""
    shortcuts: bool = True
    """See ``Cache.shortcuts``."""
    max_response_bytes: int = 32 * 1024 * 1024
    """Maximum size of the reply to a collection read."""
    max_frame: int = 64 * 1024 * 1024
    """Maximum size of one encoded batch in a log entry that this node proposes."""
    work: WorkLimits = WorkLimits()
    """Limits on the evaluation of one command, transaction or script."""
    max_idle_log_bytes: int = 8 * 1024 * 1024
    """Above this size, an idle leader appends empty entries, as a log keeps its last two."""
    max_near_bytes: int = 4 * 1024 * 1024
    """The group's part of ``max_near_cache_memory``."""
    max_receipt_bytes: int = 8 * 1024 * 1024
    """The replica's part of the node's memory for write receipts."""


class TimeBounds(NamedTuple):
    """The range of the true Unix time, unless a majority of the wall clocks is wrong."""

    earliest_ms: int
    latest_ms: int
    clocks: int
    """Number of nodes whose wall clock is known."""
    has_majority: bool
    """Whether they are a majority of the members. If not, one of them must be correct."""
    is_exact: bool
    """Whether the local clock agrees with a majority, which rules out delayed samples."""


class TimeSource(Protocol):
    """A replica's source of cluster time."""

    known: bool

    def stamp_us(self) -> int:
        """Return the cluster time, or more if that has stepped back."""
        ...

    def raise_stamp(self, stamp_us: int) -> None:
        """Make later stamps at least ``stamp_us``."""
        ...

    def bounds(self) -> TimeBounds:
        """Return the time by which downtime is measured."""
        ...

    def clock_origin_ms(self, now_ms: int, logged_ms: int) -> int:
        """Return the cluster time at which the group clock read 0, or 0 if it is unknown.

        Args:
            now_ms: The current reading of the group clock.
            logged_ms: The earlier result that is recorded in the group's log, or 0.
        """
        ...


class ReplicaHost(Protocol):
    """The node interface that a replica requires."""

    runtime: Runtime
    peers: Peers
    topology: Topology
    touches: TokenBucket
    """Rate limiter for touches, shared by all groups on the node."""
    group_metrics: dict[int, GroupMetrics]
    holders: NearHolders
    container: ContainerGuard

    @property
    def clock(self) -> TimeSource: ...

    @property
    def budgets(self) -> BudgetSource: ...

    def on_group_change(self, group: int) -> None:
        """Handle a possible change of the leader of ``group`` or of its readiness."""
        ...

    def cluster_metadata(self, settings: Configure) -> tuple[str, bytes]:
        """Return the cluster ID and encoded membership list for group 0, empty if unknown."""
        ...

    def agreed_settings(self, current: Configure) -> Configure:
        """Return the cluster-wide settings to use. Derived fields such as budgets are unset."""
        ...

    def on_unsupported_release(self, error: ReleaseError) -> None:
        """Handle a group whose cluster version is too new for this release."""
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
    evictor: NearEvictor
    backpressure: Backpressure
    demand: DemandTracker
    evaluator: Evaluator
    applying: bool
    idle: bool
    target_voters: tuple[str, ...] | None

    @property
    def arc(self) -> Arc: ...

    @property
    def locked(self) -> bool:
        """Whether a cross-group transaction has locked any key, or is about to."""
        ...

    def matches_arc(self, batch: Batch) -> bool: ...

    def isolated(self, callback: Callable[..., None], *args: object) -> None:
        """Run ``callback`` without letting its exceptions reach the Raft group."""
        ...
