"""``TimeLimit``: ends a script that runs for too long in proportion to the data that it uses.

The writes to a group wait while one of its scripts runs, so an endless loop must end soon. A fixed
limit would also end a script that works through a long queue. ``max_script_time`` is therefore
extended in proportion to the keys and elements that a script uses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftcache.cache.errors import LimitError
from raftcache.config.limits import Limits

KEY_S: Final = 0.005
"""Allowance for the first access to a key, which may have to be read from another node."""
ELEMENT_S: Final = 25e-6
"""Additional time that a script may run per argument, key and collection element."""
CALL_S: Final = 100e-6
"""Allowance per command, for at most one command per argument, key and element."""


class TimeLimit:
    """The limit on the elapsed time of one run of a script.

    ``keys`` counts the keys accessed so far. ``count_elements`` may be slow, so it is called only
    when the time has run out.
    """

    def __init__(
        self, limits: Limits, now: float, keys: int = 0, count_elements: Callable[[], int] = int
    ) -> None:
        self._limit_s, self._count_elements = limits.max_script_time, count_elements
        self._max_s = limits.default_timeout + limits.max_command_time
        self._started = self._checked = now
        self._keys, self._elements, self._used_s = keys, 0, 0.0

    def check(self, now: float, keys: int = 0, calls: int = 0) -> None:
        """Add the time since the previous check, and raise ``LimitError`` if it has run out.

        One interval counts as at most half of the limit, so that a single long command or a pause
        of the process does not end the script. ``keys`` and ``calls`` are running totals.
        """
        interval = min(now - self._checked, self._limit_s / 2)
        self._used_s += max(0.0, interval - KEY_S * (keys - self._keys))
        self._checked, self._keys = now, keys
        if now - self._started > self._max_s:
            raise LimitError(
                "ERR the script ran for longer than default_timeout plus max_command_time"
                f" ({self._max_s:g} s); it was not applied"
            )
        if self._has_run_out(calls):
            self._elements = max(self._elements, self._count_elements())
            if self._has_run_out(calls):
                raise LimitError(
                    f"ERR the script exceeded max_script_time ({self._limit_s:g} s);"
                    " it was not applied"
                )

    def _has_run_out(self, calls: int) -> bool:
        elements = self._elements
        return self._used_s > self._limit_s + ELEMENT_S * elements + CALL_S * min(calls, elements)
