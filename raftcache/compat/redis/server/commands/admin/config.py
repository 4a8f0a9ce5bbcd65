"""``CONFIG``: reads settings under their Redis names, and changes some of them at runtime.

``maxmemory-policy`` and ``notify-keyspace-events`` are replicated through the log of every group,
because all replicas must agree on them. ``maxmemory`` is stored in the log of group 0, whose leader
divides it among the groups. Other changes apply only to the local node and
last until it restarts. Settings that have no effect in raftcache, such as ``save``, are accepted
because applications set them at startup. Settings that require a restart are rejected with an error
that names the raftcache equivalent.
"""

import math
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import structlog

from raftcache.cache.databases import DATABASES
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.keyspace.glob import Glob
from raftcache.cache.ops import ConfigOverride, Status
from raftcache.compat.redis.commands.sampling import pattern_argument
from raftcache.compat.redis.commands.spec import SERVER, CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.slowlog import MAX_ENTRIES, SlowLog
from raftcache.compat.redis.server.permissions import log_change
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import OK, RedisError, Reply, encode
from raftcache.compat.redis.server.session import Session
from raftcache.config.types import POLICY_ALIASES, effective_policy, event_flags
from raftcache.runtime.process import allow_clients

_log = structlog.get_logger()
_command = partial(CommandSpec, "server")

POLL_INTERVAL_S: Final = 0.005
"""Interval at which ``CONFIG SET`` checks whether the local replicas have applied a change."""
MIN_MEMORY_BYTES: Final = 1024**2
"""Minimum nonzero value of ``maxmemory``, in bytes."""
STARTUP_SETTINGS: Final = {
    "bind": "resp_bind",
    "dir": "data_dir",
    "logfile": "log_format",
    "loglevel": "log_level",
    "lua-time-limit": "max_command_time",
    "port": "resp_bind",
    "proto-max-bulk-len": "max_value_bytes",
    "requirepass": "password",
    "tls-auth-clients": "tls_auth_clients",
    "tls-ca-cert-file": "tls_ca_file",
    "tls-cert-file": "tls_cert_file",
    "tls-key-file": "tls_key_file",
    "tls-port": "resp_bind",
    "unixsocket": "resp_bind",
}
"""The raftcache equivalent of each Redis setting that can be set only at startup."""
_NO_EFFECT_DEFAULTS: Final = """
active-defrag-cycle-max=25 active-defrag-cycle-min=1 active-defrag-ignore-bytes=104857600
active-defrag-max-scan-fields=1000 active-defrag-threshold-lower=10
active-defrag-threshold-upper=100 active-expire-effort=1 activedefrag=no activerehashing=yes
aof-disable-auto-gc=no aof-load-truncated=yes aof-rewrite-incremental-fsync=yes
aof-timestamp-enabled=no aof-use-rdb-preamble=yes appenddirname=appendonlydir
appendfilename=appendonly.aof auto-aof-rewrite-min-size=67108864 auto-aof-rewrite-percentage=100
client-query-buffer-limit=1073741824 dbfilename=dump.rdb dynamic-hz=yes
hash-max-listpack-entries=512 hash-max-listpack-value=64 hash-max-ziplist-entries=512
hash-max-ziplist-value=64 hll-sparse-max-bytes=3000 hz=10 latency-tracking=yes
lazyfree-lazy-eviction=no lazyfree-lazy-expire=no lazyfree-lazy-server-del=no
lazyfree-lazy-user-del=no lazyfree-lazy-user-flush=no lfu-decay-time=1 lfu-log-factor=10
list-compress-depth=0 list-max-listpack-size=-2 list-max-ziplist-size=-2 protected-mode=no
maxmemory-eviction-tenacity=10 maxmemory-samples=5 min-replicas-max-lag=10 min-replicas-to-write=0
min-slaves-max-lag=10 min-slaves-to-write=0 no-appendfsync-on-rewrite=no rdb-del-sync-files=no
rdb-save-incremental-fsync=yes rdbchecksum=yes rdbcompression=yes repl-backlog-size=1048576
repl-backlog-ttl=3600 repl-disable-tcp-nodelay=no repl-diskless-load=disabled repl-diskless-sync=yes
repl-diskless-sync-delay=5 repl-diskless-sync-max-replicas=0 repl-ping-replica-period=10
repl-ping-slave-period=10 repl-timeout=60 replica-announce-ip= replica-announce-port=0
replica-announced=yes replica-ignore-disk-write-errors=no replica-ignore-maxmemory=yes
replica-lazy-flush=no replica-priority=100 replica-read-only=yes replica-serve-stale-data=yes
set-max-intset-entries=512 set-max-listpack-entries=128 set-max-listpack-value=64 slave-announce-ip=
slave-announce-port=0 slave-ignore-maxmemory=yes slave-lazy-flush=no slave-priority=100
slave-read-only=yes slave-serve-stale-data=yes stop-writes-on-bgsave-error=yes
stream-node-max-bytes=4096 stream-node-max-entries=100 zset-max-listpack-entries=128
zset-max-listpack-value=64 zset-max-ziplist-entries=128 zset-max-ziplist-value=64
"""
NO_EFFECT_SETTINGS: Final = {
    "client-output-buffer-limit": (
        "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60"
    ),
    "latency-tracking-info-percentiles": "50 99 99.9",
    **dict(pair.split("=") for pair in _NO_EFFECT_DEFAULTS.split()),
}
"""Defaults of the Redis settings that are stored and reported, but have no effect."""
IGNORED_SETTINGS: Final = frozenset(
    {"appendfsync", "appendonly", "latency-monitor-threshold", "save"}
)
"""Settings for which ``CONFIG SET`` accepts any value but keeps the current one."""
IMMUTABLE_SETTINGS: Final = {
    "daemonize": "no",
    "databases": str(DATABASES),
    "io-threads": "1",
    "supervised": "no",
}
"""Settings with a constant value, which ``CONFIG SET`` rejects."""


