"""Measurement of event-loop tick durations that is robust against background load.

Ticks are measured in CPU time of the loop's thread, which excludes scheduling delays. Cache
contention and frequency scaling still inflate CPU time, so results are normalized to an idle
machine by timing a fixed calibration workload.
"""

import asyncio
import gc
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

CALIBRATION_MS: Final = 1.9
"""CPU time of ``_calibration_work`` on an idle machine."""


def _calibration_work() -> int:
    names = {b"%d" % number: number for number in range(3_000)}
    return sum(names[b"%d" % number] for number in range(3_000))


def normalized_ms(seconds: float) -> float:
    """Convert CPU seconds under the current load to milliseconds on an idle machine."""
    return seconds * CALIBRATION_MS / min(cpu_s(_calibration_work) for _ in range(5))


def cpu_s(work: Callable[[], object]) -> float:
    """Call ``work`` and return the CPU seconds that it used on this thread."""
    started = time.thread_time()
    work()
    return time.thread_time() - started


class TickMonitor:
    """Recorder for the longest tick of the running event loop while ``measure`` is active."""

    def __init__(self) -> None:
        self.longest_s = 0.0

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Time every tick, with garbage collection disabled because the test heap is not
        representative.
        """
        loop: Any = asyncio.get_running_loop()
        run_once = loop._run_once

        def timed() -> None:
            self.longest_s = max(self.longest_s, cpu_s(run_once))

        loop._run_once = timed
        gc.disable()
        try:
            yield
        finally:
            del loop._run_once
            gc.enable()
