"""``INFO``, ``TIME``, ``ROLE`` and other server status commands."""

import os
import platform
import sys
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache import __version__
from raftcache.cluster.messages import Topic
from raftcache.cluster.status_schema import GroupStatus, MemoryStatus
from raftcache.compat.redis.commands.spec import CONNECTION, SERVER, CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.sentinel import role
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import (
    EMPTY,
    REDIS_VERSION,
    RedisError,
    array,
    bulk,
    encode,
    integer,
    verbatim,
)
from raftcache.compat.redis.server.session import Session
from raftcache.runtime.counters import Histogram
from raftcache.runtime.process import resident_bytes, system_bytes

_command = partial(CommandSpec, "server")

NON_DEFAULT_SECTIONS: Final = ("Commandstats", "Latencystats")
"""Sections that are included only if requested by name or with ``all``."""
PERCENTILES: Final = (50.0, 99.0, 99.9)
RATE_WINDOW_S: Final = 1.0
"""Minimum window over which rates such as ``instantaneous_ops_per_sec`` are measured."""


@_command(
    "info",
    -1,
    "loading stale",
    acl="+dangerous",
    summary="Returns information and statistics about the node.",
)
def info(session: Session, args: list[bytes]) -> Plan:
    requested = {arg.decode(errors="replace").lower() for arg in args[1:]}
    include_defaults = not requested or "default" in requested
    include_all = bool(requested & {"all", "everything"})
    sections = _sections(session)
    lines: list[str] = []
    for name, fields in sections.items():
        if (
            include_all
            or (include_defaults and name not in NON_DEFAULT_SECTIONS)
            or name.lower() in requested
        ):
            lines += [f"# {name}", *(f"{field}:{value}" for field, value in fields.items()), ""]
    return verbatim("\r\n".join(lines).encode(), session.resp3)


def _sections(session: Session) -> dict[str, dict[str, object]]:
    """Return all sections of ``INFO``, omitting Redis fields that do not apply."""
    backend = session.backend
    counters = backend.counters
    status = backend.service.reporter.status()
    uptime = int(backend.now() - backend.started_at)
    reported_groups = session.groups()
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "raftcache_version": __version__,
            "redis_mode": "standalone",
            "os": f"{platform.system()} {platform.release()} {platform.machine()}",
            "arch_bits": 64 if sys.maxsize > 2**32 else 32,
            "process_id": os.getpid(),
            "run_id": backend.run_id,
            "tcp_port": backend.counters.port,
            "server_time_usec": int(backend.service.wall() * 1e6),
            "uptime_in_seconds": uptime,
            "uptime_in_days": uptime // 86400,
        },
        "Clients": _clients(session),
        "Memory": _memory(backend, status.groups, status.policy) | _memory_pressure(status.memory),
        "Persistence": _persistence(backend, status.groups),
        "Stats": _statistics(backend, status.groups) | _memory_event_fields(status.memory),
        "Replication": _replication(session)
        | {
            "connected_slaves": 0,
            "master_failover_state": "no-failover",
            "master_replid": backend.run_id,
            "master_repl_offset": sum(group.commit_index for group in status.groups),
            "raft_groups": len(status.groups),
            "raft_groups_led": sum(group.role == "leader" for group in status.groups),
        },
        "CPU": {
            f"used_cpu_{name}": f"{seconds:.6f}"
            for name, seconds in zip(
                ("user", "sys", "user_children", "sys_children"), os.times(), strict=False
            )
        },
        "Modules": {},
        "Commandstats": {
            f"cmdstat_{name}": _command_stats(histogram)
            for name, histogram in counters.seconds.items()
        },
        "Errorstats": {
            f"errorstat_{prefix}": f"count={count}" for prefix, count in counters.errors.items()
        },
        "Latencystats": {
            f"latency_percentiles_usec_{name}": ",".join(
                f"p{percent:g}={histogram.quantile(percent / 100) * 1e6:.3f}"
                for percent in PERCENTILES
            )
            for name, histogram in counters.seconds.items()
        },
        # Libraries that check this field and find a standalone server keep treating it as one.
        # ``redis-cli --cluster`` and older cluster clients, which set no library name, check it
        # before they request the topology.
        "Cluster": {"cluster_enabled": int(session.cluster_aware or not session.library)},
        "Keyspace": _keyspace([g for g in status.groups if g.id in reported_groups]),
    }


