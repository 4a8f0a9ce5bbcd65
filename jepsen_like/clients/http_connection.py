"""Minimal HTTP/1.1 client over a ``RequestConnection``, used for raftcache and etcd."""

from typing import NamedTuple

from jepsen_like.clients.connection import RequestConnection


class Response(NamedTuple):
    """HTTP response. Header names are lowercase."""

    status: int
    headers: dict[bytes, bytes]
    body: bytes


class HttpConnection:
    def __init__(self, address: tuple[str, int]) -> None:
        self._connection = RequestConnection(address, ResponseParser)
        host = f"[{address[0]}]" if ":" in address[0] else address[0]
        self._host = f"Host: {host}:{address[1]}\r\n".encode()

    async def request(
        self, method: str, target: str, body: bytes, timeout_s: float, headers: bytes = b""
    ) -> Response:
        """Send a request like ``RequestConnection.exchange``. ``headers`` are complete lines."""
        line = f"{method} {target} HTTP/1.1\r\n".encode()
        size = b"Content-Length: %d\r\n" % len(body) if body or method in ("PUT", "POST") else b""
        message = line + self._host + size + headers + b"\r\n" + body
        response: Response = (await self._connection.exchange(message, timeout_s))[0]
        if response.headers.get(b"connection", b"").lower() == b"close":
            self._connection.abort()
        return response

    def abort(self) -> None:
        self._connection.abort()


class ResponseParser:
    """``ReplyParser`` for HTTP responses. ``bodies`` must be False for responses to ``HEAD``.

    Chunked coding is supported because Go servers use it for bodies of 2 kB or more.
    """

    def __init__(self, *, bodies: bool = True) -> None:
        self._bodies = bodies
        self._buffer = b""

    def feed(self, data: bytes) -> list[Response]:
        self._buffer += data
        responses = [*iter(self._next_response, None)]
        if not b"HTTP/1.1 ".startswith(self._buffer[:9]):
            raise ValueError(f"expected an HTTP status line, got {self._buffer[:80]!r}")
        return responses

    def _next_response(self) -> Response | None:
        """Consume the next response from the buffer, or return None if it is incomplete."""
        head, separator, rest = self._buffer.partition(b"\r\n\r\n")
        if not separator:
            return None
        first, *lines = head.split(b"\r\n")
        if not first.startswith(b"HTTP/1.1 "):
            raise ValueError(f"invalid HTTP status line: {first[:80]!r}")
        status = int(first[9:12])
        fields = (line.partition(b":") for line in lines)
        headers = {name.lower(): value.strip() for name, _, value in fields}
        if headers.get(b"transfer-encoding") == b"chunked":
            found = _chunked_body(rest)
        else:
            size = self._body_size(status, headers)
            found = (rest[:size], rest[size:]) if len(rest) >= size else None
        if found is None:
            return None
        body, self._buffer = found
        return Response(status, headers, body)

    def _body_size(self, status: int, headers: dict[bytes, bytes]) -> int:
        if status in (204, 304) or not self._bodies:
            return 0
        if b"content-length" not in headers:
            raise ValueError("response has no Content-Length")
        return int(headers[b"content-length"])


def _chunked_body(data: bytes) -> tuple[bytes, bytes] | None:
    """Return a decoded chunked body and the remaining bytes, or None if it is incomplete."""
    body = b""
    while True:
        size_line, separator, rest = data.partition(b"\r\n")
        size = int(size_line, 16) if separator else 0
        if not separator or len(rest) < size + 2:
            return None
        if size == 0:
            # Trailer fields may precede the blank line. The etcd gateway sends them.
            _, separator, rest = (b"\r\n" + rest).partition(b"\r\n\r\n")
            return (body, rest) if separator else None
        body += rest[:size]
        data = rest[size + 2 :]
