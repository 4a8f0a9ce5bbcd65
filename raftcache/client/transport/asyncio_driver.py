"""The I/O driver of ``AsyncClient``. It is a separate module because asyncio is slow to import."""

import asyncio
import contextlib
import inspect
import socket
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from raftcache.client.transport.drivers import BLOCKING, Caller, Event, System, block_until_ready

RECHECK_INTERVAL_S: Final = 0.5
"""Longest wait that an interruption can leave without a wakeup."""
MAX_WAIT_S: Final = 1.0
"""Longest single wait for a socket, and so the time for which its timer can outlive it."""
MAX_WAITING_THREADS: Final = 1024
"""Limits the sockets for which a client can wait at once if the loop lacks ``add_reader``."""
BACKLOG_S: Final = 0.25
"""Wait of the oldest request from which every other free slot goes to the newest one.

New requests then do not wait for the backlog of a surge (Maurer, "Fail at Scale", 2015).
"""


class _Ticket:
    wakeup: asyncio.Future[bool] | None = None


class _Slots:
    """The request slots of a loop.

    Tickets are referenced weakly, so a slot is not lost if an exception from a signal handler
    prevents its release.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._took_newest = False
        self.held: set[weakref.ref[_Ticket]] = set()
        self.waiting = OrderedDict[weakref.ref[_Ticket], float]()

    def release(self, ticket: _Ticket) -> None:
        self.held.discard(place := weakref.ref(ticket))
        if self.waiting:
            self.waiting.pop(place, None)
            self.assign()

    def assign(self) -> None:
        waiting = self.waiting
        while waiting and len(self.held) < self.limit:
            oldest = next(iter(waiting))
            newest = next(reversed(waiting))
            has_backlog = waiting[newest] - waiting[oldest] > BACKLOG_S
            self._took_newest = has_backlog and not self._took_newest
            place = newest if self._took_newest else oldest
            if (ticket := place()) is not None:
                self.held.add(place)
                _wake(ticket.wakeup)
            del waiting[place]


class AsyncioDriver(System):
    """A ``Driver`` that uses whichever event loop is running, with ``max_requests`` per loop.

    Sockets are registered with the loop only during a wait. One client therefore works in several
    loops, and a forked child can close inherited sockets without disturbing its parent's loop.
    """

    def __init__(self, max_requests: int) -> None:
        self._max_requests = max_requests
        self._thread = threading.local()
        self._callers = weakref.WeakKeyDictionary[asyncio.Task[Any], Caller]()
        self._tasks: set[asyncio.Task[None]] = set()
        self._waiting_threads = ThreadPoolExecutor(MAX_WAITING_THREADS, "raftcache")

    async def wait_for_sockets(self, sockets: Sequence[tuple[int, bool]], timeout: float) -> bool:
        loop = asyncio.get_running_loop()
        ready: asyncio.Future[bool] = loop.create_future()
        alarm = self._alarm(loop, min(timeout, MAX_WAIT_S))

        def time_out(_: object) -> None:
            _wake(ready)

        alarm.add_done_callback(time_out)
        try:
            for descriptor, write in sockets:
                (loop.add_writer if write else loop.add_reader)(descriptor, _wake, ready, True)
            return await ready
        except NotImplementedError:  # the default loop on Windows
            wait = partial(block_until_ready, sockets, min(timeout, RECHECK_INTERVAL_S))
            sockets = ()
            return await loop.run_in_executor(self._waiting_threads, wait)
        finally:
            for descriptor, write in sockets:
                (loop.remove_writer if write else loop.remove_reader)(descriptor)
            alarm.remove_done_callback(time_out)

    def _alarm(self, loop: asyncio.AbstractEventLoop, timeout: float) -> asyncio.Future[bool]:
        """Return a future that completes after ``timeout``, or up to an eighth earlier.

        Waits share it, because a timer for each is a large part of a request's cost.
        """
        deadline = loop.time() + timeout
        alarm: asyncio.Future[bool] | None
        alarm, rings_at = getattr(self._thread, "alarm", (None, 0.0))
        is_suitable = rings_at <= deadline <= rings_at + timeout / 8
        if alarm is None or not is_suitable or alarm.done() or alarm.get_loop() is not loop:
            alarm = loop.create_future()
            loop.call_later(timeout, _wake, alarm)
            self._thread.alarm = alarm, deadline
        return alarm

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def resolve(self, host: str, port: int, timeout: float) -> list[Any]:
        kind = socket.SOCK_STREAM
        with contextlib.suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, type=kind, flags=socket.AI_NUMERICHOST)
        async with asyncio.timeout(timeout):
            return await asyncio.get_running_loop().getaddrinfo(host, port, type=kind)

    async def admit(self, timeout: float) -> Callable[[], None] | None:
        loop = asyncio.get_running_loop()
        thread = self._thread
        if getattr(thread, "loop", None) is not loop:
            thread.slots = _Slots(self._max_requests)
            thread.loop = loop
        slots: _Slots = thread.slots
        place = weakref.ref(ticket := _Ticket(), slots.held.discard)
        release = partial(slots.release, ticket)
        if len(slots.held) < slots.limit:
            slots.held.add(place)
            return release
        if not timeout:
            return None
        try:
            slots.waiting[place] = since = loop.time()
            while place not in slots.held and (remaining := since + timeout - loop.time()) > 0:
                ticket.wakeup = loop.create_future()
                timer = loop.call_later(min(remaining, RECHECK_INTERVAL_S), _wake, ticket.wakeup)
                await ticket.wakeup
                timer.cancel()
                slots.assign()
            if place in slots.held:
                return release
        except BaseException:
            release()
            raise
        release()
        return None

    def event(self) -> Event:
        return asyncio.Event()

    async def wait_for_event(self, event: Any, timeout: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await event.wait()

    async def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    async def shield[T](
        self, coroutine: Coroutine[Any, Any, T], undo: Callable[[T], Coroutine[Any, Any, None]]
    ) -> T:
        task = asyncio.create_task(coroutine, name="raftcache")

        async def finish() -> None:
            with contextlib.suppress(Exception):  # no caller is left to receive it
                await undo(await task)

        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            self.spawn(finish())
            raise

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        try:
            task = asyncio.get_running_loop().create_task(coroutine, name="raftcache")
        except RuntimeError:  # the caller is being garbage-collected after its loop has ended
            coroutine.close()
            return
        self._tasks.add(task)  # the loop keeps only a weak reference
        task.add_done_callback(self._tasks.discard)

    def expose(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return coroutine

    def caller(self) -> Caller:
        task = None
        with contextlib.suppress(RuntimeError):  # no loop is running
            task = asyncio.current_task()
        if task is None:
            return BLOCKING.caller()
        if task not in self._callers:
            reference = weakref.ref(task)
            self._callers[task] = Caller(lambda: (own := reference()) and not own.done())
            task.add_done_callback(self._end_caller)
        return self._callers[task]

    def _end_caller(self, task: asyncio.Task[Any]) -> None:
        self._callers.pop(task).was_canceled = task.cancelled()

    def scope(self) -> Hashable:
        return asyncio.get_running_loop()


def _wake(future: asyncio.Future[bool] | None, is_ready: bool = False) -> None:
    if future is not None and not future.done():
        future.set_result(is_ready)
