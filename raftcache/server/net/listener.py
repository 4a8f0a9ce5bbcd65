"""``Server``: the clients of one protocol. It listens, with TLS or without and at Unix sockets,
knows who is connected, disconnects who is silent or does not read, and stops."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import stat
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from raftcache.native import core
from raftcache.runtime.counters import Traffic
from raftcache.server.net.connection import ClientConnection
from raftcache.server.net.context import ServerContext

if TYPE_CHECKING:
    from raftcache.server.net.tls import Tls

C = TypeVar("C", bound=ClientConnection)
SWEEP_S: Final = 5.0
"""Longest time between two searches for clients that were silent for too long."""
KEEPALIVE_PROBES: Final = 3
BACKLOG: Final = 1024


class Server(Generic[C]):
    """The clients of one port."""

    def __init__(self, context: ServerContext, traffic: Traffic) -> None:
        self.context, self.traffic = context, traffic
        self.connections: dict[C, None] = traffic.connections
        """Open connections, oldest first."""
        self.front: core.Front | None = None
        """The C fast path of this port, if it has one."""
        context.access.listeners.append(self._users_changed)
        self._empty = asyncio.Event()
        self._listeners: list[asyncio.Server] = []
        self._paths: list[str] = []
        """Those of Unix sockets."""
        self._sweeper: asyncio.TimerHandle | None = None

    def use_front(self, front: core.Front) -> None:
        """Send common commands through ``front``, and include its bytes in ``traffic``."""
        self.front = self.traffic.front = front

    def connection(self) -> C:
        """The protocol object for a client that is about to connect."""
        raise NotImplementedError

    async def start(self, host: str, port: int, tls: Tls | None = None) -> int:
        """Listen, also beside other places; returns the real port when ``port`` is 0."""
        # ``Client`` is a protocol without saying so.
        protocol: Any = self.connection if tls is None else lambda: tls.around(self.connection())
        loop = asyncio.get_running_loop()
        server: Any = await loop.create_server(protocol, host, port, backlog=BACKLOG)
        # Not by asyncio's types: its tuple of sockets is a list in uvloop.
        port = int(server.sockets[0].getsockname()[1])
        self.traffic.port = self.traffic.port or port
        self.traffic.places.setdefault("plain" if tls is None else "tls", str(port))
        self._listen(server)
        return port

    async def start_unix(self, path: str, mode: int) -> None:
        """Listen at a Unix socket with these permissions."""
        protocol: Any = self.connection
        opened = _bound_to(path, mode)
        self._paths.append(path)
        self.traffic.places.setdefault("unix", path)
        loop = asyncio.get_running_loop()
        self._listen(await loop.create_unix_server(protocol, sock=opened, backlog=BACKLOG))

    def _listen(self, server: asyncio.Server) -> None:
        self._listeners.append(server)
        if len(self._listeners) == 1:
            self.context.clients.watch()
            self._sweep()

    def admit(self, connection: C) -> bool:
        """Take in a new connection; false: it has a reserved place (``Clients``)."""
        _keep_alive(connection.transport, self.context.tcp_keepalive_s)
        self.connections[connection] = None
        return self.context.clients.enter(connection)

    def forget(self, connection: C) -> None:
        """Free the place of a connection that is closed, or about to be."""
        self.connections.pop(connection, None)
        self.context.clients.leave(connection)
        if not self.connections:
            self._empty.set()

    def _users_changed(self) -> None:
        for connection in list(self.connections):
            connection.users_changed()

    @property
    def silence_s(self) -> float:
        """The shortest time after which silent clients are disconnected; 0: none are."""
        return 0.0

    def _sweep(self) -> None:
        interval_s = min(SWEEP_S, self.silence_s / 4 or SWEEP_S)
        self._sweeper = asyncio.get_running_loop().call_later(interval_s, self._sweep)
        self.on_sweep()
        for connection in list(self.connections):
            connection.check_silence()

    def on_sweep(self) -> None:
        """Called every few seconds."""
        self.context.access.sweep(self.context.service.now())

    def stop(self) -> None:
        """Accept no more connections."""
        if self._sweeper is not None:
            self._sweeper.cancel()
        while self._listeners:
            self._listeners.pop().close()
            self.context.clients.stop()
        while self._paths:
            with contextlib.suppress(OSError):
                os.unlink(self._paths.pop())

    async def drain(self, timeout_s: float) -> None:
        """Stop accepting, answer what is under way, then close."""
        self.stop()
        for connection in list(self.connections):
            connection.close()
        await self.wait_until_empty(timeout_s)
        self.close()

    async def wait_until_empty(self, timeout_s: float) -> None:
        """Wait until every connection has closed, at most ``timeout_s``."""
        if self.connections:
            self._empty.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, timeout_s)):
                    await self._empty.wait()

    def close(self) -> None:
        """Stop at once."""
        self.stop()
        for connection in list(self.connections):
            connection.abort()


def _bound_to(path: str, mode: int) -> socket.socket:
    """A Unix socket, in place of one that a killed process has left. It has its permissions before
    anybody can connect."""
    opened = socket.socket(socket.AF_UNIX)
    try:
        if os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode):
            with socket.socket(socket.AF_UNIX) as probe:
                probe.setblocking(False)
                if probe.connect_ex(path) == errno.ECONNREFUSED:
                    os.unlink(path)
        opened.bind(path)
        os.chmod(path, mode)
    except OSError as error:
        opened.close()
        raise OSError(f"cannot listen at unix:{path}: {error.strerror or error}") from None
    return opened


def _keep_alive(transport: Any, silence_s: float) -> None:
    """Turn on TCP keepalive, as Redis does: the kernel probes a client that is silent for
    ``silence_s`` and closes the connection when it is gone; 0: off."""
    opened = transport.get_extra_info("socket")
    if not silence_s or opened is None or opened.family not in (socket.AF_INET, socket.AF_INET6):
        return
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    silence = max(1, round(silence_s))
    if hasattr(socket, "TCP_KEEPIDLE"):
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, silence)
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, max(1, silence // 3))
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
