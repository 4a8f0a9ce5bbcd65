"""Checker for resource leaks.

At the end of a run, all clients disconnect and all keys are deleted. A node may then hold only what
it held at startup, plus what ``ALLOWED`` permits. Anything else is a leak, whether it is in a
container or usage counter (see ``census``), a timer, a task, a connection or a file. Nodes are
sampled repeatedly, and only an excess that appears in every sample is reported.

Memory allocated by the C extension cannot be attributed to a node. All of it must be released once
the whole run has been freed (see ``NativeMemoryTracker``).
"""

from __future__ import annotations

import asyncio
import gc
import math
import re
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, Final

import structlog
from greenlet import getcurrent, greenlet

from jepsen_like.simulation.cluster import (
    CLIENTS,
    HTTP_PORT,
    MEMCACHED_PORT,
    REQUEST_TIMEOUT_S,
    RESP_PORT,
    Cluster,
    SimNode,
    trace_logs,
)
from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.invariants.census import Holding, census
from raftcache.cache.databases import DATABASES
from raftcache.cache.engine import vote_receipts
from raftcache.cache.engine.fiber import Fiber
from raftcache.cache.keyspace import eviction, refresh_leases, table
from raftcache.cache.ops import Clear, Delete
from raftcache.cache.types.allowance import Allowance
from raftcache.cache.types.btree import free_dropped
from raftcache.cluster.memory_pressure import RECENT_S
from raftcache.cluster.replica import near_leases, receipts
from raftcache.cluster.watch.watchers import ResyncReason
from raftcache.compat.memcached import connection as memcached
from raftcache.compat.redis import sentinel_names
from raftcache.compat.redis.scripting import lua, runner, script_cache
from raftcache.compat.redis.server.commands.admin import config, slowlog
from raftcache.native import core
from raftcache.raft.compaction import log_trimming
from raftcache.raft.replication import batching
from raftcache.raft.transport import identity
from raftcache.runtime import counters
from raftcache.server.http import origins
from raftcache.storage import segments, wal

SAMPLE_DELAYS_S: Final = (0.2, 0.2, 0.3, 0.5, 1.0, 2.0, 4.0, 8.0)
"""Delays between samples. Their sum exceeds how long a node may keep an abandoned transaction."""
DISCARDED_PATH: Final = ".cache.discarded"
"""Part of the ``Holding.path`` of every resource that is queued to be freed incrementally."""
RECLAIM_PROGRESS_S: Final = 2.0
"""Seconds within which a node must free some of its discarded tables and indexes."""
FLUSH_PROBABILITY: Final = 0.2
"""Few runs flush instead of deleting each key, since a new table hides bugs in the accounting."""
PARTIAL_REQUESTS: Final = {
    RESP_PORT: b"WATCH a\r\nMULTI\r\nGET a\r\n*3\r\n$3\r\nSET\r\n$1\r\na\r\n$20000\r\n",
    HTTP_PORT: b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 20000\r\n\r\n",
    MEMCACHED_PORT: b"set a 0 0 20000\r\n",
}
"""The beginnings of large requests, which clients send before they disconnect."""
PARTIAL_REQUEST_S: Final = 0.1
"""Seconds for which clients wait after sending an incomplete request, before they disconnect."""

Bound = Callable[[SimNode, Any], float]
"""Returns the limit for a resource, given the node and the ``Holding.owner``."""


def _members(node: SimNode, _: Any) -> int:
    return len(node.cluster_names)


def _groups(node: SimNode, _: Any) -> int:
    return node.topology.groups


def _unbounded(node: SimNode, _: Any) -> float:
    return math.inf


def _log_bytes(node: SimNode, log: Any) -> float:
    limits = [replica.raft.options.log_retention_bytes for replica in node.hosted.values()]
    limit = max(limits, default=0)  # a deleted replica is retained while a backup reads it
    return float(limit * log_trimming.SLACK + sum(len(entry[0]) for entry in log.entries[-2:]))


def _snapshot_files(node: SimNode, disk: SimDisk) -> float:
    """Return the number of snapshot files that ``node`` may have before they count as a leak.

    Each group may have two: its current snapshot, and one that was received from the leader but
    turned out to be unnecessary. If a disk error or a crash prevents a deletion, the file remains
    until the next snapshot, so the limit grows with each disk error and each restart.
    """
    return len(node.replicas) * (1 + node.process.incarnation) + disk.failures


