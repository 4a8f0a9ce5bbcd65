"""The thread that receives revocations of near cache copies, over a WebSocket to any node.

A thread is used even under asyncio, so that a blocked event loop does not delay the writes of other
processes. wsproto implements the WebSocket protocol.
"""

import _thread
import contextlib
import logging
import os
import socket
import weakref
from collections.abc import Iterator
from time import monotonic
from typing import Any, Final, Protocol

from cachetools import Cache
from wsproto import ConnectionType, WSConnection, events
from wsproto.utilities import ProtocolError

from raftcache.client.near.cache import RELEASE, NearCache
from raftcache.client.transport.connection import AttemptError, Connection, Node
from raftcache.client.transport.drivers import BACKGROUND, Driver, propagate_interruption, run
from raftcache.client.transport.threads import start_thread, unpatched
lazy from raftcache.client.transport import tls

PING_INTERVAL_S: Final = 1.0
SILENCE_S: Final = 3.0
"""Time without data after which the near cache listener connects to another node."""
RETRY_INTERVAL_S: Final = 0.2
"""Pause before reconnecting after the connection to every node has failed."""
REJECTED_INTERVAL_S: Final = 10.0
"""Pause after a permanent rejection, such as for a missing permission."""
STARTUP_WAIT_S: Final = 0.25
"""Maximum time that the first reads wait for the connection, so that they can be cached."""
STOP_WAIT_S: Final = 0.5
"""Maximum time that ``close`` waits for the listener thread to release the near cache leases."""

_PROXY_HINT: Final = "A proxy in front of the nodes must allow WebSocket upgrades."
_HINTS: Final = {
    401: "Check the credentials.",
    403: f"The user needs the ACL rule +lease. {_PROXY_HINT}",
    503: "The node is unavailable, or has reached max_near_cache_holders.",
}
_log: Final = logging.getLogger("raftcache.client")


class _RejectedError(Exception):
    """A node or a proxy has rejected the WebSocket handshake with a client error."""


class _Connector(Protocol):
    """The part of ``Dispatcher`` that the listener uses."""

    nodes: tuple[Node, ...]
    cluster: bytes

    async def connect(self, driver: Driver, node: Node, deadline: float) -> Connection: ...

    def observe(self, node: Node, latency_s: float) -> None: ...


