"""Node metrics in the Prometheus text format.

Batch and request counters are maintained on the request path (``runtime.counters``). State that the
node tracks anyway, such as terms, indexes, hits and memory usage, is read from ``ClusterStatus`` on
each scrape. A prometheus_client registry adds process metrics and renders the output.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from prometheus_client import (
    CollectorRegistry,
    PlatformCollector,
    ProcessCollector,
    generate_latest,
)
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector

from raftcache.cluster.status_schema import ClusterStatus, GroupMemory, GroupStatus
from raftcache.cluster.watch.watchers import ResyncReason
from raftcache.runtime.counters import (
    RECACHE_OUTCOMES,
    SECONDS,
    DiskCounters,
    FrontEndCounters,
    GroupMetrics,
    Histogram,
    NearCacheCounters,
    RespCounters,
    SequencerCounters,
    TrafficSummary,
    WatchCounters,
)
from raftcache.runtime.output import dropped_lines

ADMIN_OPERATIONS: Final = (
    "cluster",
    "overview",
    "usage",
    "health",
    "ready",
    "metrics",
    "openapi",
    "ui",
    "other",
)
"""Administrative and monitoring HTTP operations, which do not count as client traffic."""

_Gauge = GaugeMetricFamily
_Counter = CounterMetricFamily

_CLUSTER: Final[tuple[tuple[str, str, Callable[[ClusterStatus], float]], ...]] = (
    (
        "members",
        "Number of cluster members in this node's membership list.",
        lambda s: len(s.members),
    ),
    (
        "version",
        "Cluster version, which determines the peer protocol and log semantics in use.",
        lambda s: s.cluster_version,
    ),
    (
        "moves_remaining",
        "Number of replica moves remaining in the current rebalance, including the one in"
        " progress.",
        lambda s: s.move.moves_left if s.move else 0,
    ),
    (
        "move_remaining_bytes",
        "Bytes that remain to be copied in the current rebalance.",
        lambda s: s.move.bytes_left if s.move else 0,
    ),
    (
        "move_remaining_seconds",
        "Estimated time until the current rebalance completes; 0 until data has been copied.",
        lambda s: (s.move and s.move.seconds_left) or 0,
    ),
    (
        "splits_remaining",
        "Number of running and pending splits. `raftcache status` shows why a split is waiting.",
        lambda s: s.split.target_groups - s.split.child if s.split else 0,
    ),
    (
        "split_progress_ratio",
        "Fraction of its group's keys that the running split has divided.",
        lambda s: s.split.progress if s.split else 0,
    ),
)

_STATUS: Final[tuple[tuple[str, type[Any], str, Callable[[GroupStatus], float]], ...]] = (
    ("term", _Gauge, "Current Raft term of the local replica.", lambda g: g.term),
    (
        "last_index",
        _Gauge,
        "Index of the last entry in the local replica's log.",
        lambda g: g.last_index,
    ),
    ("commit_index", _Gauge, "Commit index of the local replica.", lambda g: g.commit_index),
    (
        "applied_index",
        _Gauge,
        "Index of the last log entry applied by the local replica.",
        lambda g: g.applied_index,
    ),
    (
        "lag_entries",
        _Gauge,
        "Number of log entries by which the local replica trails the highest known commit index.",
        lambda g: g.lag,
    ),
    (
        "disk_writable",
        _Gauge,
        "1 if this node can append to the group's log, 0 if its disk is full or failing.",
        lambda g: g.disk_writable,
    ),
    (
        "slots",
        _Gauge,
        "Number of hash slots assigned to the group, out of 16384.",
        lambda g: g.slots,
    ),
    ("keys", _Gauge, "Number of keys in the local replica.", lambda g: g.entries),
    (
        "expiring_keys",
        _Gauge,
        "Number of keys with a TTL in the local replica.",
        lambda g: g.expiring,
    ),
    (
        "used_bytes",
        _Gauge,
        "Memory accounted to the keys and values of the local replica.",
        lambda g: g.bytes,
    ),
    (
        "budget_bytes",
        _Gauge,
        "Current memory budget of the group, which adapts to its memory demand.",
        lambda g: g.budget_bytes,
    ),
    ("hits", _Counter, "Total number of reads of a key that exists.", lambda g: g.hits),
    ("misses", _Counter, "Total number of reads of a key that does not exist.", lambda g: g.misses),
    ("evictions", _Counter, "Total number of keys evicted to free memory.", lambda g: g.evictions),
    (
        "early_evictions",
        _Counter,
        "Total number of keys with a TTL that were evicted before they expired.",
        lambda g: g.evictions_early,
    ),
    (
        "idempotency_key_usage_ratio",
        _Gauge,
        "Used fraction of the capacity for plain idempotency keys. At 1, new ones are rejected.",
        lambda g: g.idempotency_key_usage,
    ),
    (
        "expirations",
        _Counter,
        "Total number of keys removed because they expired.",
        lambda g: g.expirations,
    ),
)

_MEMORY: Final[tuple[tuple[str, str, Callable[[GroupMemory], float]], ...]] = (
    ("used_bytes", "Memory used by the group's keys.", lambda g: g.bytes),
    (
        "non_evictable_bytes",
        "Memory used by the group's keys that cannot be evicted.",
        lambda g: g.pinned_bytes,
    ),
    (
        "limit_bytes",
        "Largest budget that the group can reach if other groups evict all evictable keys.",
        lambda g: g.limit_bytes,
    ),
    (
        "recent_evictions",
        "Number of keys that the group evicted within the last minute.",
        lambda g: g.recent_evictions,
    ),
    (
        "recent_rejected_writes",
        "Number of writes that the group rejected for lack of memory within the last minute.",
        lambda g: g.recent_rejected_writes,
    ),
)

_COUNTS: Final[tuple[tuple[str, str, Callable[[GroupMetrics], float]], ...]] = (
    (
        "forwarded_operations",
        "Total number of operations forwarded to another node.",
        lambda m: m.forwarded,
    ),
    (
        "rejected_writes",
        "Total number of commands and transactions that the group rejected for lack of memory."
        " Each is counted by one node, which need not host a replica.",
        lambda m: m.rejected_writes,
    ),
    (
        "evaluated_operations",
        "Total number of Redis commands, scripts and transactions that this node evaluated as"
        " leader.",
        lambda m: m.evaluated,
    ),
    (
        "failed_validations",
        "Total number of times that commands were rerun because a key changed before the commit.",
        lambda m: m.failed_validations,
    ),
    (
        "follower_reads",
        "Total number of linearizable reads that this node served as a follower.",
        lambda m: m.follower_reads,
    ),
    (
        "lease_reads",
        "Total number of linearizable reads that this node served under a read lease.",
        lambda m: m.lease_reads,
    ),
    (
        "read_index_rounds",
        "Total number of ReadIndex rounds. One round confirms leadership for all pending reads.",
        lambda m: m.read_rounds,
    ),
    ("elections", "Total number of elections started by this node.", lambda m: m.elections),
    (
        "snapshots_sent",
        "Total number of snapshots sent to lagging replicas.",
        lambda m: m.snapshots_sent,
    ),
    (
        "snapshots_received",
        "Total number of snapshots received from a leader.",
        lambda m: m.snapshots_received,
    ),
    (
        "replica_stops",
        "Total number of times the local replica stopped because its state may be corrupt.",
        lambda m: m.replica_stops,
    ),
    (
        "state_checks",
        "Total number of state digest checks in which the local replica matched the majority.",
        lambda m: m.state_checks,
    ),
    (
        "state_mismatches",
        "Total number of state digest checks that found diverging replicas.",
        lambda m: m.state_mismatches,
    ),
)

_HISTOGRAMS: Final[tuple[tuple[str, str, Callable[[GroupMetrics], Histogram]], ...]] = (
    (
        "batch_operations",
        "Number of operations per batch proposed by this node.",
        lambda m: m.batch_operations,
    ),
    (
        "commit_duration_seconds",
        "Time from proposing a batch until its results are available.",
        lambda m: m.commit_seconds,
    ),
    (
        "evaluation_duration_seconds",
        "Time that the leader took to evaluate the Redis commands and scripts of one log entry.",
        lambda m: m.evaluation_seconds,
    ),
    (
        "read_index_duration_seconds",
        "Time that linearizable reads spent waiting for a ReadIndex round. Lease reads count as 0.",
        lambda m: m.read_seconds,
    ),
)


class Metrics(Collector):
    """Prometheus collector for one node."""

    def __init__(
        self,
        status: Callable[[], ClusterStatus],
        groups: Mapping[int, GroupMetrics],
        *,
        watch: WatchCounters | None = None,
        near_cache: NearCacheCounters | None = None,
        sequencer: SequencerCounters | None = None,
        disk: DiskCounters | None = None,
    ) -> None:
        """``status`` is called on each scrape. The caller may add to ``groups`` later."""
        self._status = status
        self._groups = groups
        self.front_ends: list[FrontEndCounters] = []
        self.resp = RespCounters()
        self._watch = watch or WatchCounters()
        self._near_cache = near_cache or NearCacheCounters()
        self._sequencer = sequencer or SequencerCounters()
        self._disk = disk
        self.auth_failures = {"http": 0, "resp": 0, "memcached": 0}
        self.audit_counts: Mapping[tuple[str, str, str], int] = {}
        """See ``Audit.counts``."""
        self.clients: Callable[[], int] = lambda: 0
        """Returns the number of connected clients across all protocols."""
        self.refusals: Mapping[str, int] = {}
        """See ``Overload.failures``."""
        self.waiting_connections: Callable[[], int] = lambda: 0
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        PlatformCollector(registry=self._registry)
        self._registry.register(self)

    def traffic_summary(self) -> TrafficSummary:
        histograms = [*self.resp.seconds.values()]
        for front_end in self.front_ends:
            histograms += (
                each for name, each in front_end.seconds.items() if name not in ADMIN_OPERATIONS
            )
        empty = [0] * (len(SECONDS) + 1)
        counts = [sum(each) for each in zip(empty, *(h.counts for h in histograms), strict=True)]
        return TrafficSummary(counts, sum(self._failures().values()), self.clients())

    def _failures(self) -> dict[str, int]:
        counts = {each.name: each.failures for each in self.front_ends}
        counts = {"resp": self.resp.failures} | counts
        return {name: count + self.refusals.get(name, 0) for name, count in counts.items()}

    def front_end(self, name: str) -> FrontEndCounters:
        """Create and register the request counters for the protocol ``name``, such as ``http``."""
        front_end = FrontEndCounters(name, self.render)
        self.front_ends.append(front_end)
        return front_end

    def render(self) -> tuple[bytes, str]:
        """Return the body and content type of ``/metrics``."""
        return generate_latest(self._registry), CONTENT_TYPE_LATEST

    def describe(self) -> Iterable[Metric]:
        """Keep the registry from calling ``collect`` before the node has a status."""
        return ()

    def collect(self) -> Iterable[Metric]:
        status = self._status()
        yield from _node_metrics(status)
        yield _problem_metric(status)
        yield from _disk_metrics(self._disk)
        yield from _group_status_metrics(status)
        yield from _group_counter_metrics(self._groups)
        yield from _memory_metrics(status)
        yield from _request_metrics(self.front_ends)
        failed = _Counter(
            "raftcache_failed_requests",
            "Total number of requests that failed because of the cluster, such as for lack of a"
            " leader, disk space, memory or connection slots. A miss, a failed condition or an"
            " invalid request is not a failure. An HTTP batch counts once if any of its operations"
            " failed.",
            labels=["protocol"],
        )
        yield _with_samples(failed, self._failures())
        yield _Gauge(
            "raftcache_waiting_connections",
            "Number of new client connections that the node has not begun to serve. It stays above"
            " 0 in an overload.",
            value=self.waiting_connections(),
        )
        yield from _resp_metrics(self.resp)
        yield from _watch_metrics(self._watch)
        yield from _near_cache_metrics(self._near_cache)
        yield from _sequencer_metrics(self._sequencer)
        failures = _Counter(
            "raftcache_auth_failures",
            "Total number of failed authentication attempts.",
            labels=["protocol"],
        )
        yield _with_samples(failures, self.auth_failures)
        yield from _audit_metrics(self.audit_counts)
        dropped = _Counter(
            "raftcache_log_lines_dropped",
            "Total number of lines dropped because their output (stderr, stdout or audit) was"
            " stalled or failed.",
            labels=["output"],
        )
        yield _with_samples(dropped, dropped_lines)


def _with_samples(metric: Any, samples: Mapping[Any, Any]) -> Any:
    """Add ``samples`` to a metric by the value of its only label, and return the metric."""
    for label, value in samples.items():
        fields = (value.buckets(), value.total) if isinstance(value, Histogram) else (value,)
        metric.add_metric([str(label)], *fields)
    return metric


def _audit_metrics(counts: Mapping[tuple[str, str, str], int]) -> Iterable[Metric]:
    logins = _Counter(
        "raftcache_logins", "Total number of successful authentications.", labels=["protocol"]
    )
    changes = _Counter(
        "raftcache_administrative_changes",
        "Total number of administrative requests to this node: user changes, cluster changes,"
        " flushes, backups and restores.",
        labels=["protocol"],
    )
    denials = _Counter(
        "raftcache_acl_denials",
        "Total number of requests denied for lack of permission on a command, key, channel or"
        " database.",
        labels=["protocol", "reason"],
    )
    for front_end in ("http", "resp", "memcached"):
        logins.add_metric([front_end], counts.get(("login", front_end, ""), 0))
        changes.add_metric([front_end], counts.get(("change", front_end, ""), 0))
        for reason in ("command", "key", "channel", "database"):
            denials.add_metric([front_end, reason], counts.get(("denial", front_end, reason), 0))
    yield from (logins, changes, denials)


def _node_metrics(status: ClusterStatus) -> Iterable[Metric]:
    info = {"version": status.version, "node": status.node, "cluster": status.cluster}
    yield InfoMetricFamily(
        "raftcache_node", "Version, node ID and cluster name of this node.", value=info
    )
    yield _Gauge(
        "raftcache_ready",
        "1 if every group on this node has a leader and is caught up, otherwise 0.",
        value=float(status.ready),
    )
    connected = _Gauge(
        "raftcache_member_connected",
        "1 if this node is connected to the member, otherwise 0.",
        labels=["member"],
    )
    slow = _Gauge(
        "raftcache_member_slow",
        "1 if the member's round trips are much longer than those of its peers, otherwise 0.",
        labels=["member"],
    )
    for member in status.members:
        slow.add_metric([member.id], float(member.slow))
        if not member.self:
            connected.add_metric([member.id], float(member.connected))
    yield from (connected, slow)
    for name, text, read in _CLUSTER:
        yield _Gauge(f"raftcache_cluster_{name}", text, value=read(status))


def _problem_metric(status: ClusterStatus) -> Metric:
    metric = _Gauge(
        "raftcache_problems",
        "Number of problems that this node knows of, which `raftcache status` describes. Absent if"
        " there is none. `member` and `group` are empty unless they are the problem's place.",
        labels=["code", "severity", "member", "group", "unhealthy", "unsafe_to_stop"],
    )
    counts: Counter[tuple[str, ...]] = Counter()
    for problem in status.problems:
        verdicts = str(problem.unhealthy).lower(), str(problem.unsafe_to_stop).lower()
        for group in problem.groups or ("",):
            counts[problem.code, problem.severity, problem.node or "", str(group), *verdicts] += 1
    for labels, count in counts.items():
        metric.add_metric(labels, count)
    return metric


def _disk_metrics(disk: DiskCounters | None) -> Iterable[Metric]:
    syncs = HistogramMetricFamily(
        "raftcache_disk_sync_duration_seconds",
        "Time to write and sync a block of the WAL. Absent on an in-memory node.",
    )
    free = _Gauge(
        "raftcache_disk_free_bytes",
        "Free space in the file system of `data_dir`. Absent on an in-memory node.",
    )
    if disk is not None:
        syncs.add_metric([], disk.sync_seconds.buckets(), disk.sync_seconds.total)
        free.add_metric([], disk.free_bytes())
    yield from (syncs, free)


def _group_status_metrics(status: ClusterStatus) -> Iterable[Metric]:
    for name, family, text, read in _STATUS:
        metric = family(f"raftcache_group_{name}", text, labels=["group"])
        yield _with_samples(metric, {group.id: read(group) for group in status.groups})
    leader = _Gauge(
        "raftcache_group_leader",
        "1 for the group's leader as known to this node; absent if no leader is known.",
        labels=["group", "leader"],
    )
    is_leader = _Gauge(
        "raftcache_group_is_leader",
        "1 if this node is the group's leader, otherwise 0.",
        labels=["group"],
    )
    for group in status.groups:
        if group.leader is not None:
            leader.add_metric([str(group.id), group.leader], 1)
    yield leader
    yield _with_samples(is_leader, {x.id: float(x.leader == status.node) for x in status.groups})
    policy = InfoMetricFamily(
        "raftcache_group_eviction", "Eviction policy of the group.", labels=["group"]
    )
    yield _with_samples(policy, {group.id: {"policy": group.policy} for group in status.groups})


def _memory_metrics(status: ClusterStatus) -> Iterable[Metric]:
    memory = status.memory
    yield _Gauge(
        "raftcache_memory_capacity_bytes",
        "Memory capacity shared by this node's replicas.",
        value=status.capacity_bytes,
    )
    yield _Gauge(
        "raftcache_memory_resident_bound_bytes",
        "Memory limit of this node: `max_memory`, or what the node needs if that is below 512 MB.",
        value=memory.resident_bound_bytes,
    )
    yield _Gauge(
        "raftcache_memory_fullest_group",
        "ID of the largest group that is rejecting writes or nearly full, or else of the group that"
        " uses the largest fraction of its limit.",
        value=memory.fullest_group,
    )
    for name, text, read in _MEMORY:
        metric = _Gauge(
            f"raftcache_memory_group_{name}", f"{text} Reported by every node.", labels=["group"]
        )
        # A group has no limit until a leader has reported it.
        yield _with_samples(metric, {x.id: read(x) for x in memory.groups if x.limit_bytes})


def _group_counter_metrics(groups: Mapping[int, GroupMetrics]) -> Iterable[Metric]:
    proposals = _Counter(
        "raftcache_group_proposed_operations",
        "Total number of operations proposed by this node, by outcome: applied, not_applied or"
        " unknown.",
        labels=["group", "outcome"],
    )
    for group, counts in groups.items():
        proposals.add_metric([str(group), "applied"], counts.applied)
        proposals.add_metric([str(group), "not_applied"], counts.not_applied)
        proposals.add_metric([str(group), "unknown"], counts.unknown)
    yield proposals
    for name, text, read in _COUNTS:
        counter = _Counter(f"raftcache_group_{name}", text, labels=["group"])
        yield _with_samples(counter, {group: read(counts) for group, counts in groups.items()})
    for name, text, histogram in _HISTOGRAMS:
        metric = HistogramMetricFamily(f"raftcache_group_{name}", text, labels=["group"])
        yield _with_samples(metric, {group: histogram(counts) for group, counts in groups.items()})


def _request_metrics(front_ends: Sequence[FrontEndCounters]) -> Iterable[Metric]:
    requests = _Counter(
        "raftcache_requests",
        "Total number of completed HTTP and memcached requests, by operation and status code."
        " Code 499 means that an HTTP connection was lost before the response began.",
        labels=["protocol", "operation", "code"],
    )
    seconds = HistogramMetricFamily(
        "raftcache_request_duration_seconds",
        "Latency of HTTP and memcached requests.",
        labels=["protocol", "operation"],
    )
    for front_end in front_ends:
        for (operation, code), count in front_end.requests.items():
            requests.add_metric([front_end.name, operation, str(code)], count)
        for operation, values in front_end.seconds.items():
            seconds.add_metric([front_end.name, operation], values.buckets(), values.total)
    yield requests
    yield seconds
    recaches = _Counter(
        "raftcache_recache_requests",
        "Total number of HTTP requests for cache stampede protection, by outcome. A read that"
        " requests a refresh lease is granted, pending, or unrecorded (granted without a token). A"
        " write with `recache_token` is stored, or rejected because the lease has ended.",
        labels=["outcome"],
    )
    totals = {x: sum(each.recaches[x] for each in front_ends) for x in RECACHE_OUTCOMES}
    yield _with_samples(recaches, totals)


def _sequencer_metrics(sequencer: SequencerCounters) -> Iterable[Metric]:
    sizes = sequencer.epoch_transactions
    yield HistogramMetricFamily(
        "raftcache_sequencer_epoch_transactions",
        "Number of cross-group transactions per epoch that this node committed as the sequencer.",
        buckets=sizes.buckets(),
        sum_value=sizes.total,
    )
    yield _Counter(
        "raftcache_sequencer_aborted_epochs",
        "Total number of transaction epochs aborted because of a lock, a limit or a failure."
        " Their transactions are executed again.",
        value=sequencer.aborted_epochs,
    )
    yield _Counter(
        "raftcache_sequencer_unmerged_transactions",
        "Total number of cross-group transactions that did not share a two-phase commit.",
        value=sequencer.unmerged,
    )


def _watch_metrics(watch: WatchCounters) -> Iterable[Metric]:
    watchers = _Gauge(
        "raftcache_watchers",
        "Number of open watch streams (kind stream) and of blocking reads in progress (kind read).",
        labels=["kind"],
    )
    yield _with_samples(watchers, watch.watchers)
    events = _Counter(
        "raftcache_watch_events",
        "Total number of events sent to watch streams, by type: resync, change or progress.",
        labels=["type"],
    )
    yield _with_samples(events, watch.events)
    resyncs = _Counter(
        "raftcache_watch_resyncs",
        f"Total number of watch resync events, by reason: {', '.join(ResyncReason)}.",
        labels=["reason"],
    )
    yield _with_samples(resyncs, {x.value: watch.resyncs.get(x, 0) for x in ResyncReason})
    yield _Counter(
        "raftcache_watch_resumptions",
        "Total number of watch streams that resumed from a cursor without a resync.",
        value=watch.resumptions,
    )
    yield _Counter(
        "raftcache_watch_rejections",
        "Total number of watch streams and blocking reads rejected because max_watchers was"
        " reached.",
        value=watch.rejections,
    )
    yield _Gauge(
        "raftcache_watch_history_bytes",
        "Memory used by the history of key changes from which watch streams resume.",
        value=watch.history_bytes(),
    )


def _near_cache_metrics(near: NearCacheCounters) -> Iterable[Metric]:
    holders, sessions, size = near.usage()
    yield _Gauge(
        "raftcache_near_cache_holders",
        "Number of clients with a near cache that are connected to this node.",
        value=holders,
    )
    yield _Gauge(
        "raftcache_near_cache_sessions",
        "Number of near cache lease sessions (one per client and group) on this node as leader.",
        value=sessions,
    )
    yield _Gauge(
        "raftcache_near_cache_session_bytes",
        "Estimated memory of near cache sessions. A node divides max_near_cache_memory among its"
        " groups.",
        value=size,
    )
    yield _Counter(
        "raftcache_near_cache_grants",
        "Total number of reads whose result this node allowed a client to cache.",
        value=near.grants,
    )
    yield _Counter(
        "raftcache_near_cache_revocations",
        "Total number of near cache revocations issued as leader, one per write and client.",
        value=near.revocations,
    )
    yield _Counter(
        "raftcache_near_cache_rejections",
        "Total number of connections and leases denied because max_near_cache_holders or"
        " max_near_cache_memory was reached.",
        value=near.limited,
    )
    timeouts = _Counter(
        "raftcache_near_cache_timeouts",
        "Total number of near cache leases that delayed a write until they expired, by ACL user.",
        labels=["user"],
    )
    yield _with_samples(timeouts, near.timeouts)
    yield HistogramMetricFamily(
        "raftcache_near_cache_write_wait_seconds",
        "Time that writes waited for near cache leases to be revoked or to expire.",
        buckets=near.wait_seconds.buckets(),
        sum_value=near.wait_seconds.total,
    )


def _resp_metrics(resp: RespCounters) -> Iterable[Metric]:
    yield _Gauge(
        "raftcache_resp_connections",
        "Number of open RESP connections.",
        value=len(resp.connections),
    )
    yield _Counter(
        "raftcache_resp_accepted_connections",
        "Total number of RESP connections accepted.",
        value=resp.accepted,
    )
    yield _Counter(
        "raftcache_resp_rejected_connections",
        "Total number of RESP connections rejected because max_clients was reached.",
        value=resp.rejected,
    )
    errors = _Counter(
        "raftcache_resp_errors",
        "Total number of RESP error replies, by error code.",
        labels=["error"],
    )
    yield _with_samples(errors, resp.errors)
    seconds = HistogramMetricFamily(
        "raftcache_resp_command_duration_seconds",
        "Latency of Redis commands. The commands of a pipeline are timed together.",
        labels=["command"],
    )
    yield _with_samples(seconds, resp.seconds)
