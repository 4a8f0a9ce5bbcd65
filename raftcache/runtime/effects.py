"""The ``Runtime`` interface, through which all code accesses time, randomness, tasks, network and
disk.

Real nodes use ``AsyncioRuntime``. The simulator (``jepsen_like/simulation``) implements the same
protocol with simulated time, a simulated network and simulated system calls (see the ``disk``
module), so a single seed determines the behavior of a whole cluster. No other module calls
``time``, ``random``, ``open`` or ``asyncio``'s network functions.
"""

import asyncio
import contextlib
import copy
import fcntl
import random
import select
import socket
import sys
import termios
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from raftcache.common.lease_clock import LEASE_CLOCK, clock_gettime
from raftcache.runtime.background import Background
from raftcache.runtime.disk import DataFile, Disk, OperatingSystem
from raftcache.runtime.fatal import exit_process
from raftcache.runtime.mutual_tls import Credentials, OpenSsl, Tls
from raftcache.runtime.process import cpu_quota
from raftcache.runtime.subprocess_worker import ProcessWorker, Worker
from raftcache.runtime.threads import BlockWriter, NativeWriter, ThreadPool, start_thread
from raftcache.runtime.tick import Tick

CONNECT_TIMEOUT_S: Final = 3.0
"""Excludes name resolution. The kernel's own backoff could delay a reconnect by 30 s."""
LOOKUP_TIMEOUT_S: Final = 30.0
"""A lookup would otherwise never finish if its thread died for lack of memory."""

_TCPI_UNACKED: Final = 24
"""For a listening socket, the length of its accept queue."""
_TCPI_SACKED: Final = 28
"""For a listening socket, the limit of that length."""
_TCPI_LAST_DATA_SENT: Final = 44


class Cancellable(Protocol):
    """A handle to a scheduled call or task."""

    def cancel(self) -> object: ...


class Listener(Protocol):
    """A listening socket and its bound port."""

    @property
    def port(self) -> int: ...

    def close(self) -> None: ...


def statistical_random(seed: str) -> Callable[[], float]:
    """Return a fast, predictable source for sampling, which leaves ``Runtime.random`` untouched."""
    return random.Random(seed).random


