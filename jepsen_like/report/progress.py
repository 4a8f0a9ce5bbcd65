"""Progress output on standard error."""

import shutil
import sys
import time
from typing import Final

BAR_WIDTH: Final = 30
_ERASE: Final = "\r\x1b[K"


class ProgressLine:
    """A progress line on standard error. Without a terminal, it is printed every ``interval_s``."""

    def __init__(self, interval_s: float = 30.0) -> None:
        self._interval_s = interval_s
        self._terminal = sys.stderr.isatty()
        self._printed_at = time.monotonic()

    def show(self, text: str, done: float | None = None) -> None:
        """Update the line. On a terminal, a ``done`` fraction from 0 to 1 adds a progress bar."""
        if self._terminal:
            if done is not None:
                text = f"[{'#' * int(BAR_WIDTH * done):<{BAR_WIDTH}}] {text}"
            width = shutil.get_terminal_size().columns - 1
            sys.stderr.write(_ERASE + text[:width])
            sys.stderr.flush()
        elif time.monotonic() - self._printed_at >= self._interval_s:
            self._printed_at = time.monotonic()
            print(text, file=sys.stderr, flush=True)

    def print(self, text: str) -> None:
        """Print a permanent line above the progress line."""
        self.clear()
        print(text, file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self._terminal:
            sys.stderr.write(_ERASE)
            sys.stderr.flush()