class NearListener:
    """A near cache and its listener thread, which starts at the first read in each process."""

    def __init__(self, dispatcher: _Connector, copies: Cache[Any, Any]) -> None:
        if any(each.cache.copies is copies for each in list(_listeners) if not each.stopped):
            raise ValueError("The near cache is in use by another client. Create one per client.")
        if any(node.tls for node in dispatcher.nodes):
            _ = tls  # imports it; in the thread, that could race with a fork
        self.cache: NearCache = NearCache(copies)
        self._dispatcher = weakref.ref(dispatcher)
        self.stopped: bool = False
        self._warnings: set[str] = set()
        """The kinds of failures that were logged since the last stable connection."""
        self._reset()
        _listeners.add(self)
        weakref.finalize(dispatcher, self.close)  # also runs when the interpreter exits

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._running = unpatched(_thread).allocate_lock()
        """Held by the listener thread."""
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

    async def holder_for(self, driver: Driver, *keys: bytes) -> str | None:
        """Return the client ID for requesting leases, or None if none of ``keys`` is cacheable."""
        if not (self._running.locked() or self.stopped or monotonic() < self._starting_until):
            self._starting_until = monotonic() + STARTUP_WAIT_S
            try:
                start_thread(self._run, socket.socketpair())
            except (RuntimeError, OSError) as error:
                self._starting_until = 0.0
                propagate_interruption(error)
                self._warn("thread", str(error))
        while monotonic() < self._starting_until:
            await driver.sleep(0.001)
        return self.cache.holder if any(x.startswith(self.cache.prefixes) for x in keys) else None

    def close(self) -> None:
        """Drop all copies and release the leases, so that no writer waits for this client."""
        if not self.stopped:  # afterward, another client may be using the same cache
            self.cache.release()
        self.stopped = True
        if self._sockets and self._pid == os.getpid():
            self._sockets[1].close()
            if self._running.acquire(timeout=STOP_WAIT_S):
                self._running.release()

    # -- in the thread

    def _run(self, sockets: tuple[socket.socket, socket.socket]) -> None:
        with sockets[0], sockets[1]:
            if self._running.acquire(blocking=False):  # several reads may have started a thread
                try:
                    self._sockets = sockets
                    self._keep_connected()
                finally:
                    self._running.release()

    def _keep_connected(self) -> None:
        failures: dict[str, str] = {}
        pause_s = RETRY_INTERVAL_S
        is_retry = False
        while not self.stopped:
            node = next((each for each in self._nodes() if each.url not in failures), None)
            if node is None:
                if is_retry and not self._warnings:  # a single failure may be a routine restart
                    self._warn("disconnected", "; ".join(failures.values()))
                self._wait(None, pause_s)
                failures = {}
                pause_s = RETRY_INTERVAL_S
                is_retry = True
                continue
            started = monotonic()
            try:
                self._listen(node)
            except (_RejectedError, AttemptError, OSError, ProtocolError, ValueError) as error:
                # An isolated node accepts the connection, but closes it at the first ping.
                if self.cache.holder is not None and monotonic() - started > SILENCE_S:
                    failures = {}
                    is_retry = False
                    self._warnings.clear()
                failures[node.url] = f"{node.url}: {error}"
                if isinstance(error, _RejectedError):
                    self._warn(str(error), failures[node.url])
                    pause_s = REJECTED_INTERVAL_S
            finally:
                self.cache.holder = None
                self._starting_until = 0.0
                if self._connection is not None:
                    self._connection.close()

    def _nodes(self) -> list[Node]:
        dispatcher = self._dispatcher()
        return [] if dispatcher is None else sorted(dispatcher.nodes, key=lambda x: x.is_slow)

    def _observe(self, node: Node, latency_s: float) -> None:
        if dispatcher := self._dispatcher():
            dispatcher.observe(node, latency_s)

    def _cluster(self) -> bytes:
        dispatcher = self._dispatcher()
        return b"" if dispatcher is None else dispatcher.cluster

    def _connect(self, node: Node) -> Connection:
        if (dispatcher := self._dispatcher()) is None:
            raise ConnectionError("the client is closed")
        return run(dispatcher.connect(BACKGROUND, node, monotonic() + SILENCE_S))

    def _listen(self, node: Node) -> None:
        """Process the messages from ``node`` until the connection fails or the client is closed."""
        connection = self._connection = self._connect(node)
        cluster = connection.cluster or self._cluster()
        protocol = WSConnection(ConnectionType.CLIENT)
        text = ""
        was_slow = node.is_slow

        def send(*messages: events.Event) -> None:
            data = b"".join(map(protocol.send, messages))
            run(connection.send(BACKGROUND, data, monotonic() + SILENCE_S))

        (_, host), *headers = (line.split(b": ", 1) for line in node.head.splitlines())
        fields = [(name, value) for name, value in headers]
        send(events.Request(host.decode(), "/v1/leases", extra_headers=fields))
        is_open = False
        ping_at = 0.0
        fail_at = monotonic() + SILENCE_S
        while not self.stopped:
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
                elif isinstance(event, events.RejectConnection):
                    status = event.status_code
                    hint = _HINTS.get(event.status_code, _PROXY_HINT)
                    kind = _RejectedError if status < 500 else ConnectionError
                    raise kind(f"rejected /v1/leases with status {status}. {hint}")
                elif isinstance(event, events.Pong):
                    self._observe(node, monotonic() - (ping_at - PING_INTERVAL_S))
                else:
                    raise ConnectionError(f"unexpected {event}")
            cluster = cluster or self._cluster()  # behind a proxy, only discovery reveals it
            if cluster and self._cluster() not in (cluster, b""):
                raise ConnectionError("the cluster was replaced")
            if node.is_slow and not was_slow:  # late acknowledgments delay other clients' writes
                raise ConnectionError("the node is slow")
            was_slow = node.is_slow
            if (now := monotonic()) >= fail_at:
                raise TimeoutError("timed out" if is_open else f"no response. {_PROXY_HINT}")
            if is_open and now >= ping_at:
                ping_at = now + PING_INTERVAL_S
                replies.append(events.Ping())
            if replies:
                send(*replies)
            self._wait(connection, (min(ping_at, fail_at) if is_open else fail_at) - now)
        if is_open:
            send(events.TextMessage(RELEASE))
            # Closing a socket with unread data resets the connection, and may lose the message.
            deadline = monotonic() + STOP_WAIT_S
            while (remaining := deadline - monotonic()) > 0 and not any(
                isinstance(x, events.CloseConnection) for x in self._receive(connection, protocol)
            ):
                run(BACKGROUND.wait_for_sockets([(connection.socket.fileno(), False)], remaining))

    def _receive(self, connection: Connection, protocol: WSConnection) -> Iterator[events.Event]:
        """Return the events in the data that has arrived, without waiting."""
        with contextlib.suppress(BlockingIOError):
            if not (data := connection.socket.recv(65_536)):
                raise ConnectionError("the connection was closed")
            protocol.receive_data(data)
        return protocol.events()

    def _on_message(self, text: str) -> list[events.Event]:
        reply = self.cache.receive(text)
        self._starting_until = 0.0
        if not self.cache.prefixes:
            self._warn("prefixes", "the near_cache_prefixes setting is empty")
        return [] if reply is None else [events.TextMessage(reply)]

    def _wait(self, connection: Connection | None, seconds: float) -> None:
        """Wait for up to ``seconds`` until ``connection`` is readable or the thread must stop."""
        sockets = [(self._sockets[0].fileno(), False)]
        if connection is not None:
            sockets.append((connection.socket.fileno(), False))
        run(BACKGROUND.wait_for_sockets(sockets, seconds))

    def _warn(self, kind: str, reason: str) -> None:
        if kind not in self._warnings and not self.stopped:
            self._warnings.add(kind)
            _log.warning("reading without the near cache: %s", reason)


_listeners: Final[weakref.WeakSet[NearListener]] = weakref.WeakSet()
