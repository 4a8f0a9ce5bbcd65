"""Coroutines that are driven by callbacks, without a task.

A ``Reply`` resumes its waiter at once, whereas an asyncio future waits for the next tick. A
coroutine therefore produces the same order of events as a chain of callbacks.

Such a coroutine may await only a ``Reply`` or another coroutine of its kind. It must not await
inside ``with`` or ``try``/``finally``: if the reply never arrives, as on a closed node, the garbage
collector would run the cleanup at an arbitrary time.
"""

from __future__ import annotations

from collections.abc import Coroutine, Generator
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class Reply(Generic[T]):
    """A callback that one coroutine can await, before or after its only call."""

    _called = False
    waiter: Coroutine[Any, None, None] | None = None

    def __call__(self, value: Any = None) -> None:
        self._value: T = value
        self._called, waiter, self.waiter = True, self.waiter, None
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
