"""The interface between a node's front ends (HTTP, Redis, memcached) and the cluster.

Every operation yields a ``Result``. The returned futures never raise and never hang. At the
deadline, they complete with ``UNAVAILABLE`` (not applied) or ``UNKNOWN`` (may have been applied, or
may still be). They do so earlier if the Raft group has no leader and is unlikely to elect one soon.
``STORAGE_FULL`` (not applied) is returned immediately.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal, Protocol

import msgspec

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.keyspace.eviction import DEFAULT_POLICY
from raftcache.cache.ops import Atomic, Eval, Get, Idempotent, Read, Result, Status, Write
from raftcache.cluster.backup.coordinator import BackupCoordinator
from raftcache.cluster.batches import Callers, FinishCallback
from raftcache.cluster.control.bootstrap import BootstrapResult
from raftcache.cluster.control.budgets import Budgets
from raftcache.cluster.messages import BatchKind, MoveStatus, RemoveReply, RemoveRequest
from raftcache.cluster.metadata.users import UserStore
from raftcache.cluster.replica.near_holders import NearHolders
from raftcache.cluster.routing.client_memory import ClientMemory
from raftcache.cluster.routing.exactly_once import ExactlyOnce
from raftcache.cluster.topology import Topology
from raftcache.cluster.watch.watchers import Watches
from raftcache.compat.redis.blocking.blocked_clients import BlockedClients
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.compat.redis.pubsub.changefeed import ChangeFeeds
from raftcache.compat.redis.pubsub.channels import Channels
from raftcache.compat.redis.scripting.script_cache import ScriptStore
from raftcache.compat.redis.sentinel_names import ServiceNames
from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import Tick


class Consistency(enum.Enum):
    """Consistency level of a read."""

    LINEARIZABLE = "linearizable"
    """The read observes every write that any node acknowledged before it began (ReadIndex)."""
    LEASE = "lease"
    """Equivalent to ``LINEARIZABLE`` as long as clock drift between nodes stays within
    ``max_clock_drift``. Saves a round trip to the followers.
    """
    STALE = "stale"
    """The read is served by any replica. ``max_staleness`` bounds the age of its state."""


class MemberStatus(msgspec.Struct, frozen=True):
    """A cluster member, as seen by the responding node."""

    id: str
    """Node ID."""
    http: str
    """Advertised HTTP address, as ``HOST:PORT``."""
    peer: str
    """Advertised peer address, as ``HOST:PORT``."""
    connected: bool
    """Whether the responding node is connected to the member."""
    self: bool
    """Whether the member is the responding node."""
    reason: str | None = None
    """Why the member is not connected, if known."""
    zone: str | None = None
    """The member's ``zone`` setting."""
    release: str | None = None
    """The raftcache version that the member runs, if known."""
    leaving: bool = False
    """Whether the member is being removed."""
    url: str = ""
    """The member's base URL. If it serves both HTTP and HTTPS, the scheme matches that of the
    request.
    """
    redis_url: str | None = None
    """The member's URL for Redis clients, if it has a Redis port."""


class Placement(msgspec.Struct, frozen=True):
    """The last known placement of a group."""

    group: int
    """Group ID."""
    replicas: tuple[str, ...]
    """The nodes that host a replica, preferred leader first."""
    leader: str | None
    """ID of the leader; ``null`` if none is known."""
    bytes: int
    """Memory used by the group's keys, in bytes."""
    shares_zone: bool
    """Whether two of the group's replicas are in the same zone."""
    budget_bytes: int = 0
    """Memory budget of the group, in bytes."""
    policy: str = DEFAULT_POLICY
    """The eviction policy."""
    pinned_bytes: int = 0
    """Memory used by the group's keys that cannot be evicted, in bytes."""
    limit_bytes: int = 0
    """The largest memory budget that the group can reach if the other groups evict all evictable
    keys, in bytes.
    """
    limiting_node: str = ""
    """ID of the node whose capacity determines ``limit_bytes``."""


