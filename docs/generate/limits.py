"""The reference of limits: settings from the schema, and constants from their modules."""

import pkgutil
from typing import Final

from docs.generate.markdown import join, table, wrap
from docs.generate.missing import require
from raftcache.config.reference import rows
from raftcache.config.tuning import Tuning
from raftcache.config.types import format_value, syntax_of

_INTRODUCTION: Final = """
# Limits

This page lists the limits on requests and clusters. Some are settings. The others are constants,
which cannot be configured. Sizes are binary: 1 KB is 1,024 bytes.

A command, transaction or script that exceeds a limit on work or size is rejected and changes
nothing. A limit never replaces the reply of a write that has been committed.

## Configurable limits
"""
_OTHER_SETTINGS: Final = ("max_memory", "max_clients")
"""Limits that are declared outside the section ``Limits``."""
_FIXED: Final = """
## Fixed limits

### Named limits and intervals

Error messages and other pages refer to these values by name. They are not settings.
"""
_TUNING: Final = {
    "lease_duration": "Duration of a read lease: half of `election_timeout`, and at most 300 ms.",
    "max_frame": "Encoded size of a request to one group. It grows to 1 MB more than the largest"
    " payload that `max_value_bytes`, `max_batch_bytes` and `max_response_bytes` allow.",
    "max_timeout": "Timeout that a request may specify. It is at least `default_timeout`.",
    "max_work_bytes": "Temporary memory of a node's commands, transactions and scripts. It grows"
    " with `max_memory_clients`.",
    "max_script_memory": "Memory of one Lua script execution. It grows with `max_memory_clients`.",
    "max_watch_history": "Changes per node from which watch streams resume: 1/12 of"
    " `max_memory_clients`",
    "max_in_flight": "Large batches that a group replicates concurrently across fast links",
    "max_apply_attempts": "Consecutive crashes at one log entry before the replica stops there",
    "state_check_interval": "Interval at which replicas compare digests of their state",
    "touch_interval": "Delay before reads affect the eviction order",
    "readonly_staleness": "Staleness of reads after `READONLY`",
    "acl_lease": "Time for which a node trusts its copy of the user table",
    "max_key_bytes": "Length of a key or a Pub/Sub channel name",
    "max_idempotency_key_bytes": "Length of an `Idempotency-Key` header value",
    "max_idempotency_keys": "Plain or dated idempotency keys per group, if its memory allows",
    "max_batch_operations": "Operations in a batch request",
    "max_queued_operations": "Operations in progress per node. Further requests get status 503.",
    "max_work_steps": "Steps of a command, transaction or script, about 1 microsecond each",
    "login_timeout": "Time for a client to authenticate",
    "client_header_timeout": "Time for an HTTP client to send the request headers",
    "tcp_keepalive": "Idle time before TCP keepalive probes are sent to a client",
    "tls_handshake_timeout": "Time for a client to complete the TLS handshake",
    "max_tls_handshakes": "Concurrent TLS handshakes per node. With a `max_clients` below 4,000,"
    " it is half of that setting or of its default.",
    "max_watchers": "Watch streams and blocking HTTP reads per node",
    "max_wait": "Wait of a blocking HTTP read, and the refresh lease of `recache`",
    "max_watch_buffer": "Unsent events of a watch stream",
    "watch_retention": "Time for which changes are recorded after a group's last watcher has left",
    "max_near_cache_holders": "Clients with a near cache, per node and per group",
    "max_near_cache_memory": "Memory per node for tracking the keys in near caches, which is 1/12"
    " of `max_memory_clients`",
    "max_backups": "Concurrent backups per node",
    "backup_timeout": "Idle time after which a node abandons a backup",
    "max_user_pattern_bytes": "Total length of one user's `PSUBSCRIBE` patterns per node",
    "max_script_bytes": "Length of a Lua script",
    "max_script_steps": "Lua instructions per script execution",
    "max_script_keys": "Keys that a script accesses, including missing ones",
    "reload_interval": "Interval at which certificate, password, secret and user files are"
    " reloaded",
    "log_rate_limit": "Log messages of one kind per second, after a burst of 1,000",
    "max_audit_log": "Size at which the audit log is rotated",
}
_CONSTANTS: Final = {
    "Cluster and keys": {
        "config.limits:MAX_GROUPS": "Raft groups in a cluster",
        "cache.keyspace.hash_slots:SLOTS": "Hash slots",
        "cache.databases:DATABASES": "Redis databases",
        "cache.ops:MAX_TTL_MS": "TTL, in milliseconds (about 285,000 years)",
        "server.recaching:MAX_FLAGS": "Value of the flags stored with a key",
        "config.types:MAX_PREFIXES": "Entries in `no_evict_prefixes` or `colocate_prefixes`",
    },
    "Transactions": {
        "config.limits:MAX_ATOMIC_OPERATIONS": "Operations in an atomic HTTP batch, and keys that"
        " one client can `WATCH`",
        "config.limits:MAX_TRANSACTION_KEYS": "Keys in a `MULTI`/`EXEC` transaction, with repeats",
        "compat.redis.server.dispatch:MAX_QUEUED_SERVER_COMMANDS": (
            "Server commands, such as `INFO`, in a transaction"
        ),
        "cache.engine.participant:MAX_PREPARED": "Prepared cross-group transactions per group",
        "cache.engine.participant:MAX_PREPARED_BYTES": "Size of the prepared transactions per"
        " group, unless the group's memory budget is larger",
    },
    "Receipts": {
        "cluster.replica.receipts:MAX_REPLY_BYTES": "Replies in one write receipt. Beyond this or"
        " any of the following limits, a failover can leave an"
        " [outcome unknown](../concepts/consistency.md#the-result-of-a-write-can-be-discarded).",
        "cache.engine.reply_limit:EAGER_ELEMENTS": "Elements that a single-group transaction with"
        " a write can read, for its reply to be in the write receipt",
        "cluster.replica.receipts:MAX_RETAINED_BYTES": "Write receipts per replica. The replicas"
        " of a node share 1/6 of `max_memory_clients`, in addition to their latest receipts.",
        "cluster.replica.receipts:RETENTION_S": "Age of a write receipt, in seconds",
        "cache.engine.vote_receipts:MAX_RESULT_BYTES": "Replies in one vote receipt, which the"
        " transactions of an epoch share. The largest ones are omitted first.",
        "cache.engine.vote_receipts:MAX_BYTES": "Vote receipts per replica",
        "cache.engine.vote_receipts:TARGET_BYTES": "Vote receipts per replica, above which only"
        " recent ones are retained",
        "cache.engine.vote_receipts:RECENT_MS": "Age of a recent vote receipt, in milliseconds",
        "cache.engine.vote_receipts:RETENTION_MS": "Age of a vote receipt, in milliseconds",
    },
    "HTTP": {
        "server.http.transport.framing:MAX_HOST_BYTES": "Length of the `Host` header",
        "server.http.transport.framing:MAX_FIELDS": "Request headers",
        "server.http.transport.framing:MAX_FIELDS_BYTES": (
            "Total size of the request headers, or of the trailers"
        ),
        "server.http.problems:MAX_DETAIL_LENGTH": "Characters in the `detail` of an error",
        "server.http.conditions:MAX_TAGS": "ETags in `If-Match` or `If-None-Match`",
        "server.http.api.keyspace:MAX_LIMIT": "Keys in a page of `GET /v1/keys`",
        "cache.ops:MAX_SCAN_BYTES": "Total size of the keys in a page of `GET /v1/keys`",
        "server.http.api.keyspace:MAX_PREFIX_BYTES": "Length of `prefix` in `/v1/keys` or"
        " `/v1/watch`",
        "cluster.usage.reporter:MAX_WAITING": "Different usage reports that wait to start on a node"
        " (`max_usage_reports`). Further ones get status 503.",
        "cluster.usage.traffic:MAX_NAME_BYTES": "Length of a prefix in a usage report. Longer key"
        " names are truncated.",
        "server.http.api.usage:MAX_PATTERNS": "Key patterns of a user that one usage report covers",
        "server.http.api.keyspace:MAX_DELETIONS": "Concurrent deletions by prefix per node"
        " (`max_prefix_deletions`). Further ones get status 503.",
        "server.http.api.multi_get:MAX_KEYS": "Keys in a request to `/v1/batch/get`",
        "server.http.json_limits:MAX_ELEMENTS": "JSON elements in the body of `/v1/batch` or"
        " `/v1/commands`",
    },
    "Redis protocol": {
        "compat.redis.commands.spec:MAX_ELEMENT_ARGS": "Arguments of a command such as `HSET`",
        "compat.redis.commands.spec:MAX_KEYS": "Keys of a command such as `MGET`, `MSET` or `DEL`",
        "compat.redis.commands.spec:MAX_ATOMIC_KEYS": (
            "Keys of a command that combines values, such as `SUNION` or `PFCOUNT`"
        ),
        "compat.redis.commands.spec:MAX_DECLARED_KEYS": "Keys that a script declares",
        "compat.redis.commands.rdb.values:MAX_DUMP_BYTES": (
            "Size of the `DUMP` payload of a collection (`max_dump_bytes`)"
        ),
        "compat.redis.server.parser:MAX_REQUEST_BYTES": (
            "Size of a request above which the connection is closed"
        ),
        "compat.redis.server.parser:MAX_LINE_BYTES": "Length of an inline command",
        "compat.redis.server.parser:MAX_UNAUTHENTICATED_ARGUMENTS": (
            "Arguments before authentication"
        ),
        "compat.redis.server.parser:MAX_UNAUTHENTICATED_BYTES": (
            "Size of an argument before authentication"
        ),
        "cache.keyspace.glob:MAX_PATTERN_BYTES": "Length of a glob pattern",
        "compat.redis.server.commands.keyspace.blocking:MAX_BLOCKING_KEYS": (
            "Keys in a blocking command"
        ),
        "compat.redis.commands.sampling:MAX_REPEATED": (
            "Elements that `SRANDMEMBER`, `HRANDFIELD` or"
            " `ZRANDMEMBER` returns for a negative count (`max_repeated_members`)"
        ),
        "compat.redis.commands.bitmaps:MAX_BITFIELD_ARGS": "Arguments of `BITFIELD`",
        "compat.redis.commands.lcs:MAX_BYTES": "Length of a string in `LCS`",
        "compat.redis.commands.streams.reading:MAX_DELIVERED": "New entries that one `XREADGROUP`"
        " delivers",
        "cache.types.streams:MAX_ENTRY_FIELDS": "Fields of a stream entry",
        "cache.types.streams:MAX_NAME_BYTES": "Length of the name of a consumer or consumer group",
        "compat.redis.server.commands.pubsub:MAX_SUBSCRIPTIONS": "Channels and patterns per client",
        "compat.redis.server.commands.pubsub:MAX_SUBSCRIBED_BYTES": (
            "Total length of a client's channels and patterns"
        ),
        "compat.redis.pubsub.channels:MAX_LISTED_BYTES": (
            "Total length of the channels in `PUBSUB NUMSUB`, or of one node in `PUBSUB CHANNELS`"
        ),
        "compat.redis.server.commands.keyspace.scan:FULL_REPLY_BYTES": (
            "Total size of the keys after which `SCAN` reads no further page, regardless of `COUNT`"
        ),
        "compat.redis.server.commands.pubsub:MAX_PATTERNS_PER_COMMAND": (
            "Patterns in one `PSUBSCRIBE`"
        ),
        "compat.redis.server.commands.tracking:MAX_PREFIXES": (
            "`CLIENT TRACKING` prefixes per client"
        ),
        "compat.redis.server.commands.admin.monitor:MAX_MONITORS": "`MONITOR` clients per node",
        "compat.redis.scripting.script_cache:MAX_SCRIPTS": "Cached scripts",
        "compat.redis.scripting.script_cache:MAX_BYTES": (
            "Total size of cached scripts. Beyond it, the least recently used scripts are evicted."
        ),
    },
    "memcached protocol": {
        "compat.memcached.operations:MAX_KEY_BYTES": "Length of a key",
        "compat.memcached.parser:MAX_LINE_BYTES": "Length of a command line",
        "compat.memcached.parser:MAX_ARGS": "Arguments in a command line",
        "compat.memcached.parser:MAX_UNAUTHENTICATED_BYTES": "Length of a line or value before"
        " authentication",
    },
    "Users": {
        "cluster.metadata.users:MAX_BYTES": "Size of the user table (about 2,000 users)",
        "server.acl.rules:MAX_USER_BYTES": "Size of the rules of one user",
        "server.acl.rules:MAX_RULES": "Rules in one change of a user",
        "server.acl.rules:MAX_NAME_BYTES": "Length of a user name",
        "server.acl.rules:MAX_PASSWORD_BYTES": "Length of a password",
        "server.acl.passwords:MAX_WAITING": "Logins that wait for a password hash, per node",
        "server.acl.rules:MAX_PASSWORDS": "Passwords per user",
    },
}
"""What each constant limits, by section and by the name of the constant within ``raftcache``."""


