"""The link between a client connection and aiohttp's server.

``HttpConnection`` owns the socket. For each request that the C fast path declines, it feeds a
``SingleRequestHandler`` exactly the bytes of that request. aiohttp therefore never reads ahead, and
the fast path can resume at the next request. After an ordinary request, the same handler serves the
connection's next one (see ``SingleRequestHandler.reusable``).

This module uses two private names of aiohttp: ``RequestHandler._messages`` and
``Application._handle``. ``tests/server/http/test_application.py`` fails if either changes.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

import yarl._url
from aiohttp import web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.http import HttpVersion10, RawRequestMessage
from aiohttp.streams import EMPTY_PAYLOAD, StreamReader
from multidict import CIMultiDictProxy
from yarl import URL

from raftcache.cluster.request_context import RequestContext
from raftcache.server.http.endpoint import ENDPOINT
from raftcache.server.http.problems import ProblemError, malformed
from raftcache.server.http.query import split_target
from raftcache.server.http.transport import framing
from raftcache.server.net.output_buffer import ZERO_COPY_BYTES

if TYPE_CHECKING:
    from raftcache.server.http.transport.connection import HttpConnection

CHUNK_BYTES: Final = 16_384
"""Bounds the time of one ``feed`` call, because a body may have thousands of tiny chunks."""
SMALL_REQUEST_BYTES: Final = 4096
"""Request size up to which the body is parsed with the headers, and the handler is reused."""
_ROUTED_SEGMENTS: Final = 8
"""Path segments that aiohttp's router sees. No route may have more."""
_URL_CACHES: Final = [each for each in vars(yarl._url).values() if hasattr(each, "cache_clear")]
"""yarl caches URLs of any length, before authentication. Its public ``cache_clear`` omits most."""
_END: Final = b"\r\n\r\n"
"""Terminates both the header section and a chunked body."""


def create_web_server(application: web.Application) -> web.Server:
    """Return aiohttp's low-level server for ``application``, on the running event loop.

    ``web.AppRunner`` is not used, because it binds the application to the event loop. aiohttp keeps
    applications in a global cache, so a stopped node would never be freed.
    """
    application.freeze()
    handler: Any = application._handle
    return web.Server(handler, request_factory=_create_request, handler_cancellation=True)


def _create_request(
    message: RawRequestMessage,
    body: StreamReader,
    handler: web.RequestHandler,
    writer: AbstractStreamWriter,
    task: asyncio.Task[None],
) -> web.Request:
    """Create the request without ``Expect``, so that 100 Continue waits for authentication."""
    target = message.path
    if "%" in target or target[0] != "/" or target.count("/") > _ROUTED_SEGMENTS:
        message = message._replace(url=_routing_url(target))
    if "Expect" in message.headers:
        headers = message.headers.copy()
        del headers["Expect"]
        message = message._replace(headers=CIMultiDictProxy(headers))
    return web.Request(message, body, handler, writer, task, asyncio.get_running_loop())


def _routing_url(target: str) -> URL:
    """Return a URL from which aiohttp's router extracts path parameters exactly as they were sent.

    The router decodes the path as UTF-8, which would alter binary keys, so each ``%`` is escaped.
    Its running time is quadratic in the number of segments, so the slashes in the middle of a long
    path are escaped too. The router reverses both escapes in ``match_info``.
    """
    path, query = split_target(target.partition("#")[0])
    *segments, rest = path.replace("%", "%25").split("/", _ROUTED_SEGMENTS)
    middle, slash, last = rest.rpartition("/")
    path = "/".join([*segments, middle.replace("/", "%2F") + slash + last])
    return URL.build(path=path, query_string=query, encoded=True)


def _take(data: bytearray, size: int) -> bytes:
    taken = bytes(memoryview(data)[:size])
    del data[:size]
    return taken


def handler_of(request: web.BaseRequest) -> SingleRequestHandler:
    return request.protocol  # type: ignore[return-value]  # ``cast`` would add a call


