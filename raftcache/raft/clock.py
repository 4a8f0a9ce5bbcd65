"""The group clock, which drives key expiration and is preserved across leader changes.

Each Raft group has its own replicated monotonic clock, which counts milliseconds since the group
was created. A new leader adds the time that it has lost in a restart (``skip``).

The leader includes its reading of the group clock in every log entry (the entry's timestamp) and in
every AppendEntries message. The state machine expires keys by *state machine time*, the highest log
entry timestamp applied. **State machine time must never run faster than real time**, regardless of
which node leads. Otherwise a key written with a 300 ms TTL could expire 5 ms later under the next
leader. Running slower is safe, because keys only live longer, and the lag is kept small.

A replica's group clock must therefore never exceed the timestamp of its last log entry plus the
time elapsed since that entry was created. Four rules follow:

- A follower adopts the leader's reading from entries and heartbeats, but only if its log matches
  the leader's (``sync``). A reading that was delayed in transit sets the follower's group clock
  back. Keys then expire slightly later, but if followers kept their own readings, the group clock
  would jump forward when one of them succeeds a leader with a slow monotonic clock.
- All readings in a term come from one leader, whose group clock never moves backward. The follower
  therefore uses the reading with the lowest network delay, minus the possible drift of its own
  monotonic clock since that reading.
- If the group clock is behind the timestamp of an applied entry, it advances to that timestamp
  (``advance_to``), which is known to be in the past. The leader's next reading may still set the
  clock back, but no further than that timestamp, or this replica would convert Unix times wrongly
  as leader.
- A snapshot replaces the log and resets the group clock (``reset``).

The child of a split inherits the parent's clock. So that no other time gets into its log, the clock
of a replica without slots is ``stopped`` at 0. A follower that receives commands from such a leader
could be ahead of them, so it returns to its state machine time (``rewind``).
"""

from collections.abc import Callable
from typing import Final

MAX_READING_MS: Final = 2**62
"""Upper bound for group clock readings, so that log entry timestamps fit in 64 bits."""
_NO_TERM: Final = -1


class GroupClock:
    """One replica's estimate of the group clock.

    Args:
        now: The node's monotonic clock, in seconds.
        max_drift: Maximum fraction by which that clock may run faster than another node's.
    """

    def __init__(self, now: Callable[[], float], max_drift: float) -> None:
        self._now = now
        self._min_ms_per_s = 1000.0 * (1.0 - max_drift)
        self._base_ms = 0.0
        self._base_at = now()
        self._term = _NO_TERM
        self._applied_ms = 0
        self.stopped = False
        self.unverified = False
        """Whether the clock may have lost time. A leader then confirms no reads."""
        self._synced_ms, self._synced_at = self._base_ms, self._base_at
        """The reading that the last ``sync`` used, and its local monotonic time."""

    def now_ms(self) -> int:
        return self.at_ms(self._now())

    def at_ms(self, now: float) -> int:
        """Return the group clock's reading at the local monotonic time ``now``."""
        return 0 if self.stopped else int(self._base_ms + (now - self._base_at) * 1000.0)

    @property
    def is_synced(self) -> bool:
        """Whether a leader's reading has arrived since the last ``reset``."""
        return self._term != _NO_TERM

    def sync(self, term: int, reading_ms: int) -> None:
        """Adopt a reading from the leader of ``term``.

        The leader must have had all of this replica's entries when it took the reading. Otherwise
        the reading could precede the timestamp of one of them.
        """
        if not reading_ms:
            return
        now = self._now()
        reading = float(min(reading_ms, MAX_READING_MS))
        if term == self._term:
            reading = max(reading, self._synced_ms + (now - self._synced_at) * self._min_ms_per_s)
        self._base_ms = max(reading, self._applied_ms)
        self._base_at = now
        self._term = term
        self._synced_ms = reading
        self._synced_at = now

    def advance_to(self, time_ms: int) -> None:
        """Advance the clock to at least ``time_ms``, the state machine time."""
        self._applied_ms = time_ms
        if time_ms <= self._base_ms:
            return
        now = self._now()
        if time_ms > self.at_ms(now):
            self._base_ms = float(time_ms)
            self._base_at = now

    def skip(self, lost_ms: int) -> None:
        """Add time that has certainly passed without being counted."""
        self._base_ms += lost_ms

    def start(self, time_ms: int) -> None:
        """Run from ``time_ms``, unless a leader's reading has arrived while ``stopped``."""
        if not self.is_synced:
            self.reset(max(1, time_ms))

    def reset(self, time_ms: int, elapsed_ms: int = 0) -> None:
        """Discard all readings, and run from ``elapsed_ms`` after the state machine time."""
        self._base_ms = float(time_ms + elapsed_ms)
        self._base_at = self._now()
        self._applied_ms = time_ms
        self._term = _NO_TERM

    def rewind(self) -> None:
        self.reset(self._applied_ms)
