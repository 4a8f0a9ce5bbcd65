"""Base class of the protocol servers, which listen on TCP, TLS and Unix sockets."""

import asyncio
import contextlib
import errno
import os
import socket
import stat
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftcache.config.memory import UNSENT_BYTES, receive_buffer_bytes
from raftcache.native import core
from raftcache.runtime.counters import Traffic
from raftcache.runtime.effects import listen_host
from raftcache.server.net.accept_queue import AcceptQueue
from raftcache.server.net.connection import ClientConnection
from raftcache.server.net.context import ServerContext
from raftcache.server.net.tls import TlsManager

SWEEP_INTERVAL_S: Final = 5.0
"""Maximum interval between checks for idle connections."""
DRAIN_INTERVAL_S: Final = 0.02
DRAIN_LINGER_S: Final = 0.25
"""Replaces ``LINGER_IDLE_S`` at shutdown, which a client would otherwise delay by not closing."""
KEEPALIVE_PROBES: Final = 3
_TCP_NOTSENT_LOWAT: Final[int] = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""A Python that was built with old Linux headers, such as conda-forge's, lacks the name."""


class Server[C: ClientConnection]:
    """The listeners and connections of one protocol."""

    def __init__(self, context: ServerContext, traffic: Traffic) -> None:
        self.context = context
        self.traffic = traffic
        self.connections: dict[C, None] = traffic.connections
        """Open connections, oldest first. The dictionary serves as an ordered set."""
        self.departed: WeakKeyDictionary[C, None] = WeakKeyDictionary()
        """Closed connections, as long as their requests in progress refer to them."""
        self.fastpath: core.FastPath | None = None
        context.access.listeners.append(self._on_users_changed)
        self.draining = False
        self._listeners: list[AcceptQueue] = []
        self._paths: list[str] = []
        """Paths of the bound Unix sockets."""
        self._sweeper: asyncio.TimerHandle | None = None

    def use_fastpath(self, fastpath: core.FastPath) -> None:
        self.fastpath = self.traffic.fastpath = fastpath

    def connection(self) -> C:
        """Create the protocol object for a new connection."""
        raise NotImplementedError

    async def start(self, host: str, port: int, tls: TlsManager | None = None) -> int:
        """Listen on an additional TCP address and return the bound port."""
        protocol: Any = self.connection if tls is None else lambda: tls.wrap(self.connection())
        loop = asyncio.get_running_loop()
        bound: Any = await loop.create_server(
            protocol, listen_host(host), port, start_serving=False
        )
        # Typed as ``Any`` because ``sockets`` is a tuple in asyncio but a list in uvloop.
        with contextlib.closing(bound):
            port = int(bound.sockets[0].getsockname()[1])
            for sock in bound.sockets:
                _enable_keepalive(sock, self.context.tcp_keepalive_s)
                _limit_buffers(sock, receive_buffer_bytes(self.context.limits.max_memory_clients))
                self._listen(sock.dup(), protocol, tls)
        self.traffic.port = self.traffic.port or port
        self.traffic.addresses.setdefault("plain" if tls is None else "tls", str(port))
        return port

    async def start_unix(self, path: str, mode: int) -> None:
        """Listen on a Unix socket with the file permissions ``mode``."""
        sock = _bind_unix_socket(path, mode)
        self._paths.append(path)
        self.traffic.addresses.setdefault("unix", path)
        self._listen(sock, self.connection)

    def _listen(
        self, sock: socket.socket, protocol: Callable[[], Any], tls: TlsManager | None = None
    ) -> None:
        runtime = self.context.service.runtime
        self._listeners.append(AcceptQueue(runtime, self.context.clients, sock, protocol, tls))
        if len(self._listeners) == 1:
            self.context.clients.start()
            self._sweep()

    def admit(self, connection: C) -> bool:
        """Register a new connection, and return whether it got a regular slot."""
        self.connections[connection] = None
        return self.context.clients.acquire(connection)

    def unregister(self, connection: C) -> None:
        """Release the slot of a connection that is closed or closing."""
        self.connections.pop(connection, None)
        if connection.busy or connection.pending_operations:
            self.departed[connection] = None
        self.context.clients.release(connection)

    def _on_users_changed(self) -> None:
        for connection in [*self.connections, *self.departed]:
            connection.on_users_changed()

    @property
    def idle_timeout_s(self) -> float:
        """The shortest idle timeout of any connection, in seconds; 0 if there is none."""
        return 0.0

    def _sweep(self) -> None:
        interval_s = min(SWEEP_INTERVAL_S, self.idle_timeout_s / 4 or SWEEP_INTERVAL_S)
        self._sweeper = asyncio.get_running_loop().call_later(interval_s, self._sweep)
        self.on_sweep()
        for connection in list(self.connections):
            connection.check_timeouts()

    def on_sweep(self) -> None:
        """Run periodic maintenance, such as logging failed logins. Called every few seconds."""
        self.context.access.sweep(self.context.service.now())

    def stop(self) -> None:
        """Stop accepting connections."""
        if self._sweeper is not None:
            self._sweeper.cancel()
        while self._listeners:
            self._listeners.pop().close()
            self.context.clients.stop()
        while self._paths:
            with contextlib.suppress(OSError):
                os.unlink(self._paths.pop())

    async def drain(self, timeout_s: float) -> None:
        """Stop listening, finish in-flight requests within ``timeout_s``, then close."""
        self.stop()
        self.draining = True
        for connection in list(self.connections):
            connection.close()
        await self.wait_until_empty(timeout_s)
        self.close()

    async def wait_until_empty(self, timeout_s: float) -> None:
        """Wait for the connections to end, and close those that only linger."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, timeout_s)):
                while self.connections:
                    await asyncio.sleep(DRAIN_INTERVAL_S)
                    for connection in list(self.connections):
                        if connection.lingers and connection.idle_s > DRAIN_LINGER_S:
                            connection.abort()

    def close(self) -> None:
        """Close all listeners and connections immediately."""
        self.stop()
        for connection in list(self.connections):
            connection.abort()


def _bind_unix_socket(path: str, mode: int) -> socket.socket:
    """Bind a Unix socket, replacing a stale one. The mode is set before clients can connect."""
    sock = socket.socket(socket.AF_UNIX)
    try:
        if os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode):
            with socket.socket(socket.AF_UNIX) as probe:
                probe.setblocking(False)
                if probe.connect_ex(path) == errno.ECONNREFUSED:
                    os.unlink(path)
        sock.bind(path)
        os.chmod(path, mode)
    except OSError:
        sock.close()
        raise
    return sock


def _limit_buffers(sock: socket.socket, receive_bytes: int) -> None:
    """Limit the kernel's buffers, which cgroup v2 counts. Accepted sockets inherit the limits.

    Unlike ``SO_SNDBUF``, ``TCP_NOTSENT_LOWAT`` does not limit the data in flight, and so costs no
    throughput. Nothing like it exists for input.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes // 2)  # Linux doubles it
    with contextlib.suppress(OSError):  # gVisor and WSL 1 may lack it
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, UNSENT_BYTES)


def _enable_keepalive(sock: socket.socket, idle_s: float) -> None:
    """Enable TCP keepalive as Redis does, unless ``idle_s`` is 0. Accepted sockets inherit it."""
    if not idle_s:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = max(1, round(idle_s))
    if hasattr(socket, "TCP_KEEPIDLE"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, max(1, idle // 3))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
