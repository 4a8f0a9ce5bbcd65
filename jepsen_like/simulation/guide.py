"""Coverage-guided selection of runs.

Bugs tend to hide where several rare events coincide. The code under test flags rare events with
``raftcache.runtime.buggify.mark``, and a seed that reaches a rarely hit mark is more valuable than
a fresh seed. Such a seed is rerun as *branches*, which replay the run until shortly before the mark
and then diverge. Coverage-guided fuzzers treat their inputs the same way (Zalewski, AFL) and assign
more energy to rare paths (Böhme et al., CCS 2016).
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from jepsen_like.simulation.options import Branch, Options

RARE_FRACTION: Final = 0.1
"""A mark is rare if at most this fraction of the seeds reach it."""
BRANCH_OFFSETS_S: Final = (0.001, 0.03)
"""How long before a rare mark each branch diverges."""
MAX_BRANCH_RATIO: Final = 0.1
"""Maximum average number of branches per seed."""

RunSpec = tuple[int, Options]


class CoverageGuide:
    """A queue of ``seeds`` and their branches. It is deterministic, given the order of results."""

    def __init__(self, seeds: Iterable[RunSpec]) -> None:
        self._seeds = iter(seeds)
        self._branches: deque[RunSpec] = deque()
        self._reached: Counter[str] = Counter()
        """Number of seeds that reached each ``mark()`` call site, by mark name."""
        self._seed_count = self._branch_count = 0

    def next(self) -> RunSpec | None:
        """Return the next run, or None if there is none. ``record`` may queue more."""
        return self._branches.popleft() if self._branches else next(self._seeds, None)

    def record(self, seed: int, options: Options, marks: Mapping[str, float]) -> None:
        """Record when a run first reached each mark, and possibly branch before the rarest."""
        if options.branch is not None:
            return
        self._seed_count += 1
        if not options.disaster:  # a branch after the last fault would change little
            marks = {name: at for name, at in marks.items() if at < options.seconds}
        self._reached.update(marks.keys())
        rarest = min(marks, key=self._reached.__getitem__, default=None)
        if rarest is None or self._reached[rarest] > RARE_FRACTION * self._seed_count:
            return
        # Favor rarer marks, because more seeds reach a rare mark than the budget can branch.
        budget = MAX_BRANCH_RATIO * self._seed_count - self._branch_count
        if random.Random(f"{seed}/kept").random() * self._reached[rarest] < budget / len(
            BRANCH_OFFSETS_S
        ):
            self._branch_count += len(BRANCH_OFFSETS_S)
            for number, before_s in enumerate(BRANCH_OFFSETS_S):
                branch = Branch(max(0.0, round(marks[rarest] - before_s, 4)), number)
                self._branches.append((seed, replace(options, branch=branch)))
