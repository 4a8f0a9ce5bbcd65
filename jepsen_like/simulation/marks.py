"""Handling of the buggify points and coverage marks of ``raftcache.runtime.buggify`` in a run."""

import random
import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Final

import raftcache

PROBABILITIES: Final = (0.01, 0.1, 0.5)
"""Firing probabilities, one of which is assigned at random to each enabled buggify point."""
ALWAYS_ENABLED: Final = {
    "transaction participants get zero reply size limit": 0.5,
    "cross-group evaluation pauses after a read": 0.5,
    "split: handoff offered late": 0.5,
    "vote reply lost": 0.2,
    "results of the sequencer lost": 0.3,
    "reply to a write lost": 0.05,
    "effects made to fail validation": 0.2,
    "key in a pipeline presumed locked": 0.3,
    "command put on trial": 0.3,
    "trial expires early": 0.1,
    "evaluation yields its memory": 0.02,
    "wait queues dropped": 0.05,
    "all keys invalidated during a command": 0.03,
    "too many changes to report": 0.005,
    "history page delayed": 0.01,
    "whole near cache revoked": 0.2,
    "script run again in a worker": 0.15,
    "entry applied in small steps": 0.5,
    "leader runs commands with log entries in flight": 0.5,
    "log entries unreadable": 0.1,
}
"""Points that few workloads reach, which every run with buggify enables at these probabilities."""
FOCUS_FRACTION: Final = 0.5
"""Minimum fraction of enabled buggify points in the code in focus, if the run uses buggify."""
MAX_FIRES_PER_S: Final = 10
"""Limit per buggify point. Without it, points on hot paths made runs 10 times slower."""
_CALL: Final = re.compile(r'\b(buggify|mark)\(\s*"([^"]+)"')


class Marks:
    """Enables a ``fraction`` of the buggify points, fires them, and counts the coverage marks.

    Each point has its own random generator, so adding a point does not change when others fire.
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
        self._points: dict[str, tuple[random.Random, float]] = {}
        self.counts: Counter[str] = Counter()
        """Number of times that each buggify point fired or coverage mark was reached."""
        self.on_mark: list[Callable[[str], None]] = []
        """Called with the name of each coverage mark that a node reaches."""
        self.last_reached_at: dict[str, float] = {}
        """Simulated time at which the run most recently reached each coverage mark."""
        self.boosted: dict[str, float] = {}
        """Minimum firing probabilities set by faults, by buggify point or top-level package."""
        self.suspended = False
        """Whether buggify is temporarily disabled, so that the cluster can start or recover."""

    def buggify(self, name: str) -> bool:
        """Return whether the buggify point ``name`` fires this time."""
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
        self.counts[name] += 1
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
    """Return the kind, ``buggify`` or ``mark``, of each name in the source code."""
    return {name: kind for name, (kind, _) in _scan_sources().items()}


@cache
def _scan_sources() -> dict[str, tuple[str, str]]:
    """Return the kind and the module of each ``buggify()`` and ``mark()`` call, by name."""
    root = Path(raftcache.__path__[0])
    return {
        name: (kind, ".".join(path.relative_to(root).with_suffix("").parts))
        for path in sorted(root.rglob("*.py"))
        if path.name != "buggify.py"
        for kind, name in _CALL.findall(path.read_text(encoding="utf-8"))
    }
