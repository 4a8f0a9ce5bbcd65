"""``CLIENT PAUSE``: suspends command processing for a node's clients."""

import asyncio
from collections.abc import Callable
from typing import Final

from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.session import Session, commands_in

MAX_PAUSE_MS: Final = 24 * 60 * 60 * 1000


class Pause:
    """The ``CLIENT PAUSE`` state of a node."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._ends_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._writes_only = True
        self._waiting: dict[Callable[[], None], asyncio.TimerHandle] = {}

    def begin(self, seconds: float, *, writes: bool) -> None:
        """Pause all commands or only ``writes``. An active pause is never shortened or relaxed."""
        now = self._backend.now()
        active = self._backend.pause is self
        self._writes_only = writes and (self._writes_only or not active)
        self._ends_at = max(self._ends_at, now + seconds) if active else now + seconds
        self._backend.pause = self
        self._backend.disable_fastpath()
        self._check_expiry()

    def _check_expiry(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        remaining_s = self._ends_at - self._backend.now()
        if remaining_s > 0:
            self._timer = self._backend.call_later(remaining_s, self._check_expiry)
        else:
            self.end()

    def end(self) -> None:
        """End the pause and resume the waiting clients."""
        if self._timer is not None:
            self._timer.cancel()
        self._backend.pause = None
        for resume in list(self._waiting):
            self._backend.call_soon(self._resume, resume)

    def delays(self, session: Session, args: list[bytes]) -> bool:
        """Return whether a command must wait. ``CLIENT`` never does, to allow ``UNPAUSE``."""
        command = TABLE.get(args[0].upper())
        if command is None or command.name == "client":
            return False
        commands = (queued for queued, _ in commands_in(session.queue or ()))
        return not self._writes_only or any(
            "write" in each.flags
            or each.publishes
            or (each.group == "scripting" and not each.reads)
            for each in (commands if command.name == "exec" else [command])
        )

    def wait(self, resume: Callable[[], None], timeout_s: float) -> None:
        """Call ``resume`` when the pause ends, or after ``timeout_s`` at the latest."""
        self._waiting[resume] = self._backend.call_later(timeout_s, self._resume, resume)

    def _resume(self, resume: Callable[[], None]) -> None:
        if self.cancel_wait(resume):
            resume()

    def cancel_wait(self, resume: Callable[[], None]) -> bool:
        """Cancel a callback registered with ``wait``, and return whether it was registered."""
        timer = self._waiting.pop(resume, None)
        if timer is not None:
            timer.cancel()
        return timer is not None