class GroupStatus(msgspec.Struct, frozen=True):
    """The state of a Raft group's replica on the responding node."""

    id: int
    """Group ID."""
    replicas: tuple[str, ...]
    """IDs of the nodes that host a replica."""
    leader: str | None
    """ID of the leader; ``null`` if none is known."""
    role: str
    """``leader``, ``follower``, ``candidate`` or ``stopped``."""
    term: int
    """Current Raft term."""
    last_index: int
    """Index of the last entry in the log."""
    commit_index: int
    """Index of the last entry known to be committed."""
    applied_index: int
    """Index of the last applied entry."""
    lag: int
    """Number of log entries by which the replica trails the highest known commit index."""
    disk_writable: bool
    """Whether the node's disk accepts log writes, that is, it is neither full nor failing."""
    slots: int
    """Number of hash slots assigned to the group."""
    policy: str
    """The eviction policy."""
    entries: int
    """Number of keys."""
    expiring: int
    """Number of entries that have a TTL."""
    databases: tuple[tuple[int, int, int], ...]
    """(Redis database, entries, entries with a TTL) for each non-empty database."""
    bytes: int
    """Memory used by the keys, in bytes."""
    budget_bytes: int
    """Memory budget of the group, in bytes."""
    limit_bytes: int
    """The largest memory budget that the group can reach if the other groups evict all evictable
    keys, in bytes.
    """
    hits: int
    """Number of reads of a key that exists."""
    misses: int
    """Number of reads of a key that does not exist."""
    evictions: int
    """Number of keys evicted to free memory."""
    evictions_early: int
    """Number of entries evicted before their TTL expired."""
    expirations: int
    """Number of keys removed because they expired."""
    last_term: int = 0
    """The term of the entry at ``last_index``."""
    recovering: bool = False
    """Whether the replica has lost its state and does not vote until it has recovered it."""
    verified_index: int = 0
    """The last log index at which a majority of the replicas had the same state digest (hash of the
    data) as this replica, or 0.
    """
    state_conflict: bool = False
    """Whether the state digests (hashes of the data) of the replicas differ and none has a
    majority.
    """


class StoppedReplica(msgspec.Struct, frozen=True):
    """A replica on this node that applies no entries and serves no reads until it is repaired."""

    group: int
    """Group ID."""
    index: int
    """Index of the first entry that the replica has not applied."""
    cause: str
    """Why the replica stopped: ``diverged`` if its state differs from that of the group, ``failed``
    if applying the log entry raised an exception, ``crashed`` if applying it crashed the process,
    or ``discarded`` if it dropped its state for a snapshot and became leader before receiving it.
    """
    leader: bool
    """Whether the replica is the Raft leader. An operator's request to skip the log entry at
    ``index`` (``raftcache skip-entry``) is accepted only by the leader.
    """


MemoryState = Literal["ok", "evicting", "nearly_full", "rejecting"]


class GroupMemory(msgspec.Struct, frozen=True):
    """The memory use of a group, at most a few seconds old. Every node reports every group."""

    id: int
    """Group ID."""
    state: MemoryState
    """``rejecting`` if the group has rejected a write for lack of memory within the last minute,
    ``nearly_full`` if non-evictable keys use 90% of its limit (or 90% of a node, and this group has
    the largest share of them), ``evicting`` if it has evicted a key within the last minute, and
    otherwise ``ok``. The first two raise an alarm.
    """
    bytes: int
    """Memory used by the keys, in bytes."""
    pinned_bytes: int
    """Memory used by the keys that cannot be evicted, in bytes."""
    limit_bytes: int
    """The largest memory budget that the group can reach if the other groups evict all evictable
    keys, in bytes.
    """
    limiting_node: str
    """The node whose memory determines ``limit_bytes``."""
    evictions: int
    """Number of keys evicted to free memory, as counted by the leader."""
    recent_evictions: int
    """Number of keys evicted within the last minute."""
    rejected_writes: int
    """Number of commands and transactions rejected for lack of memory, as counted by the connected
    nodes since they started.
    """
    recent_rejected_writes: int
    """Number of commands and transactions rejected within the last minute."""


class MemoryStatus(msgspec.Struct, frozen=True):
    """The memory state of all groups, and of the responding node's process."""

    groups: tuple[GroupMemory, ...] = ()
    """The memory use of each group."""
    fullest_group: int = 0
    """ID of the largest group that is rejecting writes or nearly full. If there is none, the ID of
    the group that uses the largest fraction of its limit.
    """
    alarm: str | None = None
    """The problem and the remedy if a group is rejecting writes or nearly full; otherwise
    ``null``.
    """
    node_rejected_writes: int = 0
    """Number of writes rejected for lack of memory in all groups, as counted by this node."""
    resident_bytes: int = 0
    """Resident memory of the node's process in bytes, or 0 if unknown."""
    resident_bound_bytes: int = 0
    """The bound on ``resident_bytes`` that follows from the node's settings, or 0 if unknown."""


