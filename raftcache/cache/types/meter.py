"""Measurement and limits for the work (CPU cost) of running commands.

Work has two dimensions. A step is one operation on one element, about 1 us. Bytes are the bytes
that are copied, hashed or compared. Containers charge both before they copy anything, so a command
is bounded even if it contains no checks of its own. Other expensive code calls ``charge``.

The counts depend only on the commands and on the contents of the values. They do not depend on the
shape of a tree, on whether a shortcut runs, or on time.

A meter can also suspend a long command at regular intervals, so that the event loop keeps running
(see ``cache.engine.fiber``). This happens inside container methods. It is safe because a command
modifies only its own copies, and nothing modifies a container that a suspended command references.

Only code that runs inside ``Meter.run`` is metered. Snapshots, expiration and deferred replies use
the same containers and are never rejected.
"""

from collections.abc import Sequence
from io import BytesIO
from typing import Final

from raftcache.cache.errors import LimitError
from raftcache.native import core

STEP_WORK: Final = 256
"""The number of bytes that ``Meter.work`` counts per step."""
UNLIMITED: Final = 2**62
PAUSE_WORK: Final = 1024 * STEP_WORK
"""Work between two calls of a meter's ``pause`` function, about 1 ms."""


def _exceeded(limit: int, of_bytes: bool) -> LimitError:
    excess = (
        f"processes more than {limit} bytes (see max_memory_clients)"
        if of_bytes
        else f"takes more than {limit} steps (max_work_steps)"
    )
    return LimitError(f"ERR the command, transaction or script {excess}; nothing was changed")


core.set_limit_error(_exceeded)
Meter = core.Meter
charge = core.charge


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
