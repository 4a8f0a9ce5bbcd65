"""A thread pool for blocking calls, with less overhead than ``loop.run_in_executor``.

The standard executor creates two futures, a lock and a condition for each call, and wakes the event
loop once per call. Here, a call is a tuple in a queue, and calls that finish at about the same time
share one wakeup.

The WAL has a dedicated thread in C (see ``BlockWriter``). A Python thread would acquire the GIL
three times per block and stall the event loop each time.
"""

import _thread
import asyncio
import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Final, Protocol

from raftcache.runtime.disk import DataFile

THREADS: Final = 8
"""Several threads keep the fsync of a large snapshot from delaying the WAL."""


_Outcome = tuple[Any, BaseException | None]


def attempt(function: Callable[[], Any]) -> _Outcome:
    """Call ``function`` and return ``(result, None)``, or ``(None, exception)`` if it raises."""
    try:
        return function(), None
    except BaseException as error:  # re-raised where the future is awaited
        return None, error


def resolve(future: asyncio.Future[Any], outcome: _Outcome) -> None:
    """Complete ``future`` unless it is done. Call on the event loop."""
    result, error = outcome
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


def start_thread(function: Callable[[], object]) -> None:
    """Run ``function`` in a new daemon thread, or raise ``OSError``.

    ``Thread.start`` would block forever if the thread ran out of memory before its first statement.
    """
    try:
        _thread.start_new_thread(function, ())
    except (RuntimeError, MemoryError) as error:
        raise OSError(f"cannot start a thread: {error!r}") from error


class ThreadPool:
    """A thread pool that starts one thread immediately, in case no more can be started later."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: SimpleQueue[tuple[Callable[[], Any], asyncio.Future[Any]] | None]
        self._calls = SimpleQueue()
        self._completed: deque[tuple[asyncio.Future[Any], _Outcome]] = deque()
        self._woken = False
        """Whether a wakeup of the event loop is already scheduled."""
        self._running = 0
        """Number of calls whose results the event loop has not handled yet."""
        self._threads = 1
        self._new_thread(1).start()

    def _new_thread(self, number: int) -> threading.Thread:
        return threading.Thread(target=self._work, name=f"blocking-{number}", daemon=True)

    def run(self, function: Callable[[], Any]) -> asyncio.Future[Any]:
        """Run ``function`` in a thread. Call on the event loop."""
        future = self._loop.create_future()
        self._running += 1
        if self._threads < min(self._running, THREADS):
            with contextlib.suppress(OSError):
                start_thread(self._new_thread(self._threads + 1).start)
                self._threads += 1
        self._calls.put((function, future))
        return future

    def close(self) -> None:
        """Stop the threads once the calls submitted so far have finished."""
        for _ in range(self._threads):
            self._calls.put(None)

    def _work(self) -> None:
        take = self._calls.get
        completed = self._completed
        while (call := take()) is not None:
            function, future = call
            completed.append((future, attempt(function)))
            del call, function, future  # do not retain them until the next call
            if not self._woken:
                self._woken = True
                with contextlib.suppress(RuntimeError):  # the event loop is closed
                    self._loop.call_soon_threadsafe(self._finish)

    def _finish(self) -> None:
        # Reset this first, so that a call that finishes after the loop triggers a wakeup.
        self._woken = False
        completed = self._completed
        while completed:
            self._running -= 1
            resolve(*completed.popleft())


class NativeWriter(Protocol):
    """A thread that writes blocks without holding the GIL (``native/storage/wal_writer.c``)."""

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when a write has completed."""
        ...

    def write(self, file: int, block: bytes, offset: int, /) -> None:
        """Start a durable write of ``block``. No other write may be in progress."""
        ...

    def take(self) -> int:
        """Collect the completed write's result: 0 if it is durable, otherwise the ``errno``."""
        ...


class BlockWriter:
    """An asyncio wrapper for ``NativeWriter``."""

    def __init__(self, loop: asyncio.AbstractEventLoop, native: NativeWriter) -> None:
        self._loop = loop
        self._native = native
        self._written: asyncio.Future[None] | None = None
        self._closing = False
        loop.add_reader(native.fileno(), self._on_written)

    @property
    def busy(self) -> bool:
        return self._written is not None

    def write(self, file: DataFile, data: bytes, offset: int) -> asyncio.Future[None]:
        """Write ``data`` to ``file`` and sync it. This must not be called while ``busy``."""
        self._native.write(file.descriptor, data, offset)
        written = self._written = self._loop.create_future()
        return written

    def _on_written(self) -> None:
        written, self._written = self._written, None
        assert written is not None
        error = self._native.take()
        resolve(written, (None, OSError(error, os.strerror(error)) if error else None))
        if self._closing:
            self.close()

    def close(self) -> None:
        """Unregister from the event loop once the write in progress has completed."""
        self._closing = True
        if not self.busy:
            self._loop.remove_reader(self._native.fileno())