def _clients(session: Session) -> dict[str, object]:
    sessions = session.backend.sessions()
    watching = [len(each.watched) for each in sessions if each.watched]
    return {
        "connected_clients": len(sessions),
        "maxclients": session.backend.context.clients.max_clients,
        "blocked_clients": sum(1 for each in sessions if each.blocked),
        "tracking_clients": sum(1 for each in sessions if each.tracker),
        "pubsub_clients": sum(1 for each in sessions if each.subscriber),
        "watching_clients": len(watching),
        "total_watched_keys": sum(watching),
    }


def _memory(backend: Backend, groups: Sequence[GroupStatus], policy: str) -> dict[str, object]:
    """Return the ``Memory`` section, in which ``used_memory`` covers only the entries."""
    used = sum(group.bytes for group in groups)
    limit = backend.service.budgets.capacity(backend.service.name)
    sizes = {
        "used_memory": used,
        "used_memory_rss": resident_bytes(),
        "total_system_memory": system_bytes(),
        "maxmemory": limit,
    }
    fields: dict[str, object] = {}
    for name, size in sizes.items():
        if size is not None:
            fields |= {name: size, f"{name}_human": format_size(size)}
    resident = sizes["used_memory_rss"]
    if used and resident is not None:
        fields["mem_fragmentation_ratio"] = f"{resident / used:.2f}"
    return fields | {
        "used_memory_dataset": used,
        "maxmemory_policy": policy,
        "mem_clients_normal": backend.context.clients.memory.used_bytes,
        "number_of_cached_scripts": len(backend.redis.scripts),
    }


def _memory_pressure(memory: MemoryStatus) -> dict[str, object]:
    fields: dict[str, object] = {}
    if bound := memory.resident_bound_bytes:
        fields = {"used_memory_rss_bound": bound, "used_memory_rss_bound_human": format_size(bound)}
    return fields | _fullest_group_fields(memory)