class ClusterStatus(msgspec.Struct, frozen=True):
    """The response body of ``GET /v1/cluster``."""

    cluster: str
    """Name of the cluster."""
    node: str
    """ID of the responding node."""
    version: str
    """The raftcache version of the responding node."""
    ready: bool
    """Whether the node is ready to serve traffic."""
    not_ready_reason: str | None
    """Why the node is not ready; ``null`` if it is ready."""
    members: tuple[MemberStatus, ...]
    """The members of the cluster."""
    groups: tuple[GroupStatus, ...]
    """The groups that have a replica on this node."""
    slot_ranges: tuple[tuple[int, int, int], ...]
    """(first slot, last slot, group) in slot order, covering all 16384 slots."""
    clock_error_s: float = 0.0
    """Seconds by which the node's wall clock is ahead of the cluster time (the Unix time that all
    nodes share).
    """
    placement: tuple[Placement, ...] = ()
    """The placement of every group."""
    replication: int = 0
    """The target number of replicas per group, given enough members."""
    cluster_version: int = 0
    """The version of the peer protocol and log format that the cluster currently uses."""
    move: MoveStatus | None = None
    """The replica move in progress, if any."""
    rebalance_blocked_reason: str | None = None
    """Why pending replica moves cannot proceed."""
    cluster_id: str = ""
    """The random id assigned to the cluster at bootstrap; empty until this node has learned it."""
    conflict: str | None = None
    """A warning that another cluster with the same name lists this node as a member; ``null`` if
    there is no such cluster.
    """
    stopped: tuple[StoppedReplica, ...] = ()
    """The replicas on this node that have stopped applying log entries after an error. In
    ``groups`` they have the role ``stopped``.
    """
    under_replicated: tuple[int, ...] = ()
    """The groups that have too few live, caught-up replicas. The target is ``replication`` or the
    number of members, whichever is lower.
    """
    pending_settings: tuple[str, ...] = ()
    """The settings of this node that are not in effect yet. A value takes effect only once a
    majority of the members is configured with it.
    """
    recovery_tokens: tuple[str, ...] = ()
    """The tokens that a forced recovery requires, one for each group without a leader. A token has
    the form ``GROUP.STATE``. It becomes invalid when the node restarts or the node's log of the
    group changes.
    """
    capacity_bytes: int = 0
    """The memory that the node's replicas share, in bytes."""
    memory: MemoryStatus = MemoryStatus()
    """The fullest group, evictions and rejected writes of the whole cluster."""

    @property
    def policy(self) -> str:
        """The eviction policy. Available even on a node without replicas."""
        return self.groups[0].policy if self.groups else self.placement[0].policy


class NodeOverview(msgspec.Struct, frozen=True):
    """Statistics that a node reported within the last few seconds. Values are 0 if it has not
    reported.
    """

    id: str
    """Node ID."""
    http: str
    """Advertised HTTP address, as ``HOST:PORT``."""
    connected: bool
    """Whether the node is connected to the responding node."""
    not_ready_reason: str | None
    """Why the node should receive no traffic; ``null`` if it is ready or not connected."""
    requests_per_s: float
    """Client requests per second."""
    clients: int
    """Number of connected clients."""
    bytes: int
    """Memory used by the node's replicas, in bytes."""
    capacity_bytes: int
    """The memory that the node's replicas share, in bytes."""
    hits: int
    """Number of reads of a key that exists."""
    misses: int
    """Number of reads of a key that does not exist."""
    zone: str | None = None
    """The node's ``zone`` setting."""
    leaving: bool = False
    """Whether the node is being removed."""
    url: str = ""
    """The node's base URL. If it serves both HTTP and HTTPS, the scheme matches that of the
    request.
    """
    resident_bytes: int = 0
    """Resident memory of the node's process, in bytes."""
    resident_bound_bytes: int = 0
    """The bound on ``resident_bytes`` that follows from the node's settings."""


