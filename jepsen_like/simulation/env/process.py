"""A simulated process, with its clocks, event loop, crashes and pauses.

A ``Process`` represents a node from one start until it exits, and owns its callbacks, tasks and
timers. A crash drops all of them atomically between two callbacks. A pause defers them and later
runs them in order, like SIGSTOP and SIGCONT. Callbacks take no simulated time unless the process is
slowed down (``Process.slow``).
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, Final, Protocol, cast

from jepsen_like.simulation.env.scheduler import Handle, Scheduler

START_TIME: Final = 1_700_000_000.0
"""Unix time at simulated time 0."""


class Clock:
    """The monotonic clock (``now``) and the wall clock (``wall``) of a process.

    Both advance by ``rate`` seconds per simulated second. A timer's deadline is converted to
    simulated time when it is set, so later rate changes do not affect it.
    """

    def __init__(self, scheduler: Scheduler, offset: float, rate: float = 1.0) -> None:
        self._scheduler = scheduler
        self._base = offset
        self._since = scheduler.now
        self.rate = rate
        self._wall_offset = START_TIME
        self._origin = offset - scheduler.now
        self.has_ntp = False
        """Whether the wall clock is exempt from ``rate``."""
        self._suspended_s = 0.0

    def now(self) -> float:
        return self._base + (self._scheduler.now - self._since) * self.rate

    def boottime(self) -> float:
        """Like ``now``, but include the time for which the machine has been suspended."""
        return self.now() + self._suspended_s

    def discount(self, seconds: float) -> None:
        """Take the last ``seconds``, in which the machine was suspended, out of ``now`` only."""
        lost_s = seconds * self.rate
        self._base -= lost_s
        self._origin -= lost_s
        self._suspended_s += lost_s

    def wall(self) -> float:
        """Return the wall-clock time in Unix seconds."""
        elapsed = self._scheduler.now if self.has_ntp else self.now() - self._origin
        return elapsed + self._wall_offset

    def set_rate(self, rate: float) -> None:
        """Change the rate without making either clock jump."""
        self._base = self.now()
        self._since = self._scheduler.now
        self.rate = rate

    def jump(self, seconds: float) -> None:
        """Step the wall clock by ``seconds``. The monotonic clock is unaffected."""
        self._wall_offset += seconds


class Process:
    """One incarnation of a process. Its monotonic clock starts at a random value."""

    def __init__(self, scheduler: Scheduler, name: str, rate: float = 1.0) -> None:
        self.scheduler = scheduler
        self.name = name
        self.incarnation = scheduler.next_incarnation(name)
        start = scheduler.make_rng(f"clock/{name}/{self.incarnation}").uniform(10.0, 100_000.0)
        self.clock = Clock(scheduler, start, rate)
        self.alive = True
        self.loop = SimLoop(self)  # type: ignore[abstract]  # asyncio's methods raise, none is abstract
        self.closers: list[Callable[[bool], None]] = []
        """Called in order with a crash's ``power``. The disk's must precede the network's."""
        self.runnable = True
        """Whether the process is alive, and neither paused nor busy."""
        self.needs_after_callback = False
        """Whether the process is slowed down or due to crash after a number of callbacks."""
        self.progress: Callable[[], int] = lambda: 0
        """Returns the units of work done so far, for which ``slow`` charges time."""
        self._paused = False
        self._busy = False  # the last callback's simulated time has not elapsed
        self._callback_s = 0.0
        self._unit_s = 0.0
        self._units_seen = 0
        self._held: deque[Handle] = deque()
        self._crash_countdown = -1
        self._crash_action: Callable[[], None] | None = None

    @property
    def is_degraded(self) -> bool:
        """Whether the process is paused or slowed down, so that timing guarantees do not apply."""
        return self._paused or self._callback_s > 0.0

    def call_soon(self, function: Callable[..., object], *args: Any) -> Handle:
        """Schedule a callback to run after those that are already ready."""
        handle = Handle(self, function, args)
        if self.alive:
            self.scheduler.ready.append(handle)
        return handle

    def call_later(self, delay: float, function: Callable[..., object], *args: Any) -> Handle:
        """Schedule a callback after ``delay`` seconds on the process's monotonic clock."""
        when = self.scheduler.now
        if delay > 0.0:
            when += delay / self.clock.rate
        return self.schedule(when, function, args, None)

    def schedule(
        self,
        when: float,
        function: Callable[..., object],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> Handle:
        """Schedule a callback at the simulated time ``when``, after those that are ready."""
        handle = Handle(self, function, args, context, when)
        if self.alive:
            self.scheduler.push(handle)
        return handle

    def crash(self, power: bool = False) -> None:
        """Terminate the process. With ``power``, the machine also loses unsynced writes."""
        if not self.alive:
            return
        self.alive = self.runnable = False
        self._held.clear()
        for closer in self.closers:
            closer(power)
        self.loop.drop_tasks()

    def crash_after(self, callbacks: int, action: Callable[[], None]) -> None:
        """Call ``action`` after ``callbacks`` more callbacks, or cancel it with -1.

        Unlike a timer, this can crash the process between two callbacks at the same simulated time.
        """
        self._crash_countdown = callbacks
        self._crash_action = action
        self._update_flags()

    def _update_flags(self) -> None:
        self.runnable = self.alive and not self._paused and not self._busy
        self.needs_after_callback = self._callback_s > 0.0 or self._crash_countdown > 0

    def pause(self) -> None:
        """Suspend callbacks, like SIGSTOP. Clocks keep running and the kernel buffers data."""
        self._paused = True
        self._update_flags()

    def resume(self, *, timers_last: bool = False) -> None:
        """Run the deferred callbacks in order, like SIGCONT.

        ``timers_last`` mimics an event loop that was suspended while polling its sockets.
        """
        if timers_last:
            self._held = deque(sorted(self._held, key=lambda handle: handle.when > 0.0))
        self._paused = False
        self._update_flags()
        if not self._busy:
            self._release()

    def slow(self, seconds: float, unit_seconds: float = 0.0) -> None:
        """Charge ``seconds`` per callback and ``unit_seconds`` per unit of ``progress``."""
        self._callback_s = seconds
        self._unit_s = unit_seconds
        self._units_seen = self.progress()
        self._update_flags()

    def hold(self, handle: Handle) -> None:
        """Defer a callback that cannot run now, or drop it if the process is dead."""
        if self.alive:
            self._held.append(handle)

    def after_callback(self) -> None:
        """Charge the callback's simulated time, and crash if ``crash_after`` is due."""
        if self._callback_s > 0.0:
            self._busy = True
            self._update_flags()
            before, self._units_seen = self._units_seen, self.progress()
            units = max(0, self._units_seen - before)
            self.scheduler.call_later(self._callback_s + units * self._unit_s, self._idle)
        if self._crash_countdown > 0:
            self._crash_countdown -= 1
            if self._crash_countdown == 0:
                self._update_flags()
                if self._crash_action is not None and self.alive:
                    self._crash_action()

    def _idle(self) -> None:
        self._busy = False
        self._update_flags()
        if not self._paused:
            self._release()

    def _release(self) -> None:
        """Move deferred callbacks to the front of the ready queue, one at a time if slowed."""
        if self._callback_s > 0.0:
            if self._held:
                self.scheduler.ready.appendleft(self._held.popleft())
        else:
            self.scheduler.ready.extendleft(reversed(self._held))
            self._held.clear()


class LoopNetwork(Protocol):
    """The part of the simulated network that an event loop uses."""

    async def connect(
        self, process: Process, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport: ...

    def listen(
        self, process: Process, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> object: ...


class SimServer:
    """An ``asyncio.Server`` that only binds a socket, which its caller takes over."""

    def __init__(self, listener: object) -> None:
        self.sockets = (listener,)

    def close(self) -> None:
        pass


class SimLoop(asyncio.AbstractEventLoop):
    """The event loop of one process, driven by the scheduler.

    It supports futures, tasks, sleeps and timeouts, and TCP once the process is attached to a
    simulated network. Methods that would use real sockets, signals, threads or subprocesses raise
    ``NotImplementedError``. The overrides have narrower signatures than asyncio's stubs, because
    only asyncio and this project's code call them.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self.network: LoopNetwork
        self._tasks: dict[asyncio.Task[Any], None] = {}  # strong references, in order of creation

    def time(self) -> float:
        return self._process.clock.now()

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self._process.alive

    def is_closed(self) -> bool:
        return not self._process.alive

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        process = self._process
        handle = Handle(process, callback, args, context)
        if process.alive:
            process.scheduler.ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> Handle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> Handle:
        process = self._process
        delay = max(0.0, when - self.time()) / process.clock.rate
        return process.schedule(process.scheduler.now + delay, callback, args, context)

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        transport = await self.network.connect(self._process, host, port, protocol_factory)
        return transport, cast(asyncio.Protocol, transport.get_protocol())

    async def create_server(  # type: ignore[override]
        self,
        protocol_factory: Callable[[], asyncio.Protocol],
        host: str = "",
        port: int = 0,
        **_: Any,
    ) -> SimServer:
        return SimServer(self.network.listen(self._process, host, port, protocol_factory))

    async def connect_accepted_socket(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], sock: Any
    ) -> None:
        sock.start(protocol_factory)

    def add_reader(self, fd: Any, callback: Any, *args: Any, write: bool = False) -> None:  # type: ignore[override]
        """Wait for a ``SimSocket`` or ``SimListener``, which has one reader or writer at a time."""
        fd.on_ready = partial(callback, *args)
        if fd.is_ready(write):
            self.call_soon(fd.on_ready)

    def add_writer(self, fd: Any, callback: Any, *args: Any) -> None:  # type: ignore[override]
        self.add_reader(fd, callback, *args, write=True)

    def remove_reader(self, fd: Any) -> Any:
        fd.on_ready = None

    remove_writer = remove_reader

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Coroutine[Any, Any, Any],
        *,
        name: str | None = None,
        context: Context | None = None,
        **_: Any,
    ) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.Task(coro, loop=self, name=name, context=context)
        # Tasks are expected to die with their process, so suppress asyncio's warning.
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        self._tasks[task] = None
        task.add_done_callback(self._remove_task)
        return task

    @property
    def tasks(self) -> list[asyncio.Task[Any]]:
        """All unfinished tasks, in a reproducible order.

        This includes tasks that bypass ``create_task``, as aiohttp's do. They come last, ordered by
        their default names, which are numbered consecutively.
        """
        others = asyncio.all_tasks(self).difference(self._tasks)
        by_age = sorted(others, key=lambda task: (len(task.get_name()), task.get_name()))
        return [*self._tasks, *by_age]

    def _remove_task(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)

    def drop_tasks(self) -> None:
        """Discard all tasks of a dead process.

        Their ``finally`` clauses run now instead of at a nondeterministic garbage collection. They
        have no external effects, because the process is dead.
        """
        tasks = self.tasks
        self._tasks.clear()
        for task in tasks:
            coroutine = task.get_coro()
            if coroutine is None:
                continue
            with contextlib.suppress(Exception):
                coroutine.close()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._process.alive:
            return
        message = context.get("message", "exception in the event loop")
        exception = context.get("exception")
        self._process.scheduler.violation(
            "unhandled exception", f"{self._process.name}: {message}: {exception!r}"
        )
