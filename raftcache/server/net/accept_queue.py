"""The queue of connections that a listening socket has accepted, but that are not yet set up.

A client that times out reconnects, and a new connection costs as much as many requests. In FIFO
order, an overloaded node would serve only clients that have left, and never recover. The queue is
therefore an adaptive LIFO (Maurer, "Fail at Scale", ACM Queue 13(8), 2015):

- Normally, every connection is served, in order of arrival.
- The queue is *overloaded* from when it is full or a connection has waited ``MAX_WAIT_S``, until it
  is empty. It then prefers the newest connections, and closes those whose clients have left,
  without reading them. A request thus does not run after the retry that replaced it.

A client that has half-closed its connection cannot be distinguished from one that has left. The FIN
of a client with a large request arrives only as that is read, so the connection checks again.

Clients must wait in this queue, because the queues of requests are FIFO and keep the requests of
clients that have left. Each connection is therefore set up in a *turn*, of which there are at most
``MAX_TURNS`` at a time. A turn starts after the work that is waiting for the CPU. While the node is
congested (see ``limits.Congestion``), it also lasts until the requests before it have finished,
since those may be waiting at another node.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import structlog

from raftcache.config.memory import receive_buffer_bytes
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Cancellable, Runtime
from raftcache.server.net.connection import ClientConnection
from raftcache.server.net.limits import RESERVED_SLOTS, ConnectionLimiter
from raftcache.server.net.tls import TlsManager

BACKLOG: Final = 16_384
"""The kernel caps this at ``net.core.somaxconn``. A client beyond it retries only after 1 s."""
BATCH: Final = 64
"""Connections that one callback may accept or close."""
MAX_WAIT_S: Final = 0.5
MAX_TURNS: Final = 16
MAX_TLS_TURNS: Final = 4
"""Fewer, because each turn queues a handshake, which takes milliseconds."""
MAX_TURN_S: Final = 1.0
NORMAL_DELAY_S: Final = 0.1
"""A turn does not wait for requests that are younger than this."""
SETUP_S: Final = 0.001
"""Charged to the tick's budget for the set-up and login of a connection."""
MAX_EXCESS: Final = 256
"""Descriptors by which all connections may exceed ``max_clients`` (see ``OTHER_OPEN_FILES``)."""
MAX_UNREAD_BYTES: Final = 4 * 1024**2
"""Input of the waiting connections. A cgroup is charged for it only once they are accepted."""
POLL_INTERVAL_S: Final = 0.02
NEGLIGIBLE_WAIT_S: Final = 0.05

_OLDEST, _NEWEST = 0, -1
_OVERLOAD_ORDER: Final = (_NEWEST, _NEWEST, _NEWEST, _OLDEST)
"""The oldest client gets a share, so that a patient one, such as a health probe, cannot starve."""
_log: Final = structlog.get_logger()


