"""The resource usage of the nodes during a soak test, and the check that it levels off.

A soak test has two phases. In the first, nodes restart, join and leave, which exposes growth that
survives a restart, such as files that are never deleted. In the second, no process restarts, which
exposes leaks within a process. Each phase is divided into quarters, and the first quarter is
ignored as a warm-up.
"""

import csv
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from pathlib import Path
from statistics import median, quantiles
from typing import Final, NamedTuple

from jepsen_like.live.system import Usage

MIB: Final = 2**20
RESTART_SHARE: Final = 2 / 3
"""Fraction of a soak test's duration during which faults may restart nodes."""
MIN_PHASE_S: Final = 480.0
"""Minimum duration of a soak phase for the growth check. Bounded buffers take minutes to fill."""
MIN_SAMPLES: Final = 5
"""A node with fewer samples in a quarter of a phase is not checked."""
GROWTH: Final = 0.03
"""Fraction by which usage may grow in the second half of a phase, beyond ``Resource.slack``."""
SNAPSHOT_SAMPLES: Final = 6
"""Writing a snapshot raises disk usage for fewer samples than this."""
HARNESS: Final = "harness"
"""The name under which the harness's own process is sampled. Its usage is reported but not checked.
"""


class Resource(NamedTuple):
    """One of the measurements in ``Usage``."""

    name: str
    unit: str
    scale: int
    """Divisor that converts a raw measurement, such as bytes, to ``unit``."""
    slack: float
    """Growth that is always tolerated, in ``unit``."""


DISK: Final = Resource("disk usage", " MiB", MIB, 8.0)
RESOURCES: Final = (
    Resource("resident memory", " MiB", MIB, 2.0),
    Resource("file descriptors", "", 1, 8.0),
    DISK,
)
"""The resources, in the order of the fields of ``Usage``."""


class Trend(NamedTuple):
    """The usage of one resource by one node in the last three quarters of one phase."""

    phase: str
    node: str
    resource: Resource
    medians: tuple[float, ...]
    grows: bool | None
    """Whether the usage failed to level off, or None if it was not checked."""

    def __str__(self) -> str:
        values = ", ".join(f"{each:.0f}" for each in self.medians)
        return f"{self.resource.name} of {self.node} {self.phase}: {values}{self.resource.unit}"


def keeps_growing(quarters: Sequence[Sequence[float]], slack: float) -> bool:
    """Return whether the samples of three consecutive periods show sustained growth.

    The median or the lower quartile must rise by comparable amounts from each period to the next,
    which rules out a single jump such as a new replica. The lower quartile is not affected by
    script workers, which start and exit. The total rise must also exceed the typical difference
    between consecutive samples, which rules out fluctuation.
    """
    noise = median(abs(after - before) for before, after in pairwise(quarters[0]))
    lower_quartiles, medians, _ = zip(*(quantiles(each) for each in quarters), strict=True)
    for first, second, third in (lower_quartiles, medians):
        tolerance = GROWTH * first + slack
        steady = min(second - first, third - second) > max(tolerance / 2, (third - first) / 4)
        if steady and third - first > tolerance + noise:
            return True
    return False


@dataclass(slots=True)
class UsageLog:
    """The samples of a soak test that lasts ``seconds``."""

    seconds: float
    samples: dict[str, dict[int, Usage]] = field(default_factory=dict)
    """The samples of each node, by the number of the sampling interval."""
    expands: bool = False
    """Whether the cache gains and fills capacity in the first phase, which then has no trend."""

    @property
    def phases(self) -> dict[str, tuple[float, float]]:
        middle = self.seconds * RESTART_SHARE
        first = {} if self.expands else {"with restarts": (0.0, middle)}
        return first | {"without restarts": (middle, self.seconds)}

    @property
    def interval_s(self) -> float:
        return 10.0 if self.seconds >= MIN_PHASE_S else 5.0

    def is_warming_up(self, at_s: float) -> bool:
        """Return whether ``at_s`` is in the first quarter of the phase without restarts."""
        return 0 <= at_s / self.seconds - RESTART_SHARE < (1 - RESTART_SHARE) / 4

    def add(self, at_s: float, node: str, usage: Usage) -> None:
        self.samples.setdefault(node, {})[int(at_s / self.interval_s)] = usage

    def write_csv(self, path: Path) -> None:
        """Write a header and one row per sample: the node, the time and the fields of ``Usage``."""
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(("node", "time_s", *Usage._fields))
            for node, samples in self.samples.items():
                writer.writerows((node, slot * self.interval_s, *samples[slot]) for slot in samples)

    def series(self, node: str, resource: Resource) -> list[float]:
        """Return the node's usage in each sampling interval, or NaN if it has no sample."""
        samples = self.samples[node]
        position = RESOURCES.index(resource)
        return [
            samples[slot][position] / resource.scale if slot in samples else math.nan
            for slot in range(max(samples) + 1)
        ]

    def _compacted_mib(self, first: int, last: int) -> float:
        """Return the largest fall of a node's disk usage, ignoring snapshots in progress."""
        falls = [0.0]
        for node in self.samples:
            series = [x for x in self.series(node, DISK)[first:last] if not math.isnan(x)]
            lows = [min(series[i : i + SNAPSHOT_SAMPLES]) for i in range(len(series))]
            falls += (peak - low for peak, low in zip(accumulate(lows, max), lows, strict=True))
        return max(falls)

    def is_fully_checked(self) -> bool:
        """Return whether every phase was long enough to show a trend."""
        return {x.phase for x in self.trends() if x.grows is not None} == self.phases.keys()

    def trends(self) -> Iterator[Trend]:
        """Yield the trend of each resource on each node that ran in all quarters of a phase."""
        for phase, (start, end) in self.phases.items():
            cuts = [int((start + (end - start) * x / 4) / self.interval_s) for x in (1, 2, 3, 4)]
            # In a full cache, the log can grow for more than a quarter between two compactions.
            compacted = self._compacted_mib(cuts[0], cuts[-1]) if self.expands else 0.0
            for node in sorted(self.samples, key=lambda name: (len(name), name)):
                for resource in RESOURCES:
                    series = self.series(node, resource)
                    quarters = [
                        [x for x in series[first:last] if not math.isnan(x)]
                        for first, last in pairwise(cuts)
                    ]
                    if not all(quarters):
                        continue
                    enough = end - start >= MIN_PHASE_S and min(map(len, quarters)) >= MIN_SAMPLES
                    checked = enough and node != HARNESS
                    slack = resource.slack + (compacted if resource is DISK else 0.0)
                    grows = keeps_growing(quarters, slack) if checked else None
                    yield Trend(phase, node, resource, (*map(median, quarters),), grows)
