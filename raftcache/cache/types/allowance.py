"""The limits on the elapsed time and the temporary memory of a node's evaluations.

Both depend on the node and its load, so they never apply to log entries. An evaluation checks them
about every millisecond, and before it copies a large value (see ``meter``).

One evaluation may use all of the memory. Once several use half of it, all but the largest *yield*:
they are rolled back and scheduled again, like those that exceed a trial.
"""

import math
from collections.abc import Callable
from typing import Final

from raftcache.cache.errors import LimitError, TrialExpiredError
from raftcache.cache.types.meter import UNLIMITED
from raftcache.runtime.buggify import buggify

TRIAL_S: Final = 0.1
"""Duration of a *trial*: an evaluation that is rolled back and scheduled again if it is slow."""
SMALL_BYTES: Final = 1024 * 1024
"""Temporary memory that an evaluation gets regardless of the others."""
OVERDRAFT_DIVISOR: Final = 8
"""A read cannot yield, so it may exceed the allowance by this fraction until others have."""


class Allowance:
    """A node's ``max_command_time`` and ``max_work_bytes``. The defaults impose no limit."""

    def __init__(
        self, now: Callable[[], float] = float, max_s: float = math.inf, max_bytes: int = UNLIMITED
    ) -> None:
        self.now = now
        self.max_s = max_s
        self.max_bytes = max_bytes
        self.held: dict[Claim, int] = {}
        """The temporary memory of each evaluation at its latest check."""


class Claim:
    """The use of an ``Allowance`` by consecutive operations. The owner must call ``release``."""

    __slots__ = (
        "_allowance", "_alone_s", "_before", "_is_alone", "_may_yield", "_measure", "_started",
        "exceeded", "has_yielded", "max_bytes", "on_trial", "spent_s",
    )  # fmt: skip

    def __init__(
        self,
        allowance: Allowance,
        is_alone: Callable[[], bool] | None = None,
        *,
        may_yield: bool = False,
    ) -> None:
        self._allowance = allowance
        self._is_alone = is_alone
        self._may_yield = may_yield
        self.has_yielded = False
        self._alone_s = 0.0
        """Time for which the operation delayed no other. Up to ``max_s`` of it does not count."""
        self._measure: Callable[[], int] | None = None
        self._started = 0.0
        self._before = 0
        self.on_trial = self.exceeded = False
        self.max_bytes = UNLIMITED
        """A lower limit for this claim alone, because a smaller replica must apply its effects."""
        self.spent_s = 0.0
        """Time of earlier attempts that counts toward the deadline."""

    def begin(self, measure: Callable[[], int]) -> None:
        """Start an operation. ``measure`` returns a running total of allocated bytes."""
        self._measure = measure
        self._before = measure()
        self._started = self._allowance.now()
        self._alone_s = 0.0

    def end(self) -> None:
        """Stop enforcing the limits. The operation's effects still hold their memory."""
        self._measure = None

    def release(self) -> None:
        self._measure = None
        self.on_rollback()

    def on_rollback(self) -> None:
        """Count no memory until the next check."""
        self._allowance.held.pop(self, None)

    def check(self) -> None:
        """Raise ``LimitError`` or ``TrialExpiredError`` if the running operation must stop."""
        if self._measure is None:
            return
        allowance = self._allowance
        elapsed_s = allowance.now() - self._started
        if self._is_alone is not None and TRIAL_S < elapsed_s <= allowance.max_s:
            if self._is_alone():
                self._alone_s = elapsed_s
            else:
                self._is_alone = None  # a declined transaction continues to wait elsewhere
        if self.spent_s + elapsed_s - self._alone_s > allowance.max_s:
            raise self._exceed(f"max_command_time ({allowance.max_s:g} s)")
        if self.on_trial and (elapsed_s > TRIAL_S or buggify("trial expires early")):
            raise TrialExpiredError(b"")
        if self._may_yield and buggify("evaluation yields its memory"):
            raise self._yield()
        size = self._measure() - self._before
        if size > SMALL_BYTES:
            self._hold(size)

    def _hold(self, size: int) -> None:
        if size > self.max_bytes:
            raise self._exceed(f"max_memory_clients ({self.max_bytes} bytes on the smallest node)")
        held = self._allowance.held
        limit = self._allowance.max_bytes
        held[self] = size
        total = sum(held.values())
        if self._may_yield and size <= limit:
            is_largest = size == max(held.values())
            if total > (limit if is_largest else limit // 2):
                raise self._yield()
        elif size > limit or total > limit + limit // OVERDRAFT_DIVISOR:
            del held[self]
            raise self._exceed(f"max_memory_clients ({limit} bytes for all commands on the node)")

    def _yield(self) -> TrialExpiredError:
        self.on_rollback()
        self.has_yielded = True
        return TrialExpiredError(b"")

    def _exceed(self, limit: str) -> LimitError:
        self.exceeded = True
        return LimitError(f"ERR the command or script exceeded {limit}; it was not applied")
