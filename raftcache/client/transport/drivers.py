"""I/O drivers, which wait either by blocking the thread or by suspending an asyncio task.

Every operation is written once, as a coroutine that waits only through a ``Driver``. The methods of
the blocking driver never suspend, so ``run`` executes such a coroutine without an event loop.

Clocks, randomness and sockets also come from the driver, so that the simulator can run the client.
"""

import contextlib
import os
import select
import signal
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Hashable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from raftcache.client.transport.threads import start_thread, unpatched
from raftcache.common.lease_clock import LEASE_CLOCK, clock_gettime

Lifetime = Callable[[], object]
"""Like a weak reference, returns a false value once what it stands for has ended."""


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Execute a coroutine that uses the blocking driver, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    except RuntimeError as error:
        if error.__cause__ and error.args == ("coroutine raised StopIteration",):  # PEP 479
            raise error.__cause__ from None  # a function of the application raised it
        raise
    coroutine.close()
    raise RuntimeError("A blocking operation tried to suspend.")


class Event(Protocol):
    """A flag for which threads or tasks can wait."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...


type _Socket = socket.socket  # within a driver, ``socket`` is a method


class Driver(Protocol):
    """What differs between threads, asyncio tasks and the simulator. Times are in seconds."""

    def monotonic(self) -> float: ...

    def boottime(self) -> float:
        """Return the time on a monotonic clock that also counts while the machine is suspended."""

    def time(self) -> float: ...

    def urandom(self, size: int, /) -> bytes: ...

    def process_name(self) -> str: ...

    def socket(self, family: int) -> _Socket: ...

    async def wait_for_sockets(self, sockets: Sequence[tuple[int, bool]], timeout: float) -> bool:
        """Wait for any of the (descriptor, write) pairs, and return whether one is ready.

        May return early.
        """

    async def sleep(self, seconds: float) -> None: ...

    async def resolve(self, host: str, port: int, timeout: float) -> list[Any]:
        """Return the TCP addresses of a host, in the format of ``socket.getaddrinfo``."""

    async def admit(self, timeout: float) -> Callable[[], None] | None:
        """Wait for a request slot. Return the function that frees it, or None on timeout."""

    def event(self) -> Event: ...

    async def wait_for_event(self, event: Any, timeout: float) -> None: ...

    async def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function of the application. Under asyncio, it may be a coroutine function."""

    async def shield[T](
        self, coroutine: Coroutine[Any, Any, T], undo: Callable[[T], Coroutine[Any, Any, None]]
    ) -> T:
        """Await ``coroutine``. On cancellation, it continues, and ``undo`` receives its result."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Execute ``coroutine`` in the background."""

    def expose(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Return the coroutine's result when blocking, or an awaitable under asyncio."""

    def caller(self) -> Caller:
        """Return the identity of the current thread or task, which is never reused."""

    def scope(self) -> Hashable:
        """Identify the callers that can wait on the same event, such as the tasks of one loop."""


def block_until_ready(
    sockets: Sequence[tuple[int, bool]], timeout: float, select: Any = select
) -> bool:
    """Block as in ``Driver.wait_for_sockets``, and return whether a socket is ready.

    ``select`` is inspected on each call, because gevent and eventlet may patch it at any time.
    """
    if timeout < 0 or timeout > _MAX_WAIT_S:
        timeout = max(0.0, min(timeout, _MAX_WAIT_S))
    if hasattr(select, "poll"):
        poller = select.poll()
        for descriptor, write in sockets:
            poller.register(descriptor, select.POLLOUT if write else select.POLLIN)
        return bool(poller.poll(timeout * 1000))
    # On Windows and under eventlet, ``select`` accepts descriptors above 1023.
    readers = [descriptor for descriptor, write in sockets if not write]
    writers = [descriptor for descriptor, write in sockets if write]
    # Windows reports a failed connection attempt only in the third list.
    return any(select.select(readers, writers, writers, timeout))


class System:
    """The operating system's clocks, randomness and sockets."""

    monotonic = staticmethod(time.monotonic)
    urandom = staticmethod(os.urandom)

    def boottime(self) -> float:
        return clock_gettime(LEASE_CLOCK)

    def time(self) -> float:
        return time.time()

    def process_name(self) -> str:
        return f"{socket.gethostname()}:{os.getpid()}"

    def socket(self, family: int) -> _Socket:
        # A gevent socket belongs to one thread. Only the waits have to yield to other greenlets.
        return unpatched(socket).socket(family)  # type: ignore[no-any-return]


class Caller:
    """A thread, greenlet or task."""

    def __init__(self, is_running: Lifetime) -> None:
        self.is_running = is_running
        self.was_canceled = False


class _ThreadMarker:
    """An object that exists as long as its thread runs."""


class _ThreadEvent:
    """Unlike ``threading.Event``, it has no mutex that an interruption could leave locked."""

    def __init__(self) -> None:
        self._is_set = False
        self._gate = threading.Lock()
        self._gate.acquire()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        if self._gate.locked():
            with contextlib.suppress(RuntimeError):  # another thread was faster
                self._gate.release()

    def wait(self, timeout: float) -> None:
        if not self._is_set and self._gate.acquire(timeout=max(timeout, 0)):
            self.set()  # wakes the next waiter


class BlockingDriver(System):
    """The I/O driver of ``Client``, which blocks the calling thread."""

    async def wait_for_sockets(self, sockets: Sequence[tuple[int, bool]], timeout: float) -> bool:
        return block_until_ready(sockets, timeout)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def resolve(self, host: str, port: int, timeout: float) -> list[Any]:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)

    async def admit(self, timeout: float) -> Callable[[], None] | None:
        return _do_nothing  # the number of threads limits the requests

    def event(self) -> Event:
        return _ThreadEvent()

    async def wait_for_event(self, event: Any, timeout: float) -> None:
        event.wait(min(timeout, _MAX_WAIT_S))

    async def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        if isinstance(result, Coroutine):
            result.close()
            raise TypeError(f"{function!r} is a coroutine function. Use AsyncClient or Client.aio.")
        return result

    async def shield[T](
        self, coroutine: Coroutine[Any, Any, T], undo: Callable[[T], Coroutine[Any, Any, None]]
    ) -> T:
        return await coroutine  # a thread cannot be canceled

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        start_thread(run, coroutine)

    def expose(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return run(coroutine)

    def caller(self) -> Caller:
        if threading.local.__module__.startswith(("gevent", "eventlet")):
            current = sys.modules["greenlet"].getcurrent()  # false once it has ended
        else:
            current = vars(_thread_data).setdefault("marker", _ThreadMarker())
        caller: Caller = vars(current).setdefault("_raftcache_caller", Caller(weakref.ref(current)))
        return caller

    def scope(self) -> Hashable:
        return None


class BackgroundDriver(BlockingDriver):
    """The I/O driver of the client's own threads, which bypasses gevent and eventlet."""

    async def wait_for_sockets(self, sockets: Sequence[tuple[int, bool]], timeout: float) -> bool:
        return block_until_ready(sockets, timeout, unpatched(select))

    async def sleep(self, seconds: float) -> None:
        unpatched(time).sleep(seconds)

    async def resolve(self, host: str, port: int, timeout: float) -> list[Any]:
        return list(unpatched(socket).getaddrinfo(host, port, type=socket.SOCK_STREAM))


_MAX_WAIT_S: Final = 86_400.0
"""Longest single wait. The system calls reject much longer timeouts."""
_thread_data: Final = threading.local()
BLOCKING: Final = BlockingDriver()
BACKGROUND: Final = BackgroundDriver()


def _do_nothing() -> None:
    pass


def propagate_interruption(error: Exception) -> None:
    """Raise ``error`` if it came from a signal handler, such as the ``TimeoutError`` of a job."""
    entry = None if getattr(error, "errno", None) else error.__traceback__
    while entry and (entry := entry.tb_next):
        if entry.tb_frame.f_code in (_code_of(signal.getsignal(each)) for each in signal.Signals):
            raise error


def _code_of(handler: Any) -> object:
    if isinstance(handler, partial):
        return _code_of(handler.func)
    is_object = callable(handler) and not hasattr(handler, "__code__")
    return getattr(handler.__call__ if is_object else handler, "__code__", None)


def backoff_s(driver: Driver, failures: int, limit: float) -> float:
    """Return a random time that doubles with ``failures``, and is at most ``limit`` seconds."""
    longest = min(0.002 * 2.0 ** min(failures, 10), limit)
    return max(0.0, longest * (0.5 + driver.urandom(1)[0] / 512))


async def back_off(driver: Driver, failures: int, limit: float) -> None:
    await driver.sleep(backoff_s(driver, failures, limit))
