"""``Progress``: how far a command is, on standard error."""

from __future__ import annotations

import sys
import time
from typing import Final

from raftcache.tools.formatting import BAR_WIDTH

TERMINAL_S: Final = 0.1
LINES_APART_S: Final = 2.0


def megabytes(size: int) -> str:
    """``12.3 MB``, or ``45 kB``."""
    return f"{size / 1e6:,.1f} MB" if size >= 1e6 else f"{-(-size // 1000)} kB"


class Progress:
    """One line of a terminal that is written again and again; elsewhere a line at the beginning of
    each step, and then now and then."""

    def __init__(self, quiet: bool) -> None:
        self._quiet, self._terminal = quiet, sys.stderr.isatty()
        self._step, self._due = "", 0.0

    def show(self, step: str, keys: int, size: int, total: int | None = None) -> None:
        """So many ``keys`` of the ``total``, and ``size`` bytes of the file, are done."""
        now = time.monotonic()
        if self._quiet or (step == self._step and now < self._due):
            return
        self._step, self._due = step, now + (TERMINAL_S if self._terminal else LINES_APART_S)
        if total is None:
            line = f"{step} {keys:,} keys, {megabytes(size)}"
        else:
            bar = ("#" * (BAR_WIDTH * min(keys, total) // max(1, total))).ljust(BAR_WIDTH, "-")
            line = f"{step} [{bar}] {keys:,} of {total:,} keys, {megabytes(size)}"
        self._write(f"\r{line}\x1b[K" if self._terminal else f"{line}\n")

    def say(self, line: str) -> None:
        """A line that stays."""
        self.clear()
        self._write(f"{line}\n")

    def clear(self) -> None:
        """Free the line of a terminal for what comes next."""
        self._step = ""
        if self._terminal:
            self._write("\r\x1b[K")

    def _write(self, text: str) -> None:
        if not self._quiet:
            sys.stderr.write(text)
            sys.stderr.flush()