@_command(
    "config",
    -2,
    f"admin {SERVER}",
    secret_at=3,
    subcommands={"get": -3, "resetstat": 2, "rewrite": 2, "set": -4},
    current_acls="set",
    summary="Reads and changes settings.",
)
def config(session: Session, args: list[bytes]) -> Plan:
    backend = session.backend
    name = args[1].upper()
    if name == b"GET":
        settings = _configuration(backend)
        globs = [Glob(pattern_argument(arg).lower()) for arg in args[2:]]
        found = {k: v for k, v in settings.items() if any(g.matches(k.encode()) for g in globs)}
        return encode(found, session.resp3)
    if name == b"RESETSTAT":
        backend.counters.reset()
        return OK
    if name == b"SET":
        return _set(session, args[2:])
    raise RedisError(
        "ERR CONFIG REWRITE is not supported; edit the configuration file to make a change"
        " permanent"
    )


def _configuration(backend: Backend) -> dict[str, Reply]:
    """Return all settings that ``CONFIG GET`` reports."""
    status = backend.service.reporter.status()
    log = backend.shared(SlowLog)
    limit = min(map(backend.service.budgets.capacity, backend.topology.listed))  # same on all nodes
    slow = log.slower_than_s
    return {
        **NO_EFFECT_SETTINGS,
        **IMMUTABLE_SETTINGS,
        **backend.settings,
        "port": backend.counters.addresses.get("plain", "0"),
        "tls-port": backend.counters.addresses.get("tls", "0"),
        "unixsocket": backend.counters.addresses.get("unix", ""),
        "tcp-keepalive": str(round(backend.context.tcp_keepalive_s)),
        "maxmemory": str(limit),
        "maxmemory-policy": status.policy,
        "maxmemory-clients": str(backend.context.clients.memory.max_bytes),
        "maxclients": str(backend.context.clients.max_clients),
        "timeout": str(round(backend.idle_timeout_s)),
        "proto-max-bulk-len": str(backend.limits.max_value_bytes),
        "slowlog-log-slower-than": str(-1 if math.isinf(slow) else round(slow * 1e6)),
        "slowlog-max-len": str(log.entries.maxlen),
        "latency-monitor-threshold": "0",
        "notify-keyspace-events": backend.redis.feeds.flags(0),
        "save": "",
        "appendonly": "yes" if backend.service.durable else "no",
        "appendfsync": "always" if backend.service.durable else "no",
    }


