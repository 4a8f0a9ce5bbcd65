"""Lightweight counters for batches and requests, which ``server.metrics`` exports to Prometheus.

They are plain integers and lists. ``observe`` takes 0.1 to 0.4 us, compared with 1.8 us in
prometheus_client, whose locks a single event loop does not need.
"""

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple, Protocol

SECONDS: Final = [base * 10**power for power in range(-4, 1) for base in (1.0, 2.5, 5.0)]
"""Bucket bounds of latency histograms: 100 us to 5 s."""

OPERATIONS: Final = [float(2**power) for power in range(14)]
"""Bucket bounds of batch size histograms: 1 to 8192 operations."""

RECACHE_OUTCOMES: Final = ("granted", "pending", "unrecorded", "stored", "rejected")
"""Outcomes of a read that requests a refresh lease, and of a write that is conditional on one."""

FAILURE_CODES: Final = ("CLUSTERDOWN", "MISCONF", "OOM", "TRYAGAIN", "UNCERTAIN")
"""The Redis errors for which the cluster is to blame, like HTTP's 5xx."""
MAX_ERROR_CODES: Final = 64
"""Scripts can return arbitrary error codes. Those beyond this number count as ``OTHER``."""
RESERVED_ERROR_CODES: Final = frozenset(
    (*FAILURE_CODES, "ERR", "NOAUTH", "NOPERM", "WRONGPASS", "WRONGTYPE")
)
"""These are always counted, so that a script cannot hide them from monitoring."""
MAX_TIMEOUT_USERS: Final = 256
"""Maximum number of ACL users for which near cache timeouts are counted."""
_ERROR_CODE: Final = re.compile(rb"-([A-Z]{1,32})(?![^ \r])")


def is_failure(code: int) -> bool:
    """Return whether the cluster is to blame for an HTTP status. For 501, the client is."""
    return code >= 500 and code != 501


def quantile(bounds: Sequence[float], counts: Sequence[int], fraction: float) -> float:
    """Interpolate the quantile ``fraction``. The overflow bucket counts as its lower bound."""
    rank = fraction * sum(counts)
    below = 0
    lower = 0.0
    for bound, count in zip(bounds, counts, strict=False):
        if count and below + count >= rank:
            return lower + (bound - lower) * (rank - below) / count
        below += count
        lower = bound
    return lower


class Histogram:
    """A histogram with inclusive upper ``bounds`` and an overflow bucket."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: list[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(self.bounds) + 1)
        self.total = 0.0
        """Sum of all values."""

    def observe(self, value: float, count: int = 1) -> None:
        self.counts[bisect_left(self.bounds, value)] += count
        self.total += value * count

    @property
    def count(self) -> int:
        return sum(self.counts)

    def quantile(self, fraction: float) -> float:
        """Estimate the quantile ``fraction`` (0 to 1), capped at the sum of the values."""
        return min(quantile(self.bounds, self.counts, fraction), self.total)

    def buckets(self) -> list[tuple[str, float]]:
        """Return (upper bound, cumulative count) pairs in the Prometheus format."""
        names = [*(f"{bound:.12g}" for bound in self.bounds), "+Inf"]
        return list(zip(names, map(float, accumulate(self.counts)), strict=True))


class DiskCounters(NamedTuple):
    """Measurements of the disk that holds a node's data directory."""

    sync_seconds: Histogram
    free_bytes: Callable[[], int]


class TrafficSummary(NamedTuple):
    """One node's client requests since startup, and its connected clients."""

    counts: Sequence[int]
    """Number of requests per bucket of ``SECONDS``."""
    failures: int
    clients: int


class SequencerCounters:
    """Counters of the cross-group transactions that a node has executed as the sequencer."""

    def __init__(self) -> None:
        self.epoch_transactions = Histogram(OPERATIONS)
        """Transactions per committed epoch."""
        self.aborted_epochs = 0
        self.unmerged = 0
        """Number of cross-group transactions that had a two-phase commit of their own."""


class GroupMetrics:
    """One node's counters for one Raft group."""

    def __init__(self) -> None:
        self.batch_operations = Histogram(OPERATIONS)
        """Operations per batch that this node proposed as leader."""
        self.commit_seconds = Histogram(SECONDS)
        """Time from proposing a batch to its result, measured at the leader."""
        self.read_seconds = Histogram(SECONDS)
        """Latency of linearizable reads."""
        self.evaluation_seconds = Histogram(SECONDS)
        """Time that this node took as leader to evaluate the commands of one log entry."""
        self.evaluated = 0
        """Commands, scripts and transactions that this node evaluated as leader."""
        self.failed_validations = 0
        """Log entries whose effects were outdated when applied."""
        self.rejected_writes = 0
        """Writes rejected for lack of memory, each counted by one node (not always a replica)."""
        self.forwarded = 0
        """Operations that this node forwarded to another node's replica."""
        self.follower_reads = 0
        """Linearizable reads that this node served as a follower."""
        self.lease_reads = 0
        self.applied = 0
        self.not_applied = 0
        self.unknown = 0
        """Operations that this node proposed, by outcome."""
        self.read_rounds = 0
        self.snapshots_sent = 0
        self.snapshots_received = 0
        self.elections = 0
        """Elections that this node started."""
        self.replica_stops = 0
        self.state_checks = 0
        self.state_mismatches = 0


