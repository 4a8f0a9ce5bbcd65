"""Progress display for backup and restore, written to standard error."""

import sys
import time
from typing import Final

from raftcache.common.terminal import printable
from raftcache.common.units import format_bytes
from raftcache.tools.formatting import BAR_WIDTH

TERMINAL_INTERVAL_S: Final = 0.1
LOG_INTERVAL_S: Final = 2.0


class BackupProgress:
    """A progress line, updated in place on a terminal and otherwise printed periodically."""

    def __init__(self, quiet: bool) -> None:
        self._quiet = quiet
        self._terminal = sys.stderr.isatty()
        self._step = ""
        self._next_update = 0.0

    def show(self, step: str, keys: int, size: int, total: int | None = None) -> None:
        """Report that ``keys`` of ``total`` keys and ``size`` bytes have been processed."""
        now = time.monotonic()
        if self._quiet or (step == self._step and now < self._next_update):
            return
        self._step = step
        self._next_update = now + (TERMINAL_INTERVAL_S if self._terminal else LOG_INTERVAL_S)
        if total is None:
            line = f"{step} {keys:,} keys, {format_bytes(size)}"
        else:
            bar = ("#" * (BAR_WIDTH * min(keys, total) // max(1, total))).ljust(BAR_WIDTH, "-")
            line = f"{step} [{bar}] {keys:,} of {total:,} keys, {format_bytes(size)}"
        self._write(f"\r{line}\x1b[K" if self._terminal else f"{line}\n")

    def log(self, line: str) -> None:
        """Print a line that later progress updates do not overwrite."""
        self.clear()
        self._write(f"{printable(line)}\n")

    def clear(self) -> None:
        self._step = ""
        if self._terminal:
            self._write("\r\x1b[K")

    def _write(self, text: str) -> None:
        if not self._quiet:
            sys.stderr.write(text)
            sys.stderr.flush()
