"""Measurement and limits for the work (CPU cost) of running commands.

Work has two dimensions. A step is one operation on one element, about 1 us. Bytes are the bytes
that are copied, hashed or compared. Containers charge both before they copy anything, so a command
is bounded even if it contains no checks of its own. Other expensive code calls ``charge``.

The counts depend only on the commands and on the contents of the values. They do not depend on the
shape of a tree, on the implementation (C or Python), or on time.

A meter can also suspend a long command at regular intervals, so that the event loop keeps running
(see ``cache.engine.fiber``). This happens inside container methods. It is safe because a command
modifies only its own copies, and nothing modifies a container that a suspended command references.

Only code that runs inside ``Meter.run`` is metered. Snapshots, expiration and deferred replies use
the same containers and are never rejected.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from io import BytesIO
from typing import TYPE_CHECKING, Any, Final

from raftcache.cache.errors import LimitError
from raftcache.native import ENABLED, core

STEP_WORK: Final = 256
"""The number of bytes that ``Meter.work`` counts per step."""
UNLIMITED: Final = 2**62
PAUSE_WORK: Final = 1024 * STEP_WORK
"""Work between two calls of a meter's ``pause`` function, about 1 ms."""


class _Thread(threading.local):
    meter: PythonMeter | None = None


_thread: Final = _Thread()


def _exceeded(limit: int, of_bytes: bool) -> LimitError:
    excess = (
        f"processes more than {limit} bytes (see max_memory_clients)"
        if of_bytes
        else f"takes more than {limit} steps (max_work_steps)"
    )
    return LimitError(f"ERR the command, transaction or script {excess}; nothing was changed")


class PythonMeter:
    """A counter of steps and bytes, which enforces no limits until ``allow`` is called.

    ``pause`` may suspend the command or raise, but must not modify the command's containers.
    """

    def __init__(self, pause: Callable[[], object] | None = None, /) -> None:
        self.steps = self.bytes = self._paused_at = 0
        self._pause = pause
        self.allow(UNLIMITED, UNLIMITED)

    @property
    def work(self) -> int:
        return STEP_WORK * self.steps + self.bytes

    def allow(self, steps: int, size: int, /) -> None:
        """Allow ``steps`` more steps and ``size`` more bytes, without resetting the totals."""
        self._steps_before = self.steps
        self._bytes_before = self.bytes
        self._max_steps = steps
        self._max_bytes = size

    def run[T](self, function: Callable[..., T], /, *args: Any) -> T:
        """Call ``function``, and charge its work to this meter instead of an enclosing one."""
        outer, _thread.meter = _thread.meter, self
        try:
            return function(*args)
        finally:
            _thread.meter = outer


def charge_in_python(steps: int, size: int, /) -> None:
    """Charge the active meter, if any. Beyond its limit, raise ``LimitError`` and add nothing."""
    meter = _thread.meter
    if meter is None:
        return
    if meter.bytes + size - meter._bytes_before > meter._max_bytes:
        raise _exceeded(meter._max_bytes, True)
    if meter.steps + steps - meter._steps_before > meter._max_steps:
        raise _exceeded(meter._max_steps, False)
    meter.steps += steps
    meter.bytes += size
    if meter._pause is not None and meter.work - meter._paused_at >= PAUSE_WORK:
        meter._paused_at = meter.work
        meter._pause()


if TYPE_CHECKING or ENABLED:
    core.set_limit_error(_exceeded)
    Meter = core.Meter
    charge = core.charge
else:
    Meter = PythonMeter
    charge = charge_in_python


def join_in_steps(chunks: Sequence[bytes]) -> bytes:
    """Concatenate ``chunks``, and charge their size so that the meter can pause between them."""
    size = sum(map(len, chunks))
    if size <= PAUSE_WORK:
        charge(0, size)
        return b"".join(chunks)
    buffer = BytesIO(bytes(size))  # growing it could copy all data in one step
    for chunk in chunks:
        charge(0, len(chunk))
        buffer.write(chunk)
    return buffer.getvalue()  # does not copy
