"""Fibers: synchronous code that can be suspended, so that the event loop keeps running.

Command handlers and Lua scripts are ordinary functions, yet they may run for seconds, wait for the
Lua worker process or need a key from another node. A fiber runs such code on its own stack (with
greenlet), and returns to the event loop at each ``wait`` or ``checkpoint``.

Threads are unsuitable. The event loop would have to reacquire the GIL after every system call,
which takes 5 ms each time, and the simulator could not reproduce the interleaving.

**While an event loop runs, only a callback of** ``Tick`` **may resume or unwind a greenlet.**
A greenlet always runs at the stack address where it started. Resuming it moves the frames at and
below that address to the heap, and invalidates pointers to them. Such pointers exist during:

- I/O callbacks: libuv's loop points to the events in ``uv__io_poll``, and accesses them when a
  descriptor is removed. Signals and wakeups from other threads arrive there too.
- Timer callbacks: due timers are linked to a list head in ``uv__run_timers``.
- Finalizers: garbage is linked to list heads in the collector's frame.

A tick runs from uvloop's only idle handle, so no other handle is linked to ``uv__run_idle``.

Starting a fiber moves nothing, and is allowed anywhere. So are waking it, canceling it and closing
``in_steps``, which only schedule the switch. A suspended greenlet references itself from its stack,
because freeing it would unwind it on the spot.
"""

import asyncio
import threading
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Any, Final

from greenlet import getcurrent, greenlet

from raftcache.cache.types.meter import Meter
from raftcache.runtime.tick import RESUME, Tick, current_tick

_CHECKPOINT_ITEMS: Final = 1024

_keep_meter: Final = Meter().run
"""Restores the active ``Meter`` after a stack switch, because each fiber has its own."""


class FiberCanceledError(BaseException):
    """Raised by ``wait`` and ``checkpoint`` in a canceled fiber, to unwind its stack."""


class Fiber(greenlet):  # type: ignore[misc]  # greenlet has no type information
    """One call of ``function`` that may be suspended.

    An exception from ``function`` propagates to the caller of ``start``, or to the tick that
    last resumed the fiber.
    """

    def __init__(self, tick: Tick, function: Callable[[], object]) -> None:
        super().__init__()
        self.tick = tick
        self._function: Callable[[], object] | None = function
        self._on_unwound: Callable[[], object] | None = None
        self.canceled = False
        self.suspended = False
        self.idle = False
        """Whether the fiber is waiting for another node, and so may never make progress."""

    def run(self) -> None:
        """Call the function. This is the entry point for greenlet; use ``start`` instead."""
        function, self._function = self._function, None
        assert function is not None
        try:  # noqa: SIM105
            function()
        except FiberCanceledError:
            pass

    def start(self) -> None:
        """Run the function until it returns or is first suspended."""
        self.parent = getcurrent()
        _keep_meter(self.switch)

    def cancel(self, then: Callable[[], object] | None = None) -> None:
        """Make the pending or next ``wait`` raise ``FiberCanceledError``.

        A suspended fiber unwinds at the end of the tick. In ``checkpointed``, it first runs on, so
        whatever it uses must be reset by ``then``. That is called once the fiber has ended, or at
        once if it is not suspended, and replaces the ``then`` of an earlier call.

        The owner must cancel a suspended fiber that it no longer needs. The garbage collector
        cannot free the objects on its stack.
        """
        self.canceled = True
        if self.suspended:
            self._on_unwound = then
            self.resume()
        elif then is not None:
            then()

    def resume(self) -> None:
        """Continue the fiber at the end of the tick, if it is suspended."""
        if self.suspended:
            self.tick.schedule(RESUME, self._enter)

    def _enter(self) -> None:
        if not self.suspended:
            return
        try:
            _switch(self, self.switch)
        finally:
            then, self._on_unwound = self._on_unwound, None
            if then is not None:
                then()

    def _suspend(self, idle: bool) -> None:
        self.suspended = True
        self.idle = idle
        _switch_to_parent()
        self.suspended = False


def _switch(stack: greenlet, method: Callable[..., object], *args: object) -> None:
    """Call ``switch`` or ``throw`` of a suspended greenlet."""
    assert current_tick() or not asyncio._get_running_loop(), "only a tick may resume a greenlet"
    stack.parent = getcurrent()
    _keep_meter(method, *args)


def _switch_to_parent() -> None:
    stack = getcurrent()  # this reference keeps it alive
    _keep_meter(stack.parent.switch)


def wait[T](begin: Callable[[Callable[[T], None]], object], *, idle: bool = False) -> T:
    """Call ``begin`` with a callback, and suspend the fiber until the callback has a result.

    The callback may be called immediately. ``idle`` sets ``Fiber.idle``.
    """
    fiber: Any = getcurrent()
    assert isinstance(fiber, Fiber), "only a fiber can wait"
    results: list[T] = []

    def finish(result: T) -> None:
        results.append(result)
        fiber.resume()

    if not fiber.canceled:
        _keep_meter(begin, finish)
    while not (results or fiber.canceled):
        fiber._suspend(idle)
    if fiber.canceled:
        raise FiberCanceledError
    return results[0]


class _Thread(threading.local):
    spare: greenlet | None = None
    """An idle ``_run_calls``, because starting one costs more than applying a small log entry."""


_thread: Final = _Thread()


def _run_calls() -> None:
    """Call each function that is passed to ``switch``, and hold no references in between."""
    while True:
        getcurrent().parent.switch()()


def in_steps[T, Mark](
    function: Callable[[Meter], T], mark: Mark, check: Callable[[], None] = lambda: None
) -> Generator[Mark, Any, T]:
    """Return the result of ``function`` under a new meter, yielding ``mark`` about every 1 ms.

    Unlike a ``Fiber``, the function continues only when the caller advances the generator, which it
    must do from a callback of ``Tick``. The function must not call ``wait``. Closing the generator
    raises ``GreenletExit`` in the function at the end of the tick. ``check`` is called before each
    further step, and may abort the function by raising an exception.
    """
    meter = Meter(_switch_to_parent)
    tick = current_tick()
    results: list[T] = []
    stack, _thread.spare = _thread.spare, None
    if not stack:  # the simulator ends all greenlets after a run
        stack = greenlet(_run_calls)
        stack.switch()
    try:
        _switch(stack, stack.switch, lambda: results.append(meter.run(function, meter)))
        while not results:
            yield mark
            check()
            _switch(stack, stack.switch)
    except BaseException:
        if stack and tick:
            with suppress(RuntimeError):  # the event loop has been closed
                tick.schedule(RESUME, partial(_switch, stack, stack.throw))
        elif stack:
            _switch(stack, stack.throw)
        raise
    _thread.spare = stack
    return results.pop()


def checkpointed[T](items: Collection[T]) -> Iterable[T]:
    """Iterate with checkpoints that ignore cancellation, so that cleanup code can use them."""
    return items if len(items) <= _CHECKPOINT_ITEMS else chain.from_iterable(_runs(iter(items)))


def _runs[T](items: Iterator[T]) -> Iterator[list[T]]:
    while run := [*islice(items, _CHECKPOINT_ITEMS)]:
        yield run
        with suppress(FiberCanceledError):
            checkpoint()


def checkpoint() -> None:
    """Suspend the current fiber, if any, when the tick has used up its time budget."""
    fiber = getcurrent()
    if isinstance(fiber, Fiber) and (fiber.canceled or fiber.tick.exhausted):
        if not fiber.canceled:
            fiber.tick.defer(fiber._enter, long=True)
            fiber._suspend(idle=False)
        if fiber.canceled:
            raise FiberCanceledError