# -- CONFIG SET

ConfigChange = Callable[[], None] | dict[str, Any]
"""A validated change: a function that applies it locally, or fields of a ``ConfigOverride``."""


def _set(session: Session, args: Sequence[bytes]) -> Plan:
    """Handle ``CONFIG SET name value ...``. If any setting is rejected, none is changed."""
    if len(args) % 2:
        raise RedisError("ERR syntax error")
    backend = session.backend
    changes: dict[str, ConfigChange] = {}
    for raw_name, value in zip(args[::2], args[1::2], strict=True):
        name = raw_name.decode(errors="replace").lower()
        try:
            if name in changes:
                raise ValueError("duplicate parameter")
            changes[name] = _prepare_change(backend, name, value)
        except ValueError as exc:
            raise RedisError(
                f"ERR CONFIG SET failed (possibly related to argument '{name}') - {exc}"
            ) from None
    replicated: dict[str, Any] = {}
    for change in changes.values():
        if callable(change):
            change()
        else:
            replicated |= change
    record_change = partial(log_change, session, "config|set", target=" ".join(changes).encode())
    if replicated:
        return partial(_apply_override, session, ConfigOverride(**replicated), record_change)
    record_change()
    return OK


async def _apply_override(
    session: Session, requested: ConfigOverride, record_change: Callable[[], None]
) -> bytes:
    """Submit an override, and wait until ``CONFIG GET`` on this node reflects it."""
    backend = session.backend
    record_change()
    policy = effective_policy(requested.policy)
    if requested.policy in POLICY_ALIASES and requested.policy not in backend.logged_aliases:
        backend.logged_aliases.add(requested.policy)
        _log.warning("substituting eviction policy", requested=requested.policy, substitute=policy)
    for override, arcs in (
        (ConfigOverride(None, policy, requested.events), backend.topology.slots.arcs),
        (ConfigOverride(requested.memory_limit), backend.topology.slots.arcs[:1]),
    ):
        results = (
            () if override == ConfigOverride() else await session.submit_to_arcs(override, arcs)
        )
        if any(result.status is not Status.OK for result in results):
            raise RedisError(
                "CLUSTERDOWN Some groups have no leader and may not have applied the change;"
                " retry the command"
            )
    deadline = backend.deadline()
    budgets = backend.service.budgets
    while backend.now() < deadline and not all(
        group.policy == (policy or group.policy)
        and (requested.memory_limit is None or budgets.is_in_effect(requested.memory_limit))
        and requested.events in (None, backend.redis.feeds.flags(group.group))
        for group in backend.service.reporter.status().placement[: backend.groups]
    ):
        await session.sleep(POLL_INTERVAL_S)
    return OK


def _prepare_change(backend: Backend, name: str, value: bytes) -> ConfigChange:
    """Validate a change. An unknown name raises ``RedisError``, and the rest ``ValueError``."""
    if name in _CHANGES:
        return _CHANGES[name](backend, value)
    if name in STARTUP_SETTINGS:
        raise ValueError(
            f"can't be changed at runtime; set {STARTUP_SETTINGS[name]} in the raftcache"
            " configuration and restart the node"
        )
    if name in IMMUTABLE_SETTINGS or name == "tcp-keepalive":
        raise ValueError("can't set immutable config")
    if name in NO_EFFECT_SETTINGS:
        return partial(backend.settings.__setitem__, name, value.decode(errors="replace"))
    if name not in IGNORED_SETTINGS:
        raise RedisError(f"ERR Unknown option or number of arguments for CONFIG SET - '{name}'")
    return lambda: None


def _parse_integer(value: bytes, minimum: int, maximum: int) -> int:
    if not re.fullmatch(rb"-?[0-9]{1,19}", value):
        raise ValueError("argument couldn't be parsed into an integer")
    return _check_range(int(value), minimum, maximum)


