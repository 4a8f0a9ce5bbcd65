"""The output of ``stats``, with the names that memcached monitoring tools expect.

Statistics that do not apply, such as those for slabs, are omitted or 0. Command, byte and
connection counts cover this node's memcached clients; item and memory statistics cover its
replicas.
"""

import os
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from raftcache.compat.memcached.backend import MemcachedBackend
from raftcache.server.net.connection import ClientConnection

VERSION: Final = "1.6.18"
"""The memcached version whose replies are emulated."""
MAX_LISTED_CONNECTIONS: Final = 256
"""Maximum number of connections in ``stats conns``, oldest first."""
_STORAGE_COMMANDS: Final = ("set", "add", "replace", "append", "prepend", "cas", "ms")
_KINDS: Final = ("touch", "delete", "incr", "decr", "cas")

Statistics = dict[str, str | int]


def general(backend: MemcachedBackend) -> Statistics:
    """Return the statistics for ``stats`` without an argument."""
    service = backend.service
    clients = backend.context.clients
    counters = backend.counters
    counters.collect_bytes()
    status = service.reporter.status()
    calls = counters.calls
    lookups = counters.lookups
    groups = status.groups
    memory = status.memory
    user, system, *_ = os.times()
    return {
        "pid": os.getpid(),
        "uptime": int(service.now() - counters.started),
        "time": int(service.wall()),
        "version": VERSION,
        "pointer_size": 64,
        "rusage_user": f"{user:.6f}",
        "rusage_system": f"{system:.6f}",
        "max_connections": clients.max_clients,
        "curr_connections": clients.count,
        "total_connections": counters.accepted,
        "rejected_connections": counters.rejected,
        "cmd_get": counters.get_hits + counters.get_misses,
        "cmd_set": sum(calls[name] for name in _STORAGE_COMMANDS),
        "cmd_flush": calls["flush_all"],
        "cmd_touch": lookups["touch", True] + lookups["touch", False],
        "cmd_meta": calls["me"],
        "get_hits": counters.get_hits,
        "get_misses": counters.get_misses,
        **{
            f"{kind}_{suffix}": lookups[kind, hit]
            for kind in _KINDS
            for suffix, hit in (("hits", True), ("misses", False))
        },
        "cas_badval": lookups["badval", False],
        "bytes_read": counters.received_bytes,
        "bytes_written": counters.sent_bytes,
        "limit_maxbytes": status.capacity_bytes,
        "accepting_conns": 1,
        "listen_disabled_num": 0,
        "threads": 1,
        "conn_yields": 0,
        "bytes": sum(group.bytes for group in groups),
        "curr_items": sum(group.entries for group in groups),
        "total_items": counters.stored,
        "evictions": sum(group.evictions for group in groups),
        "reclaimed": sum(group.expirations for group in groups),
        "store_no_memory": memory.node_rejected_writes,
    }


def _settings(backend: MemcachedBackend) -> Statistics:
    status = backend.service.reporter.status()
    limits = backend.limits
    ascii_auth = "yes" if backend.context.access.requires_auth else "no"
    sasl = "yes" if backend.context.access.has_logins else "no"
    return {
        "maxbytes": status.capacity_bytes,
        "maxconns": backend.context.clients.max_clients,
        "tcpport": backend.counters.port,
        "udpport": 0,
        "verbosity": 0,
        "evictions": "off" if status.policy == "noeviction" else "on",
        "num_threads": 1,
        "stat_key_prefix": ":",
        "detail_enabled": "no",
        "cas_enabled": "yes",
        "binding_protocol": "auto-negotiate",
        "auth_enabled_sasl": sasl,
        "auth_enabled_ascii": ascii_auth,
        "item_size_max": limits.max_value_bytes,
        "maxconns_fast": "yes",
        "lru_crawler": "no",
        "lru_maintainer_thread": "no",
        "flush_enabled": "yes",
        "dump_enabled": "no",
        "idle_timeout": 0,
        "ssl_enabled": "no",
    }


def _slabs(backend: MemcachedBackend) -> Statistics:
    groups = backend.service.reporter.status().groups
    return {"active_slabs": 0, "total_malloced": sum(group.bytes for group in groups)}


def _connections(backend: MemcachedBackend) -> Statistics:
    stats: Statistics = {}
    connections: Iterable[ClientConnection] = backend.counters.connections
    for each in islice(connections, MAX_LISTED_CONNECTIONS):
        stats[f"{each.fileno}:addr"] = f"tcp:{each.address}"
        stats[f"{each.fileno}:state"] = "conn_read"
        stats[f"{each.fileno}:secs_since_last_cmd"] = int(each.idle_s)
    return stats


STATISTICS: Final[dict[bytes, Callable[[MemcachedBackend], Statistics]]] = {
    b"": general,
    b"settings": _settings,
    b"slabs": _slabs,
    b"items": lambda backend: {},
    b"sizes": lambda backend: {"sizes_status": "disabled"},
    b"extstore": lambda backend: {},
    b"conns": _connections,
}