def _engine_nodes(node: SimNode, _: Any) -> int:
    """Return the number of members, plus the dummy voter that PySyncObj also tracks."""
    return _members(node, _) + 1


def _members_or_groups(node: SimNode, _: Any) -> int:
    return max(_members(node, _), _groups(node, _))


def _open_segments(node: SimNode, _: Any) -> int:
    assert node.data is not None
    return 1 + len(node.data.wal.segments.spares)


def _receipt_bytes(_: SimNode, retained: receipts.WriteReceipts) -> int:
    """Return the size of the records from the first one that its sender has not released."""
    return sum(
        sum(each.size for each in records)
        for records in retained._records.values()
        if records[0].receipt.attempt.id >= records[-1].receipt.attempt.oldest_id
    )


def _lease_sessions(node: SimNode, leases: Any) -> int:
    """Return the number of near cache sessions on a leader that are within their idle timeout."""
    idle_s = (near_leases.IDLE_LEASES + 2) * node.settings.near_cache_lease
    return sum(node.now() < each.until + idle_s for each in leases.sessions.values())


def _reusable_segments(node: Any, wal_segments: segments.Segments) -> int:
    """Return the number of old WAL segments that may still be waiting for reuse."""
    cutoff = node.now() - segments.REUSE_WITHIN_S - 2 * wal.SURPLUS_INTERVAL_S
    return max(segments.MAX_REUSABLE, sum(at > cutoff for at, _ in wal_segments._reusable))


def _needed_segments(node: Any, wal_segments: segments.Segments) -> int:
    """Count the WAL segments from the last one with entries that snapshots have made obsolete."""
    groups, first = node.data.wal._groups, 0
    for position, segment in enumerate(wal_segments.retained):
        if any(last > groups[x].durable.snapshot for x, last in segment.last_index.items()):
            break
        first = position if any(segment.last_index.values()) else first
    return len(wal_segments.retained) - first


def _segment_files(node: Any, disk: SimDisk) -> float:
    """Count the segments that the WAL tracks or will overwrite, unless a deletion was missed."""
    known = node.data.wal.segments
    if disk.failures or node.data.wal._may_have_obsolete:
        return math.inf
    later = [x for x in disk.entries if "/journal-" in x and x > known.retained[-1].path]
    return len(known.retained + known._reusable + known._skipped + later)


def _recent_samples(_: SimNode, window: Any) -> int:
    """Return the number of samples within ``RECENT_S`` of the latest one."""
    times = [at for at, _ in window._samples]
    return sum(at >= times[-1] - RECENT_S for at in times)


def _outdated_deadlines(_: SimNode, keys: table.Table) -> int:
    """Purge the heap of expiration times as the next log entry would, and count what it drops."""
    before = len(keys._deadlines)
    keys.next_deadline()
    return before - len(keys._deadlines)


