"""Timeouts and size limits of a Raft group, in seconds and bytes."""

import msgspec


class RaftOptions(msgspec.Struct, frozen=True):
    """Tuning parameters of a replica. Replicas may use different values."""

    heartbeat_s: float = 0.05
    """Maximum interval between messages from the leader to a follower."""
    election_timeout_s: float = 0.4
    """The actual timeout is randomized between 1 and 2 times this value."""
    restart_wait_s: float = 10.0
    """Silence after which a restarted replica disregards a peer (see ``restart_check``)."""
    lease_s: float = 0.2
    """Duration of this replica's read leases, at most ``MAX_LEASE_S``."""
    max_clock_drift: float = 0.1
    """Maximum fraction by which one node's monotonic clock may run faster than another's."""
    log_recent_bytes: int = 256 * 1024
    """Target size of the in-memory log, in bytes, while all followers are up to date."""
    max_append_bytes: int = 1024 * 1024
    """Maximum bytes of entries per AppendEntries message. A larger entry is sent on its own."""
    snapshot_window_bytes: int = 1024 * 1024
    """Maximum unacknowledged bytes in a snapshot transfer."""
    state_check_interval_s: float = 0.0
    """Interval at which replicas compare hashes of their state. 0 disables the comparison."""
    max_apply_attempts: int = 2
    """Consecutive crashes at one entry after which the replica stops instead of retrying."""
