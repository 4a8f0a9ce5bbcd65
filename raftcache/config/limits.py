"""Settings and constants that limit requests."""

from __future__ import annotations

from typing import ClassVar, Final, Literal, NamedTuple

from pydantic import BaseModel
from pydantic_settings import SettingsConfigDict

from raftcache.config.types import Duration, Integer, Size, setting

MAX_GROUPS: Final = 1024
MIN_DEFAULT_GROUPS: Final = 6
"""Lower bound for the default number of groups.

With this many groups and a replication factor of 3, every node that is added increases the
cluster's capacity, up to a cluster size of 6 nodes.
"""
MAX_ATOMIC_OPERATIONS: Final = 4096
"""Maximum number of operations that a replica applies without yielding to the event loop.

That many operations take about 10 ms. A longer transaction is split into parts that are committed
together with two-phase commit (see ``cluster.txn.slices``).
"""

MAX_TRANSACTION_KEYS: Final = 1024 * 1024
"""Maximum keys in one transaction, or in a multi-key command that is executed in chunks."""

FRAME_OVERHEAD_BYTES: Final = 1024 * 1024
"""Bytes of the ``max_frame`` limit that are reserved for a request's encoding overhead."""

MAX_VALUE_BYTES: Final = 8 * 1024**2
"""Default value of ``max_value_bytes``."""
MAX_WORK_STEPS: Final = 100_000_000
"""Default value of ``max_work_steps``."""
BASE_WORK_BYTES: Final = 256 * 1024 * 1024
WORK_DATA_FACTOR: Final = 8
"""By default, ``max_work_bytes`` is ``BASE_WORK_BYTES`` plus this multiple of the group's data."""


class WorkLimits(NamedTuple):
    """Limits on the CPU cost of one command, transaction or script (see ``cache.types.meter``)."""

    steps: int = MAX_WORK_STEPS
    size: int = BASE_WORK_BYTES
    """Number of bytes that one command may process, regardless of the size of the group."""
    data_factor: int = WORK_DATA_FACTOR
    """Number of additional bytes that one command may process per byte that the group stores."""
    value_bytes: int = MAX_VALUE_BYTES
    """Maximum size of a value that a command creates, as ``SETRANGE`` and ``RESTORE`` do."""


