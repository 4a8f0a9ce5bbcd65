"""``Guide``: chooses runs by their coverage.

Mistakes hide where several rare things happen at once. The code marks such places
(``raftcache.runtime.buggify.mark``), and a seed that reaches a mark which few others reach is worth
more than a new one. So it is kept, and played again in *branches*: the same run until shortly
before the mark, and another one from there on. This is how a coverage-guided fuzzer treats its
inputs (Zalewski, AFL), with more energy for what is seldom reached (Böhme and others, CCS 2016).
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from jepsen_like.simulation.options import Branch, Options

RARE: Final = 0.1
"""A mark is rare if no more than this share of the seeds reach it."""
BRANCHES: Final = (0.001, 0.03)
"""A kept seed has a branch so many seconds before its rarest mark, for each of these."""
SHARE: Final = 0.3
"""Most branches for each seed, in the long run."""

Work = tuple[int, Options]
"""A seed and its options."""


class Guide:
    """Hands out ``seeds``, and between them branches of the best. The same results in the same
    order give the same choice."""

    def __init__(self, seeds: Iterable[Work]) -> None:
        self._seeds = iter(seeds)
        self._branches: deque[Work] = deque()
        self._reached: Counter[str] = Counter()
        """Mark -> the number of seeds that have reached it."""
        self._played = self._branched = 0

    def next(self) -> Work | None:
        """The next run; ``None``: none, unless ``note`` hears of a rare mark."""
        return self._branches.popleft() if self._branches else next(self._seeds, None)

    def note(self, seed: int, options: Options, marks: Mapping[str, float]) -> None:
        """A run has ended. ``marks``: the time at which it has reached each mark first."""
        if options.branch is not None:
            return
        self._played += 1
        self._reached.update(marks.keys())
        rarest = min(marks, key=self._reached.__getitem__, default=None)
        if rarest is None or self._reached[rarest] > RARE * self._played:
            return
        # The rarer, the likelier: there are more seeds with a rare mark than time for branches.
        left = SHARE * self._played - self._branched
        if random.Random(f"{seed}/kept").random() * self._reached[rarest] < left / len(BRANCHES):
            self._branched += len(BRANCHES)
            for number, before_s in enumerate(BRANCHES):
                branch = Branch(max(0.0, round(marks[rarest] - before_s, 4)), number)
                self._branches.append((seed, replace(options, branch=branch)))
