"""Waiting for real processes, but not for ever."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

LIMIT_S: Final = 60.0


def until(holds: Callable[[], object], what: str) -> None:
    """Wait until ``holds()`` is true. After ``LIMIT_S`` the test fails, with ``what``."""
    deadline = time.monotonic() + LIMIT_S
    while not holds():
        assert time.monotonic() < deadline, f"not within {LIMIT_S:.0f} s: {what}"
        time.sleep(0.05)


def alive(pid: int) -> bool:
    """Whether a process exists, and is no zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