class GroupOverview(msgspec.Struct, frozen=True):
    """Statistics of a Raft group, as reported by its most recent leader."""

    id: int
    """Group ID."""
    replicas: tuple[str, ...]
    """IDs of the nodes that host a replica."""
    leader: str | None
    """ID of the leader; ``null`` if none is known."""
    entries: int
    """Number of keys."""
    bytes: int
    """Memory used by the keys, in bytes."""
    budget_bytes: int
    """Memory budget of the group, in bytes."""
    policy: str
    """The eviction policy; empty until a leader has reported it."""


class History(msgspec.Struct, frozen=True):
    """Cluster-wide request rate and latency over time.

    Each series has one value per ``step_s`` seconds, at most ``steps`` values, newest last.
    Latencies are ``null`` for intervals without requests.
    """

    step_s: float
    """Interval between values, in seconds."""
    steps: int
    """Maximum number of values in each time series, such as `requests_per_s`."""
    requests_per_s: tuple[float, ...]
    """Client requests per second."""
    median_ms: tuple[float | None, ...]
    """Median request latency, in milliseconds."""
    p99_ms: tuple[float | None, ...]
    """99th percentile of the request latency, in milliseconds."""


class Overview(msgspec.Struct, frozen=True):
    """The response body of ``GET /v1/cluster/overview``: statistics reported by all nodes."""

    cluster: str
    """Name of the cluster."""
    node: str
    """ID of the responding node."""
    version: str
    """The raftcache version of the responding node."""
    nodes: tuple[NodeOverview, ...]
    """Statistics of each member."""
    groups: tuple[GroupOverview, ...]
    """Statistics of each group."""
    history: History
    """Recent request rate and latency."""
    move: MoveStatus | None = None
    """The replica move in progress, if any."""
    rebalance_blocked_reason: str | None = None
    """Why pending replica moves cannot proceed."""
    memory: MemoryStatus = MemoryStatus()
    """The fullest group, evictions and rejected writes."""


