"""Detection of a machine that is too busy for times and availability to be meaningful."""

import os
from pathlib import Path
from typing import Final

INTERVAL_S: Final = 1.0
MIN_IDLE_SHARE: Final = 0.1
MAX_SATURATED_SHARE: Final = 0.25
"""Allows for nodes that start, which briefly saturate a small machine."""


class SaturationMeter:
    """Sums the intervals in which the CPUs that this process may use were hardly ever idle."""

    def __init__(self) -> None:
        self.saturated_s = 0.0
        self._last: tuple[float, int, int] | None = None

    def sample(self, now_s: float) -> None:
        if self._last is not None and now_s < self._last[0] + INTERVAL_S:
            return
        idle, total = cpu_ticks()
        last_s, last_idle, last_total = self._last or (now_s, idle, total)
        if idle - last_idle < MIN_IDLE_SHARE * (total - last_total):
            self.saturated_s += now_s - last_s
        self._last = now_s, idle, total


def cpu_ticks() -> tuple[int, int]:
    """Return the idle and the total time, which includes steal time (proc_stat(5))."""
    cpus = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    lines = map(str.split, Path("/proc/stat").read_text().splitlines())
    rows = [[*map(int, fields[1:9])] for fields in lines if fields[0] in cpus]
    return sum(row[3] + row[4] for row in rows), sum(map(sum, rows))


def warning(saturated_s: float, total_s: float) -> str | None:
    if saturated_s <= MAX_SATURATED_SHARE * total_s:
        return None
    return (
        "the machine was overloaded: its CPUs were saturated for"
        f" {min(1, saturated_s / total_s):.0%} of the time; stop other programs or use more CPUs"
    )
