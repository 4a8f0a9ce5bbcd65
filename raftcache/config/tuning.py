"""Internal limits and intervals, which ``docs/reference/limits.md`` describes.

They are not settings and have no stability guarantee. Tests override them with
``--tuning name=value``, ``RAFTCACHE_TUNING``, the TOML table ``tuning``, or as arguments of
``Settings``.
"""

from typing import ClassVar, Final

from pydantic import BaseModel, Field
from pydantic_settings import SettingsConfigDict

from raftcache.config.memory import FEATURE_DIVISOR, MIN_POOL_BYTES
from raftcache.config.types import Boolean, Duration, Integer, Size

DEFAULT_ELECTION_TIMEOUT_S: Final = 0.3
MAX_LEASE_S: Final = 0.3
"""The longest read lease, which a restarted replica assumes for all nodes. Part of the protocol."""
MAX_WORK_STEPS: Final = 100_000_000


class Tuning(BaseModel):
    """The internal parameters of a node. Sizes are in bytes and durations in seconds."""

    model_config: ClassVar[SettingsConfigDict] = SettingsConfigDict(frozen=True, extra="forbid")

    # Derived from the settings, unless overridden
    lease_duration: Duration = Field(default=DEFAULT_ELECTION_TIMEOUT_S / 2, gt=0, le=MAX_LEASE_S)
    max_frame: Size = Field(default=64 * 1024**2, le=2**30)
    max_timeout: Duration = Field(default=60.0, gt=0)
    max_work_bytes: Size = Field(default=MIN_POOL_BYTES, ge=1, le=2**40)
    max_script_memory: Size = Field(default=MIN_POOL_BYTES * 2 // 3, ge=1, le=2**30)
    max_watch_history: Size = Field(default=MIN_POOL_BYTES // FEATURE_DIVISOR, ge=0)
    max_near_cache_memory: Size = Field(default=MIN_POOL_BYTES // FEATURE_DIVISOR, ge=1024)

    # Replication
    max_in_flight: Integer = Field(default=3, ge=1, le=1000)
    max_apply_attempts: Integer = Field(default=2, ge=1)
    state_check_interval: Duration = Field(default=300.0, ge=0)
    touch_interval: Duration = Field(default=0.2, gt=0)
    readonly_staleness: Duration = Field(default=1.0, ge=0)
    acl_lease: Duration = Field(default=5.0, ge=2)

    # Requests
    # A stored key has up to 65,535 bytes, including the prefix of its database.
    max_key_bytes: Size = Field(default=32 * 1024, ge=1, le=65_530)
    max_idempotency_key_bytes: Size = Field(default=255, ge=1, le=4096)
    max_idempotency_keys: Integer = Field(default=10_000_000, ge=1, lt=2**32)
    max_batch_operations: Integer = Field(default=10_000, ge=1)
    max_queued_operations: Integer = Field(default=100_000, ge=1)
    max_work_steps: Integer = Field(default=MAX_WORK_STEPS, ge=1, le=2**40)

    # Connections
    login_timeout: Duration = Field(default=10.0, gt=0)
    client_header_timeout: Duration = Field(default=60.0, gt=0)
    tcp_keepalive: Duration = Field(default=300.0, ge=0)
    tls_handshake_timeout: Duration = Field(default=10.0, gt=0)
    max_tls_handshakes: Integer = Field(default=2000, ge=1)

    # Watches, near caches and backups
    max_watchers: Integer = Field(default=5_000, ge=0)
    max_wait: Duration = Field(default=600.0, gt=0, le=86_400)
    max_watch_buffer: Size = Field(default=1024**2, ge=1024)
    watch_retention: Duration = Field(default=60.0, ge=0)
    max_near_cache_holders: Integer = Field(default=2_000, ge=0)
    max_backups: Integer = Field(default=4, ge=1)
    backup_timeout: Duration = Field(default=15.0, gt=0)

    # Pub/Sub and scripts
    max_user_pattern_bytes: Size = Field(default=64 * 1024, ge=0)
    max_script_bytes: Size = Field(default=64 * 1024, ge=0, le=2**20)
    max_script_steps: Integer = Field(default=200_000_000, ge=1, le=10**12)
    max_script_keys: Integer = Field(default=2_000_000, ge=1)

    # Process
    cgroup_limit: Size = Field(default=0, ge=0)  # detected at startup; 0 means none
    huge_pages: Boolean = True
    reload_interval: Duration = Field(default=10.0, gt=0)
    log_rate_limit: Integer = Field(default=1, ge=1)
    max_audit_log: Size = Field(default=64 * 1024**2, ge=4096)

    def _derive(self, name: str, value: float) -> None:
        """Replace the default of a field during initialization."""
        if name not in self.model_fields_set:
            object.__setattr__(self, name, value)
