"""Backing of a node's memory with 2 MB huge pages instead of 4 KB pages, on Linux.

A cache accesses keys all over its memory, but the TLB covers only a few pages. With a million keys,
almost every access is a TLB miss. Since 6.1, Linux collapses small pages into a huge page on
request (``MADV_COLLAPSE`` in ``madvise(2)``). That copies 2 MB and takes 0.5 ms, or a few
milliseconds when all cores are busy. It runs in a thread, but counts as background work, because it
blocks other threads that touch those 2 MB or map memory.

Only regions that are almost fully resident are collapsed, so the process barely grows. If the
kernel lacks support or huge pages are disabled, nothing is collapsed.

With ``transparent_hugepage=always``, the kernel would collapse every region that has one resident
page, and so refill the memory that a node has released. The process therefore forbids huge pages,
except during its own requests.
"""

import asyncio
import ctypes
import errno
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftcache.runtime.effects import Runtime

HUGE_BYTES: Final = 2 * 1024 * 1024
INTERVAL_S: Final = 1.0
MOSTLY_USED: Final = 0.95
"""Fraction of a region that must be resident before it is collapsed."""

_MADV_COLLAPSE: Final = 25
_PR_SET_THP_DISABLE: Final = 41
_prctl: Final = getattr(ctypes.CDLL(None), "prctl", lambda *args: 0)
_ENABLED: Final = Path("/sys/kernel/mm/transparent_hugepage/enabled")
_ANONYMOUS_MAPPING: Final = re.compile(
    r"^([0-9a-f]+)-([0-9a-f]+) rw-p 0+ 00:00 0\s*(?:\[heap\])?$", re.M
)
"""Matches private anonymous mappings in ``/proc/self/maps``."""


def forbid_huge_pages(forbidden: bool = True) -> None:
    """Keep the kernel from creating huge pages in this process and its children."""
    _prctl(_PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (forbidden, 0, 0, 0)))


class HugePages:
    """A background task that incrementally collapses this process's memory into huge pages."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._page_size = os.sysconf("SC_PAGE_SIZE")
        self._done: set[int] = set()
        """Addresses of the regions that are already collapsed or cannot be."""
        self._pass: Iterator[float] = iter(())
        self._stopped = False

    def start(self) -> None:
        if self.is_supported():
            self._schedule()

    def stop(self) -> None:
        self._stopped = True

    def is_supported(self) -> bool:
        """Return whether huge pages are enabled and the kernel supports ``MADV_COLLAPSE``."""
        try:
            permitted = "[never]" not in _ENABLED.read_text()
        except OSError:
            return False
        return permitted and self._collapse(0, 0) == 0  # a length of 0 only tests the call

    def _schedule(self) -> None:
        self._pass = self.collapse_pages()
        self._runtime.call_later(INTERVAL_S, self._step)

    def _step(self) -> None:
        if not self._stopped:
            self._runtime.in_thread(lambda: next(self._pass, None)).add_done_callback(self._on_step)

    def _on_step(self, step: asyncio.Future[float | None]) -> None:
        if (spent_s := step.result()) is None:
            self._schedule()
        else:
            self._runtime.background.charge(spent_s)
            self._runtime.background.run(self._step)

    def collapse_pages(self) -> Iterator[float]:
        """Collapse regions into huge pages, and yield the time that each one took."""
        addresses = list(candidate_addresses(Path("/proc/self/maps").read_text()))
        self._done.intersection_update(addresses)
        for address in addresses:
            if address in self._done or not self._mostly_used(address):
                continue
            started_at = self._runtime.now()
            error = self._collapse(address, HUGE_BYTES)
            yield self._runtime.now() - started_at
            if error in (0, errno.EINVAL):
                self._done.add(address)
            elif error != errno.EAGAIN:
                return  # no contiguous 2 MB is currently free

    def _collapse(self, address: int, length: int) -> int:
        """Call ``madvise(MADV_COLLAPSE)`` and return 0 or an ``errno``."""
        forbid_huge_pages(False)
        status = self._libc.madvise(
            ctypes.c_void_p(address), ctypes.c_size_t(length), _MADV_COLLAPSE
        )
        forbid_huge_pages()
        return 0 if status == 0 else ctypes.get_errno()

    def _mostly_used(self, address: int) -> bool:
        count = HUGE_BYTES // self._page_size
        resident = (ctypes.c_ubyte * count)()
        if self._libc.mincore(ctypes.c_void_p(address), ctypes.c_size_t(HUGE_BYTES), resident) != 0:
            return False  # the region has since been unmapped
        return bytes(resident).count(1) >= MOSTLY_USED * count


def candidate_addresses(maps: str) -> Iterator[int]:
    """Yield the possible huge page addresses, given the content of ``/proc/self/maps``."""
    for found in _ANONYMOUS_MAPPING.finditer(maps):
        start, end = int(found[1], 16), int(found[2], 16)
        yield from range(-(-start // HUGE_BYTES) * HUGE_BYTES, end - HUGE_BYTES + 1, HUGE_BYTES)
