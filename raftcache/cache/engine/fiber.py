"""Fibers: synchronous code that can be suspended, so that the event loop keeps running.

Command handlers and Lua scripts are ordinary functions, yet they may run for seconds, wait for the
Lua worker process or need a key from another node. A fiber runs such code on its own stack (with
greenlet), and returns to the event loop at each ``wait`` or ``checkpoint``.

Threads are unsuitable. The event loop would have to reacquire the GIL after every system call,
which takes 5 ms each time, and the simulator could not reproduce the interleaving.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Any, Final, TypeVar

from greenlet import getcurrent, greenlet

from raftcache.cache.types.meter import Meter
from raftcache.runtime.tick import Tick

_T = TypeVar("_T")
_Mark = TypeVar("_Mark")

_CHECKPOINT_ITEMS: Final = 1024
_STACK_GAP_LEVELS: Final = 8
"""Depth in the C stack at which a fiber starts, in nested ``sorted`` calls of about 5 KB each.

greenlet runs a fiber where it started, and moves out whatever occupies that part of the stack.
During I/O callbacks, libuv keeps 16 KB of events on the stack, and accesses them when a descriptor
is added, removed or closed. A fiber that overlapped them would crash the process.
"""

_keep_meter: Final = Meter().run
"""Restores the active ``Meter`` after a stack switch, because each fiber has its own."""


class FiberCanceledError(BaseException):
    """Raised by ``wait`` and ``checkpoint`` in a canceled fiber, to unwind its stack."""


class Fiber(greenlet):  # type: ignore[misc]  # greenlet has no type information
    """One call of ``function`` that may be suspended.

    An exception from ``function`` propagates to the caller of ``start``, or to the callback that
    last resumed the fiber.
    """

    def __init__(self, tick: Tick, function: Callable[[], object]) -> None:
        super().__init__()
        self.tick = tick
        self._function: Callable[[], object] | None = function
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
        _below_gap(self._enter)

    def cancel(self) -> None:
        """Make the pending or next ``wait`` raise ``FiberCanceledError``.

        The owner must cancel a suspended fiber that it no longer needs. The garbage collector
        cannot free the objects on its stack.
        """
        self.canceled = True
        self.resume()

    def resume(self) -> None:
        """Continue the fiber if it is suspended."""
        if self.suspended:
            self._enter()

    def _enter(self) -> None:
        self.parent, self.suspended = getcurrent(), False
        _keep_meter(self.switch)


def _below_gap(start: Callable[[], object], levels: int = _STACK_GAP_LEVELS) -> Any:
    if levels and not isinstance(getcurrent(), Fiber):
        return sorted((levels - 1,), key=partial(_below_gap, start))
    return start()


def wait(begin: Callable[[Callable[[_T], None]], object], *, idle: bool = False) -> _T:
    """Call ``begin`` with a callback, and suspend the fiber until the callback has a result.

    The callback may be called immediately. ``idle`` sets ``Fiber.idle``.
    """
    fiber: Any = getcurrent()
    assert isinstance(fiber, Fiber), "only a fiber can wait"
    results: list[_T] = []

    def finish(result: _T) -> None:
        results.append(result)
        fiber.resume()

    if not fiber.canceled:
        _keep_meter(begin, finish)
    while not (results or fiber.canceled):
        fiber.suspended, fiber.idle = True, idle
        assert fiber.parent is not None
        _keep_meter(fiber.parent.switch)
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


def in_steps(
    function: Callable[[Meter], _T], mark: _Mark, check: Callable[[], None] = lambda: None
) -> Generator[_Mark, Any, _T]:
    """Return the result of ``function`` under a new meter, yielding ``mark`` about every 1 ms.

    Unlike a ``Fiber``, the function continues only when the caller advances the generator. It must
    not call ``wait``. Closing the generator raises ``GreenletExit`` in the function. ``check`` is
    called before each further step, and may abort the function by raising an exception.
    """
    meter = Meter(_switch_to_parent)
    results: list[_T] = []
    stack, _thread.spare = _thread.spare, None
    if not stack:  # the simulator ends all greenlets after a run
        stack = greenlet(_run_calls)
        _below_gap(stack.switch)
    try:
        stack.parent = getcurrent()
        _keep_meter(stack.switch, lambda: results.append(meter.run(function, meter)))
        while not results:
            yield mark
            check()
            stack.parent = getcurrent()
            _keep_meter(stack.switch)
    except BaseException:
        if stack:
            stack.parent = getcurrent()
            _keep_meter(stack.throw)
        raise
    if not isinstance(stack.parent, Fiber):  # which the spare would keep alive
        _thread.spare = stack
    return results.pop()


def _switch_to_parent() -> None:
    parent = getcurrent().parent
    assert parent is not None
    _keep_meter(parent.switch)


def checkpointed(items: Collection[_T]) -> Iterable[_T]:
    """Iterate with checkpoints that ignore cancellation, so that cleanup code can use them."""
    return items if len(items) <= _CHECKPOINT_ITEMS else chain.from_iterable(_runs(iter(items)))


def _runs(items: Iterator[_T]) -> Iterator[list[_T]]:
    while run := [*islice(items, _CHECKPOINT_ITEMS)]:
        yield run
        with suppress(FiberCanceledError):
            checkpoint()


def checkpoint() -> None:
    """Suspend the current fiber, if any, when the tick has used up its time budget."""
    fiber = getcurrent()
    if isinstance(fiber, Fiber) and (fiber.canceled or fiber.tick.exhausted):
        wait(partial(_defer, fiber.tick))


def _defer(tick: Tick, finish: Callable[[None], None]) -> None:
    tick.defer(partial(finish, None), long=True)
