"""Durations of an event loop's turns, whatever else the machine does.

A turn is measured in CPU time of the loop's thread, so that waiting for a processor does not count,
and told in milliseconds of a quiet machine: a piece of work of known length is timed beside it, and
takes longer when others take caches and clock frequency away.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

KNOWN_WORK_MS: Final = 1.9
"""CPU time of ``_known_work`` on a quiet machine."""


def _known_work() -> int:
    names = {b"%d" % number: number for number in range(3_000)}
    return sum(names[b"%d" % number] for number in range(3_000))


def quiet_ms(seconds: float) -> float:
    """Milliseconds of a quiet machine that these CPU seconds are worth just now."""
    return seconds * KNOWN_WORK_MS / min(cpu_s(_known_work) for _ in range(5))


def cpu_s(work: Callable[[], object]) -> float:
    """CPU seconds that it takes."""
    started = time.thread_time()
    work()
    return time.thread_time() - started


class Turns:
    """The turns of the running loop, while ``watched``."""

    def __init__(self) -> None:
        self.longest_s = 0.0

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Measure without the garbage collector: the heap of a test run is no node's."""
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
