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
    swallow it. Each signal that ``interrupt`` handles therefore cancels ``main`` instead.
    ``asyncio.run`` does that only for SIGINT.
    """
    runner = asyncio.Runner(loop_factory=loop_factory)
    loop = runner.get_loop()
    task = loop.create_task(main)
    interrupted = False

    def on_signal(_signum: int, _frame: object) -> None:
        nonlocal interrupted
        interrupted = True
        if not task.done():
            loop.call_soon_threadsafe(task.cancel)

    signums = _interrupting_signals()
    for signum in signums:
        signal.signal(signum, on_signal)
    try:
        with runner:
            return loop.run_until_complete(task)
    finally:
        for signum in signums:
            signal.signal(signum, interrupt)
        if interrupted:
            raise KeyboardInterrupt from None


def _interrupting_signals() -> list[signal.Signals]:
    if threading.current_thread() is not threading.main_thread():
        return []
    return [each for each in signal.Signals if signal.getsignal(each) is interrupt]
