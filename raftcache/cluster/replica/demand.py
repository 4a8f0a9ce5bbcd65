"""A group's demand for memory, and the writes that wait for a larger memory budget.

The controller enlarges a budget before it is used up (see ``control.budgets``), but a burst or one
large write can be faster. The leader therefore estimates the memory that each log entry needs. If
the entry would evict keys or be rejected, and the group can expect a larger budget, the leader
reports the demand at once and proposes no writes until the budget has grown. If that takes too
long, the writes proceed within the present budget.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.ops import Configure
from raftcache.cluster.messages import Allocation, Demand, Grant, Keep
from raftcache.cluster.replica.idle_times import IdleTimes
from raftcache.runtime.buggify import mark

MAX_WAIT_S: Final = 2.0
"""Maximum time for which writes wait for a larger memory budget to avoid evictions.

Writes that would fail instead also wait for slow links, and again whenever the budget grows.
"""
RETRY_AFTER_S: Final = 30.0
"""Time without waits after a timeout. For writes that would fail, a new allocation ends it."""
PEAK_WINDOW_S: Final = 2.0
"""A group reports its peak demand for 1 to 2 times this long."""
CHECKS_PER_BUDGET: Final = 32
"""Number of memory demand checks per full memory budget of written bytes."""


class _Request(NamedTuple):
    """The memory that the writes of one log entry need (see ``DemandTracker.admit``)."""

    growth: int
    largest: int
    min_budget: int
    exact: bool


class BudgetSource(Protocol):
    """A source of the groups' current memory budgets (see ``control.budgets.Budgets``)."""

    allocation: Allocation

    def grant(self, group: int) -> Grant | None: ...

    def limit(self, group: int) -> tuple[int, str]: ...

    def expected_budget(self, group: int, demand: Demand) -> int: ...

    def log_allocation(self, settings: Configure) -> bytes: ...

    def report_soon(self) -> None: ...

    def on_settings(self, group: int) -> None: ...


def usage(machine: Machine) -> tuple[int, int]:
    """Return a group's used and non-evictable bytes, including prepared transactions.

    The former include the headroom, because a smaller budget would evict keys.
    """
    table = machine.cache.table
    prepared = machine.participant.bytes
    used = table.used + machine.cache.headroom
    return used + prepared, table.pinned_bytes + table.unclassified_bytes + prepared


def granted_budget(grant: Grant, budget: int, used: int, pinned: int) -> int:
    """Return the budget that a leader sets for ``grant``, which is based on older reports.

    It covers the data that ``grant.keep`` protects, up to ``budget``, which is still reserved.
    """
    kept = {Keep.EVERYTHING: used, Keep.PINNED: pinned, Keep.NOTHING: 0}[grant.keep]
    return max(grant.budget, min(budget, kept))


def entry_overhead(work: int, entry_bytes: int) -> int:
    """Estimate the bytes needed beyond keys and values, from the writes' CPU cost."""
    return work // ENTRY_WORK * entry_bytes


