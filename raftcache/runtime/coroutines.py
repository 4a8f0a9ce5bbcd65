"""Coroutines that are driven by callbacks, without a task.

A ``Reply`` resumes its waiter at once, whereas an asyncio future waits for the next tick. A
coroutine therefore produces the same order of events as a chain of callbacks.

Such a coroutine may await only a ``Reply`` or another coroutine of its kind. It may await
inside ``with`` or ``try``/``finally`` only if the reply arrives as long as the node runs, even
after a disconnect. Otherwise the garbage collector would run the cleanup at an arbitrary time. To
end a wait early, the coroutine's owner calls the ``Reply`` itself.
"""

from collections.abc import Callable, Coroutine, Generator
from typing import Any

from raftcache.runtime.effects import Runtime


class Reply[T]:
    """A callback that one coroutine can await, before or after its first call."""

    _called = False
    waiter: Coroutine[Any, None, None] | None = None

    def __call__(self, value: Any = None) -> None:
        self._value: T = value
        self._called = True
        waiter = self.waiter
        self.waiter = None
        if waiter is not None:
            start(waiter)

    def __await__(self) -> Generator[Any, None, T]:
        if not self._called:
            yield self
        return self._value


def start(coroutine: Coroutine[Any, None, None]) -> None:
    """Run ``coroutine`` until it ends or has to wait.

    An exception propagates to the caller of ``start``, or later to the caller of the ``Reply``.
    """
    try:
        reply = coroutine.send(None)
    except StopIteration:
        return
    if not isinstance(reply, Reply):
        raise TypeError(f"{coroutine!r} has no task, so it cannot await {reply!r}")
    reply.waiter = coroutine


def start_with_callback[T](
    coroutine: Coroutine[Any, None, T], finish: Callable[[T], object]
) -> None:
    """Start ``coroutine``, and pass its result to ``finish``."""
    start(_deliver(coroutine, finish))


async def _deliver[T](coroutine: Coroutine[Any, None, T], finish: Callable[[T], object]) -> None:
    finish(await coroutine)


def start_with_reply[T](coroutine: Coroutine[Any, None, T]) -> Reply[T]:
    """Start ``coroutine`` now, so that the caller can do other work before it awaits the result."""
    reply: Reply[T] = Reply()
    start(_deliver(coroutine, reply))
    return reply


def sleep(runtime: Runtime, seconds: float) -> Reply[None]:
    elapsed: Reply[None] = Reply()
    runtime.call_later(seconds, elapsed)
    return elapsed


def later_tick(runtime: Runtime) -> Reply[None]:
    """Pause long work until a later tick, whose whole budget it may use."""
    resumed: Reply[None] = Reply()
    runtime.tick.defer(resumed, long=True)
    return resumed
