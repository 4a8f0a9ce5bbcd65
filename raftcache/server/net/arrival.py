"""Arrival times of client commands, from which their timeouts are measured.

In every protocol, a command's timeout starts when the command arrives, so that it is not executed
long after the client has given up. In a pipeline, the timeout of the remaining commands restarts
whenever an earlier command gets a timely reply, because a client that receives replies is still
waiting. A wait for the pool normally does not count (see ``ClientConnection.throttle_reading``).
"""


class ArrivalTracker:
    """Tracks when a client's pending commands arrived, in seconds on the monotonic clock."""

    __slots__ = ("_paused_s", "since", "waited_for_pool")

    def __init__(self) -> None:
        self.since = 0.0
        """Arrival time of the pending commands, or 0 if none are waiting."""
        self._paused_s = 0.0
        self.waited_for_pool = False
        """See ``RequestContext.waited_for_pool``."""

    def begin(self, now: float) -> float:
        """Return the arrival time, which defaults to ``now`` minus any pause in reading."""
        self.since = self.since or now - self._paused_s
        return self.since

    def record(self, now: float) -> None:
        """Record the arrival of commands that must wait, unless earlier ones are waiting."""
        self.since = self.since or now

    def backdate(self, seconds: float, now: float) -> None:
        """Record that the first command, which may be incomplete, has waited in the socket."""
        self.since = now - seconds
        self._paused_s = seconds

    def record_pause(self, seconds: float) -> None:
        """Count a pause in reading toward the timeout of the command that it has delayed."""
        self._paused_s += seconds
        self.waited_for_pool = True

    def reset(self) -> None:
        """Restart the timeout of the pending commands after a timely reply.

        Do not call this after a timeout, because the pending commands have waited equally long.
        """
        self.since = self._paused_s = 0.0
        self.waited_for_pool = False

    def idle(self, *, mid_request: bool) -> None:
        """Record that no complete command is pending. A pause still counts for a partial one."""
        self.since = 0.0
        if not mid_request:
            self._paused_s = 0.0
            self.waited_for_pool = False