class Limits(BaseModel):
    """Request limits. Sizes are in bytes and durations in seconds."""

    model_config: ClassVar[SettingsConfigDict] = SettingsConfigDict(frozen=True, extra="forbid")

    max_key_bytes: Size = setting(
        "Limits",
        "Maximum length of a key or a Pub/Sub channel name. The memcached protocol has its own"
        " limit of 250 bytes.",
        default=32 * 1024,
        ge=1,
        le=65_530,  # a stored key has up to 65,535 bytes, including the prefix of its database
    )
    max_value_bytes: Size = setting(
        "Limits", "Maximum size of a value.", default=MAX_VALUE_BYTES, ge=1, le=2**30
    )
    max_batch_operations: Integer = setting(
        "Limits",
        "Maximum number of operations in one batch request.",
        default=10_000,
        ge=1,
    )
    max_batch_bytes: Size = setting(
        "Limits",
        "Maximum size of the body of an HTTP batch request.",
        default=32 * 1024**2,
        ge=1,
        le=2**30,
    )
    max_response_bytes: Size = setting(
        "Limits",
        "Maximum total size of the values in the response to one batch, transaction or MGET."
        " Beyond this size, reads omit the remaining values and a transaction is aborted. A"
        " single value is always returned, regardless of its size.",
        default=32 * 1024**2,
        ge=1,
        le=2**30,
    )
    max_frame: Size = setting(
        "Limits",
        "Maximum encoded size of a request to one group that this node forwards or appends to"
        " the log. Larger requests are rejected. The value may differ between nodes, because"
        " followers accept any entry that the leader has appended.",
        default=64 * 1024**2,
        le=2**30,
    )
    max_work_bytes: Size = setting(
        "Limits",
        "Maximum number of bytes of collection elements and replies that one command,"
        " transaction or script may copy, hash or compare. This bounds its temporary memory. A"
        " command that exceeds the limit is rejected and has no effect. 0 selects 256 MB plus 8"
        " times the data in the command's group, so that any stored collection can be sorted or"
        " combined. The effective limit is at least 16 times `max_value_bytes`. The value of the"
        " node that evaluates the command applies.",
        default=0,
        ge=0,
        le=2**40,
    )
    max_work_steps: Integer = setting(
        "Limits",
        "Maximum number of processing steps of one command, transaction or script. A step takes"
        " about 1 microsecond, and processing one element takes 1 to 30 steps. A command that"
        " exceeds the limit is rejected and has no effect. Other writes to the same group wait"
        " while a command runs. The value of the node that evaluates the command applies.",
        default=MAX_WORK_STEPS,
        ge=1,
        le=2**40,
    )
    max_idempotency_key_bytes: Size = setting(
        "Limits",
        "Maximum length of an Idempotency-Key header value.",
        default=255,
        ge=1,
        le=4096,
    )
    default_timeout: Duration = setting(
        "Limits",
        "Timeout for requests that do not specify one.",
        default=5.0,
        gt=0,
    )
    max_timeout: Duration = setting(
        "Limits",
        "Maximum timeout that a request may specify.",
        default=60.0,
        gt=0,
    )
    max_command_time: Duration = setting(
        "Limits",
        "Maximum time by which the timeout of a Redis command is extended while its group is"
        " working on a large command, whether that is the same command or an earlier one. After"
        " this time, the command fails as after any other timeout.",
        default=120.0,
        ge=0,
    )
    client_header_timeout: Duration = setting(
        "Limits",
        "Maximum time for an HTTP client to send the request headers. The body must arrive"
        " within the request's own timeout.",
        default=60.0,
        gt=0,
    )
    keepalive_timeout: Duration = setting(
        "Limits",
        "Maximum time that an HTTP connection may be idle between requests. Set this higher than"
        " the idle timeout of any load balancer in front of the cluster.",
        default=75.0,
        gt=0,
    )
    max_queued_operations: Integer = setting(
        "Limits",
        "Maximum number of operations in progress on one node. Further requests are rejected"
        " with status 503.",
        default=100_000,
        ge=1,
    )
    max_memory_clients: Size = setting(
        "Limits",
        "Maximum memory per node for client requests, replies and connection state, in addition"
        " to `max_memory`. Above 50% of this limit, large requests and replies are delayed, and"
        " operations that need more memory are rejected with status 503. At the limit, the"
        " client that uses the most memory is disconnected. The arguments of one Redis command or"
        " transaction may total 50% of this limit.",
        redis="maxmemory-clients",
        default=256 * 1024**2,
        ge=1024**2,
    )
    max_watchers: Integer = setting(
        "Limits",
        "Maximum number of watch streams and blocking HTTP reads on one node. Further ones are"
        " rejected with status 503. Each also occupies one of the `max_clients` connections.",
        default=5_000,
        ge=0,
    )
    max_near_cache_holders: Integer = setting(
        "Limits",
        "Maximum number of clients with a near cache that are connected to one node, and that hold"
        " a lease in one group. Further clients read without caching. Each also occupies one of the"
        " `max_clients` connections.",
        default=2_000,
        ge=0,
    )
    max_near_cache_memory: Size = setting(
        "Limits",
        "Memory in which the leader of a group tracks the keys in near caches, about 100 bytes plus"
        " the key for each copy. At the limit, no further keys are cached, and the client with the"
        " most copies has to read them again.",
        default=32 * 1024**2,
        ge=1024,
    )
    max_wait: Duration = setting(
        "Limits",
        "Maximum time for which a blocking HTTP read may wait for its key to change.",
        default=600.0,
        gt=0,
        le=86_400,
    )
    max_watch_buffer: Size = setting(
        "Limits",
        "Maximum memory for the unsent events of one watch stream. A client that falls further"
        " behind receives a `resync` event instead of them.",
        default=1024**2,
        ge=1024,
    )
    max_watch_history: Size = setting(
        "Limits",
        "Maximum memory per node for the history of key changes from which watch streams resume,"
        " in addition to `max_memory`. It is divided equally among the watched groups, and is"
        " used only while the cluster has watchers.",
        default=32 * 1024**2,
        ge=0,
    )
    watch_retention: Duration = setting(
        "Limits",
        "Time for which the nodes keep recording the key changes of a group after its last watcher"
        " has disconnected. A client that reconnects later receives a `resync` event.",
        default=60.0,
        ge=0,
    )
    max_user_pattern_bytes: Size = setting(
        "Limits",
        "Maximum total length of one user's distinct PSUBSCRIBE patterns on one node. Each"
        " pattern counts as at least 64 bytes. Patterns whose only wildcard is a trailing * do"
        " not count. A higher limit allows one user to slow down PUBLISH for all users.",
        default=64 * 1024,
        ge=0,
    )
    max_script_bytes: Size = setting(
        "Limits",
        "Maximum length of a Lua script.",
        default=64 * 1024,
        ge=0,
        le=2**20,
    )
    max_script_steps: Integer = setting(
        "Limits",
        "Maximum number of Lua instructions per script execution. A command that the script calls"
        " counts as 100, and library functions count in proportion to their work.",
        default=200_000_000,
        ge=1,
        le=10**12,
    )
    max_script_memory: Size = setting(
        "Limits",
        "Maximum memory that one Lua script execution may allocate.",
        default=256 * 1024**2,
        ge=1,
        le=2**30,
    )
    max_script_keys: Integer = setting(
        "Limits",
        "Maximum number of keys that one Lua script may access, including missing ones. The node"
        " that runs the script needs about 200 bytes of memory for each key until the commit.",
        default=2_000_000,
        ge=1,
    )
    max_script_time: Duration = setting(
        "Limits",
        "Maximum elapsed time of one Lua script execution, including the commands that it calls."
        " Writes to the script's group wait while it runs. The limit is extended in proportion to"
        " the script's arguments, keys and elements, so that it ends endless loops but not scripts"
        " that process much data.",
        default=5.0,
        gt=0,
    )
    script_isolation: Literal["auto", "process"] = setting(
        "Limits",
        "Where Lua scripts run. With auto, scripts of users with full permissions run in the node's"
        " process, as in Redis, and all others run in sandboxed worker processes. With process, all"
        " scripts run in workers, which is slower but protects the node from vulnerabilities in"
        " Lua.",
        default="auto",
    )
    max_backups: Integer = setting(
        "Limits",
        "Maximum number of backups that one node serves concurrently. The node keeps a"
        " point-in-time view of its data for each backup. Further backups wait.",
        default=4,
        ge=1,
    )
    backup_timeout: Duration = setting(
        "Limits",
        "Idle time after which a node abandons a backup in progress. If no request for the"
        " backup arrives within this time, the node releases the point-in-time view of its data"
        " that it kept for the backup.",
        default=15.0,
        gt=0,
    )

    @property
    def max_queued_bytes(self) -> int:
        """Maximum bytes of keys and values in the operations in progress on one node.

        This is half of ``max_memory_clients``. The other half is for incoming requests and outgoing
        replies.
        """
        return self.max_memory_clients // 2

    @property
    def max_command_bytes(self) -> int:
        """Maximum total size of the arguments of a Redis command or transaction, in bytes.

        This is half of ``max_memory_clients``, because each argument also has a memory overhead.
        """
        return self.max_memory_clients // 2

    @property
    def work(self) -> WorkLimits:
        """The limits on the evaluation of one command, transaction or script.

        The byte limit is at least 16 times ``max_value_bytes``, so that a command can move or
        remove any stored element.
        """
        size = max(self.max_work_bytes or BASE_WORK_BYTES, 16 * self.max_value_bytes)
        factor = 0 if self.max_work_bytes else WORK_DATA_FACTOR
        return WorkLimits(self.max_work_steps, size, factor, self.max_value_bytes)

    @property
    def max_payload_bytes(self) -> int:
        """Maximum size of any request or response, in bytes."""
        value = self.max_value_bytes + self.max_key_bytes
        return max(self.max_batch_bytes, self.max_response_bytes, value)


def default_groups(members: int) -> int:
    """Return the default number of groups for a cluster with this many initial members.

    It is a multiple of ``members``, so that all members lead the same number of groups.
    """
    return -(-MIN_DEFAULT_GROUPS // members) * members
