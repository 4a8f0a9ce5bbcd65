"""Handling of the test hooks in ``raftcache.runtime.buggify`` during a simulated run.

A *buggify point* is a rare code path that the simulator takes at random. A *coverage mark* is a
named probe, placed with ``mark()``, that records that a code path was reached.
"""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Final

import raftcache

PROBABILITIES: Final = (0.01, 0.1, 0.5)
"""Firing probabilities, one of which is assigned at random to each enabled buggify point.

A buggify point is a rare code path that the simulator takes at random.
"""
ALWAYS_ENABLED: Final = {
    "transaction participants get zero reply size limit": 0.5,
    "cross-group evaluation pauses after a read": 0.5,
    "reply to a shared prepare dropped": 0.35,
    "effects made to fail validation": 0.2,
    "outcome for blocked clients reported as unknown": 0.4,
    "key in a pipeline presumed locked": 0.3,
    "wait queues dropped": 0.05,
    "all keys invalidated during a command": 0.03,
    "too many changes to report": 0.005,
    "whole near cache revoked": 0.2,
    "script run again in a worker": 0.15,
    "entry applied in small steps": 0.5,
    "leader runs commands with log entries in flight": 0.5,
}
"""Buggify points that are always enabled when a run uses buggify, each with its probability of
firing.

A buggify point is a rare code path that the simulator takes at random. Few workloads reach these
points, so they would otherwise fire in too few runs.
"""
FOCUS_FRACTION: Final = 0.5
"""Minimum fraction of enabled buggify points in the code that a run concentrates on, if the run
uses buggify.
"""
MAX_FIRES_PER_S: Final = 10
"""Maximum number of times that a buggify point (a rare code path that the simulator takes at
random) fires per simulated second. Some points are evaluated for every entry or block, and without
a limit they made runs 10 times slower.
"""
_CALL: Final = re.compile(r'\b(buggify|mark)\(\s*"([^"]+)"')


class Marks:
    """Decides which buggify points (rare code paths that the simulator takes at random) fire, and
    counts how often each coverage mark (a named probe placed with ``mark()``) is reached.

    Each buggify point has its own random generator, so adding a point does not change when the
    other points fire.

    Args:
        fraction: Fraction of buggify points to enable.
        now: Returns the simulated time in seconds.
        focus: Modules and packages of raftcache that the run concentrates on.
    """

    def __init__(
        self, seed: int, fraction: float, now: Callable[[], float], focus: Sequence[str] = ()
    ) -> None:
        self.focus = focus
        self._seed = seed
        self._fraction = fraction
        self._now = now
        self._second = 0
        self._fired: Counter[str] = Counter()
        """Number of times that each buggify point (a rare code path that the simulator takes at
        random) has fired in the current simulated second.
        """
        self._points: dict[str, tuple[random.Random, float]] = {}
        self.counts: Counter[str] = Counter()
        """Number of times that each instrumented rare code path (buggify point or coverage mark)
        was executed.
        """
        self.reached_at: dict[str, float] = {}
        """Simulated time, in seconds, at which each coverage mark (a named probe placed with
        ``mark()``) was first reached.
        """
        self.on_mark: list[Callable[[str], None]] = []
        """Callbacks invoked with the name of a coverage mark (a named probe placed with ``mark()``)
        whenever a node reaches it.
        """
        self.last_reached_at: dict[str, float] = {}
        """Simulated time at which the run most recently reached each coverage mark."""
        self.boosted: dict[str, float] = {}
        """Minimum firing probabilities that active faults have set for buggify points (rare code
        paths that the simulator takes at random).

        A key is the name of a buggify point, or the name of a top-level package of raftcache,
        which stands for all buggify points in that package.
        """
        self.suspended = False
        """Whether all buggify points (rare code paths that the simulator takes at random) are
        temporarily disabled, so that the cluster can start or recover.
        """

    def buggify(self, name: str) -> bool:
        """Return whether the calling code should take the rare code path (buggify point) ``name``
        this time.
        """
        if self.suspended or not self._fraction:
            return False
        if name not in self._points:
            rng = random.Random(f"{self._seed}/{name}")
            in_focus = self.in_focus(name)
            enabled = rng.random() < max(self._fraction, FOCUS_FRACTION * in_focus)
            self._points[name] = (
                rng,
                ALWAYS_ENABLED.get(name, rng.choice(PROBABILITIES) if enabled else 0.0),
            )
        rng, probability = self._points[name]
        if self.boosted:
            probability = max(
                probability,
                self.boosted.get(name, 0.0),
                self.boosted.get(_scan_sources()[name][1].partition(".")[0], 0.0),
            )
        if not probability or rng.random() >= probability:
            return False
        second = int(self._now())
        if second != self._second:
            self._second = second
            self._fired.clear()
        if self._fired[name] >= MAX_FIRES_PER_S:
            return False
        self._fired[name] += 1
        self.counts[name] += 1
        return True

    def mark(self, name: str) -> None:
        """Record that the code under test reached the probe ``mark(name)``."""
        self.counts[name] += 1
        self.reached_at.setdefault(name, self._now())
        self.last_reached_at[name] = self._now()
        for callback in self.on_mark:
            callback(name)

    def in_focus(self, name: str) -> bool:
        """Return whether a mark or buggify point is in the code that the run concentrates on."""
        return bool(self.focus) and is_within(_scan_sources()[name][1], self.focus)


def is_within(module: str, code: Sequence[str]) -> bool:
    """Return whether ``module`` is one of the modules in ``code``, or in one of its packages."""
    return any(f"{module}.".startswith(f"{each}.") for each in code)


def all_marks() -> dict[str, str]:
    """Return the name passed to every ``buggify()`` and ``mark()`` call in the source code, mapped
    to its kind: ``buggify`` or ``mark``.
    """
    return {name: kind for name, (kind, _) in _scan_sources().items()}


@cache
def _scan_sources() -> dict[str, tuple[str, str]]:
    """Scan the source code for ``buggify()`` and ``mark()`` calls.

    Returns:
        A map from each call's name argument to (function name, module within raftcache).
    """
    root = Path(raftcache.__path__[0])
    return {
        name: (kind, ".".join(path.relative_to(root).with_suffix("").parts))
        for path in sorted(root.rglob("*.py"))
        if path.name != "buggify.py"
        for kind, name in _CALL.findall(path.read_text(encoding="utf-8"))
    }
