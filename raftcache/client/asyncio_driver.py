"""The I/O driver of ``AsyncClient``. It is a separate module because asyncio is slow to import."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import socket
import threading
from collections.abc import Callable, Coroutine, Hashable, Sequence
from typing import Any, TypeVar

from raftcache.client.drivers import Event, System

T = TypeVar("T")


class AsyncioDriver(System):
    """A ``Driver`` that uses whichever event loop is running, with ``max_requests`` per loop.

    Sockets are registered with the loop only during a wait. One client therefore works in several
    loops, and a forked child can close inherited sockets without disturbing its parent's loop.
    """

    def __init__(self, max_requests: int) -> None:
        self._max_requests = max_requests
        self._thread = threading.local()
        self._tasks: set[asyncio.Task[None]] = set()

    async def wait_for_socket(
        self, descriptor: int, write: bool, timeout: float, also: Sequence[int] = ()
    ) -> None:
        loop = asyncio.get_running_loop()
        ready = loop.create_future()
        (loop.add_writer if write else loop.add_reader)(descriptor, _wake, ready)
        for other in also:
            loop.add_reader(other, _wake, ready)
        timer = loop.call_later(timeout, _wake, ready)
        try:
            await ready
        finally:
            timer.cancel()
            (loop.remove_writer if write else loop.remove_reader)(descriptor)
            for other in also:
                loop.remove_reader(other)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def resolve(self, host: str, port: int, timeout: float) -> list[Any]:
        kind = socket.SOCK_STREAM
        with contextlib.suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, type=kind, flags=socket.AI_NUMERICHOST)
        async with asyncio.timeout(timeout):
            return await asyncio.get_running_loop().getaddrinfo(host, port, type=kind)

    async def admit(self, timeout: float) -> Callable[[], None] | None:
        loop, thread = asyncio.get_running_loop(), self._thread
        if getattr(thread, "loop", None) is not loop:
            thread.loop, thread.slots = loop, asyncio.Semaphore(self._max_requests)
        slots: asyncio.Semaphore = thread.slots
        if not slots.locked():
            await slots.acquire()
            return slots.release
        if not timeout:
            return None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await slots.acquire()
                return slots.release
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

    async def shield(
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

    def caller(self) -> Hashable:
        return asyncio.current_task()

    def scope(self) -> Hashable:
        return asyncio.get_running_loop()


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
