"""``ExactlyOnce``: writes that a node repeats until it knows their result, for clients that cannot
ask again: an element that was popped is gone.

Each is a ``Once`` of a session of the node (``cache.engine.sessions``), so that a repetition gets
the first result. A session has one write under way, and is then used for the next.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftcache.cache.ops import REFUSED, Atomic, Once, Result, Simple, Status
from raftcache.cluster.batches import Finish
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime

PATIENCE_S: Final = 30.0
"""Longest time for which a write of unknown outcome is repeated; half of ``session_ttl`` if that is
less."""
PAUSE_S: Final = 0.05
MAX_IDLE_SESSIONS: Final = 1024


class ExactlyOnce:
    """The sessions of one node. ``attempt(op, finish)`` has an operation done within the usual
    time."""

    def __init__(
        self, runtime: Runtime, session_ttl_s: float, attempt: Callable[[Once, Finish], None]
    ) -> None:
        self._runtime = runtime
        self._patience_s = min(PATIENCE_S, session_ttl_s / 2)
        self._attempt = attempt
        self._idle: list[tuple[bytes, int]] = []
        """Sessions without a write under way, each with its last sequence number."""

    def write(self, op: Simple | Atomic, wanted: Callable[[], bool], finish: Finish) -> Finish:
        """Have ``op`` done at most once. It is tried, and repeated while its outcome is unknown,
        as long as the result is ``wanted``. Returns what ``Service.note_hung_up`` knows it by."""
        runtime = self._runtime
        session, seq = self._idle.pop() if self._idle else (runtime.random.randbytes(16), 0)
        once, until = Once(session, seq + 1, op), runtime.now() + self._patience_s
        write = _Write(self, once, until, wanted, finish)
        write.attempt()
        return write.ended


class _Write:
    def __init__(
        self,
        owner: ExactlyOnce,
        once: Once,
        until: float,
        wanted: Callable[[], bool],
        finish: Finish,
    ) -> None:
        self._owner, self._once, self._until = owner, once, until
        self._wanted, self._finish = wanted, finish
        self._doubt = False
        """Whether an earlier attempt may have been applied."""

    def attempt(self) -> None:
        owner = self._owner
        if self._wanted() and owner._runtime.now() < self._until:
            owner._attempt(self._once, self.ended)
        else:
            self._finish((Result(Status.UNKNOWN if self._doubt else Status.UNAVAILABLE),))

    def ended(self, results: Sequence[Result]) -> None:
        owner, status = self._owner, results[0].status
        if status is Status.UNKNOWN or (self._doubt and status in REFUSED):
            mark("a pop of unknown outcome is repeated")
            self._doubt = True
            owner._runtime.call_later(PAUSE_S, self.attempt)
            return
        if len(owner._idle) < MAX_IDLE_SESSIONS:
            owner._idle.append((self._once.session, self._once.seq))
        self._finish(results)
