"""Request encoding and response parsing for each protocol that the load generator supports."""

import asyncio
import os
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, cast

import hiredis

from raftcache.tools.http_client import (
    auth_headers,
    certificate_rejection_reason,
    configured_password,
    configured_user,
)
from raftcache.tools.loadgen.report import LoadResult
from raftcache.tools.loadgen.workload import RequestEncoder, key


class LoadRun:
    """State shared by all connections of one benchmark run.

    ``requests`` yields pipelines of ``depth`` operations, each of which receives ``replies``
    replies. Latencies are recorded in ``report`` while ``recording`` is true.
    """

    def __init__(self, requests: Iterator[bytes], depth: int, replies: int) -> None:
        self.next_request = requests.__next__
        self.depth = depth
        self.replies = replies
        self.report = LoadResult()
        self.recording = False
        self.stopped = False


class LoadClient(asyncio.Protocol):
    """A connection that sends a pipeline, reads all its replies, and then sends the next."""

    def __init__(self, run: LoadRun) -> None:
        self.next_request = run.next_request
        self._run = run
        self._pending_replies = 0
        self._sent_at = 0.0
        self._transport: asyncio.Transport | None = None
        self.ended = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.begin(self._transport)

    def begin(self, transport: asyncio.Transport) -> None:
        """Send the first pipeline. Subclasses may override this to send a handshake first."""
        self._send()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.ended.done():
            if not self._run.stopped:
                self.record_error(
                    (exc and certificate_rejection_reason(exc)) or "connection closed"
                )
            self.ended.set_result(None)

    def _send(self) -> None:
        assert self._transport is not None
        if self._run.stopped:
            self._transport.close()
            return
        self._pending_replies = self._run.replies
        self._sent_at = time.perf_counter()
        self._transport.write(self.next_request())

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def on_reply(self) -> None:
        """Count a reply, and send the next pipeline if the current one is complete."""
        self._pending_replies -= 1
        if self._pending_replies == 0:
            run = self._run
            if run.recording:
                run.report.latencies.add(time.perf_counter() - self._sent_at, run.depth)
            self._send()

    def record_error(self, text: str) -> None:
        report = self._run.report
        report.errors += 1
        report.first_error = report.first_error or text

    def record_miss(self) -> None:
        self._run.report.misses += 1


class RespClient(LoadClient):
    def __init__(self, run: LoadRun) -> None:
        super().__init__(run)
        self._reader = hiredis.Reader()

    def begin(self, transport: asyncio.Transport) -> None:
        user = configured_user()
        password = configured_password()
        if user is None and password is None:
            super().begin(transport)
        else:
            auth_args = [password or ""] if user is None else [user, password or ""]
            self._pending_replies = 1  # the first pipeline follows the AUTH reply
            transport.write(resp_command(b"AUTH", *map(os.fsencode, auth_args)))

    def data_received(self, data: bytes) -> None:
        gets = self._reader.gets
        self._reader.feed(data)
        while (reply := gets()) is not False:
            if reply is None:
                self.record_miss()
            elif isinstance(reply, hiredis.ReplyError):
                self.record_error(str(reply))
            self.on_reply()


class HttpClient(LoadClient):
    """An HTTP/1.1 connection. Responses must have a ``Content-Length`` header."""

    def __init__(self, run: LoadRun) -> None:
        super().__init__(run)
        self._chunks: list[bytes] = []
        """The received part of an incomplete response."""
        self._missing_bytes = 0

    def data_received(self, data: bytes) -> None:
        if self._chunks:
            self._chunks.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return
            data = b"".join(self._chunks)
            self._chunks = []
        while True:
            head = data.find(b"\r\n\r\n")
            if head < 0:
                break
            status = int(data[9:12])
            end = head + 4
            if status not in (204, 304):
                offset = data[:head].lower().find(b"content-length: ")
                if offset < 0:
                    self.record_error("response without Content-Length: " + data[:head].decode())
                    self.abort()
                    return
                end += int(data[offset + 16 : data.index(b"\r\n", offset)])
            if len(data) < end:
                self._missing_bytes = end - len(data)
                break
            if status >= 400 and status != 404:
                self.record_error(data[:end].decode("latin-1"))
            elif status == 404 or not self.is_hit(data, head, end):
                self.record_miss()
            data = data[end:]
            self.on_reply()
        if data:
            self._chunks.append(data)

    def is_hit(self, data: bytes, head: int, end: int) -> bool:
        """Return whether a successful response with the body ``data[head + 4 : end]`` is a hit."""
        return True


def resp_command(*parts: bytes) -> bytes:
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(p), p) for p in parts)


def resp_request(op: str, number: str, value: bytes) -> bytes:
    """Encode a ``SET``, ``GET`` or ``INCR`` command."""
    name = key(op, number).encode()
    return resp_command(b"SET", name, value) if op == "set" else resp_command(_COMMANDS[op], name)


_COMMANDS: Final = {"get": b"GET", "incr": b"INCR"}


def http_message(
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
) -> bytes:
    """Encode an HTTP/1.1 request."""
    fields = {"Host": "bench", **(headers or {})}.items()
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields)
    head = f"{method} {path} HTTP/1.1\r\n{lines}".encode()
    length = b"" if body is None else b"Content-Length: %d\r\n" % len(body)
    return head + length + b"\r\n" + (body or b"")


def http_request(op: str, number: str, value: bytes) -> bytes:
    """Encode a set, get or increment request for the raftcache HTTP API."""
    path = f"/v1/keys/{key(op, number)}"
    fields = auth_headers()
    if op == "get":
        return http_message("GET", path, headers=fields)
    if op == "incr":
        return http_message("POST", f"{path}/incr", b"", fields)
    return http_message("PUT", path, value, fields)


@dataclass(frozen=True, slots=True)
class Dialect:
    """A protocol adapter: ``request`` encodes requests, and ``client`` creates a connection."""

    client: Callable[[LoadRun], LoadClient]
    request: RequestEncoder
    fill_pipeline: int = 1
    """Pipeline depth used to populate the keyspace before the measurement."""


DIALECTS: Final = {
    "resp": Dialect(RespClient, resp_request, fill_pipeline=64),
    "http": Dialect(HttpClient, http_request),
}
