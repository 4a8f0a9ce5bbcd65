"""The scheduler of a node's *background work*, such as snapshots, state checks and freeing.

A job is a function that does one *step* of about 1 ms. Jobs take turns, and together they get
``SHARE`` of the event loop's time while clients are active. The share is also a minimum: the longer
other work keeps the event loop, the more steps follow, up to ``MAX_BALANCE_S`` at once.

Without clients, or after ``hurry``, steps run in every event-loop iteration and get at least half
of the time. Without jobs, the scheduler has no timer.
"""

import math
from collections.abc import Callable
from typing import Final

from raftcache.runtime.buggify import buggify

SHARE: Final = 0.2
MAX_BALANCE_S: Final = 0.01
"""Bounds the time that jobs can save up or owe, and thus the length of a burst or a pause."""
LINGER_S: Final = 0.25
"""Time for which a client's request, or a call of ``hurry``, affects the pace."""
SIMULATED_STEP_S: Final = 0.00025
"""Time charged for a step during which the clock stood still, as it does in the simulator."""


class Background:
    """A round-robin scheduler with one time budget for all jobs."""

    def __init__(
        self, now: Callable[[], float], call_later: Callable[[float, Callable[[], None]], object]
    ) -> None:
        self._now = now
        self._call_later = call_later
        self.activity: Callable[[], int] = lambda: 0
        """Returns a number that changes while the node works for clients."""
        self._last_activity = 0
        self._active_until = self._urgent_until = -math.inf
        self._jobs: dict[Callable[[], object], None] = {}
        self._scheduled = False
        self._balance_s = 0.0
        """Time that jobs may use as of ``_settled_at``. Negative if they have used too much."""
        self._settled_at = now()

    def run(self, step: Callable[[], object]) -> None:
        """Call ``step`` in later event-loop iterations, until it returns a false value or raises.

        This has no effect if an equal ``step`` is waiting. A job that must wait for something else
        ends, and is run again when it can continue.
        """
        self._jobs[step] = None
        if not self._scheduled:
            self._schedule()

    def charge(self, seconds: float) -> None:
        """Count work that a step caused but did not do itself, such as applying a log entry."""
        self._settle()
        self._balance_s = max(self._balance_s - seconds, -MAX_BALANCE_S)

    def hurry(self) -> None:
        """Lift the limit for ``LINGER_S``, because background work is falling behind the writes."""
        self._urgent_until = self._now() + LINGER_S

    @property
    def urgent(self) -> bool:
        return self._now() < self._urgent_until

    def _settle(self) -> None:
        """Credit the share of the time since the last step. Only waiting jobs can save it up."""
        now = self._now()
        activity = self.activity()
        elapsed_s = now - self._settled_at
        self._settled_at = now
        if activity != self._last_activity:
            self._last_activity = activity
            self._active_until = now + LINGER_S
        if self._urgent_until <= now < self._active_until:
            balance_s = self._balance_s + elapsed_s * SHARE / (1 - SHARE)
        else:
            balance_s = max(self._balance_s, 0.0) + elapsed_s
        self._balance_s = min(balance_s, MAX_BALANCE_S if self._scheduled else 0.0)

    def _schedule(self) -> None:
        self._settle()
        self._scheduled = True
        delay_s = -self._balance_s * (1 - SHARE) / SHARE
        self._call_later(0.02 if buggify("background work delayed") else delay_s, self._run_steps)

    def _run_steps(self) -> None:
        try:
            self._settle()
            self._run_step()
            while self._jobs and self._balance_s > 0:
                self._run_step()
        finally:
            self._scheduled = False
            if self._jobs:
                self._schedule()

    def _run_step(self) -> None:
        step = next(iter(self._jobs))
        started_at = self._settled_at
        del self._jobs[step]
        if step():
            self._jobs[step] = None
        self._settled_at = self._now()
        spent_s = self._settled_at - started_at
        balance_s = self._balance_s - spent_s if spent_s else -SIMULATED_STEP_S
        self._balance_s = max(balance_s, -MAX_BALANCE_S)