class Service(Protocol):
    """The operations that a node offers to its front ends.

    Every ``deadline`` is a value of the monotonic clock (``now``), in seconds.
    """

    run_script: Callable[[Eval, Overlay], Result]
    """Runs a Lua script for the groups that this node leads. The RESP server sets this function."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""
        ...

    def wall(self) -> float:
        """Return the cluster time: the Unix time in seconds that all nodes share."""
        ...

    @property
    def runtime(self) -> Runtime:
        """The node's access to clocks, disk and network."""
        ...

    @property
    def tick(self) -> Tick:
        """The scheduler that limits the total time spent on client requests in each event-loop
        iteration.
        """
        ...

    def random_int(self) -> int:
        """Return a random 63-bit integer."""
        ...

    @property
    def name(self) -> str:
        """The id of this node."""
        ...

    @property
    def durable(self) -> bool:
        """Whether writes are on disk before they are acknowledged."""
        ...

    @property
    def topology(self) -> Topology:
        """The members, replica placement and current leaders."""
        ...

    @property
    def budgets(self) -> Budgets:
        """The nodes' capacities and their division among the groups."""
        ...

    @property
    def scripts(self) -> ScriptStore:
        """The Lua scripts loaded on any node."""
        ...

    @property
    def users(self) -> UserStore:
        """The replicated user table."""
        ...

    @property
    def channels(self) -> Channels:
        """Cluster-wide Pub/Sub."""
        ...

    @property
    def feeds(self) -> ChangeFeeds:
        """The streams of key changes of all groups, for client-side caching and keyspace
        notifications.
        """
        ...

    @property
    def watches(self) -> Watches:
        """The resumable streams of key changes, and the reads that wait for a key to change."""
        ...

    @property
    def holders(self) -> NearHolders:
        """The client connections on which this node sends requests to drop keys from near
        caches.
        """
        ...

    @property
    def names(self) -> ServiceNames:
        """The Sentinel service names that clients have looked up on any node."""
        ...

    @property
    def client_memory(self) -> ClientMemory:
        """The accounting of memory used for clients outside their connection buffers, such as large
        results in flight.
        """
        ...

    @property
    def waits(self) -> BlockedClients:
        """The clients that are waiting in blocking commands."""
        ...

    @property
    def exactly_once(self) -> ExactlyOnce:
        """The executor for writes whose results must not be lost, such as ``LPOP``.

        It retries a write idempotently until the result is known.
        """
        ...

    @property
    def backups(self) -> BackupCoordinator:
        """The coordinator of point-in-time backups."""
        ...

    def advertised_leader(self, group: int) -> str | None:
        """Return the node that ``CLUSTER SLOTS`` and ``MOVED`` name for ``group``.

        This is normally the current leader. However, one node may take over the leadership of all
        groups to save its clients a forwarding hop (see ``control.leader_balancer``). The group's
        preferred leader is then named instead, because some Redis Cluster clients ignore nodes
        without slots.
        """
        ...

    def advertised_groups(self, *, recently: bool = False) -> Sequence[int]:
        """Return the groups for which this node serves Redis Cluster clients instead of redirecting
        them.

        These are the groups whose ``advertised_leader`` is this node or None.

        Args:
            recently: Also include the groups that ``CLUSTER SLOTS`` assigned to this node within
                the last few minutes.
        """
        ...

    def write(self, op: Write, deadline: float) -> asyncio.Future[Result]:
        """Submit a write. The future completes after the write is committed and applied."""
        ...

    def read(
        self,
        key: bytes,
        deadline: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
        max_staleness: float | None = None,
    ) -> asyncio.Future[Result]:
        """Read ``key``. ``max_staleness`` bounds the age of a ``STALE`` read, in seconds."""
        ...

    def batch(
        self, ops: Sequence[Get | Write], deadline: float, *, atomic: bool = False
    ) -> asyncio.Future[list[Result]]:
        """Submit several operations and return their results in the same order.

        Operations on the same group are applied in order.

        Args:
            atomic: Apply all operations atomically. If one fails, the others are ``ABORTED``. If
                any operation is an ``Idempotent``, the idempotency key of the first one makes the
                whole batch idempotent.
        """
        ...

    def submit(
        self,
        ops: Sequence[Read | Write],
        deadline: float,
        finish: FinishCallback,
        *,
        group: int | None = None,
        consistency: Consistency = Consistency.LINEARIZABLE,
        max_staleness: float | None = None,
    ) -> None:
        """Submit operations and call ``finish`` once with the results, possibly before returning.

        Args:
            ops: The operations. A ``Scan`` must be the only one.
            group: The target group. Required for operations without a key.
            max_staleness: If given, a local replica at most this many seconds behind may serve the
                reads of a group to which the request does not write.
        """
        ...

    def submit_batch(
        self,
        group: int,
        ops: CommandBatch,
        callers: Callers,
        deadline: float,
        finish: FinishCallback,
        kind: BatchKind,
    ) -> None:
        """Submit a batch from the fast path (request handling in C), with operations of several
        clients for one group.

        Args:
            finish: Called either once with all results, or once for each subset of the results
                that arrives, with ``PartialResults``.
        """
        ...

    def note_disconnect(self, finish: FinishCallback) -> None:
        """Record that the client of the request with the callback ``finish`` has disconnected.

        Operations of that request that are still waiting for a leader are not applied.
        """
        ...

    def atomically(self, op: Atomic | Idempotent, deadline: float, finish: FinishCallback) -> None:
        """Apply ``op`` atomically, even if its keys span several groups. ``finish`` receives one
        result.
        """
        ...

    def sequence(
        self, ops: Sequence[Read | Write], deadline: float, finish: FinishCallback
    ) -> None:
        """Apply each of ``ops`` atomically and in order, even if its keys span several groups.

        The operations go to the sequencer (see ``txn.sequencer``). There must be at least one, and
        each must have a key. ``finish`` receives one result per operation.
        """
        ...

    def known_versions(self) -> list[int]:
        """Return the latest known key version of each group.

        Each group assigns key versions from an increasing counter. ``ReadUnchanged`` uses these
        values to detect keys that were written later.
        """
        ...

    def cluster_id(self) -> str:
        """Return the ID of the node's cluster, or an empty string if it has not joined one."""
        ...

    def status(self) -> ClusterStatus:
        """Return the members, groups and slots, for ``GET /v1/cluster``."""
        ...

    def overview(self) -> Overview:
        """Return cluster-wide statistics, for ``GET /v1/cluster/overview``."""
        ...

    def not_ready_reason(self) -> str | None:
        """Return why this node should receive no traffic, or None if it is ready."""
        ...

    def under_replication_reason(self) -> str | None:
        """Return a description of an under-replicated group, or None if there is none.

        A group is under-replicated if it has fewer than ``replication`` live, caught-up replicas.
        """
        ...

    def is_isolated(self) -> bool:
        """Return whether this node has had no contact with any leader for longer than an election
        takes.

        If so, its view of the cluster may be stale.
        """
        ...

    def bootstrap(self, deadline: float) -> asyncio.Future[BootstrapResult]:
        """Create the cluster if no initial member has data or a cluster ID.

        The future completes when the cluster has started, or at the deadline. Retries are safe. See
        ``control.bootstrap``.
        """
        ...

    def no_cluster_reason(self) -> str | None:
        """Return the reason why this node has no cluster ID yet, or None if it has one."""
        ...

    def remove_nodes(
        self, request: RemoveRequest, deadline: float
    ) -> asyncio.Future[RemoveReply | None]:
        """Start removing members from the cluster.

        The future completes when the removal is committed or rejected; replicas move afterward. Its
        result is None if no reply arrived, in which case the caller should retry.
        """
        ...

    def groups_to_recover(self, tokens: Sequence[str]) -> list[int]:
        """Return the groups that the given forced-recovery tokens refer to.

        Args:
            tokens: Values from ``ClusterStatus.recovery_tokens``.

        Raises:
            ValueError: A token is no longer valid.
        """
        ...

    def force_recovery(self, without: Sequence[str] = (), only: Sequence[int] = ()) -> list[int]:
        """Make this node the leader of groups that cannot elect one, and return those groups.

        An operator requests this when too many nodes have lost their data. The groups continue from
        this node's data, so writes that were stored only on the lost nodes are lost.

        Args:
            without: Nodes that are permanently lost. Groups with a replica on one of them continue
                on this node alone until they get new replicas, and start empty if no replica
                survived.
            only: If not empty, recover only these groups.

        Raises:
            ValueError: ``without`` contains this node or a node that is not a member.
        """
        ...

    def skip_entry(self, group: int, index: int, *, keep_partial: bool, force: bool) -> None:
        """Propose to skip a log entry that the replicas of ``group`` have failed to apply.

        Args:
            index: Index of the entry at which the replicas have stopped.
            keep_partial: Continue with this replica's state, even if the entry was partly applied
                or the state has diverged.
            force: Require only a majority of the voters, instead of all, to be stopped.

        Raises:
            ValueError: Skipping is not allowed on this node (see ``FailStop.propose_skip``).
        """
        ...

    def transfer(self, group: int, target: str | None, deadline: float) -> asyncio.Future[Result]:
        """Transfer the leadership of ``group`` to the node ``target``.

        The target remains the leader until it stops or loses an election; automatic leader
        balancing does not undo the transfer. If ``target`` is None, the replica with the longest
        log is chosen. The result is ``NOT_FOUND`` if there is no such group or replica, and
        ``UNAVAILABLE`` if the transfer did not happen and can be retried.
        """
        ...


def submit_to_groups(
    service: Service,
    op: Read | Write,
    groups: Sequence[int],
    deadline: float,
    finish: FinishCallback,
    max_staleness: float | None = None,
) -> None:
    """Submit a keyless operation to each of ``groups``.

    ``finish`` receives one result per group, in the order of ``groups``.
    """
    remaining = len(groups)
    results: list[Result] = [Result(Status.UNAVAILABLE)] * remaining
    if not groups:
        finish(results)

    def on_result(index: int, group_results: Sequence[Result]) -> None:
        nonlocal remaining
        results[index] = group_results[0]
        remaining -= 1
        if remaining == 0:
            finish(results)

    for index, group in enumerate(groups):
        done = partial(on_result, index)
        service.submit((op,), deadline, done, group=group, max_staleness=max_staleness)


def results_from_groups(
    service: Service, op: Read | Write, groups: Sequence[int], deadline: float
) -> asyncio.Future[Sequence[Result]]:
    """Submit ``op`` to each of ``groups``, and return a future with one result per group."""
    future: asyncio.Future[Sequence[Result]] = asyncio.get_running_loop().create_future()
    submit_to_groups(service, op, groups, deadline, partial(set_result_if_pending, future))
    return future