class FrontEndCounters:
    """Request counters of the HTTP or the memcached front end."""

    def __init__(self, name: str, render: Callable[[], tuple[bytes, str]]) -> None:
        self.name = name
        self.requests: dict[tuple[str, int], int] = defaultdict(int)
        self.seconds: dict[str, Histogram] = defaultdict(lambda: Histogram(SECONDS))
        self.recaches = dict.fromkeys(RECACHE_OUTCOMES, 0)
        """Number of HTTP requests that take or use a refresh lease, by outcome."""
        self.failed_batches = 0
        """Number of batches whose status was 200 although some of their operations failed."""
        self.render = render
        """Function that returns the body and the content type of the ``/metrics`` response."""

    def observe(self, operation: str, code: int, seconds: float, count: int = 1) -> None:
        """Record ``count`` requests. ``operation`` must come from a small fixed set."""
        if count:
            self.requests[operation, code] += count
            self.seconds[operation].observe(seconds, count)

    @property
    def failures(self) -> int:
        """Number of requests that failed because of the cluster, other than polls for readiness."""
        return self.failed_batches + sum(
            count
            for (operation, code), count in self.requests.items()
            if is_failure(code) and operation not in ("ready", "bootstrap")
        )


class NearCacheCounters:
    """One node's counters for the leases of clients with a near cache."""

    def __init__(self, usage: Callable[[], tuple[int, int, int]] = lambda: (0, 0, 0)) -> None:
        self.usage = usage
        """Returns the number of clients, the number of lease sessions and their bytes."""
        self.grants = 0
        self.revocations = 0
        self.limited = 0
        """Number of near cache connections and leases that were denied because of a limit."""
        self.timeouts: Counter[str] = Counter()
        """Number of near cache leases that delayed a write until they expired, by ACL user."""
        self.wait_seconds = Histogram(SECONDS)
        """Time that writes waited for leases to be revoked or to expire."""

    def record_timeout(self, user: str) -> None:
        """Count a timeout, evicting the least recent user beyond ``MAX_TIMEOUT_USERS``."""
        self.timeouts[user] = self.timeouts.pop(user, 0) + 1
        if len(self.timeouts) > MAX_TIMEOUT_USERS:
            del self.timeouts[next(iter(self.timeouts))]


class WatchCounters:
    """One node's counters for watch streams and blocking reads."""

    def __init__(self, history_bytes: Callable[[], int] = lambda: 0) -> None:
        self.history_bytes = history_bytes
        self.watchers = {"stream": 0, "read": 0}
        """Number of open streams and of blocking reads in progress."""
        self.events = {"resync": 0, "change": 0, "progress": 0}
        self.resyncs: dict[str, int] = {}
        """Number of ``resync`` events, by reason."""
        self.resumptions = 0
        """Number of watch streams that resumed from a cursor."""
        self.rejections = 0
        """Number of requests rejected because of ``max_watchers``."""

    def count(self, kind: str, reason: str | None) -> None:
        """Record an event that is sent to one stream. ``reason`` is set for a ``resync``."""
        self.events[kind] += 1
        if reason is not None:
            self.resyncs[reason] = self.resyncs.get(reason, 0) + 1


class ByteCounts(Protocol):
    """Bytes received from and sent to clients."""

    received_bytes: int
    sent_bytes: int


class Traffic:
    """Connection and byte counters for one protocol's listeners."""

    def __init__(self) -> None:
        self.port = 0
        """The TCP port of the protocol's first listener, or 0 if there is none."""
        self.addresses: dict[str, str] = {}
        """The address of the first listener of each kind: ``plain``, ``tls`` and ``unix``."""
        self.connections: dict[Any, None] = {}
        """Open connections, oldest first."""
        self.accepted = self.rejected = 0
        """Connections accepted, and rejected because of ``max_clients``."""
        self.received_bytes = self.sent_bytes = 0
        self.fastpath: ByteCounts | None = None

    def collect_bytes(self) -> None:
        """Move the fast path's byte counts into these counters."""
        if self.fastpath is not None:
            self.received_bytes += self.fastpath.received_bytes
            self.sent_bytes += self.fastpath.sent_bytes
            self.fastpath.received_bytes = self.fastpath.sent_bytes = 0

    def reset(self) -> None:
        self.collect_bytes()
        self.accepted = self.rejected = self.received_bytes = self.sent_bytes = 0


class RespCounters(Traffic):
    """Counters of the Redis front end."""

    def __init__(self) -> None:
        super().__init__()
        self.routed = 0
        """Number of keys in requests from Redis Cluster clients."""
        self.seconds: dict[str, Histogram] = {}
        """Latency from receiving a command to its reply, by command name."""
        self.errors: dict[str, int] = {}
        """Number of error replies by error code, such as ``WRONGTYPE``."""

    def observe(self, command: str, seconds: float, count: int = 1) -> None:
        """Record ``count`` pipelined commands. ``command`` must come from a fixed set."""
        try:
            histogram = self.seconds[command]
        except KeyError:
            histogram = self.seconds[command] = Histogram(SECONDS)
        histogram.observe(seconds, count)

    def record_error(self, reply: bytes, count: int = 1) -> None:
        found = _ERROR_CODE.match(reply)
        code = "OTHER" if found is None else found[1].decode()
        is_known = code in self.errors or code in RESERVED_ERROR_CODES
        if not is_known and len(self.errors) >= MAX_ERROR_CODES:
            code = "OTHER"
        self.errors[code] = self.errors.get(code, 0) + count

    @property
    def commands(self) -> int:
        """Number of completed commands."""
        return sum(histogram.count for histogram in self.seconds.values())

    @property
    def failures(self) -> int:
        """Number of commands that failed because of the cluster."""
        return sum(self.errors.get(code, 0) for code in FAILURE_CODES)

    def reset(self) -> None:
        """Reset the counters to zero, for ``CONFIG RESETSTAT``."""
        super().reset()
        self.seconds.clear()
        self.errors.clear()
