"""The discrete-event scheduler, with a timer heap and a queue of ready callbacks.

Simulated time jumps from one timer to the next, and nothing ever sleeps. A callback belongs either
to a simulated process (``process.py``), which may defer or drop it, or to the environment (network,
disks and faults), which crashes and pauses do not affect. An exception in a process callback is
always reported as a violation, with its traceback.
"""

import asyncio
import heapq
import random
import traceback
from collections import deque
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final, Protocol

LIVELOCK_CALLBACKS: Final = 200_000
"""Number of callbacks at one instant of simulated time that is treated as a livelock."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated invariant, with the simulated time in seconds and what was observed."""

    time: float
    kind: str
    detail: str

    def __str__(self) -> str:
        return f"{self.kind} at {self.time:.6f} s: {self.detail}"

    @property
    def line(self) -> str:
        """One-line summary, with only the error and the innermost frame of a traceback."""
        lines = [line.strip() for line in self.detail.splitlines() if line.strip()]
        if len(lines) < 2:
            return str(self)
        location = next((x for x in reversed(lines) if x.startswith("File ")), "")
        return f"{self.kind} at {self.time:.6f} s: {lines[0]} {lines[-1]} ({location})"


class LivelockError(Exception):
    """Callbacks keep scheduling each other without letting simulated time advance."""


class CallbackOwner(Protocol):
    """The part of a simulated process that the scheduler uses."""

    name: str
    runnable: bool
    """Whether the process's callbacks may run now."""
    needs_after_callback: bool

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop to install as the running loop during the process's callbacks."""
        ...

    def hold(self, handle: Handle) -> None:
        """Defer a callback that became ready while the process was not runnable."""
        ...

    def after_callback(self) -> None:
        """Apply any injected slowdown or crash after a callback of this process has run."""
        ...


class Handle:
    """A scheduled callback with the interface of an asyncio handle.

    ``process`` is None for a callback of the environment, and ``function`` is None once canceled.
    """

    __slots__ = ("args", "context", "function", "process", "when")

    def __init__(
        self,
        process: CallbackOwner | None,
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
        owner = "env" if self.process is None else self.process.name
        return f"<Handle {owner} {self.function!r} at {self.when:.6f}>"


class Scheduler:
    """The clock and event queue of a simulation. ``now`` is in seconds since the start."""

    def __init__(self, seed: int | str) -> None:
        self.seed = seed
        self.now = 0.0
        self.ready: deque[Handle] = deque()
        self.violations: list[Violation] = []
        self.current: CallbackOwner | None = None
        """The process whose callback is running."""
        self.callbacks = 0
        """Number of process callbacks executed."""
        self.trace: Callable[[str], None] | None = None
        """Callback that receives one trace line per event, or None to disable tracing."""
        self.environment_first = False
        """Whether the environment's events precede process callbacks that are due at that time."""
        self._timers: list[tuple[float, int, Handle]] = []
        self._sequence = 0
        self._incarnations: dict[str, int] = {}

    def make_rng(self, purpose: str) -> random.Random:
        """Return a new random generator whose sequence depends only on the seed and ``purpose``."""
        return random.Random(f"{self.seed}/{purpose}")

    def next_incarnation(self, name: str) -> int:
        """Return the next incarnation of the process ``name``, starting at 1."""
        self._incarnations[name] = self._incarnations.get(name, 0) + 1
        return self._incarnations[name]

    def log(self, source: str, message: str) -> None:
        if self.trace is not None:
            self.trace(f"{self.now:12.6f} {source:>6} {message}")

    def violation(self, kind: str, detail: str) -> None:
        self.violations.append(Violation(self.now, kind, detail))
        self.log("!", f"VIOLATION {kind}: {detail}")

    def push(self, handle: Handle) -> None:
        """Schedule ``handle`` to run at ``handle.when``."""
        self._sequence += 1
        heapq.heappush(self._timers, (handle.when, self._sequence, handle))

    def timers_of(self, process: CallbackOwner) -> list[Callable[..., object]]:
        handles = [handle for _, _, handle in self._timers if handle.process is process]
        return [handle.function for handle in handles if handle.function is not None]

    def call_at(self, when: float, function: Callable[..., object], *args: Any) -> Handle:
        """Schedule a callback of the environment at the simulated time ``when``."""
        handle = Handle(None, function, args, None, max(when, self.now))
        self.push(handle)
        return handle

    def call_later(self, delay: float, function: Callable[..., object], *args: Any) -> Handle:
        return self.call_at(self.now + delay, function, *args)

    def run(self, until: float) -> None:
        """Run all events up to and including the time ``until``, and advance the clock to it."""
        self._run(until, None)
        self.now = max(self.now, until)

    def run_until(self, predicate: Callable[[], bool], limit: float) -> bool:
        """Run until ``predicate`` holds after a callback. Return False at the time ``limit``."""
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

    def _environment_event_is_due(self) -> bool:
        when, _, handle = self._timers[0]
        return when <= self.now and handle.process is None

    def _run_callbacks(self, until: float, predicate: Callable[[], bool] | None) -> None:
        """Run the inner loop, which is one flat function because its overhead was 20% of a run."""
        ready = self.ready
        timers = self._timers
        next_ready = ready.popleft
        pop = heapq.heappop
        set_loop = asyncio._set_running_loop
        current: CallbackOwner | None = None
        self.current = None
        set_loop(None)
        same_instant = 0
        environment_first = self.environment_first
        while True:
            if ready and not (environment_first and timers and self._environment_event_is_due()):
                handle = next_ready()
            elif timers and timers[0][0] <= until:
                when, _, handle = pop(timers)
                if when > self.now:
                    self.now = when
                    same_instant = 0
            else:
                return
            same_instant += 1
            if same_instant > LIVELOCK_CALLBACKS:
                self.violation("livelock", f"{LIVELOCK_CALLBACKS} callbacks without advancing time")
                raise LivelockError(f"at {self.now:.6f} s")
            function = handle.function
            if function is None:
                continue
            process = handle.process
            if process is None:
                if current is not None:
                    self.current = current = None
                    set_loop(None)
                function(*handle.args)
            elif process.runnable:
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
                    # otherwise it crashed during this callback, so the error is moot
                    if process.runnable:
                        details = f"{process.name}: {traceback.format_exc()}"
                        self.violation("unhandled exception", details)
                if process.needs_after_callback:
                    process.after_callback()
            else:
                process.hold(handle)
            if predicate is not None and predicate():
                return