class AcceptQueue:
    """Listens on the bound socket ``sock``, and serves each connection with ``protocol``."""

    def __init__(
        self,
        runtime: Runtime,
        clients: ConnectionLimiter,
        sock: socket.socket,
        protocol: Callable[[], Any],
        tls: TlsManager | None,
    ) -> None:
        self._runtime, self._clients, self._socket = runtime, clients, sock
        self._protocol = protocol
        self._defer = runtime.tick.defer if tls is None else tls.schedule
        self._max_turns = MAX_TURNS if tls is None else MAX_TLS_TURNS
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[tuple[float, socket.socket]] = deque()
        """Connections with their arrival times, oldest first."""
        self._unread: dict[socket.socket, int] = {}
        """The input that each waiting connection had when it was accepted."""
        self._unread_bytes = 0
        self._overloaded = False
        self._turns = 0
        self._ends = itertools.cycle(_OVERLOAD_ORDER)
        self._retry: Cancellable | None = None
        sock.setblocking(False)
        sock.listen(BACKLOG)
        self._resume_accepting()

    def _resume_accepting(self) -> None:
        self._loop.add_reader(self._socket, self._accept)

    def _pause_accepting(self) -> None:
        """Leave new connections in the kernel's backlog. The socket would stay readable."""
        self._loop.remove_reader(self._socket)
        self._retry = self._runtime.call_later(POLL_INTERVAL_S, self._resume_accepting)

    def _accept(self) -> None:
        now = self._runtime.now()
        self._close_departed(_OLDEST)
        for _ in range(BATCH):
            if self._clients.excess >= 0 and len(self._waiting) >= RESERVED_SLOTS:
                self._overloaded = True
                self._pause_accepting()
                break
            if self._unread_bytes >= MAX_UNREAD_BYTES:
                self._pause_accepting()
                break
            try:
                sock, _ = self._socket.accept()
            except (BlockingIOError, ConnectionAbortedError):
                break
            except OSError as error:  # no descriptor or memory
                _log.warning("cannot accept connections", error=str(error))
                self._pause_accepting()
                break
            self._waiting.append((now, sock))
            self._unread[sock] = self._runtime.unread_bytes(sock)
            self._unread_bytes += self._unread[sock]
            self._clients.waiting += 1
        self._limit_receive_buffers()
        self._defer_turns()

    def _limit_receive_buffers(self) -> None:
        """Size the buffers of future sockets. Shrinking an accepted one would drop packets."""
        clients = self._clients
        size = receive_buffer_bytes(clients.memory.max_bytes, clients.count + clients.waiting)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size // 2)  # Linux doubles it

    def _defer_turns(self) -> None:
        while self._turns < min(len(self._waiting), self._max_turns):
            self._turns += 1
            self._defer(self._take_turn)

    def _take_turn(self) -> None:
        runtime, waiting, now = self._runtime, self._waiting, self._runtime.now()
        if waiting and now - waiting[_OLDEST][0] >= MAX_WAIT_S:
            self._overloaded = True
        while len(waiting) > RESERVED_SLOTS and self._clients.excess > MAX_EXCESS:
            self._pop(_OLDEST).close()  # clients of another port have taken the free slots
        end = next(self._ends) if self._overloaded else _OLDEST
        if self._close_departed(end):
            protocol, (accepted_at, sock) = self._protocol, waiting[end]
            if now - accepted_at > NEGLIGIBLE_WAIT_S and runtime.unread_bytes(sock):
                protocol = partial(self._delayed_protocol, sock, accepted_at, self._overloaded)
            runtime.spawn(self._set_up(protocol, self._pop(end)), "set up a connection")
            runtime.tick.spend(SETUP_S)
        self._end_turn(now)

    def _end_turn(self, began_at: float) -> None:
        elapsed_s, delay_s = self._runtime.now() - began_at, self._clients.congestion.delay_s
        if delay_s > NORMAL_DELAY_S and elapsed_s < min(delay_s, MAX_TURN_S):
            mark("new connections slowed by congestion")
            self._runtime.call_later(POLL_INTERVAL_S, self._end_turn, began_at)
        else:
            self._turns -= 1
            self._defer_turns()

    def _close_departed(self, end: int) -> bool:
        """Close the departed clients at ``end``, and return whether the next one can be served."""
        for _ in range(min(len(self._waiting), BATCH)):
            if not (self._overloaded and self._runtime.is_half_closed(self._waiting[end][1])):
                return True
            mark("connection of departed client closed unread")
            self._pop(end).close()
        return False

    def _pop(self, end: int) -> socket.socket:
        _, sock = self._waiting[end]
        del self._waiting[end]
        self._unread_bytes -= self._unread.pop(sock)
        self._clients.waiting -= 1
        if not self._waiting:
            self._overloaded = False
        return sock

    def _delayed_protocol(self, sock: socket.socket, since: float, overloaded: bool) -> Any:
        protocol = self._protocol()
        if isinstance(protocol, ClientConnection):  # a TLS client has yet to send its request
            protocol.on_delayed(since, lambda: overloaded and self._runtime.is_half_closed(sock))
        return protocol

    async def _set_up(self, protocol: Callable[[], Any], sock: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(protocol, sock)
        except OSError:
            sock.close()

    def close(self) -> None:
        """Stop listening, and close the waiting connections unread."""
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()
        while self._waiting:
            self._pop(_OLDEST).close()
