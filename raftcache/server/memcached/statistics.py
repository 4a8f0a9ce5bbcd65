"""``stats``: what memcached's monitoring asks for. Names are memcached's. What a node has not, such
as slabs, is left out or 0.

Commands, bytes and connections are those of this node's memcached clients; entries and memory are
those of its replicas.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from raftcache.server.memcached.backend import Backend
from raftcache.server.net.connection import ClientConnection

VERSION: Final = "1.6.18"
"""The version of memcached whose replies these are."""
MOST_CONNECTIONS: Final = 256
"""Connections that ``stats conns`` shows, the oldest ones."""
_STORING: Final = ("set", "add", "replace", "append", "prepend", "cas", "ms")
_KINDS: Final = ("touch", "delete", "incr", "decr", "cas")

Statistics = dict[str, str | int]


def general(backend: Backend) -> Statistics:
    """``stats``."""
    service, clients, counters = backend.service, backend.context.clients, backend.counters
    counters.add_bytes()
    groups, calls, found = service.status().groups, counters.calls, counters.found
    user, system, *_ = os.times()
    return {
        "pid": os.getpid(),
        "uptime": int(service.now() - counters.started),
        "time": int(service.wall()),
        "version": VERSION,
        "pointer_size": 64,
        "rusage_user": f"{user:.6f}",
        "rusage_system": f"{system:.6f}",
        "max_connections": clients.most,
        "curr_connections": clients.count,
        "total_connections": counters.accepted,
        "rejected_connections": counters.rejected,
        "cmd_get": counters.get_hits + counters.get_misses,
        "cmd_set": sum(calls[name] for name in _STORING),
        "cmd_flush": calls["flush_all"],
        "cmd_touch": found["touch", True] + found["touch", False],
        "cmd_meta": calls["me"],
        "get_hits": counters.get_hits,
        "get_misses": counters.get_misses,
        **{
            f"{kind}_{word}": found[kind, there]
            for kind in _KINDS
            for word, there in (("hits", True), ("misses", False))
        },
        "cas_badval": found["badval", False],
        "bytes_read": counters.received_bytes,
        "bytes_written": counters.sent_bytes,
        "limit_maxbytes": sum(group.budget_bytes for group in groups),
        "accepting_conns": 1,
        "listen_disabled_num": 0,
        "threads": 1,
        "conn_yields": 0,
        "bytes": sum(group.bytes for group in groups),
        "curr_items": sum(group.entries for group in groups),
        "total_items": counters.stored,
        "evictions": sum(group.evictions for group in groups),
        "reclaimed": sum(group.expirations for group in groups),
    }


def _settings(backend: Backend) -> Statistics:
    status, limits = backend.service.status(), backend.limits
    guarded = "yes" if backend.context.access.guarded else "no"
    sasl = "yes" if backend.context.access.has_logins else "no"
    return {
        "maxbytes": sum(group.budget_bytes for group in status.groups),
        "maxconns": backend.context.clients.most,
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
        "auth_enabled_ascii": guarded,
        "item_size_max": limits.max_value_bytes,
        "maxconns_fast": "yes",
        "lru_crawler": "no",
        "lru_maintainer_thread": "no",
        "flush_enabled": "yes",
        "dump_enabled": "no",
        "idle_timeout": 0,
        "ssl_enabled": "no",
    }


def _slabs(backend: Backend) -> Statistics:
    groups = backend.service.status().groups
    return {"active_slabs": 0, "total_malloced": sum(group.bytes for group in groups)}


def _connections(backend: Backend) -> Statistics:
    shown: Statistics = {}
    connections: Iterable[ClientConnection] = backend.counters.connections
    for each in islice(connections, MOST_CONNECTIONS):
        shown[f"{each.file}:addr"] = f"tcp:{each.address}"
        shown[f"{each.file}:state"] = "conn_read"
        shown[f"{each.file}:secs_since_last_cmd"] = int(each.idle_s)
    return shown


STATISTICS: Final[dict[bytes, Callable[[Backend], Statistics]]] = {
    b"": general,
    b"settings": _settings,
    b"slabs": _slabs,
    b"items": lambda backend: {},
    b"sizes": lambda backend: {"sizes_status": "disabled"},
    b"extstore": lambda backend: {},
    b"conns": _connections,
}
"""Functions for ``stats``, by the word after it."""
