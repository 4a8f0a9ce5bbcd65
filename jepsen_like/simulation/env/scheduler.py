"""Virtual time: one heap of timers and one queue of callbacks that are ready to run.

Time moves only from one timer to the next; nothing sleeps. Callbacks belong to a simulated process
(``process.py``), which may hold them back or drop them, or to the world (network, disks, faults),
which no crash or pause stops. An exception in a process's callback is reported as a violation, with
its traceback; it is never swallowed.
"""

from __future__ import annotations

import asyncio
import heapq
import random
import traceback
from collections import deque
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final, Protocol

STANDSTILL: Final = 200_000
"""Callbacks without any progress of virtual time that are taken for an endless loop."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken promise: when (virtual seconds), which promise, and what was observed."""

    time: float
    kind: str
    detail: str

    def __str__(self) -> str:
        return f"{self.kind} at {self.time:.6f} s: {self.detail}"

    @property
    def line(self) -> str:
        """The violation in one line; a traceback is reduced to its last place and the error."""
        lines = [line.strip() for line in self.detail.splitlines() if line.strip()]
        if len(lines) < 2:
            return str(self)
        place = next((x for x in reversed(lines) if x.startswith("File ")), "")
        return f"{self.kind} at {self.time:.6f} s: {lines[0]} {lines[-1]} ({place})"


class StandstillError(Exception):
    """Callbacks keep scheduling each other for the present moment, so that time cannot move on."""


class Owner(Protocol):
    """A simulated process, as far as the scheduler needs to know it."""

    name: str
    runs: bool
    """Whether its callbacks may run now."""
    watched: bool
    """Whether ``ran`` is to be called after each of its callbacks."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop that is the running one during its callbacks."""
        ...

    def hold(self, handle: Handle) -> None:
        """Take a callback that was due while ``runs`` was false."""
        ...

    def ran(self) -> None:
        """One of its callbacks has run."""
        ...


class Handle:
    """A scheduled callback, with the methods that asyncio expects of its own handles.

    ``process`` is ``None`` for a callback of the world, ``when`` is in virtual seconds, and
    ``function`` is ``None`` once the handle is cancelled. A plain class with slots, since every
    event of the simulation creates one.
    """

    __slots__ = ("args", "context", "function", "process", "when")

    def __init__(
        self,
        process: Owner | None,
        function: Callable[..., object],
        args: tuple[Any, ...] = (),
        context: Context | None = None,
        when: float = 0.0,
    ) -> None:
        self.process = process
        self.function: Callable[..., object] | None = function
        self.args = args
        self.context = context
        self.when = when

    def cancel(self) -> None:
        self.function = None
        self.args = ()

    def cancelled(self) -> bool:
        return self.function is None

    def __repr__(self) -> str:
        owner = "world" if self.process is None else self.process.name
        return f"<Handle {owner} {self.function!r} at {self.when:.6f}>"


