"""The response bodies of ``GET /v1/cluster`` and ``GET /v1/cluster/overview``."""

from typing import Literal

import msgspec

from raftcache.cache.keyspace.eviction import DEFAULT_POLICY
from raftcache.cluster.messages import HealthProblem, MoveStatus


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
    degraded: str | None = None
    """``starved of CPU``, ``disk is unresponsive``, ``link to a peer is broken`` or ``null``."""
    slow: bool = False
    """Whether its round trips are much longer than its peers', which distance can also cause."""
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
    """The last log index at which a majority had the same state digest as this replica, or 0."""
    state_conflict: bool = False
    """Whether the state digests of the replicas differ and none has a majority."""
    idempotency_key_usage: float = 0.0
    """Used fraction of the capacity for plain idempotency keys. At 1, new ones are rejected."""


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
    """The node's memory limit in bytes, or 0 if unknown. It is ``max_memory``, or what the node
    needs if that is below 512 MB."""


class SplitStatus(msgspec.Struct, frozen=True):
    """The split in progress, or the next one."""

    parent: int
    """ID of the group that splits."""
    child: int
    """ID of the new group, which receives half of the parent's slots."""
    target_groups: int
    """Number of groups after all pending splits."""
    progress: float
    """Fraction of the parent's keys that have been divided, from 0 to 1."""
    waiting_reason: str | None
    """Why the split cannot proceed; ``null`` if it can."""
    due: bool
    """False while an automatic split waits for stable membership."""


class NodeWarning(msgspec.Struct, frozen=True):
    """A problem with a node's credentials. It does not affect readiness."""

    node: str
    """ID of the node that has the problem."""
    kind: str
    """``reload``, ``expiration``, ``certificate`` or ``authentication``."""
    message: str
    """A description for operators."""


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
    colocate_prefixes: tuple[str, ...] = ()
    """The ``colocate_prefixes`` setting of the cluster, which affects the slot of a key."""
    clock_error_s: float = 0.0
    """Seconds by which the node's wall clock is ahead of the cluster time."""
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
    split: SplitStatus | None = None
    """The running or pending split; ``null`` if the cluster has enough groups."""
    cluster_id: str = ""
    """The random id assigned to the cluster at bootstrap; empty until this node has learned it."""
    conflict: str | None = None
    """A warning that another cluster with the same name lists this node as a member; ``null`` if
    there is no such cluster.
    """
    lost_group_reason: str | None = None
    """Why this node, although ready, cannot serve one of its groups; otherwise ``null``."""
    stopped: tuple[StoppedReplica, ...] = ()
    """The replicas on this node that have stopped applying log entries after an error. In
    ``groups`` they have the role ``stopped``.
    """
    under_replicated: tuple[int, ...] = ()
    """The groups of the ``no-leader`` and ``under-replicated`` problems."""
    on_trial: tuple[str, ...] = ()
    """The members that have changed their release, and have yet to pass a state check."""
    differing_releases: tuple[str, ...] = ()
    """The releases that have computed different states, while members run more than one of them."""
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
    warnings: tuple[NodeWarning, ...] = ()
    """The details of the ``credentials`` problems."""
    problems: tuple[HealthProblem, ...] = ()
    """All problems that the responding node knows of, the most severe first."""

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
    degraded: str | None = None
    """``starved of CPU``, ``disk is unresponsive``, ``link to a peer is broken`` or ``null``."""
    slow: bool = False
    """Whether its round trips are much longer than its peers', which distance can also cause."""
    url: str = ""
    """The node's base URL. If it serves both HTTP and HTTPS, the scheme matches that of the
    request.
    """
    resident_bytes: int = 0
    """Resident memory of the node's process, in bytes."""
    resident_bound_bytes: int = 0
    """The node's memory limit, in bytes."""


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


class MetricsHistory(msgspec.Struct, frozen=True):
    """Cluster-wide request rate, failures, latency, hit ratio and evictions over time.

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
    hit_ratio: tuple[float | None, ...]
    """Fraction of the reads that found their key; ``null`` for intervals without reads."""
    evictions_per_s: tuple[float, ...]
    """Keys evicted per second."""
    failures_per_s: tuple[float, ...] = ()
    """Client requests per second that failed because of the cluster. A miss, a failed condition or
    an invalid request is not a failure.
    """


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
    history: MetricsHistory
    """Recent request rate, failures, latency, hit ratio and evictions."""
    move: MoveStatus | None = None
    """The replica move in progress, if any."""
    rebalance_blocked_reason: str | None = None
    """Why pending replica moves cannot proceed."""
    split: SplitStatus | None = None
    """The running or pending split; ``null`` if the cluster has enough groups."""
    memory: MemoryStatus = MemoryStatus()
    """The fullest group, evictions and rejected writes."""
    warnings: tuple[NodeWarning, ...] = ()
    """The details of the ``credentials`` problems."""
    problems: tuple[HealthProblem, ...] = ()
    """All problems that the responding node knows of, the most severe first."""
