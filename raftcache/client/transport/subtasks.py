"""Coroutines that run concurrently within the caller's thread or task, under any driver.

A subtask suspends where it would wait for a socket, and advances only when its owner calls
``step``. Between steps, it is bound to no thread and no event loop.
"""

import socket
import types
from collections.abc import Callable, Coroutine, Generator, Iterable
from typing import Any, Final, cast

from raftcache.client.transport.connection import Node, Response
from raftcache.client.transport.drivers import Driver

DNS_POLL_INTERVAL_S: Final = 0.002


class Subtask:
    """An exchange with ``node``, which ``function`` performs with the driver that it receives."""

    def __init__(
        self,
        driver: Driver,
        node: Node,
        function: Callable[[Driver, Node], Coroutine[Any, Any, Response]],
    ) -> None:
        self.node = node
        self.socket: tuple[int, bool] | None = None
        """The descriptor that the subtask waits for, and whether it waits to write."""

        def run() -> Generator[Any, None, Response]:  # an unstarted coroutine would warn if dropped
            return (yield from function(cast(Driver, _SuspendingDriver(driver)), node).__await__())

        self._coroutine = run()
        self.close = self._coroutine.close

    def step(self) -> Response | None:
        """Advance without waiting, and return the response once it is complete."""
        try:
            self.socket = self._coroutine.send(None)
        except StopIteration as stop:
            return cast(Response, stop.value)
        return None


async def wait_for_any(driver: Driver, subtasks: Iterable[Subtask], timeout: float) -> bool:
    """Wait until a subtask may be able to advance, and return whether a socket is ready."""
    awaited = [each.socket for each in subtasks]
    timeout = max(0.0, timeout)
    if None in awaited:
        timeout = min(timeout, DNS_POLL_INTERVAL_S)
    if sockets := [*filter(None, awaited)]:
        return await driver.wait_for_sockets(sockets, timeout)
    await driver.sleep(timeout)
    return False


@types.coroutine
def _suspend(socket: tuple[int, bool] | None) -> Generator[Any]:
    yield socket


class _SuspendingDriver:
    """The part of ``Driver`` that a ``Connection`` uses."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.monotonic = driver.monotonic
        self.socket = driver.socket

    async def wait_for_sockets(self, sockets: Iterable[tuple[int, bool]], timeout: float) -> None:
        await _suspend(*sockets)

    async def resolve(self, host: str, port: int, timeout: float) -> list[Any]:
        """Resolve a name in the background, because a DNS server can be silent too."""
        driver = self._driver
        deadline = self.monotonic() + timeout
        if ":" in host or host.replace(".", "").isdecimal():
            return socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM, 0, socket.AI_NUMERICHOST)
        outcome: list[list[Any] | OSError] = []

        async def look_up() -> None:
            try:
                outcome.append(await driver.resolve(host, port, timeout))
            except OSError as error:
                outcome.append(error)

        try:
            driver.spawn(look_up())
        except RuntimeError:  # no thread can be started while the interpreter exits
            await look_up()
        while not outcome:
            if self.monotonic() >= deadline:
                raise TimeoutError("timed out")
            await _suspend(None)
        if isinstance(outcome[0], OSError):
            raise outcome[0]
        return outcome[0]
