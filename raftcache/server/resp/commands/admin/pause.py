"""``CLIENT PAUSE``: commands of a node's clients wait until it ends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftcache.server.resp.backend import Backend
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import TABLE

LONGEST_PAUSE_MS: Final = 24 * 60 * 60 * 1000


class Pause:
    """The pause of a node."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._until = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._writes = True
        self._waiting: dict[Callable[[], None], asyncio.TimerHandle] = {}

    def begin(self, seconds: float, *, writes: bool) -> None:
        """Have commands wait. One pause during another makes that longer or stricter."""
        now = self._backend.now()
        going_on = self._backend.pause is self
        self._writes = writes and (self._writes or not going_on)
        self._until = max(self._until, now + seconds) if going_on else now + seconds
        self._backend.pause = self
        self._backend.leave_to_python()
        self._go_on_in_time()

    def _go_on_in_time(self) -> None:
        """End the pause, or wait for the rest of it: timers may be early."""
        if self._timer is not None:
            self._timer.cancel()
        left_s = self._until - self._backend.now()
        if left_s > 0:
            self._timer = self._backend.call_later(left_s, self._go_on_in_time)
        else:
            self.end()

    def end(self) -> None:
        """Go on."""
        if self._timer is not None:
            self._timer.cancel()
        self._backend.pause = None
        for go_on in list(self._waiting):
            self._backend.call_soon(self._go_on, go_on)

    def holds(self, session: Session, args: list[bytes]) -> bool:
        """Whether a command has to wait. ``CLIENT`` never does: it may end the pause."""
        command = TABLE.get(args[0].upper())
        if command is None or command.name == "client":
            return False
        commands = [command, *(queued for queued, _ in session.queue or ())]
        return not self._writes or any(
            "write" in each.flags or (each.group == "scripting" and not each.reads)
            for each in (commands if command.name == "exec" else [command])
        )

    def wait(self, go_on: Callable[[], None], most_s: float) -> None:
        """Call ``go_on`` when the pause has ended, or after ``most_s``."""
        self._waiting[go_on] = self._backend.call_later(most_s, self._go_on, go_on)

    def _go_on(self, go_on: Callable[[], None]) -> None:
        if self.forget(go_on):
            go_on()

    def forget(self, go_on: Callable[[], None]) -> bool:
        """The client that waits has gone. False: none did."""
        timer = self._waiting.pop(go_on, None)
        if timer is not None:
            timer.cancel()
        return timer is not None
