"""The event loop of a command that a signal can interrupt."""

import asyncio
import signal
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from raftcache.common.interrupts import interrupt


def run_interruptible[T](
    main: Coroutine[Any, Any, T],
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> T:
    """Run ``main`` like ``asyncio.run``, but defer ``KeyboardInterrupt`` until the loop is closed.

    An exception from a signal handler can surface in any callback, where the loop may log or
    swallow it. Each signal that would raise ``KeyboardInterrupt`` therefore cancels ``main``
    instead. ``asyncio.run`` does that only for SIGINT.
    """
    runner = asyncio.Runner(loop_factory=loop_factory)
    loop = runner.get_loop()
    task = loop.create_task(main)
    received = list[int]()

    def on_signal(signum: int, _frame: object) -> None:
        received.append(signum)
        if not task.done():
            loop.call_soon_threadsafe(task.cancel)

    previous = {signum: signal.signal(signum, on_signal) for signum in _interrupting_signals()}
    try:
        with runner:
            return loop.run_until_complete(task)
    finally:
        for signum, handler in previous.items():
            signal.signal(signum, handler)
        if received:
            signal.raise_signal(received[0])


def _interrupting_signals() -> list[signal.Signals]:
    if threading.current_thread() is not threading.main_thread():
        return []
    handlers = signal.default_int_handler, interrupt
    return [each for each in signal.Signals if signal.getsignal(each) in handlers]