def format_size(size: int) -> str:
    """Format a size in bytes as Redis does, for example ``1.50M``."""
    if size < 1024:
        return f"{size}B"
    power = min((size.bit_length() - 1) // 10, 5)
    return f"{size / 1024**power:.2f}{'BKMGTP'[power]}"


def _persistence(backend: Backend, groups: Sequence[GroupStatus]) -> dict[str, object]:
    """Return the ``Persistence`` section. The WAL is reported as an AOF with no unsaved changes."""
    fields: dict[str, object] = {"loading": 0, "aof_enabled": int(backend.service.durable)}
    if backend.service.durable:
        fields |= {
            "rdb_changes_since_last_save": 0,
            "rdb_bgsave_in_progress": 0,
            "rdb_last_save_time": int(backend.service.wall()),
            "rdb_last_bgsave_status": "ok",
            "aof_rewrite_in_progress": 0,
            "aof_last_write_status": "ok"
            if all(group.disk_writable for group in groups)
            else "err",
        }
    return fields


def _fullest_group_fields(memory: MemoryStatus) -> dict[str, str | int]:
    group = memory.groups[memory.fullest_group]
    return {
        "fullest_group": group.id,
        "fullest_group_state": group.state,
        "fullest_group_used_bytes": group.bytes,
        "fullest_group_non_evictable_bytes": group.pinned_bytes,
        "fullest_group_limit_bytes": group.limit_bytes,
    }


def _memory_event_fields(memory: MemoryStatus) -> dict[str, int]:
    return {
        "oom_rejected_writes": memory.node_rejected_writes,
        "cluster_oom_rejected_writes": sum(group.rejected_writes for group in memory.groups),
        "cluster_evicted_keys": sum(group.evictions for group in memory.groups),
    }


def _statistics(backend: Backend, groups: Sequence[GroupStatus]) -> dict[str, object]:
    counters = backend.counters
    topics = backend.redis.channels.subscriptions.topics
    commands, received, sent = backend.shared(Rates).per_second()
    return {
        "total_connections_received": counters.accepted,
        "total_commands_processed": counters.commands,
        "instantaneous_ops_per_sec": round(commands),
        "total_net_input_bytes": counters.received_bytes,
        "total_net_output_bytes": counters.sent_bytes,
        "instantaneous_input_kbps": f"{received / 1024:.2f}",
        "instantaneous_output_kbps": f"{sent / 1024:.2f}",
        "rejected_connections": counters.rejected,
        "total_error_replies": sum(counters.errors.values()),
        **_acl_denials(backend),
        "expired_keys": sum(group.expirations for group in groups),
        "evicted_keys": sum(group.evictions for group in groups),
        "evicted_clients": backend.context.clients.memory.evicted,
        "keyspace_hits": sum(group.hits for group in groups),
        "keyspace_misses": sum(group.misses for group in groups),
        "pubsub_channels": len(topics[Topic.CHANNEL]),
        "pubsub_patterns": len(topics[Topic.PATTERN]),
        "pubsubshard_channels": len(topics[Topic.SHARD_CHANNEL]),
    }


def _acl_denials(backend: Backend) -> dict[str, int]:
    """Return the authentication failures and ACL denials of all listeners, under Redis's names."""
    names = {"": "auth", "command": "cmd", "key": "key", "channel": "channel", "database": "db"}
    found = dict.fromkeys(names, 0)
    for (event, _, reason), count in backend.context.audit.counts.items():
        if event in ("auth_failure", "denial") and reason in found:
            found[reason] += count
    return {f"acl_access_denied_{names[reason]}": count for reason, count in found.items()}


class Rates:
    """Recent traffic rates for ``INFO``, from samples taken periodically and on request."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._last = self._previous = self._counts()

    def _counts(self) -> tuple[float, int, int, int]:
        counters = self._backend.counters
        counters.collect_bytes()
        sizes = counters.received_bytes, counters.sent_bytes
        return self._backend.now(), counters.commands, *sizes

    def sample(self) -> None:
        """Sample the counters, unless the last sample is more recent than ``RATE_WINDOW_S``."""
        counts = self._counts()
        if counts[0] >= self._last[0] + RATE_WINDOW_S:
            self._previous, self._last = self._last, counts

    def per_second(self) -> list[float]:
        """Return the commands, received bytes and sent bytes per second."""
        now, *counts = self._counts()
        sampled_at, *earlier = (
            self._last if now >= self._last[0] + RATE_WINDOW_S else self._previous
        )
        self.sample()
        # The counters decrease after ``CONFIG RESETSTAT``.
        elapsed_s = max(now - sampled_at, RATE_WINDOW_S)
        return [max(0, new - old) / elapsed_s for new, old in zip(counts, earlier, strict=True)]


def _command_stats(seconds: Histogram) -> str:
    """Format a line of ``Commandstats``. Unlike in Redis, the times include waiting."""
    calls = seconds.count
    microseconds = seconds.total * 1e6
    per_call = microseconds / calls if calls else 0.0
    return f"calls={calls},usec={microseconds:.0f},usec_per_call={per_call:.2f}"


def _keyspace(groups: Sequence[GroupStatus]) -> dict[str, object]:
    """Return the ``Keyspace`` section for the given local replicas."""
    entries = Counter[int]()
    expiring = Counter[int]()
    for group in groups:
        for database, number, expires in group.databases:
            entries[database] += number
            expiring[database] += expires
    return {
        f"db{database}": f"keys={entries[database]},expires={expiring[database]}"
        for database in sorted(entries)
    }


@_command("time", 1, "loading stale fast", over_http=True, summary="Returns the current Unix time.")
def time_(session: Session, args: list[bytes]) -> Plan:
    service = session.backend.service
    if service.is_isolated():
        raise RedisError(
            "CLUSTERDOWN This node is partitioned from the cluster, so its cluster time may be"
            " wrong"
        )
    wall = service.wall()
    seconds, rest = divmod(int(wall * 1_000_000), 1_000_000)
    return array([bulk(b"%d" % seconds), bulk(b"%d" % rest)])


def _replication(session: Session) -> dict[str, object]:
    name, host, port = role(session)
    if name == "master":
        return {"role": name}
    return {
        "role": name,
        "master_host": host,
        "master_port": port,
        "master_link_status": "down",
    }


@_command(
    "role",
    1,
    CONNECTION,
    acl="+admin +dangerous",
    summary="Returns the replication role of the node.",
)
def role_(session: Session, args: list[bytes]) -> Plan:
    name, host, port = role(session)
    if name == "master":
        return array([bulk(b"master"), integer(0), EMPTY])
    return encode([name, host, port, "connect", -1], session.resp3)


@_command(
    "lastsave",
    1,
    "loading stale fast",
    acl="+admin +dangerous",
    summary="Returns the Unix time of the last save.",
)
def lastsave(session: Session, args: list[bytes]) -> Plan:
    return integer(int(session.backend.service.wall()))


@_command(
    "shutdown",
    -1,
    f"admin {SERVER} allow_busy",
    summary="Returns an error, because clients cannot stop a node.",
)
def shutdown(session: Session, args: list[bytes]) -> Plan:
    raise RedisError("ERR SHUTDOWN is not supported; send SIGTERM to the node's process instead")