class Scheduler:
    """The clock and the event queue of a simulation. ``now`` is the true time in seconds, from
    0."""

    def __init__(self, seed: int | str) -> None:
        self.seed = seed
        self.now = 0.0
        self.ready: deque[Handle] = deque()
        self.violations: list[Violation] = []
        self.current: Owner | None = None
        """The process whose callback is running."""
        self.callbacks = 0
        """Number of callbacks of processes that have run."""
        self.trace: Callable[[str], None] | None = None
        """Receives the trace, one line per event; ``None``: nobody listens."""
        self.together = False
        """Whether all that the world does at one moment comes before the callbacks of processes."""
        self._timers: list[tuple[float, int, Handle]] = []
        self._sequence = 0
        self._incarnations: dict[str, int] = {}

    def generator(self, purpose: str) -> random.Random:
        """A random generator for one purpose: the same numbers for the same seed and purpose."""
        return random.Random(f"{self.seed}/{purpose}")

    def next_incarnation(self, name: str) -> int:
        """Number the processes that are started under one name: 1, 2, 3..."""
        self._incarnations[name] = self._incarnations.get(name, 0) + 1
        return self._incarnations[name]

    def log(self, who: str, what: str) -> None:
        """Add a line to the trace."""
        if self.trace is not None:
            self.trace(f"{self.now:12.6f} {who:>6} {what}")

    def violation(self, kind: str, detail: str) -> None:
        """Record that a promise is broken now."""
        self.violations.append(Violation(self.now, kind, detail))
        self.log("!", f"VIOLATION {kind}: {detail}")

    def push(self, handle: Handle) -> None:
        """Run a handle at its time ``when``."""
        self._sequence += 1
        heapq.heappush(self._timers, (handle.when, self._sequence, handle))

    def timers_of(self, process: Owner) -> list[Callable[..., object]]:
        """The functions that ``process`` has scheduled for later."""
        handles = [handle for _, _, handle in self._timers if handle.process is process]
        return [handle.function for handle in handles if handle.function is not None]

    def call_at(self, when: float, function: Callable[..., object], *args: Any) -> Handle:
        """Schedule a callback of the world: no crash or pause stops it."""
        now = self.now
        handle = Handle(None, function, args, None, when if when > now else now)
        self._sequence += 1
        heapq.heappush(self._timers, (handle.when, self._sequence, handle))
        return handle

    def call_later(self, delay: float, function: Callable[..., object], *args: Any) -> Handle:
        """``call_at``, ``delay`` seconds from now."""
        return self.call_at(self.now + delay, function, *args)

    def run(self, until: float) -> None:
        """Run everything that is due up to and including ``until``, and set the time to it."""
        self._run(until, None)
        self.now = max(self.now, until)

    def run_until(self, predicate: Callable[[], bool], limit: float) -> bool:
        """Run until ``predicate()`` holds, which is checked after every callback, or until the time
        is ``limit``. Returns whether it holds."""
        if predicate():
            return True
        self._run(limit, predicate)
        if predicate():
            return True
        self.now = max(self.now, limit)
        return False

    def _run(self, until: float, predicate: Callable[[], bool] | None) -> None:
        outer = asyncio._get_running_loop()
        try:
            self._run_callbacks(until, predicate)
        finally:
            self.current = None
            asyncio._set_running_loop(outer)

    def _world_is_next(self) -> bool:
        when, _, handle = self._timers[0]
        return when <= self.now and handle.process is None

    def _run_callbacks(self, until: float, predicate: Callable[[], bool] | None) -> None:
        """The innermost loop of the simulator. It is one flat function because its own cost, apart
        from what it calls, was a fifth of a run."""
        ready, timers = self.ready, self._timers
        take, pop = ready.popleft, heapq.heappop
        set_loop = asyncio._set_running_loop
        current: Owner | None = None
        self.current = None
        set_loop(None)
        still, together = 0, self.together
        while True:
            if ready and not (together and timers and self._world_is_next()):
                handle = take()
            elif timers and timers[0][0] <= until:
                when, _, handle = pop(timers)
                if when > self.now:
                    self.now = when
                    still = 0
            else:
                return
            still += 1
            if still > STANDSTILL:
                self.violation("standstill", f"{STANDSTILL} callbacks in one instant")
                raise StandstillError(f"at {self.now:.6f} s")
            function = handle.function
            if function is None:
                continue
            process = handle.process
            if process is None:
                if current is not None:
                    self.current = current = None
                    set_loop(None)
                function(*handle.args)
            elif process.runs:
                if process is not current:
                    self.current = current = process
                    set_loop(process.loop)
                self.callbacks += 1
                try:
                    if handle.context is None:
                        function(*handle.args)
                    else:
                        handle.context.run(function, *handle.args)
                except Exception:
                    if process.runs:  # else it has died in this callback, and nobody sees the error
                        details = f"{process.name}: {traceback.format_exc()}"
                        self.violation("a callback raised", details)
                if process.watched:
                    process.ran()
            else:
                process.hold(handle)
            if predicate is not None and predicate():
                return