class Runtime(Protocol):
    """A node's interface to clocks, randomness, tasks, network and disk.

    ``now`` reads the monotonic clock and ``wall`` reads the wall clock, both in seconds.
    """

    tick: Tick
    background: Background
    simulated: bool
    """Whether this is the simulator, where computation takes no time."""

    @property
    def random(self) -> Random: ...

    @property
    def disk(self) -> Disk: ...

    def now(self) -> float: ...

    def boottime(self) -> float:
        """Like ``now``, but also count a suspend."""
        ...

    def wall(self) -> float: ...

    def cpu_time(self) -> float:
        """Return the CPU time of the event loop's thread, in seconds."""
        ...

    def cpu_quota(self) -> float:
        """Return the share of a core that the process may use, at most 1."""
        ...

    def call_soon(self, function: Callable[..., object], *args: Any) -> Cancellable: ...

    def call_later(
        self, delay: float, function: Callable[..., object], *args: Any
    ) -> Cancellable: ...

    def future(self) -> asyncio.Future[Any]: ...

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Cancellable: ...

    def abort(self, event: str, error: BaseException, **fields: object) -> None:
        """Log ``event`` and terminate the process immediately. Returns only in the simulator."""
        ...

    def in_thread(self, function: Callable[[], Any]) -> asyncio.Future[Any]:
        """Run a blocking call, such as fdatasync, off the event loop."""
        ...

    def write_durably(self, file: DataFile, data: bytes, offset: int) -> asyncio.Future[None]:
        """Write ``data`` to ``file`` and sync it, off the event loop."""
        ...

    def worker(
        self, program: str, arguments: Sequence[str], max_s: float, max_bytes: int
    ) -> Worker:
        """Create a worker that runs a Python file in a separate process.

        Args:
            program: Path of a file that defines a class ``Program``. An instance is called with
                each request and a function for querying the node.
            arguments: The arguments for ``Program``.
            max_s: Time for which to wait for each message from the worker, in seconds.
            max_bytes: Size limit for one message.
        """
        ...

    def tls(self, credentials: Credentials, cluster: str, node: str) -> Tls:
        """Create the TLS configuration for connections between ``node`` and its peers.

        This is slow, so it may be run off the event loop with ``in_thread``.

        Raises:
            ValueError: The credentials are invalid.
        """
        ...

    async def connect(
        self, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport:
        """Open a TCP connection, or raise ``OSError``."""
        ...

    async def resolve(self, host: str, port: int) -> None:
        """Resolve ``host``, or raise ``OSError``."""
        ...

    async def listen(
        self, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> Listener: ...

    def is_half_closed(self, sock: socket.socket) -> bool:
        """Return whether the peer has closed or reset its side, even if input is unread."""
        ...

    def unread_bytes(self, sock: socket.socket) -> int: ...

    def unsent_bytes(self, sock: socket.socket) -> int:
        """Return the output that the kernel holds until it is acknowledged, or 0 if unknown."""
        ...

    def silence_s(self, sock: socket.socket) -> float:
        """Return the time since ``sock`` was established or last sent data, or 0 if unknown."""
        ...

    def backlog_usage(self, listener: socket.socket) -> float:
        """Return the fraction of the kernel's accept queue that is in use, or 0 if unknown."""
        ...


def listen_host(host: str) -> str:
    """Return the host for ``create_server``. ``::`` stands for all interfaces of both IP families.

    Each family that the machine supports gets its own socket, so no address is IPv4-mapped.
    """
    return "" if host == "::" else host


class _Server:
    """A ``Listener`` backed by an asyncio server."""

    def __init__(self, server: asyncio.Server) -> None:
        self._server = server

    @property
    def port(self) -> int:
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    def close(self) -> None:
        self._server.close()


class AsyncioRuntime:
    """A ``Runtime`` backed by the running event loop (uvloop or asyncio) and the operating system.

    Args:
        writer: The C extension's WAL writer. Without it, a thread of the pool writes.
    """

    def __init__(self, writer: NativeWriter | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        # These random numbers are also used for cryptographic keys, so they must be unpredictable.
        self.random = random.SystemRandom()
        self.disk = Disk(OperatingSystem())
        self._threads = ThreadPool(self._loop)
        self._writer = None if writer is None else BlockWriter(self._loop, writer)
        self._tasks: set[asyncio.Task[None]] = set()
        self._workers: list[ProcessWorker] = []
        self.call_soon = self._loop.call_soon
        self.call_later = self._loop.call_later
        self.future = self._loop.create_future
        self.now = time.monotonic
        self.boottime = partial(clock_gettime, LEASE_CLOCK)
        self.wall = time.time
        self.cpu_time = time.thread_time
        self.cpu_quota = cpu_quota
        self.simulated = False
        self.tick = Tick(self.now, self.call_soon, self.future)
        self.background = Background(self.now, self.call_later)

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Cancellable:
        task = self._loop.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def abort(self, event: str, error: BaseException, **fields: object) -> None:
        exit_process(event, error, **fields)

    def in_thread(self, function: Callable[[], Any]) -> asyncio.Future[Any]:
        return self._threads.run(function)

    def write_durably(self, file: DataFile, data: bytes, offset: int) -> asyncio.Future[None]:
        if self._writer is None or self._writer.busy:
            return self.in_thread(partial(file.write_durably, data, offset))
        return self._writer.write(file, data, offset)

    def worker(
        self, program: str, arguments: Sequence[str], max_s: float, max_bytes: int
    ) -> Worker:
        worker = ProcessWorker(program, arguments, max_s, max_bytes)
        self._workers.append(worker)
        return worker

    def tls(self, credentials: Credentials, cluster: str, node: str) -> Tls:
        return OpenSsl(credentials, cluster, node)

    def close(self) -> None:
        """Stop the threads and workers. No blocking call may be submitted afterward."""
        for worker in self._workers:
            worker.close()
        self._threads.close()
        if self._writer is not None:
            self._writer.close()

    async def connect(
        self, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport:
        *preferred, last = await self._look_up(host, port)
        for address_info in preferred:
            with contextlib.suppress(OSError):
                return await self._connect_to(address_info, factory)
        return await self._connect_to(last, factory)

    async def _connect_to(
        self, address_info: tuple[Any, ...], factory: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport:
        """Connect to one of the results of ``getaddrinfo``."""
        family, kind, protocol, _, address = address_info
        sock = socket.socket(family, kind, protocol)
        try:
            sock.setblocking(False)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await self._loop.sock_connect(sock, address)
            transport, _ = await self._loop.create_connection(factory, sock=sock)
        except BaseException:
            sock.close()
            raise
        return transport

    async def resolve(self, host: str, port: int) -> None:
        await self._look_up(host, port)

    async def _look_up(self, host: str, port: int) -> Sequence[tuple[Any, ...]]:
        """Resolve ``host`` in a dedicated thread.

        Resolving the name of a removed node can take 10 s to fail, and two such lookups would block
        uvloop's shared resolver.
        """
        found: Future[Sequence[tuple[Any, ...]] | Exception] = Future()

        def look_up() -> None:
            if found.set_running_or_notify_cancel():
                try:
                    found.set_result(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
                except Exception as error:
                    found.set_result(error.with_traceback(None))

        start_thread(look_up)
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            result = await asyncio.wrap_future(found, loop=self._loop)
        if isinstance(result, Exception):
            raise copy.copy(result)  # the original would form a reference cycle with this frame
        if not result:
            raise OSError(f"{host} does not resolve to any address")
        return result

    async def listen(
        self, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> Listener:
        server = await self._loop.create_server(factory, listen_host(host), port, backlog=1024)
        return _Server(server)

    def is_half_closed(self, sock: socket.socket) -> bool:
        poll = select.poll()
        poll.register(sock, getattr(select, "POLLRDHUP", select.POLLHUP))  # macOS has only POLLHUP
        return bool(poll.poll(0))

    def unread_bytes(self, sock: socket.socket) -> int:
        return int.from_bytes(fcntl.ioctl(sock, termios.FIONREAD, bytes(4)), sys.byteorder)

    def unsent_bytes(self, sock: socket.socket) -> int:
        try:
            return int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
        except OSError, ValueError:  # not Linux, or the socket is closed
            return 0

    def silence_s(self, sock: socket.socket) -> float:
        return _tcp_info(sock, _TCPI_LAST_DATA_SENT) / 1000

    def backlog_usage(self, listener: socket.socket) -> float:
        return _tcp_info(listener, _TCPI_UNACKED) / max(1, _tcp_info(listener, _TCPI_SACKED))


def _tcp_info(sock: socket.socket, offset: int) -> int:
    """Return the 32-bit field at ``offset`` in Linux's ``struct tcp_info``, or 0 without one."""
    if sys.platform != "linux" or sock.family == socket.AF_UNIX:
        return 0
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, offset + 4)
    return int.from_bytes(info[offset:], sys.byteorder)