def _check_range(number: int, minimum: int, maximum: int) -> int:
    if not minimum <= number <= maximum:
        raise ValueError(f"argument must be between {minimum} and {maximum} inclusive")
    return number


_UNITS: Final = {
    "": 1,
    "b": 1,
    **{unit: 1000**power for power, unit in enumerate("kmg", 1)},
    **{f"{unit}b": 1024**power for power, unit in enumerate("kmg", 1)},
}


def _parse_memory(value: bytes, minimum: int) -> int:
    """Parse a size in Redis notation, such as ``100mb``, and return it in bytes."""
    match = re.fullmatch(r"([0-9]{1,18})([a-z]{0,2})", value.decode(errors="replace").lower())
    if match is None or match[2] not in _UNITS:
        raise ValueError("argument must be a memory value")
    return _check_range(int(match[1]) * _UNITS[match[2]], minimum, 2**63 - 1)


def _max_memory(backend: Backend, value: bytes) -> ConfigChange:
    """Set every node's capacity. Unlike in Redis, 0 restores the configured capacities."""
    limit = _parse_memory(value, 0) and _parse_memory(value, MIN_MEMORY_BYTES)
    for node, member in backend.topology.listed.items():
        if 0 < (capacity := member.profile.max_capacity_bytes) < limit:
            raise ValueError(
                f"the container of {node} can hold at most {capacity} bytes of data; raise its"
                " memory limit first"
            )
    return {"memory_limit": limit}


def _policy(backend: Backend, value: bytes) -> ConfigChange:
    name = value.decode(errors="replace").lower()
    if effective_policy(name) not in RULES:
        raise ValueError("argument(s) must be one of the following: " + ", ".join(RULES))
    return {"policy": name}


def _events(backend: Backend, value: bytes) -> ConfigChange:
    return {"events": event_flags(value.decode(errors="replace"))}


def _max_clients(backend: Backend, value: bytes) -> ConfigChange:
    requested = _parse_integer(value, 1, 2**32 - 1)
    if requested > (slots := backend.context.max_client_slots):
        raise ValueError(
            f"this node has memory for {slots} clients; for more, restart it with a higher"
            " max_clients, which reduces its capacity"
        )
    if (allowed := allow_clients(requested)) < requested:
        raise ValueError(
            "The operating system is not able to handle the specified number of clients, try with"
            f" {allowed}"
        )

    return partial(setattr, backend.context.clients, "max_clients", requested)


def _max_client_memory(backend: Backend, value: bytes) -> ConfigChange:
    """The pool cannot grow beyond its configured size, because the data has the other memory."""
    limits = backend.limits
    pool = _parse_memory(value, 0)
    maximum = limits.max_memory_clients
    if pool > maximum:
        raise ValueError(
            f"argument must be at most {maximum}; for more, raise max_memory_clients in the"
            " raftcache configuration"
        )
    _check_range(pool, 2 * limits.max_payload_bytes, maximum)
    return partial(backend.resize_pool, pool)


def _slower_than(backend: Backend, value: bytes) -> ConfigChange:
    microseconds = _parse_integer(value, -1, 2**63 - 1)
    seconds = math.inf if microseconds < 0 else microseconds / 1e6
    return partial(setattr, backend.shared(SlowLog), "slower_than_s", seconds)


_CHANGES: Final[dict[str, Callable[[Backend, bytes], ConfigChange]]] = {
    "maxclients": _max_clients,
    "maxmemory": _max_memory,
    "maxmemory-policy": _policy,
    "maxmemory-clients": _max_client_memory,
    "notify-keyspace-events": _events,
    "slowlog-log-slower-than": _slower_than,
    "slowlog-max-len": lambda backend, value: partial(
        backend.shared(SlowLog).resize, _parse_integer(value, 0, MAX_ENTRIES)
    ),
    "timeout": lambda backend, value: partial(
        setattr, backend, "idle_timeout_s", float(_parse_integer(value, 0, 2**31 - 1))
    ),
}
"""The settings that can be changed at runtime, each with the function that prepares the change."""