# native="put_http_reply"
async def on_response_prepare(request: web.Request, response: web.StreamResponse) -> None:
    """Set ``Date`` and the default ``Cache-Control``, and order the headers as on the fast path."""
    handler = handler_of(request)
    headers = response.headers
    handler.status = response.status
    del headers["Server"], headers["Date"]
    cache_control = headers.pop("Cache-Control", "no-store")
    others = list(headers.items())
    headers.clear()
    headers["Date"] = handler.connection.server.date()
    headers["Cache-Control"] = cache_control
    headers.extend(others)
    if response.status == 101:
        return
    if not isinstance(response, web.Response):
        if request.version == HttpVersion10:
            response.force_close()  # only the end of the connection can delimit the body
    elif request.method == "HEAD" and response.status not in (204, 304):
        headers.setdefault("Content-Length", "0")
    if not (response.keep_alive and handler.connection.keeps_alive(handler)):
        response.force_close()
        headers["Connection"] = "close"


class SingleRequestHandler(web.RequestHandler):
    """aiohttp's server protocol, restricted to one request of ``connection`` at a time."""

    def __init__(self, connection: HttpConnection) -> None:
        server = connection.server
        self._event_loop = asyncio.get_running_loop()
        super().__init__(
            server.web_server,
            loop=self._event_loop,
            tcp_keepalive=False,
            access_log=None,  # type: ignore[arg-type]
            # A percent-encoded key byte takes up to 3 characters. The rest is for the query.
            max_line_size=3 * server.limits.max_key_bytes + 8190,
            max_headers=framing.MAX_FIELDS,
            max_field_size=framing.MAX_FIELDS_BYTES,
            # aiohttp discards the unread part of a body for this long after the response.
            lingering_time=server.limits.keepalive_timeout,
            auto_decompress=False,
        )
        self.connection: Final = connection
        self.upgraded = False
        """Whether the connection has switched to the WebSocket protocol."""
        self.detached = False
        """Whether aiohttp's transport has been closed."""
        self.reset()
        self.connection_made(_Transport(self))

    def reset(self) -> None:
        """Prepare for a new request."""
        self.size = 0
        """Number of bytes of the request that have been consumed."""
        self.head: RawRequestMessage | None = None
        """The request line and headers, or None until they are complete."""
        self.body: StreamReader
        """The body stream, set together with ``head``."""
        self.received_at = 0.0
        """Arrival time on the monotonic clock, from which the timeout is measured."""
        self.started_at = 0.0
        """Time on the monotonic clock at which the request left the connection's queue."""
        self.context: RequestContext
        """Set together with ``received_at``, once the headers are complete."""
        self.reports_timeout = False
        """Whether the body of a 200 response reports an operation that may have timed out."""
        self.status = 0
        """Status code of the response, or 0 until its headers have been prepared."""
        self.cancellable = True
        """Whether the endpoint handler is cancelled if the connection is lost."""
        self.accepts_input = False
        """Whether input after the headers may be fed while the request is in flight.

        A large body stays in the connection's buffer until the endpoint requests it, because it may
        never be needed. WebSocket frames stay there while aiohttp's message queue is full.
        """
        self.wait: asyncio.Timeout | None = None
        """The timeout of the current long poll or stream, if any (see ``request.long_lived``)."""
        self.waited_s = 0.0
        """Time spent in a long poll or stream, which is excluded from the latency."""
        self.extension_s = 0.0
        """Time by which waits for the pool have extended the default timeout."""
        self._remaining: int | None = None
        """Body bytes still expected. None during the headers or a chunked body."""
        self._framing_bytes = 0
        """Bytes of a chunked body consumed since the parser last produced data."""
        self._output: list[bytes] | None = None
        """The chunks of a buffered response. None while output goes directly to the socket."""
        self._headers_sent = self._finished = self._buffered = False

    @property
    def reusable(self) -> bool:
        """Whether this handler can serve another request, now that the current one has ended.

        It cannot after any of the following:

        - A large request. aiohttp keeps the last request in memory, where it does not count toward
          ``max_memory_clients``.
        - A chunked body. aiohttp's parser would treat the last trailer field as a header of the
          next request.
        - An upgrade request or a streamed response. The endpoint may have left tasks behind that
          still read or write.
        """
        assert self.head is not None
        return (
            self.size <= SMALL_REQUEST_BYTES
            and self._buffered
            and not (self.head.chunked or self.head.upgrade or self.writing_paused)
        )

    # -- input

    @property
    def complete(self) -> bool:
        """Whether the whole request has been received."""
        return self.head is not None and self.body.is_eof()

    @property
    def remaining_bytes(self) -> int:
        """Size of the body that has yet to be fed, if it is known."""
        return self._remaining or 0

    @property
    def expected_bytes(self) -> int:
        """Size of the body that is still to come, if it is known and the endpoint reads it."""
        return self.remaining_bytes if self.accepts_input else 0

    @property
    def expectation(self) -> str | None:
        """The ``Expect`` header, if the client may wait for 100 Continue before it sends a body."""
        assert self.head is not None
        return self.head.headers.get("Expect") if self.head.version > HttpVersion10 else None

    def feed(self, data: bytearray) -> None:
        """Parse and remove a prefix of ``data``, never past the end of the request.

        Raises:
            ProblemError: The request is malformed or unsupported. Raised as early as possible.
        """
        if self.upgraded:
            self.data_received(_take(data, CHUNK_BYTES))
            return
        if self._remaining is not None:
            chunk = _take(data, self._remaining)
            self._remaining -= len(chunk)
            self._consume(chunk)
            return
        part = bytes(data[:CHUNK_BYTES])
        offset = 0
        in_head = self.head is None
        while offset < len(part) and (self.head is None if in_head else not self.complete):
            end = part.find(_END, offset) + len(_END)
            if end < len(_END):  # hold back a possible partial terminator
                end = len(part) - next(n for n in (3, 2, 1, 0) if part.endswith(_END[:n]))
            if end <= offset:
                break
            self._consume(part[offset:end])
            offset = end
        del data[:offset]
        length = self._remaining
        is_small = length and length <= min(len(data), SMALL_REQUEST_BYTES - self.size)
        if is_small and self.expectation is None:
            self.feed(data)

    def _consume(self, chunk: bytes) -> None:
        # aiohttp queues each parsed head and each error, and handles them in a later event-loop
        # iteration. It would never handle an error in a body for which the endpoint is waiting.
        queued = len(self._messages)
        received = 0 if self.head is None else self.body.total_bytes
        self.data_received(chunk)
        message, body = self._messages[-1] if len(self._messages) > queued else (None, None)
        if message is not None and not isinstance(message, RawRequestMessage):
            error = message.exc.with_traceback(None)  # its frames would keep the input in memory
            raise framing.problem_for_error(
                error, chunk, self.max_line_size, in_body=self.head is not None
            )
        self.size += len(chunk)
        if self.head is not None:
            # aiohttp keeps trailers in memory, even while it discards a body.
            has_data = self.body.total_bytes > received
            self._framing_bytes = 0 if has_data else self._framing_bytes + len(chunk)
            if self._framing_bytes > framing.MAX_FIELDS_BYTES:
                raise framing.too_much_framing()
            return
        if self.size > self.max_line_size + framing.MAX_FIELDS_BYTES:
            raise framing.too_many_fields()
        if message is not None and body is not None:
            framing.check_head(message)
            self.head = message
            self.body = body
            if not message.chunked:
                self._remaining = int(message.headers.get("Content-Length", "0"))
        elif chunk.endswith(_END):  # the HTTP/2 connection preface
            raise malformed("The request line is not valid HTTP/1.1 or HTTP/1.0.")

    def fail(self, problem: ProblemError) -> None:
        """Discard the buffered body and make its reader raise ``problem``."""
        # raised if a reader is waiting: the buffer is empty
        with contextlib.suppress(RuntimeError):
            self.body.read_nowait()
        self.body.set_exception(problem.with_traceback(None))
        self.body.feed_eof()  # otherwise a reader that aiohttp has just woken would block again

    def pause_reading(self) -> None:
        """Apply aiohttp's flow control to WebSocket frames only.

        For a body, it would pause the parser, which then could not report the end of the request.
        """
        if self.upgraded:
            super().pause_reading()

    def resume_reading(self, resume_parser: bool = True) -> None:
        """Resume the input of WebSocket frames."""
        if self.upgraded:
            super().resume_reading(resume_parser)

    def set_parser(self, *args: Any, **kwargs: Any) -> None:
        """Pass all further input to aiohttp, which calls this after a WebSocket handshake."""
        super().set_parser(*args, **kwargs)
        self.upgraded = True
        self.resume_input()

    def resume_input(self) -> None:
        """Accept WebSocket frames, starting in the next event-loop iteration."""
        if not self.accepts_input:
            self.accepts_input = True
            asyncio.get_running_loop().call_soon(self.connection.continue_parsing)

    # -- output

    def write(self, data: bytes) -> None:
        """Buffer aiohttp's output, or send it directly if the response is streamed."""
        assert self.head is not None
        if self._finished:
            return  # the connection may be serving the next request
        if self._headers_sent and self.head.method == "HEAD":
            return  # aiohttp does not omit the body of a ``StreamResponse``
        self._headers_sent = self.status != 0
        if self._output is None:
            self.connection.write_through(data)
        else:
            self._output.append(data)

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send the rest of the response, and report its end to the connection."""
        output: list[bytes] = []
        size = 0
        if isinstance(resp, web.Response) and isinstance(resp.body, bytes | None):
            self._output = output
            self._buffered = True
            size = len(resp.body or b"")
        if size > ZERO_COPY_BYTES:
            with contextlib.suppress(ConnectionError):
                await resp.prepare(request)
                request.writer.send_headers()  # otherwise aiohttp may copy the body to join them
        resp, reset = await super().finish_response(request, resp, start_time)
        self._output = None
        self._finished = True
        if isinstance(resp, web.Response):
            # aiohttp keeps the response while it waits for more input, and the body would no longer
            # count toward ``max_memory_clients``.
            resp.body = None
        if not (reset or self.detached):
            is_large = size > ZERO_COPY_BYTES
            is_shared = is_large and ENDPOINT in request and request[ENDPOINT].shares_body
            self.connection.finish_request(
                output if is_large else b"".join(output),
                resp.status,
                built_bytes=0 if is_shared else size,
                keep_alive=bool(resp.keep_alive),
            )
        return resp, reset

    # -- ending

    def end_wait(self) -> None:
        """Interrupt the current long poll or stream, if any."""
        if self.wait is not None and not self.wait.expired():
            self.wait.reschedule(asyncio.get_running_loop().time())

    def abort(self) -> None:
        """Abandon the request, and cancel its endpoint handler if it is ``cancellable``."""
        if self.detached:
            return
        self.detached = True
        if self.cancellable or self._finished:
            self.connection_lost(None)
        elif not self.complete:
            self.fail(framing.incomplete_request())

    def connection_lost(self, exc: BaseException | None) -> None:
        """Stop aiohttp's task, and break the reference cycles that would retain the body."""
        super().connection_lost(exc)
        self.body = EMPTY_PAYLOAD
        self._messages.clear()
        if self.size > SMALL_REQUEST_BYTES:
            for cache in _URL_CACHES:
                cache.cache_clear()
        self._data_received_cb = None  # aiohttp's reference to a WebSocket that has a heartbeat

    def on_transport_closed(self) -> None:
        """Handle aiohttp closing its transport, which it does at the latest when its task ends."""
        attached = not self.detached
        self.detached = True
        if self._finished:
            self.connection_lost(None)
        else:
            # If the garbage collector ends the task, no event loop or another one is running.
            self._event_loop.call_soon(self.connection_lost, None)
        if attached:
            self.connection.on_handler_closed(self)


class _Transport(asyncio.Transport):
    """The transport that aiohttp uses, and that endpoints see as ``request.transport``."""

    def __init__(self, handler: SingleRequestHandler) -> None:
        self._handler = handler
        self._connection = handler.connection
        self._closed = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self.is_closing():
            self._handler.write(bytes(data))

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        return self._connection.unsent

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        transport = self._connection.transport
        if transport is None or name == "socket":  # aiohttp would set options for each request
            return default
        value = transport.get_extra_info(name)
        return default if value is None else value

    def pause_reading(self) -> None:
        self._handler.accepts_input = False

    def resume_reading(self) -> None:
        self._handler.resume_input()

    def is_closing(self) -> bool:
        transport = self._connection.transport
        return self._handler.detached or transport is None or transport.is_closing()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._handler.on_transport_closed()

    def abort(self) -> None:
        if not self._handler.detached:
            self._connection.abort()
