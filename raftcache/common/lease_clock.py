"""The clock of lease holders, which must also count the time that the machine is suspended."""

import time
from collections.abc import Callable
from typing import Final

LEASE_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", 0))
"""On macOS, ``CLOCK_MONOTONIC`` runs during a suspend, unlike ``time.monotonic``."""
clock_gettime: Final[Callable[[int], float]] = getattr(
    time, "clock_gettime", lambda _: time.perf_counter()
)
"""On Windows, this reads ``QueryPerformanceCounter``, which also runs during a suspend."""