class DemandTracker:
    """The leader's tracker of memory demand. It calls ``resume`` when writes stop waiting."""

    def __init__(
        self,
        group: int,
        now: Callable[[], float],
        budgets: BudgetSource,
        machine: Callable[[], Machine],
        resume: Callable[[], None],
        slack_s: float = 0.0,
    ) -> None:
        self._group = group
        self._now = now
        self._budgets = budgets
        self._machine = machine
        self._resume = resume
        self._max_wait_s = MAX_WAIT_S + slack_s
        self.credit = 0
        """Number of bytes that may be written before the memory demand is checked again."""
        self.holding = False
        """Whether writes are waiting for a larger memory budget."""
        self._would_fail = False
        self.report_below = 0
        """Memory usage below which a new status report is due."""
        self._admitted = 0
        """Estimated memory, in bytes, of the writes admitted to the next log entry so far."""
        self._in_flight: deque[int] = deque()
        """Estimated bytes by which each log entry in flight will increase memory usage."""
        self._request: _Request | None = None
        """The memory needs of the most recent writes that had to wait for a larger memory budget.
        """
        self._requested_at = 0.0
        self._held_since: float | None = None
        self._held_budget = 0
        """The budget when the wait began."""
        self._gave_up = -1, 0.0
        """The allocation revision at the last timeout, and when writes may wait again."""
        self._peaks = [0, 0]
        self._peak_at = 0.0
        self._reported = 0
        self._idle_times: IdleTimes | None = None

    def reset(self) -> None:
        """Discard all state, because the replica is no longer the leader."""
        self.credit = self.report_below = self._admitted = 0
        self.holding = False
        self._held_since = None
        self._request = None
        self._idle_times = None

    @property
    def limit(self) -> int:
        """The largest memory budget that the group can be granted, in bytes."""
        return self._budgets.limit(self._group)[0]

    @property
    def holds_all(self) -> bool:
        """Whether every write waits for a larger budget.

        The memory may have to come from another group's near keys. A wait that only avoids
        evictions is then left to ``backpressure``, which exempts deletions and protected keys.
        """
        return self.holding and (self._would_fail or not self._machine().cache.evicts_near_keys)

    def _sample(self) -> IdleTimes:
        if self._idle_times is None:
            self._idle_times = IdleTimes(self._machine().cache, self._now())
        return self._idle_times

    # -- log entries

    def admit(
        self, growth: int, largest: int = 0, min_budget: int = 0, *, exact: bool = False
    ) -> bool:
        """Return whether writes may be proposed now, or must wait for a larger memory budget.

        If they must wait, ``resume`` is called later. A write that exceeds every attainable budget
        does not make other groups evict keys.

        Args:
            growth: An estimate of the bytes by which the writes increase memory usage.
            largest: The part of ``growth`` that a single write needs.
            min_budget: The budget needed by a write that the present budget rejects, or 0.
            exact: Whether a write fails instead of evicting keys.
        """
        growth += self._machine().cache.headroom_for(growth)
        if growth <= self.credit and not min_budget:
            self.credit -= growth
        elif self.holding and not (self.holds_all or min_budget or exact) and self._fits(growth):
            mark("write overtakes those that wait for a larger memory budget")
        elif self._must_wait(_Request(growth + self._admitted, largest, min_budget, exact)):
            self._admitted = 0
            return False
        self._admitted += growth
        return True

    def _fits(self, growth: int) -> bool:
        machine = self._machine()
        pending = growth + self._admitted + sum(self._in_flight)
        return usage(machine)[1] + pending <= machine.settings.budget_bytes

    def on_propose(self, touched: Sequence[bytes]) -> None:
        """Record that a log entry was proposed. ``touched`` lists the recently read keys in it."""
        self._in_flight.append(self._admitted)
        self._admitted = 0
        if touched:
            self._sample().on_read(touched, self._now())

    def on_entry_ended(self) -> None:
        """Record that the oldest log entry in flight was applied or has failed."""
        self._in_flight.popleft()

    def _must_wait(self, request: _Request) -> bool:
        """Return whether writes must wait for a larger memory budget, and report their demand."""
        now = self._now()
        machine = self._machine()
        budgets = self._budgets
        budget = machine.settings.budget_bytes
        used, pinned = usage(machine)
        pending = request.growth + sum(self._in_flight)
        self._sample().update(now)
        self._report_if_changed(used, budget)
        self._note_peak(used + pending, now)
        earlier = self._request
        self._request = None
        self.holding = False
        free = budget - used - pending
        if free < 0 or request.min_budget > budget:
            demand = self._demand(request, now)
            free = budget - pinned - pending
            # Before its first ``Configure``, a group has no limit and could store too much.
            if not budget or demand.needed > budget < budgets.expected_budget(self._group, demand):
                self._request = request
                self._requested_at = now
                would_fail = not budget or demand.exact or demand.required > budget
                self._would_fail = would_fail or request.min_budget > 0 or free < 0
                self.holding = self._may_wait(budget, now, would_fail)
                if earlier is None or (self.holding and request != earlier):
                    budgets.report_soon()
        self.credit = 0 if self.holding else max(0, min(free, budget // CHECKS_PER_BUDGET))
        if not self.holding:
            self._held_since = None
        if earlier is not None and self._request is None:
            budgets.report_soon()
        return self.holding

    def _may_wait(self, budget: int, now: float, would_fail: bool) -> bool:
        revision = self._budgets.allocation.revision
        if now < self._gave_up[1] and (revision == self._gave_up[0] or not would_fail):
            return False
        if self._held_since is None or (would_fail and budget > self._held_budget):
            mark("writes wait for a larger memory budget")
            self._held_since = now
            self._held_budget = budget
        elif now - self._held_since >= (self._max_wait_s if would_fail else MAX_WAIT_S):
            mark("writes stop waiting for a larger memory budget")
            self._gave_up = revision if would_fail else -1, now + RETRY_AFTER_S
            return False
        return True

    def recheck(self) -> None:
        """Recheck the waiting writes after the budget or other groups' demand has changed."""
        self.credit = 0
        if self.holding and self._request is not None and not self._must_wait(self._request):
            self._resume()

    def on_timer(self) -> None:
        """Recheck waiting writes and report changed demand."""
        machine = self._machine()
        self._sample().update(self._now())
        self._report_if_changed(usage(machine)[0], machine.settings.budget_bytes)
        if self.holding:
            self.recheck()

    # -- reports

    def _report_if_changed(self, used: int, budget: int) -> None:
        if 0 < budget < 16 * abs(used - self._reported):
            self._budgets.report_soon()

    def _note_peak(self, needed: int, now: float) -> int:
        """Record a memory demand of ``needed`` bytes, and return the highest recent demand."""
        if (elapsed := now - self._peak_at) > PEAK_WINDOW_S:
            self._peaks = [self._peaks[1] if elapsed < 2 * PEAK_WINDOW_S else 0, 0]
            self._peak_at = now
        self._peaks[1] = max(self._peaks[1], needed)
        return max(self._peaks)

    def _demand(self, request: _Request | None, now: float) -> Demand:
        machine = self._machine()
        needed, required = used, pinned = usage(machine)
        if request is not None:
            limit = self.limit
            if max(pinned + request.largest, request.min_budget) <= limit:
                pending = request.growth + sum(self._in_flight)
                required = max(min(pinned + pending, limit), request.min_budget)
                needed = max(used + pending, required)
        # Hardly any evictable keys are as good as keys that are evicted at once.
        few = used - pinned <= machine.settings.budget_bytes // CHECKS_PER_BUDGET
        age_s = 0.0 if few else self._sample().oldest_s(now)
        peak = self._note_peak(needed, now)
        exact = request is not None and request.exact
        unclassified = machine.cache.table.unclassified_bytes
        return Demand(used, pinned, needed, required, peak, age_s, (), exact, unclassified)

    def report(self) -> Demand:
        """Return the group's memory demand, for the node's status report."""
        now = self._now()
        settings = self._machine().settings
        if not self.holding and now - self._requested_at > self._max_wait_s:
            self._request = None
        demand = replace(self._demand(self._request, now), idle_s=self._sample().quantiles(now))
        self._reported = demand.used
        self.report_below = demand.used - max(settings.share_bytes, settings.budget_bytes // 4) // 8
        return demand