ALLOWED: Final[dict[str, Bound]] = {
    # The log, retained in memory up to a limit and on disk until the next snapshot.
    "Log.entries|Log.skips|GroupLog.entries|GroupLog.skips": lambda _, log: (
        log.last_index - log.first_index + 1
    ),
    "Log.bytes|GroupLog.bytes": _log_bytes,
    "PagedRecords._first_indexes|PagedRecords._locations": lambda _, paged: 4 * paged.last_index,
    "Segments.retained": _needed_segments,
    "file log/journal-N": _segment_files,
    "Segments._reusable": _reusable_segments,
    # Replay must succeed without the last block, so these remain until 2 blocks follow them.
    "Segments._skipped": lambda _, log: sum(
        sum(x.blocks for x in log.retained if x.number > each.number) < 2 for each in log._skipped
    ),
    "timer WriteAheadLog._delete_surplus": lambda *_: 1,
    "Segments.spares": lambda _, log: len({spare.size for spare in log.spares}),
    "open log/journal-N": _open_segments,
    "file group-N/snapshot-N": _snapshot_files,
    "file group-N|file group-N/state": _groups,
    "RemovedLog._task": lambda _, log: log.finished,
    "file scripts|file members|file placement|file users|open members": lambda *_: 1,
    "file *.tmp": lambda *_: 1,  # left by a killed process; the next write replaces it
    # State that outlives keys, each with its own limit.
    "SessionTable.records": lambda _, table: table.max_count,
    "VoteReceipts.table": lambda *_: vote_receipts.MAX_BYTES,
    "VoteReceipts.bytes": lambda _, receipts: sum(each.cost for each in receipts.table.values()),
    "RefreshLeases.table": lambda *_: refresh_leases.MAX_LEASES,
    "WriteReceipts._records|WriteReceipts._records[]": lambda _, retained: (
        retained.bytes // receipts.RECORD_BYTES
    ),
    "WriteReceipts.bytes": _receipt_bytes,
    "Table.removals": lambda *_: table.REMOVAL_BUCKETS,
    "Table._databases|Table._expiring": lambda *_: DATABASES,
    "Lru.queues|Lfu.queues|S3Fifo.queues|Random.queues|SoonestToExpire.queues": lambda *_: (
        eviction.LFU_MAX_COUNT + 1
    ),
    "_SourceCache.sources|ScriptStore._referenced": lambda *_: 2 * script_cache.MAX_SCRIPTS,
    "_SourceCache.bytes": lambda _, cache: sum(len(each.code) for each in cache.sources.values()),
    "ServiceNames._names": lambda *_: sentinel_names.MAX_NAMES,
    "NearLeases.sessions": _lease_sessions,
    "NearLeases.bytes": lambda _, leases: sum(each.bytes for each in leases.sessions.values()),
    "_LeaseSession.keys": lambda _, session: session.bytes // near_leases.COPY_BYTES,
    "_LeaseSession.bytes": lambda _, session: (
        near_leases.SESSION_BYTES + sum(near_leases.COPY_BYTES + len(x) for x in session.keys)
    ),
    "NearLeases.prefixes|NearCacheCounters.timeouts": lambda *_: 1,
    # Users are permanent.
    "Access.users|Access._defined|Access._by_certificate|Access.configured": _unbounded,
    "User.*|Selector.*": _unbounded,
    # Failed logins are remembered for a minute, by address and by user. All clients share a host.
    "Access._sources": lambda *_: 1,
    "Access._user_reply_at": lambda _, access: len(access.users),
    "_Source.count": _unbounded,
    # The next log entry purges outdated items, which the model fuzzer verifies.
    "Participant.outcomes": _unbounded,
    "Table._deadlines": _outdated_deadlines,
    # Only a write compacts this heap, to two items for each key that exists at that time.
    "SoonestToExpire._deadlines": lambda _, order: (
        2 * len({key for _, key in order._deadlines}) + eviction._SLACK + 1
    ),
    "Ghosts.hashes": lambda node, _: max(
        eviction.MIN_GHOSTS, node.topology.me.memory_bytes // eviction.BUDGET_PER_GHOST
    ),
    "Table._sorted": lambda *_: 2,
    # One per member or group.
    "Topology.placement|Topology.configurations|Topology.leaders|Topology._terms": _groups,
    "Reports._announced|ClusterState.weights": _groups,
    "LeaderHints.positions|Forwarder._unresolved": _groups,
    "connection to a node": lambda node, _: _members(node, _) - 1,
    "Peers._open_links|Thrifty._preferred|Channels._senders|StateCheck._digests": _members,
    "SyncObj._SyncObj__raftNextIndex|SyncObj._SyncObj__raftMatchIndex": _engine_nodes,
    "SyncObj.next_index|SyncObj.match_index": _engine_nodes,
    "SyncObj._SyncObj__otherNodes|SyncObj._SyncObj__lastResponseTime": _engine_nodes,
    "Peers._logged_failures": lambda node, _: _members(node, _) + 1,
    "Peers._unauthenticated_logged_at": lambda *_: 30,  # one per rejection reason
    "PeerRanking.nodes|Followers.voters": _members_or_groups,
    "NodeReport.led_groups": _members_or_groups,
    "Reports._reported_state": lambda node, _: 2 * _groups(node, _) + 1,
    "ClusterState.sizes|NodeReport.placement": _groups,
    "FastPath.led_groups|DataDirectory.groups": _groups,
    "ClusterState.pinned|Budgets._views|Budgets._limits|Budgets._unapplied": _groups,
    "_Policy.*": _members_or_groups,
    "Reports.epochs[]|ReplicaManager.peer_epochs[]": lambda node, _: (
        _members(node, _) * _groups(node, _)
    ),
    "Reports.epochs|ReplicaManager.peer_epochs|RaftGroup.fenced": _members,
    "Topology._addresses": lambda *_: len(PARTIAL_REQUESTS) + 1,  # one per port
    "DispatchWindow._rankings": lambda *_: batching.MAX_RANKINGS,
    "Membership.own_incarnations|MembershipState.starts": lambda *_: (
        identity.MAX_STORED_INCARNATIONS + 1
    ),
    # Settings, which may have changed since the first start.
    "BatchLimits.in_flight": lambda node, _: node.settings.max_in_flight,
    "NodeProfile.memory_bytes|MemberEntry.memory_bytes|NodeState.memory_bytes": _unbounded,
    # Statistics, keyed by command, endpoint or error name.
    "FrontEndCounters.requests|FrontEndCounters.seconds": lambda *_: 500,
    "RespCounters.seconds|Metrics.audit_counts": lambda *_: 500,
    "RespCounters.errors": lambda *_: (
        counters.MAX_ERROR_CODES + len(counters.RESERVED_ERROR_CODES) + 1
    ),
    "MemcachedCounters.calls|MemcachedCounters.lookups": lambda *_: len(memcached.COMMANDS) + 1,
    "OverviewCollector._reported_counts|NodeStatistics.latencies": lambda *_: (
        len(counters.SECONDS) + 1
    ),
    "WatchCounters.resyncs": lambda *_: len(ResyncReason),
    "SlowLog.entries": lambda *_: slowlog.MAX_ENTRIES,
    "SlowLogEntry.arguments": lambda *_: slowlog.MAX_ARGUMENTS,
    "ConnectionLimiter._reported": lambda *_: len(PARTIAL_REQUESTS),  # one per port
    "AllowedHosts.known": lambda *_: origins._MAX_CACHED_HOSTS,
    # Lazily created components of the Redis front end.
    "Backend._shared": lambda *_: 12,  # one per class that is passed to ``Backend.shared``
    "Backend.on_disconnect|ClientMemory.sources": lambda *_: 10,
    "LuaRunner._idle": lambda _, lua_runner: lua_runner._interpreters,
    "LuaRunner._isolated": lambda *_: runner.MAX_ISOLATED_SCRIPTS,
    "_WorkerPool._idle": lambda _, pool: pool._count,
    "Interpreter._compiled": lambda *_: lua.COMPILED_CACHE_BYTES,
    "Interpreter._json": lambda *_: 1,
    # Fixed when an interpreter or the pool of workers is created.
    "Interpreter._sandbox|Json._settings|_WorkerPool._create[]": _unbounded,
    "ScriptLimits.memory_bytes": _unbounded,
    # Effects of operator commands: CONFIG SET, CLIENT PAUSE and a delayed ``flush_all``.
    "Backend.settings": lambda *_: len(config.NO_EFFECT_SETTINGS),
    "_Window._samples": _recent_samples,
    "timer Pause._check_expiry": lambda *_: 1,
    "MemcachedBackend._flush_timers|timer MemcachedBackend._flush": lambda *_: 1,
    # These hold no resources: totals of work and statistics of other nodes.
    "Meter.bytes|Meter.steps|PythonMeter.bytes|PythonMeter.steps": _unbounded,
    "NodeStatistics.bytes|GroupReport.bytes|MoveStatus.bytes": _unbounded,
    "Demand.used|ReplicaBudget.held_bytes": _unbounded,
    # The simulator's own record of the keys that the last entry evicted.
    "Table.evicted": _unbounded,
}
"""Resources that may legitimately grow after startup, each with a bound for an idle node.

A key lists values of ``Holding.location``, separated by ``|``. The only wildcard is ``*``.
"""


