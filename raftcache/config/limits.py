"""Settings and constants that limit requests."""

from typing import Final, Literal, NamedTuple

from raftcache.config.memory import (
    FEATURE_DIVISOR,
    MIN_POOL_BYTES,
    MIN_WORK_BYTES,
    POOL_PER_REQUEST,
)
from raftcache.config.tuning import MAX_WORK_STEPS, Tuning
from raftcache.config.types import Duration, Size, setting

MAX_GROUPS: Final = 256
BUDGET_UNITS_PER_SHARE: Final = 16
"""Every group keeps at least one *unit* of memory, and smaller amounts are not redistributed."""
MAX_ATOMIC_OPERATIONS: Final = 4096
"""Maximum number of operations that a replica applies without yielding, about 10 ms of work.

A longer transaction is split into slices.
"""

MAX_TRANSACTION_KEYS: Final = 128 * 1024
"""Maximum keys in one transaction, or in a multi-key command that is executed in chunks."""

FRAME_OVERHEAD_BYTES: Final = 1024 * 1024
"""Bytes of the ``max_frame`` limit that are reserved for a request's encoding overhead."""

MIN_COMMAND_BYTES: Final = 512 * 1024
"""The fast path accepts a command of this size (``MAX_REDIS_INPUT_BYTES``) without a check."""
MAX_VALUE_BYTES: Final = 8 * 1024**2
MAX_WORK_BYTES: Final = 256 * 1024 * 1024
MAX_SCRIPT_BYTES: Final = 2**30
MAX_TRANSFER_S: Final = 115.0
"""Time that a request may wait while large commands are queued, forwarded, logged and applied."""


class WorkLimits(NamedTuple):
    """Limits on the CPU cost of one command, transaction or script (see ``cache.types.meter``)."""

    steps: int = MAX_WORK_STEPS
    size: int = MAX_WORK_BYTES
    value_bytes: int = MAX_VALUE_BYTES
    """Maximum size of a value that a command creates, as ``SETRANGE`` and ``RESTORE`` do."""


class Limits(Tuning):
    """Request limits. Sizes are in bytes and durations in seconds."""

    max_value_bytes: Size = setting(
        "Limits", "Maximum size of a value.", default=MAX_VALUE_BYTES, ge=1, le=2**30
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
        " single value is always returned, regardless of its size. It also limits the names that"
        " KEYS returns.",
        default=32 * 1024**2,
        ge=1,
        le=2**30,
    )
    default_timeout: Duration = setting(
        "Limits",
        "Timeout for requests that do not specify one. Unless it is set, it grows by 10 times any"
        " increase of `election_timeout`.",
        default=5.0,
        gt=0,
    )
    max_command_time: Duration = setting(
        "Limits",
        "Maximum elapsed time of the evaluation of one Redis command, transaction or script. Beyond"
        " it, the request is rejected and has no effect. Writes to its group wait meanwhile. The"
        " time before the first such write does not count, up to the same limit.",
        default=5.0,
        gt=0,
    )
    keepalive_timeout: Duration = setting(
        "Limits",
        "Maximum time that an HTTP connection may be idle between requests. Set this higher than"
        " the idle timeout of any load balancer in front of the cluster.",
        default=75.0,
        gt=0,
    )
    max_memory_clients: Size = setting(
        "Limits",
        "Part of `max_memory` for the requests, replies and scripts in progress. Large requests"
        " wait their turn for it. One Redis command or transaction may have a third of this size."
        " A higher value reduces the capacity, and a lower one adds to it. Must be at least twice"
        " the largest batch, response, or key and value.",
        redis="maxmemory-clients",
        default=MIN_POOL_BYTES,
        shown_default="`96mb`, rising to `384mb` in a node of 4 GB, and at least 3 times the"
        " largest size limit",
        ge=1024**2,
    )
    script_isolation: Literal["auto", "process"] = setting(
        "Limits",
        "Where Lua scripts run. `auto` runs those of unrestricted users in the node's process, as"
        " Redis does, and all others in sandboxed workers. `process` runs all in workers, which is"
        " slower but protects the node from vulnerabilities in Lua.",
        default="auto",
    )

    def model_post_init(self, context: object, /) -> None:
        """Raise the internal limits that would contradict the settings."""
        frame = self.max_payload_bytes + FRAME_OVERHEAD_BYTES
        self._derive("max_frame", max(self.max_frame, frame))
        self._derive("max_work_bytes", max(self.max_memory_clients, MIN_WORK_BYTES))
        self._derive("max_script_memory", min(self.max_work_bytes * 2 // 3, MAX_SCRIPT_BYTES))
        self._derive("max_watch_history", self.max_memory_clients // FEATURE_DIVISOR)
        self._derive("max_near_cache_memory", self.max_memory_clients // FEATURE_DIVISOR)
        self._derive("max_timeout", max(self.max_timeout, self.default_timeout))

    @property
    def max_command_bytes(self) -> int:
        """Maximum total size of the arguments of a Redis command or transaction."""
        return self.command_bytes_in(self.max_memory_clients)

    def command_bytes_in(self, pool: int) -> int:
        return max(pool // POOL_PER_REQUEST, self.max_payload_bytes, MIN_COMMAND_BYTES)

    @property
    def work(self) -> WorkLimits:
        """The limits on the evaluation of one command, transaction or script.

        The byte limit is at least 16 times ``max_value_bytes``, so that a command can move or
        remove any stored element.
        """
        size = max(self.max_work_bytes, 16 * self.max_value_bytes)
        return WorkLimits(self.max_work_steps, size, self.max_value_bytes)

    @property
    def max_extension_s(self) -> float:
        """Limit on the extension of a default timeout by large commands."""
        return self.max_command_time + MAX_TRANSFER_S

    @property
    def max_payload_bytes(self) -> int:
        """Maximum size of any request or response, in bytes."""
        value = self.max_value_bytes + self.max_key_bytes
        return max(self.max_batch_bytes, self.max_response_bytes, value)
