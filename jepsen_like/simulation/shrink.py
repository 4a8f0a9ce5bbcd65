"""Minimization of failing runs.

The shrinker applies delta debugging to the fault schedule (ddmin; Zeller and Hildebrandt,
"Simplifying and isolating failure-inducing input", 2002). It then shortens the faults and the run,
reduces the number of clients, and repeats ddmin. A candidate is accepted if it produces the same
kind of violation, although the root cause may differ. Runs are deterministic, so the result is too.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from jepsen_like.faults.schedule import Fault
from jepsen_like.simulation.env.scheduler import Violation
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import RunResult, generate_faults, run

MIN_FAULT_S: Final = 0.02
MARGIN_S: Final = 0.5
"""Simulated time for which a run continues after the violation when the shrinker truncates it."""

ProgressCallback = Callable[["ReducedRun", int], None]
"""Callback invoked after each run with the best result so far and the number of runs."""


def minimize[T](items: Sequence[T], fails: Callable[[Sequence[T]], bool]) -> Sequence[T]:
    """Remove ever smaller subsets of ``items`` until no single one can be removed (ddmin)."""
    parts = 2
    while items:
        size = -(-len(items) // parts)
        for offset in range(0, len(items), size):
            if fails(candidate := [*items[:offset], *items[offset + size :]]):
                items = candidate
                parts = max(parts - 1, 2)
                break
        else:
            if size == 1:
                break
            parts = min(2 * parts, len(items))
    return items


@dataclass(frozen=True, slots=True)
class ReducedRun:
    """The smallest failing run that the shrinker has found so far, and its violation."""

    seed: int
    faults: tuple[Fault, ...]
    options: Options
    violation: Violation


class _BudgetExhaustedError(Exception):
    """The maximum number of runs was reached."""


class _Shrinker:
    """A search for smaller failing runs. ``best`` is the smallest one found so far."""

    def __init__(self, best: ReducedRun, max_runs: int, on_progress: ProgressCallback) -> None:
        self.best = best
        self.runs = 0
        self._max_runs = max_runs
        self._on_progress = on_progress
        self._rejected: set[tuple[tuple[Fault, ...], Options]] = set()

    def shrink(self) -> None:
        self._truncate_after_violation()
        self._try_candidate(self.best.faults, buggify=0.0)
        minimize(self.best.faults, self._try_candidate)
        self._shorten_faults()
        self._shorten_run()
        self._reduce_clients()
        minimize(self.best.faults, self._try_candidate)

    def _try_candidate(self, faults: Sequence[Fault], **changes: Any) -> bool:
        """Return whether a candidate reproduces the violation, and if so, keep it as ``best``."""
        options = replace(self.best.options, **changes)
        candidate = (tuple(faults), options)
        if candidate in self._rejected:
            return False
        if self.runs >= self._max_runs:
            raise _BudgetExhaustedError
        self.runs += 1
        outcome = run(self.best.seed, options, faults=list(faults))
        found = first_violation(outcome, self.best.violation.kind)
        if found is None:
            self._rejected.add(candidate)
        else:
            self.best = ReducedRun(self.best.seed, *candidate, found)
        self._on_progress(self.best, self.runs)
        return found is not None

    def _truncate_after_violation(self) -> None:
        """Try to end the run shortly after the violation, which later faults cannot have caused."""
        end = round(self.best.violation.time + MARGIN_S, 1)
        if end < self.best.options.seconds:
            faults = [fault for fault in self.best.faults if fault.start < end]
            self._try_candidate(faults, seconds=end)

    def _shorten_faults(self) -> None:
        """Halve the duration of each fault for as long as the run still fails."""
        for index in range(len(self.best.faults)):
            while (fault := self.best.faults[index]).seconds > MIN_FAULT_S:
                length = max(MIN_FAULT_S, round(fault.seconds / 2, 3))
                if length >= fault.seconds:
                    break
                faults = list(self.best.faults)
                faults[index] = replace(fault, seconds=length)
                if not self._try_candidate(faults):
                    break

    def _shorten_run(self) -> None:
        """End the fault injection phase as early as possible."""
        last = max([fault.start for fault in self.best.faults], default=0.0)
        for step in (4.0, 1.0, 0.3, 0.1):
            while (end := round(self.best.options.seconds - step, 1)) > max(last, 1.0):
                if not self._try_candidate(self.best.faults, seconds=end):
                    break

    def _reduce_clients(self) -> None:
        for clients in range(1, self.best.options.clients):
            if self._try_candidate(self.best.faults, clients=clients):
                return


def first_violation(outcome: RunResult, kind: str | None = None) -> Violation | None:
    """Return the earliest violation of ``kind``. By default, prefer a linearizability violation."""
    for target_kind in (kind,) if kind is not None else ("not linearizable", None):
        found = [v for v in outcome.violations if target_kind is None or v.kind == target_kind]
        if found:
            return min(found, key=lambda violation: violation.time)
    return None


def shrink(
    seed: int,
    options: Options,
    *,
    faults: Sequence[Fault] | None = None,
    kind: str | None = None,
    max_runs: int = 200,
    on_progress: ProgressCallback = lambda best, runs: None,
) -> ReducedRun | None:
    """Return the smallest failing run found in ``max_runs``, or None if the original passes."""
    faults = generate_faults(seed, options) if faults is None else faults
    violation = first_violation(run(seed, options, faults=list(faults)), kind)
    if violation is None:
        return None
    shrinker = _Shrinker(ReducedRun(seed, tuple(faults), options, violation), max_runs, on_progress)
    with suppress(_BudgetExhaustedError):
        shrinker.shrink()
    return shrinker.best