class LeakChecker:
    """Compares the resources that each node holds with a baseline taken at startup."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._baseline: Counter[str] = Counter()
        """The largest amount of each resource that any node held at its first start."""
        self._started: set[str] = set()
        self._variants: set[tuple[bool, int]] = set()
        """The kinds of nodes in the baseline, as (uses the C extension, number of replicas)."""
        self._replica_variants: set[bool] = set()
        self._deleting: set[int] = set()
        """Groups whose keys are being deleted."""

    def on_started(self, node: SimNode) -> None:
        """Add a node's first start to the baseline, unless its variant is already included."""
        variant = node.native, len(node.replicas)
        if node.name not in self._started and variant not in self._variants:
            self._variants.add(variant)
            for location, _, amount, _ in self._holdings(node):
                self._baseline[location] = max(self._baseline[location], amount)
        self._started.add(node.name)

    def on_replica(self, node: SimNode) -> None:
        """Add the first replica of each implementation to the baseline. A blank node has none."""
        if node.process.alive and node.hosted and node.native not in self._replica_variants:
            self._replica_variants.add(node.native)
            for location, path, amount, _ in self._holdings(node):
                if "replicas[]" in path:
                    self._baseline[location] = max(self._baseline[location], amount)

    def check(self) -> None:
        """Disconnect all clients, delete all keys, and report leaks. All faults must have ended."""
        scheduler, nodes = self._scheduler, self._cluster.nodes
        flush = scheduler.make_rng("leaks").random() < FLUSH_PROBABILITY
        self._disconnect_clients()
        suspects: dict[str, dict[str, Holding] | None] = dict.fromkeys(nodes)
        for delay_s in SAMPLE_DELAYS_S:
            # Delete in every round, because abandoned client requests may still write.
            if self._delete_keys(flush):
                scheduler.run_until(
                    lambda: not self._deleting, scheduler.now + 2 * REQUEST_TIMEOUT_S
                )
            scheduler.run(scheduler.now + delay_s)
            for name, before in list(suspects.items()):
                # With many groups, a different state check could be running in every sample.
                scheduler.run_until(partial(_is_between_checks, nodes[name]), scheduler.now + 0.5)
                found = self._excess(nodes[name])
                suspects[name] = {p: found[p] for p in found if before is None or p in before}
                if not suspects[name]:
                    del suspects[name]
            if not suspects:
                return
        for name, held in suspects.items():
            leaks = [*(held or {}).values()]
            if all(DISCARDED_PATH in x.path for x in leaks) and self._await_reclaim(nodes[name]):
                remaining = self._excess(nodes[name])
                leaks = [remaining[x.location] for x in leaks if x.location in remaining]
            if not leaks:
                continue
            details = ", ".join(f"{leak.path} = {leak.amount}" for leak in leaks)
            scheduler.violation(
                "resource leak",
                f"{name} still holds resources after all keys were deleted and all clients"
                f" disconnected: {details}",
            )

    def _await_reclaim(self, node: SimNode) -> bool:
        """Run while ``node`` keeps freeing discarded objects, and return whether it freed them all.

        With reduced limits (see ``knobs``), this can take longer than ``SAMPLE_DELAYS_S``.
        """
        before = math.inf
        while left := sum(abs(x.amount) for x in self._holdings(node) if DISCARDED_PATH in x.path):
            if left >= before:
                return False
            before = left
            self._scheduler.run(self._scheduler.now + RECLAIM_PROGRESS_S)
        return True

    def _disconnect_clients(self) -> None:
        """Kill the client process while some connections are in the middle of a request."""
        clients, scheduler = self._cluster.clients, self._scheduler
        assert clients is not None

        async def send_partial_request(name: str, port: int) -> None:
            transport = await self._cluster.network.connect(clients, name, port, asyncio.Protocol)
            transport.write(PARTIAL_REQUESTS[port] + bytes(9000))

        name = scheduler.make_rng("last clients").choice(self._cluster.names)
        for port in PARTIAL_REQUESTS:
            clients.call_soon(clients.loop.create_task, send_partial_request(name, port))
        scheduler.run(scheduler.now + PARTIAL_REQUEST_S)
        # TCP keep-alive, which is not simulated, would detect these half-open connections.
        for connection in list(self._cluster.network.connections.values()):
            if connection.client.host.startswith(CLIENTS) and connection.client.lost:
                connection.kill()
        clients.crash()

    def _delete_keys(self, flush: bool) -> bool:
        """Start deleting or flushing all keys, and return whether any existed."""
        self._deleting = deleting = set[int]()
        for group in range(self._cluster.groups):
            node, replica = self._cluster.replicas(group)[0]
            if keys := [key for key, _ in table.rows(replica.machine.cache.table)]:
                deleting.add(group)
                ops = [Clear()] if flush else [Delete(key) for key in keys]
                submit = partial(node.submit, ops, node.now() + REQUEST_TIMEOUT_S, group=group)
                node.process.call_soon(submit, lambda _, group=group: deleting.discard(group))
        return len(deleting) > 0

    def _excess(self, node: SimNode) -> dict[str, Holding]:
        """Return the resources that exceed both the baseline and their bound in ``ALLOWED``."""
        return {
            holding.location: holding
            for holding in self._holdings(node)
            if not 0 < holding.amount <= self._baseline[holding.location]
            and not 0 < holding.amount <= _bound(holding.location)(node, holding.owner)
        }

    def _holdings(self, node: SimNode) -> Iterator[Holding]:
        bounded_keys = (*self._cluster.names, *range(self._cluster.groups))
        for holding in census({"": node, "front_ends": node.front_ends}, bounded_keys):
            # The contents of a table of idempotency sessions outlive the keys.
            if ".machine.sessions." not in holding.path or "held_for_snapshots" in holding.path:
                yield holding
        for replica in node.hosted.values():
            if count := len((table := replica.machine.sessions.clients).records):
                yield Holding("SessionTable.records", "machine.sessions.clients", count, table)
        for location, amount in Counter(self._os_resources(node)).items():
            yield Holding(location, location, amount, self._cluster.disks[node.name])

    def _os_resources(self, node: SimNode) -> Iterator[str]:
        """Yield a ``Holding.location`` for each timer, task, connection and file of ``node``."""
        process, runtime = node.process, self._cluster.runtimes[node.name]
        for function in self._scheduler.timers_of(process):
            function = getattr(function, "func", function)
            yield f"timer {getattr(function, '__qualname__', type(function).__name__)}"
        for task in process.loop.tasks:
            yield f"task {getattr(task.get_coro(), '__qualname__', '')}"
        for connection in self._cluster.network.connections.values():
            for end in (connection.client, connection.server):
                if end.process is process and not end.lost:
                    other = "client" if connection.client.host.startswith(CLIENTS) else "node"
                    yield f"connection to a {other}"
        files = self._cluster.disks[node.name].entries
        for kind, paths in (("open", runtime.system_calls.open_paths()), ("file", [*files])):
            for path in paths:
                yield f"{kind} {re.sub('[0-9]+', 'N', path.removeprefix('/data/'))}"


