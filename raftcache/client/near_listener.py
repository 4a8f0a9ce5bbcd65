"""The thread that receives revocations of near cache copies, over a WebSocket to any node.

A thread is used even under asyncio, so that a blocked event loop does not delay the writes of other
processes. wsproto implements the WebSocket protocol.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import socket
import threading
import weakref
from collections.abc import Iterator
from time import monotonic
from typing import Any, Final, Protocol

from cachetools import Cache
from wsproto import ConnectionType, WSConnection, events
from wsproto.utilities import ProtocolError

from raftcache.client.connection import AttemptError, Connection, Node
from raftcache.client.drivers import BLOCKING, Driver, run
from raftcache.client.near import NearCache

PING_INTERVAL_S: Final = 1.0
SILENCE_S: Final = 3.0
"""Time without data after which the near cache listener connects to another node."""
CONNECT_TIMEOUT_S: Final = 1.0
RETRY_INTERVAL_S: Final = 0.2
"""Pause before reconnecting after the connection to every node has failed."""
REJECTED_INTERVAL_S: Final = 10.0
"""Pause after a permanent rejection, such as for a missing permission."""
STARTUP_WAIT_S: Final = 0.25
"""Maximum time that the first reads wait for the connection, so that they can be cached."""
STOP_WAIT_S: Final = 0.5
"""Maximum time that ``close`` waits for the listener thread to release the near cache leases."""

_log: Final = logging.getLogger("raftcache.client")


class _RejectedError(Exception):
    """A node or a proxy has rejected the WebSocket handshake with a client error."""


class _Connector(Protocol):
    """The part of ``Dispatcher`` that the listener uses."""

    nodes: tuple[Node, ...]

    async def connect(self, driver: Driver, node: Node, deadline: float) -> Connection: ...


class NearListener:
    """A near cache and its listener thread, which starts at the first read in each process."""

    def __init__(self, dispatcher: _Connector, copies: Cache[Any, Any]) -> None:
        if any(each.cache.copies is copies for each in list(_listeners) if not each._stopped):
            raise ValueError("The near cache is in use by another client. Create one per client.")
        self.cache: NearCache = NearCache(copies)
        self._dispatcher = weakref.ref(dispatcher)
        self._stopped: bool = False
        self._warned = False
        self._reset()
        _listeners.add(self)
        weakref.finalize(dispatcher, self._stop)  # also runs when the interpreter exits

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._thread: threading.Thread | None = None
        self._sockets: tuple[socket.socket, ...] = ()
        """The socket pair that wakes the listener thread when it must stop."""
        self._connection: Connection | None = None
        self._starting_until = 0.0

    def after_fork(self) -> None:
        """Discard the cached copies, thread and sockets inherited from the parent process."""
        self.cache.after_fork()
        for each in (*self._sockets, self._connection):
            if each is not None:
                each.close()
        self._reset()

    async def holder_for(self, driver: Driver, key: bytes) -> str | None:
        """Return the client ID for requesting a lease on ``key``, or None for an uncached read."""
        if self._thread is None:
            self._start()
        while self._starting_until and monotonic() < self._starting_until:
            await driver.sleep(0.001)
        return self.cache.holder if key.startswith(self.cache.prefixes) else None

    def _start(self) -> None:
        with self.cache.lock:
            if self._thread is not None or self._stopped:
                return
            self._sockets = socket.socketpair()
            self._starting_until = monotonic() + STARTUP_WAIT_S
            self._thread = threading.Thread(target=self._run, name="raftcache-near", daemon=True)
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting
            self._thread.start()

    def close(self) -> None:
        """Drop all copies and release the leases, so that no writer waits for this client."""
        self.cache.release()
        self._stop()

    def _stop(self) -> None:
        self._stopped, thread = True, self._thread
        if thread is not None and thread.is_alive() and self._pid == os.getpid():
            self._sockets[1].close()
            if thread is not threading.current_thread():
                thread.join(STOP_WAIT_S)

    # -- in the thread

    def _run(self) -> None:
        failed: set[str] = set()
        while not self._stopped:
            node = next((each for each in self._nodes() if each.url not in failed), None)
            if node is None:
                failed.clear()
                self._wait(None, RETRY_INTERVAL_S)
                continue
            pause_s, started = 0.0, monotonic()
            try:
                self._listen(node)
            except _RejectedError as error:
                self._warn(f"{node.url} rejected /v1/leases with status {error}")
                pause_s = REJECTED_INTERVAL_S
            except (OSError, ProtocolError, ValueError) as error:
                _log.debug("near cache connection to %s failed: %s", node.url, error)
            finally:
                # An isolated node accepts the connection, but closes it at the first ping.
                if self.cache.holder is not None and monotonic() - started > SILENCE_S:
                    failed.clear()
                self.cache.holder, self._starting_until = None, 0.0
                if self._connection is not None:
                    self._connection.close()
            failed.add(node.url)
            self._wait(None, pause_s)
        for each in self._sockets:
            each.close()

    def _nodes(self) -> tuple[Node, ...]:
        dispatcher = self._dispatcher()
        return () if dispatcher is None else dispatcher.nodes

    def _connect(self, node: Node) -> Connection:
        if (dispatcher := self._dispatcher()) is None:
            raise ConnectionError("the client is closed")
        try:
            return run(dispatcher.connect(BLOCKING, node, monotonic() + CONNECT_TIMEOUT_S))
        except AttemptError as error:
            raise ConnectionError(str(error)) from None

    def _listen(self, node: Node) -> None:
        """Process the messages from ``node`` until the connection fails or the client is closed."""
        connection = self._connection = self._connect(node)
        protocol, text = WSConnection(ConnectionType.CLIENT), ""

        def send(*messages: events.Event) -> None:
            data = b"".join(map(protocol.send, messages))
            run(connection.send(BLOCKING, data, monotonic() + SILENCE_S))

        (_, host), *headers = (line.split(b": ", 1) for line in node.head.splitlines())
        fields = [(name, value) for name, value in headers]
        send(events.Request(host.decode(), "/v1/leases", extra_headers=fields))
        is_open, ping_at, fail_at = False, 0.0, monotonic() + CONNECT_TIMEOUT_S
        while not self._stopped:
            replies: list[events.Event] = []
            for event in self._receive(connection, protocol):
                fail_at = monotonic() + SILENCE_S
                if isinstance(event, events.TextMessage):
                    text += event.data
                    if event.message_finished:
                        replies += self._on_message(text)
                        text = ""
                elif isinstance(event, events.Ping):
                    replies.append(event.response())
                elif isinstance(event, events.AcceptConnection):
                    is_open = True
                elif isinstance(event, events.RejectConnection) and event.status_code < 500:
                    raise _RejectedError(event.status_code)
                elif not isinstance(event, events.Pong):
                    raise ConnectionError(f"unexpected {event}")
            if (now := monotonic()) >= fail_at:
                raise TimeoutError("timed out")
            if is_open and now >= ping_at:
                ping_at = now + PING_INTERVAL_S
                replies.append(events.Ping())
            if replies:
                send(*replies)
            self._wait(connection, (min(ping_at, fail_at) if is_open else fail_at) - now)
        if is_open:
            send(events.TextMessage(self.cache.release()))
            # Closing a socket with unread data resets the connection, and may lose the message.
            deadline = monotonic() + STOP_WAIT_S
            while (remaining := deadline - monotonic()) > 0 and not any(
                isinstance(x, events.CloseConnection) for x in self._receive(connection, protocol)
            ):
                run(BLOCKING.wait_for_socket(connection.socket.fileno(), False, remaining))

    def _receive(self, connection: Connection, protocol: WSConnection) -> Iterator[events.Event]:
        """Return the events in the data that has arrived, without waiting."""
        with contextlib.suppress(*connection._would_block):
            if not (data := connection.socket.recv(65_536)):
                raise ConnectionError("the connection was closed")
            protocol.receive_data(data)
        return protocol.events()

    def _on_message(self, text: str) -> list[events.Event]:
        reply = self.cache.receive(text)
        self._starting_until = 0.0
        if not self.cache.prefixes:
            self._warn("the near_cache_prefixes setting is empty")
        return [] if reply is None else [events.TextMessage(reply)]

    def _wait(self, connection: Connection | None, seconds: float) -> None:
        """Wait for up to ``seconds`` until ``connection`` is readable or the thread must stop."""
        poller = select.poll()
        poller.register(self._sockets[0], select.POLLIN)
        if connection is not None:
            poller.register(connection.socket, select.POLLIN)
        poller.poll(max(0.0, seconds) * 1000)

    def _warn(self, reason: str) -> None:
        if not self._warned:
            self._warned = True
            _log.warning("reading without the near cache: %s", reason)


_listeners: Final[weakref.WeakSet[NearListener]] = weakref.WeakSet()
_forking: Final = threading.local()


def _before_fork() -> None:
    """Lock all near caches, so that the child process inherits them in a consistent state."""
    _forking.locks = [listener.cache.lock for listener in list(_listeners)]
    for lock in _forking.locks:
        lock.acquire()


def _after_fork_in_parent() -> None:
    for lock in _forking.__dict__.pop("locks", ()):
        lock.release()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)