def render() -> str:
    settings = ", ".join(
        f"[`{row.name}`](configuration.md#{row.name})"
        for row in rows()
        if row.section == "Limits" or row.name in _OTHER_SETTINGS
    )
    blocks = [_INTRODUCTION, wrap(f"See the settings {settings}."), _FIXED]
    named = (
        (f"`{name}`", f"`{format_value(syntax_of(field), field.default)}`", _description(name))
        for name, field in Tuning.model_fields.items()
        if field.annotation is not bool and name != "cgroup_limit"
    )
    blocks.append(table(("Name", "Value", "Description"), named))
    for section, constants in _CONSTANTS.items():
        limits = ((text, _value(name)) for name, text in constants.items())
        blocks += f"### {section}", table(("Limit", "Maximum"), limits)
    return join(*blocks)


def _description(name: str) -> str:
    return require(
        _TUNING.get(name),
        f"the limit {name} has no description",
        "Add it to _TUNING in docs/generate/limits.py",
    )


def _value(name: str) -> str:
    value: int = pkgutil.resolve_name(f"raftcache.{name}")
    if not name.endswith("_BYTES"):
        return f"{value:,}"
    units = ((1024**2, "MB"), (1024, "KB"), (1, "bytes"))
    return next(f"{value // size:,} {unit}" for size, unit in units if value % size == 0)
