"""The ``Driver`` that runs raftcache's Python client in a simulated process.

A connection that closes its socket in a finalizer does so deterministically, because a run disables
the cycle collector.
"""

import asyncio
import errno
import logging
import socket
from collections.abc import Callable
from typing import Any, Self

from jepsen_like.simulation.env.process import Process
from raftcache.client.transport.asyncio_driver import AsyncioDriver

logging.getLogger("raftcache.client").addHandler(logging.NullHandler())


class SimSocket(asyncio.Protocol):
    """A non-blocking socket, which also serves as its own descriptor."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._connecting: asyncio.Task[None] | None = None
        self._transport: Any = None
        self._received = bytearray()
        self._error = 0
        self.on_ready: Callable[[], object] | None = None

    def setblocking(self, *_: object) -> int:
        return 0

    setsockopt = getsockopt = setblocking

    def fileno(self) -> Self:
        return self

    def connect_ex(self, address: tuple[str, int]) -> int:
        if self._connecting is None:
            self._connecting = self._process.loop.create_task(self._connect(address))
        return self._error or (errno.EISCONN if self._transport else errno.EINPROGRESS)

    async def _connect(self, address: tuple[str, int]) -> None:
        try:
            await self._process.loop.create_connection(lambda: self, *address)
        except OSError as error:
            self.connection_lost(error)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self.data_received(b"")

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self.on_ready is not None:
            self.on_ready()

    def connection_lost(self, exc: Exception | None) -> None:
        self._error = getattr(exc, "errno", errno.EPIPE)
        self.data_received(b"")

    def is_ready(self, write: bool) -> bool:
        return bool(self._error or (self._transport if write else self._received))

    def send(self, data: bytes) -> int:
        if self._error:
            raise BrokenPipeError
        self._transport.write(data)
        return len(data)

    def recv(self, size: int) -> bytes:
        if not self.is_ready(write=False):
            raise BlockingIOError
        data = bytes(self._received[:size])
        del self._received[:size]
        return data

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
        elif self._connecting is not None:
            self._connecting.cancel()


class SimDriver(AsyncioDriver):
    def __init__(self, process: Process, max_requests: int) -> None:
        super().__init__(max_requests)
        self._process = process
        scheduler = process.scheduler
        self._name = f"driver{scheduler.next_incarnation('driver')}"
        self.urandom = scheduler.make_rng(self._name).randbytes
        self.monotonic = self.boottime = process.clock.now  # type: ignore[method-assign]
        self.time = process.clock.wall  # type: ignore[method-assign]

    def process_name(self) -> str:
        return self._name

    async def resolve(self, host: str, port: int, timeout: float) -> list[Any]:  # noqa: ASYNC109
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port))]

    def socket(self, family: int) -> Any:
        return SimSocket(self._process)
