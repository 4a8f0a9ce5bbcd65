"""Requests, read from bytes without any I/O (RFC 9112), by aiohttp's parser.

Whatever two readers could take differently is refused, since a proxy in front may be one of them
(request smuggling): lines that end in a bare LF, folded lines, two lengths, a length beside a
transfer coding. After such a refusal nothing more of a connection is read as a request.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import Final

from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpRequestParser, HttpVersion10, HttpVersion11, RawRequestMessage
from aiohttp.http_exceptions import BadHttpMethod, HttpProcessingError, LineTooLong
from aiohttp.streams import StreamReader

from raftcache.server.http.problems import Kind, ProblemError, malformed
from raftcache.server.net import cross_protocol

MAX_FIELDS: Final = 128
MAX_FIELDS_BYTES: Final = 32_768
"""Largest size of all header fields together."""
PIECE_BYTES: Final = 16_384
"""Most bytes of a chunked body that are taken at once: they may be thousands of chunks."""

_END: Final = b"\r\n\r\n"
"""The end of every head, and of every chunked body."""
_REQUEST: Final = re.compile(rb"[\w!#$%&'*+.^`|~-]+ [/*h]")
_HOST: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[\w.~!$&'()*+,;=-]*)(?::[0-9]{0,5})?", re.ASCII)


class _Unpaused(BaseProtocol):
    """What aiohttp pauses when a body is read too slowly; ``ClientConnection`` sees to that."""

    connected = True

    def pause_reading(self) -> None:
        """Go on."""

    def resume_reading(self, resume_parser: bool = True) -> None:
        """Go on."""


class RequestParser:
    """One request. Each has a parser of its own: aiohttp's takes the last trailer field of a
    request for a header field of the next one. ``max_line_bytes``: the longest request line."""

    def __init__(self, max_line_bytes: int, loop: asyncio.AbstractEventLoop) -> None:
        self._max_line_bytes = max_line_bytes
        self._parser = HttpRequestParser(
            _Unpaused(loop),
            loop,
            PIECE_BYTES,
            max_line_size=max_line_bytes,
            max_headers=MAX_FIELDS,
            max_field_size=MAX_FIELDS_BYTES,
            auto_decompress=False,
        )
        self.size = 0
        """Bytes that were taken."""
        self.head: RawRequestMessage | None = None
        """``None`` until it has come whole."""
        self.body: StreamReader
        """There is one with every head."""
        self._left: int | None = None
        """Bytes to come of the body; ``None``: its end shows in it, as that of the head does."""

    @property
    def complete(self) -> bool:
        """Whether the whole request has come."""
        return self.head is not None and self.body.is_eof()

    def fail(self, problem: ProblemError) -> None:
        """Tell the reader of the body that the rest will not come, and drop what has."""
        with contextlib.suppress(RuntimeError):  # somebody waits for it, so that there is none
            self.body.read_nowait()
        self.body.set_exception(problem)
        self.body.feed_eof()  # a reader that aiohttp has just woken would wait again

    def feed(self, data: bytes) -> bytes:
        """Take some of ``data``, and no byte behind the request. Returns the rest.

        Raises:
            ProblemError: this is no request, or none that is served. Raised as soon as that shows.
        """
        if self._left is not None:
            piece = data[: self._left]
            self._left -= len(piece)
            self._take(piece)
            return data[len(piece) :]
        part, at, in_head = data[:PIECE_BYTES], 0, self.head is None
        while at < len(part) and in_head is (self.head is None) and not self.complete:
            end = part.find(_END, at) + len(_END)
            if end < len(_END):  # what may be the beginning of the end has to wait
                end = len(part) - next(n for n in (3, 2, 1, 0) if part.endswith(_END[:n]))
            if end <= at:
                break
            self._take(part[at:end])
            at = end
        return data[at:]

    def _take(self, piece: bytes) -> None:
        try:
            messages, _, _ = self._parser.feed_data(piece)
        except HttpProcessingError as error:
            raise self._refusal(error, piece) from None
        self.size += len(piece)
        if self.head is None:
            if self.size > self._max_line_bytes + MAX_FIELDS_BYTES:
                raise _too_many_fields()
            if messages:
                head, self.body = messages[0]
                _check(head)
                self.head = head
                if not head.chunked:
                    self._left = int(head.headers.get("Content-Length", "0"))
            elif piece.endswith(_END):  # the preface of HTTP/2
                raise malformed("The request line is not that of HTTP/1.1 or HTTP/1.0.")

    def _refusal(self, error: HttpProcessingError, data: bytes) -> ProblemError:
        reason = cross_protocol.refusal(data) or error.message.partition("\n")[0]
        if self.head is not None:
            return malformed(f"The body is malformed; nothing was done: {reason.strip(' .:')}.")
        if isinstance(error, BadHttpMethod) and _REQUEST.match(data):
            return malformed("There is no such method.", Kind.UNKNOWN_METHOD)
        if "`Transfer-Encoding`" in reason:
            return _unknown_coding()
        if isinstance(error, LineTooLong) and self._max_line_bytes in error.args:
            most = f"A request line has at most {self._max_line_bytes} bytes."
            return malformed(most, Kind.URI_TOO_LONG)
        if isinstance(error, LineTooLong) or "Too many headers" in reason:
            return _too_many_fields()
        return malformed(f"This is no request of HTTP/1.1 or HTTP/1.0: {reason.strip(' .:')}.")


def _unknown_coding() -> ProblemError:
    return malformed(
        "The only transfer coding here is chunked, once; nothing was done.", Kind.UNKNOWN_CODING
    )


def _too_many_fields() -> ProblemError:
    return malformed(
        f"Send at most {MAX_FIELDS} header fields of {MAX_FIELDS_BYTES} bytes together.",
        Kind.HEADERS_TOO_LARGE,
    )


def _check(head: RawRequestMessage) -> None:
    """Refuse what aiohttp's parser lets pass."""
    target, version = head.path, head.version
    if head.method == "CONNECT":  # aiohttp gives it no body, whatever its length
        raise malformed("This is no proxy.")
    if version not in (HttpVersion10, HttpVersion11) or not target.startswith(
        ("/", "http://", "https://")
    ):
        raise malformed("The request line is not that of HTTP/1.1 or HTTP/1.0.")
    if host_name(head.headers.get("Host", "")) is None:
        raise malformed("The Host header field is a name or an address, and perhaps a port.")
    if host_name(host_of(target)) is None:
        raise malformed("The host in the URL is a name or an address, and perhaps a port.")
    codings = [coding.lower() for coding in head.headers.getall("Transfer-Encoding", [])]
    if codings and version == HttpVersion10:
        raise malformed("Transfer-Encoding goes with HTTP/1.1 only.")
    if codings == [""]:
        raise malformed("Transfer-Encoding names no coding.")
    if codings not in ([], ["chunked"]):
        raise _unknown_coding()


def host_of(target: str) -> str:
    """The ``host:port`` that a target has of its own; empty: none."""
    return "" if target.startswith("/") else target.split("/")[2].partition("?")[0]


def host_name(value: str) -> str | None:
    """The host in ``host:port``, in lower case; ``None`` when that is malformed."""
    match = _HOST.fullmatch(value)
    return None if match is None else match[1].lower()
