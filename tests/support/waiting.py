"""Polling with a timeout, for tests that use real processes."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

WAIT_TIMEOUT_S: Final = 60.0


def wait_until[T](condition: Callable[[], T | None], description: str) -> T:
    """Return the first true result of ``condition()``, or fail the test with ``description`` after
    ``WAIT_TIMEOUT_S``.
    """
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, (
            f"condition not met within {WAIT_TIMEOUT_S:.0f} s: {description}"
        )
        time.sleep(0.05)
    return result


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
