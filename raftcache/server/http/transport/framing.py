"""Limits and checks for the framing of requests (RFC 9112), in addition to aiohttp's own.

To prevent request smuggling through a proxy, anything that two parsers could interpret differently
is rejected: bare LF line endings, folded lines, multiple lengths, and a length together with a
transfer coding. After a rejection, no further input on the connection is parsed.
"""

import re
from typing import Final

from aiohttp.http import HttpVersion10, HttpVersion11, RawRequestMessage
from aiohttp.http_exceptions import BadHttpMethod, HttpProcessingError, LineTooLong

from raftcache.server.http.problems import ProblemError, ProblemType, malformed
from raftcache.server.net import cross_protocol

MAX_HOST_BYTES: Final = 261
"""A DNS name (RFC 1035 section 2.3.4), a colon and a port."""
MAX_FIELDS: Final = 128
MAX_FIELDS_BYTES: Final = 32_768
"""Maximum total size of the request headers."""

_MAX_LENGTH_DIGITS: Final = 19
"""aiohttp reads a length of 2**64 - 1 as no body, and accepts more digits than ``int`` does."""

_REQUEST: Final = re.compile(rb"[\w!#$%&'*+.^`|~-]+ [/*h]")
_HOST_SYNTAX: Final = (
    f"a name or an address with an optional port, of at most {MAX_HOST_BYTES} bytes"
)
_HOST: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[\w.~!$&'()*+,;=-]*)(?::[0-9]{0,5})?", re.ASCII)


def problem_for_error(
    error: BaseException, data: bytes, max_line_bytes: int, *, in_body: bool
) -> ProblemError:
    """Translate an error that aiohttp's parser raised for ``data``."""
    assert isinstance(error, HttpProcessingError)
    reason = cross_protocol.rejection_reason(data) or error.message.partition("\n")[0]
    if in_body:
        return malformed(
            f"The body is malformed and the request was not applied: {reason.strip(' .:')}."
        )
    if isinstance(error, BadHttpMethod) and _REQUEST.match(data):
        return malformed("The request method is not supported.", ProblemType.UNKNOWN_METHOD)
    if "`Transfer-Encoding`" in reason:
        return _unknown_coding()
    if isinstance(error, LineTooLong) and max_line_bytes in error.args:
        message = f"The request line exceeds {max_line_bytes} bytes."
        return malformed(message, ProblemType.URI_TOO_LONG)
    if isinstance(error, LineTooLong) or "Too many headers" in reason:
        return too_many_fields()
    return malformed(f"The request is not valid HTTP/1.1 or HTTP/1.0: {reason.strip(' .:')}.")


def incomplete_request() -> ProblemError:
    return malformed(
        "The connection was closed before the request was complete. Nothing was applied."
    )


def _unknown_coding() -> ProblemError:
    return malformed(
        "The only supported Transfer-Encoding is chunked, specified once. Nothing was applied.",
        ProblemType.UNKNOWN_CODING,
    )


def too_many_fields() -> ProblemError:
    return malformed(
        f"The request exceeds the limit of {MAX_FIELDS} headers or {MAX_FIELDS_BYTES} header"
        " bytes.",
        ProblemType.HEADERS_TOO_LARGE,
    )


def too_much_framing() -> ProblemError:
    return malformed(
        f"A chunk extension or the trailer section exceeds {MAX_FIELDS_BYTES} bytes. Nothing was"
        " applied.",
        ProblemType.HEADERS_TOO_LARGE,
    )


def check_head(head: RawRequestMessage) -> None:
    """Reject invalid requests that aiohttp's parser accepts."""
    target = head.path
    version = head.version
    if head.method == "CONNECT":  # aiohttp ignores its body, regardless of the length
        raise malformed("CONNECT is not supported: this server is not a proxy.")
    if version not in (HttpVersion10, HttpVersion11) or not target.startswith(
        ("/", "http://", "https://")
    ):
        raise malformed("The request line is not valid HTTP/1.1 or HTTP/1.0.")
    if host_name(head.headers.get("Host", "")) is None:
        raise malformed(f"The Host header must be {_HOST_SYNTAX}.")
    if target[0] != "/" and host_name(host_of(target)) is None:
        raise malformed(f"The host in the URL must be {_HOST_SYNTAX}.")
    if len(head.headers.get("Content-Length", "")) > _MAX_LENGTH_DIGITS:
        raise malformed(f"Content-Length must have at most {_MAX_LENGTH_DIGITS} digits.")
    codings = [coding.lower() for coding in head.headers.getall("Transfer-Encoding", [])]
    if codings and version == HttpVersion10:
        raise malformed("Transfer-Encoding requires HTTP/1.1.")
    if codings == [""]:
        raise malformed("Transfer-Encoding is empty.")
    if codings not in ([], ["chunked"]):
        raise _unknown_coding()


def host_of(target: str) -> str:
    """Return the ``host:port`` of an absolute-form target, or an empty string for origin form."""
    return "" if target.startswith("/") else target.split("/")[2].partition("?")[0]


def host_name(value: str) -> str | None:
    """Return the lowercase host of ``host:port``, or None if the value is malformed."""
    match = _HOST.fullmatch(value) if len(value) <= MAX_HOST_BYTES else None
    return None if match is None else match[1].lower()
