"""Streams of key changes from ``GET /v1/watch``, which resume on another node after a failure.

The events are server-sent events. A node writes each field on one line, and a field only once per
event, so this module needs no general parser for the format.
"""

import binascii
from collections import deque
from typing import Any, Final, NamedTuple, Self
lazy import json

from raftcache.client.api.codecs import to_bytes
from raftcache.client.api.view import KeyView
from raftcache.client.api.wire import (
    Key,
    quote,
)
from raftcache.client.errors import InvalidRequest, Unavailable, log_warning
from raftcache.client.routing.call import MAX_RETRY_INTERVAL_S
from raftcache.client.routing.pool import ProcessState
from raftcache.client.routing.request import Request, Retry
from raftcache.client.transport.connection import Connection
from raftcache.client.transport.drivers import propagate_interruption, run

MAX_SILENCE_S: Final = 3.0
"""Time without an event after which a stream is abandoned. A node sends one every second."""
RECONNECT_INTERVAL_S: Final = 0.05


class Changed(NamedTuple):
    """A key was written. Its value is not included, and may already be newer.

    Attributes:
        key: The key, without the namespace's prefix.
        version: The version that the write produced.
    """

    key: str
    version: int


class Removed(NamedTuple):
    """A key was deleted, was evicted or has expired.

    Attributes:
        key: The key, without the namespace's prefix.
    """

    key: str


class Resync(NamedTuple):
    """Changes may have been missed. Read the keys again; the stream reports every later change.

    Attributes:
        reason: `start` for the first event of a stream. Otherwise, the reason for the gap.
    """

    reason: str = "start"


type WatchEvent = Changed | Removed | Resync


class _WatchBase:
    """The implementation of ``Watch`` and ``AsyncWatch``."""

    def __init__(self, keys: KeyView[Any], key: Key | None, prefix: Key | None) -> None:
        if key is not None and prefix is not None:
            raise InvalidRequest("Specify either key or prefix.")
        if key is None:
            query = b"prefix=" + quote(keys.prefix + to_bytes(prefix or "", "prefix"))
        else:
            query = b"key=" + quote(keys.name(key))
        self._keys = keys
        self._target = b"/v1/watch?" + query
        self._events: deque[WatchEvent] = deque()
        self._cursor = b""
        self._partial = bytearray()
        """Received data after the last complete event."""
        self._connection: Connection | None = None
        self._process: ProcessState | None = None
        self._received_at = 0.0
        self._closed = self._warned = False

    def close(self) -> None:
        """End the iteration. A thread or task that is waiting for an event returns within 5 s."""
        self._closed = True
        self._connection = None  # closes the socket once no reader refers to it

    async def _wait_for_event(self) -> bool:
        """Wait until ``_events`` is not empty. Return False once the stream or client is closed."""
        dispatcher = self._keys.dispatcher
        driver = self._keys.driver
        while not (self._closed or dispatcher.closed):
            if self._events:
                return True
            connection, self._connection = self._connection, None
            if connection is None or self._process is not dispatcher.process():
                await self._connect()
                continue
            try:
                if data := connection.read_chunk():
                    self._parse(data)
                    self._received_at = driver.monotonic()
                    self._warned = False
                remaining = self._received_at + MAX_SILENCE_S - driver.monotonic()
                if remaining <= 0:
                    raise TimeoutError("no events; the node is down, or a proxy buffers the stream")
            except OSError as error:
                propagate_interruption(error)
                connection.close()
                if not self._warned:
                    self._warned = True
                    log_warning("watch disconnected: %s: %s", connection.node.url, str(error))
                dispatcher.demote(connection.node)
                await driver.sleep(RECONNECT_INTERVAL_S)
                continue
            # After an interruption above, the stream resumes from the cursor on a new connection.
            # An interrupted wait keeps the connection, so a caller can poll with short timeouts.
            self._connection = connection
            if not data:
                await driver.wait_for_sockets([(connection.socket.fileno(), False)], remaining)
        self._connection = None
        return False

    def _take_event(self) -> WatchEvent:
        """Remove and return the first event, which stays in place if the call is interrupted."""
        event = self._events[0]
        count = len(self._events)
        try:
            return self._events.popleft()
        except BaseException:  # signal handlers also run between a call and the use of its result
            if len(self._events) < count:
                self._events.appendleft(event)
            raise

    async def _connect(self) -> None:
        headers = b"Last-Event-ID: %b\r\n" % self._cursor if self._cursor else b""
        request = Request(Retry.READ, b"GET", self._target, headers)
        request.operation = "watch"
        request.is_stream = request.needs_call = True
        request.is_essential = bool(self._cursor)
        self._process = self._keys.dispatcher.process()
        self._partial = bytearray()
        try:
            stream = (await self._keys.send(request)).stream
            self._received_at = self._keys.driver.monotonic()
            self._connection = stream
        except Unavailable:
            if not self._cursor:
                raise
            await self._keys.driver.sleep(MAX_RETRY_INTERVAL_S)
        except RuntimeError:
            if not self._keys.dispatcher.closed:
                raise

    def _parse(self, data: bytes) -> None:
        self._partial += data
        *blocks, self._partial = self._partial.split(b"\n\n")
        events = self._events.copy()
        cursor = self._cursor
        for block in blocks:
            fields = dict(line.partition(b": ")[::2] for line in bytes(block).split(b"\n"))
            kind = fields.get(b"event")
            if kind == b"resync":
                events.append(Resync(json.loads(fields[b"data"])["reason"]))
            elif kind == b"change":
                events.extend(map(self._event, json.loads(fields[b"data"])["changes"]))
            cursor = fields.get(b"id", cursor)
        self._events, self._cursor = events, cursor  # together, so that no event is repeated

    def _event(self, change: dict[str, Any]) -> WatchEvent:
        text = change.get("key")
        name = binascii.a2b_base64(change["key_base64"]) if text is None else text.encode()
        key = self._keys.key(name)
        return Changed(key, change["version"]) if change["version"] else Removed(key)


class Watch(_WatchBase):
    """An iterator of `Changed`, `Removed` and `Resync` events, and a context manager."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> WatchEvent:
        if not run(self._wait_for_event()):
            raise StopIteration
        return self._take_event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncWatch(_WatchBase):
    """A `Watch` for `async for` and `async with`."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchEvent:
        if not await self._wait_for_event():
            raise StopAsyncIteration
        return self._take_event()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
