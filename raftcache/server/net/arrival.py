"""``Arrival``: the time at which a client's next commands came. Their timeout begins then, at every
port, so that nothing is done that its client has given up long ago.

Of pipelined requests, each one's timeout begins with the reply to the one before it: while replies
come, the client is still waiting.
"""

from __future__ import annotations


class Arrival:
    """The arrival of one client's next commands. Times are readings of the monotonic clock, in
    seconds."""

    __slots__ = ("_held_at", "_held_s", "since")

    def __init__(self) -> None:
        self.since = 0.0
        """Arrival of the next commands, if they have waited since; else 0."""
        self._held_at = self._held_s = 0.0

    def begin(self, now: float) -> float:
        """The next commands begin. Returns when they came."""
        self.since = self.since or now - self._held_s
        return self.since

    def note(self, now: float) -> None:
        """Commands have come that cannot begin yet."""
        self.since = self.since or now

    def stop_reading(self, stopped: bool, now: float) -> None:
        """The client is not read any more (``stopped``), or again: what comes next may have waited
        all the time."""
        if stopped:
            self._held_at = self._held_at or now
        else:
            self._held_s, self._held_at = now - self._held_at, 0.0

    def answered(self) -> None:
        """The client has heard a reply in time. After one that took all of its time this is not to
        be called: what came with it has waited for too long, too."""
        self.since = self._held_s = 0.0

    def idle(self, *, mid_request: bool) -> None:
        """Nothing waits that could begin. ``mid_request``: a part of the next command has come; the
        rest may be slow."""
        self.since = 0.0
        if not mid_request:
            self._held_s = 0.0
