"""Client connections for all protocols."""

import asyncio
import ssl
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from jepsen_like.clients.target import OutcomeUnknown, Rejected, RequestTimeout

CONNECT_TIMEOUT_S: Final = 1.0
HANDSHAKE_TIMEOUT_S: Final = 5.0
REQUEST_TIMEOUT_S: Final = 1.0
"""The ``default_timeout`` setting of the nodes under test."""
REPLY_TIMEOUT_S: Final = REQUEST_TIMEOUT_S + 2.0
"""Maximum time for which ``PipelinedConnection.reply`` waits for the reply to one request."""


class TlsAddress(tuple[str, int]):
    """Host and port of a TLS listener, with the ``context`` to connect to it."""

    context: ssl.SSLContext

    @classmethod
    def of(cls, address: tuple[str, int], context: ssl.SSLContext | None) -> tuple[str, int]:
        """Return ``address`` with ``context`` attached, if there is one."""
        if context is None:
            return address
        tls_address = cls(address)
        tls_address.context = context
        return tls_address


class ReplyParser(Protocol):
    """An incremental parser for the replies on one connection."""

    def feed(self, data: bytes) -> list[Any]:
        """Return the replies that ``data`` completes. Raise ``ValueError`` if it is invalid."""
        ...


class PipelinedConnection(asyncio.Protocol):
    """A connection to ``node`` that queues parsed replies."""

    def __init__(self, node: str, parser: ReplyParser) -> None:
        self.node = node
        self.lost = False
        self.idle = False
        """Whether no reply is expected. If data arrives nevertheless, the connection is closed."""
        self.replies: deque[Any] = deque()
        self.transport: asyncio.Transport
        self._parser = parser
        self._invalid: str | None = None
        self._waiter: asyncio.Future[bool] | None = None

    async def open(self, address: tuple[str, int]) -> None:
        """Connect to ``address``, with TLS if it is a ``TlsAddress``, or raise ``OSError``."""
        tls: dict[str, Any] = {"ssl": address.context} if isinstance(address, TlsAddress) else {}
        await asyncio.get_running_loop().create_connection(lambda: self, *address, **tls)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not derive from asyncio.Transport.
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self.idle:
            self.abort()
            return
        try:
            self._enqueue(self._parser.feed(data))
        except ValueError as error:
            self._invalid = str(error)
            self.abort()
        self._wake(in_time=True)

    def _enqueue(self, replies: list[Any]) -> None:
        self.replies += replies

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self._wake(in_time=True)

    def _wake(self, in_time: bool) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(in_time)

    def write(self, data: bytes) -> None:
        """Send ``data``, unless the connection is lost."""
        if not self.lost:
            self.transport.write(data)

    def abort(self) -> None:
        self.lost = True
        self.transport.abort()

    async def wait_for(self, count: int, timeout_s: float, requests: int) -> None:
        """Wait until ``replies`` holds ``count`` replies.

        Args:
            requests: Number of requests in flight, for the ``RequestTimeout``.

        Raises:
            OutcomeUnknown: The connection was lost or the wait timed out.
            ValueError: A reply violates the protocol.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while len(self.replies) < count:
            if self._invalid is not None:
                raise ValueError(self._invalid)
            if self.lost:
                raise OutcomeUnknown("connection lost")
            self._waiter = loop.create_future()
            timer = loop.call_at(deadline, self._wake, False)
            try:
                if not await self._waiter:
                    raise RequestTimeout(timeout_s, requests)
            finally:
                timer.cancel()

    async def reply(self, requests: int = 1) -> Any:
        """Wait for the next reply, allowing time for ``requests`` requests. See ``wait_for``."""
        if not self.replies:
            await self.wait_for(1, REPLY_TIMEOUT_S * requests, requests)
        return self.replies.popleft()


class RequestConnection:
    """Connection that is opened on the first request and reopened after an error.

    A timeout closes it, so that a late reply is never mistaken for the next one.
    """

    def __init__(self, address: tuple[str, int], parser: Callable[[], ReplyParser]) -> None:
        self.address = address
        self._handshake: asyncio.Task[PipelinedConnection] | None = None
        self._parser = parser
        self._stream: PipelinedConnection | None = None

    @property
    def connected(self) -> bool:
        """Whether the next request will reuse an existing connection."""
        return self._stream is not None and not self._stream.lost

    async def exchange(self, request: bytes, timeout_s: float, count: int = 1) -> list[Any]:
        """Send a request or a pipeline, and return its ``count`` replies.

        Raises:
            Rejected: The connection could not be established.
            OutcomeUnknown: The request timed out or the connection was lost.
            ValueError: The reply violates the protocol.
        """
        stream = self._stream
        if stream is None or stream.lost:
            try:
                async with asyncio.timeout(min(timeout_s, CONNECT_TIMEOUT_S)):
                    stream = await self._connect()
            except (OSError, TimeoutError) as error:
                raise Rejected(f"connection failed: {error!r}") from None
            self._stream = stream
        stream.idle = False
        stream.write(request)
        try:
            await stream.wait_for(count, timeout_s, count)
            if len(stream.replies) > count:
                raise ValueError(f"more replies than requests: {[*stream.replies]}")
        except BaseException:
            stream.abort()
            raise
        stream.idle = True
        replies = [*stream.replies]
        stream.replies.clear()
        return replies

    async def _connect(self) -> PipelinedConnection:
        """Open a connection, or wait for the TLS handshake that is already in progress.

        A handshake outlives a request's timeout. Otherwise, none would complete on a busy machine.
        """
        if not isinstance(self.address, TlsAddress):
            return await self._open()
        if self._handshake is None:
            opening = asyncio.wait_for(self._open(), HANDSHAKE_TIMEOUT_S)
            self._handshake = asyncio.create_task(opening)
            self._handshake.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([handshake := self._handshake])
        self._handshake = None
        if handshake.cancelled() or handshake.result().lost:
            raise ConnectionResetError
        return handshake.result()

    async def _open(self) -> PipelinedConnection:
        stream = PipelinedConnection(self.address[0], self._parser())
        stream.idle = True
        await stream.open(self.address)
        return stream

    def abort(self) -> None:
        """Abort the connection. The next request opens a new one."""
        handshake, self._handshake = self._handshake, None
        if handshake and not (handshake.cancel() or handshake.cancelled() or handshake.exception()):
            handshake.result().abort()
        if self._stream is not None:
            self._stream.abort()
            self._stream = None