def _is_between_checks(node: SimNode) -> bool:
    return all(each.raft.state_check._chunks is None for each in node.hosted.values())


@cache
def _bound(location: str) -> Bound:
    for locations, bound in ALLOWED.items():
        for pattern in locations.split("|"):
            if pattern == location or (
                "*" in pattern and re.fullmatch(re.escape(pattern).replace(r"\*", ".*"), location)
            ):
                return bound
    return lambda *_: 0


class NativeMemoryTracker:
    """A context manager that detects native memory leaks in one simulation run.

    It disables garbage collection, whose timing would depend on earlier runs. On exit, it frees the
    simulation's objects and counts the memory blocks that the C extension has not released. Older
    objects are frozen until then, because freeing them could mask a leak.
    """

    def __init__(self) -> None:
        self.leaked_blocks: int | None = None
        """Number of leaked blocks, or None if the run's objects could not be freed."""
        self._cluster: Cluster | None = None

    def __enter__(self) -> NativeMemoryTracker:
        gc.collect()
        gc.freeze()  # later collections and searches cover only this run's objects
        self._gc_was_enabled, self._blocks_before = gc.isenabled(), _count_blocks()
        gc.disable()
        return self

    def watch(self, cluster: Cluster) -> None:
        """Register ``cluster``, so that its processes are killed on exit."""
        self._cluster = cluster

    def _end_processes(self) -> Callable[[], object]:
        """Kill all processes, whose pending tasks and greenlets would keep the nodes alive.

        Return a weak reference to the scheduler, which is cleared once the run is unreachable.
        """
        cluster, self._cluster = self._cluster, None
        if cluster is None:
            return lambda: None
        cluster.scheduler.trace = None
        previous_logging = trace_logs(None)
        for each in [x for x in gc.get_objects() if type(x) in (Process, Allowance)]:
            if isinstance(each, Process):
                each.crash()
            else:
                each.now = float  # the collector cannot see this cycle through a native ``Meter``
        # The garbage collector cannot free the stack of a suspended greenlet.
        for stack in [x for x in gc.get_objects() if type(x) in (Fiber, greenlet)]:
            if isinstance(stack, Fiber):
                stack.cancel()
            elif stack and stack.parent is not None:
                stack.parent = getcurrent()
                stack.throw()
        structlog.configure(**previous_logging)
        return weakref.ref(cluster.scheduler)

    def __exit__(self, *_: object) -> None:
        run = self._end_processes()
        gc.collect()
        # Closing a suspended generator can resurrect the run after ``run`` has been cleared. Such a
        # pass frees nothing, so collection continues until the number of objects is stable too.
        while _count_blocks() > self._blocks_before:
            objects = len(gc.get_objects())
            if not gc.collect() and len(gc.get_objects()) == objects:
                break
        if run() is None:
            self.leaked_blocks = max(0, _count_blocks() - self._blocks_before)
        if self._gc_was_enabled:
            gc.enable()


def _count_blocks() -> int:
    while free_dropped(1000):
        pass
    return core.count_blocks()
