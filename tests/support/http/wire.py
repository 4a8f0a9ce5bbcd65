"""A raw HTTP/1.1 client, which sends input that a client library would normalize."""

import asyncio
import json
from typing import Any


class RawResponse:
    """An HTTP response with lowercase header names."""

    def __init__(self, code: int, headers: dict[str, str], body: bytes) -> None:
        self.code = code
        self.headers = headers
        self.body = body

    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def version(self) -> int:
        return int(self.headers["etag"].strip('"'))

    @property
    def problem(self) -> str:
        """The suffix of the problem type, after validating the problem document."""
        assert self.headers["content-type"] == "application/problem+json"
        document = self.json()
        assert document["status"] == self.code
        assert document["title"]
        kind = str(document["type"]).removeprefix("urn:raftcache:problem:")
        # A rejected change carries the exact message that the CLI prints.
        assert document["detail"].endswith(".") or kind == "change-rejected"
        return kind


class Wire:
    """A raw client connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def read_response(self, *, is_head: bool = False) -> RawResponse:
        """Read the next response."""
        async with asyncio.timeout(10):
            head = await self.reader.readuntil(b"\r\n\r\n")
            lines = head.decode().split("\r\n")
            headers: dict[str, str] = {}
            for line in lines[1:-2]:
                name, _, value = line.partition(": ")
                assert name.lower() not in headers, f"repeated {name}"
                headers[name.lower()] = value
            code = int(lines[0].split()[1])
            empty = is_head or code < 200 or code in (204, 304)
            length = 0 if empty else int(headers["content-length"])
            return RawResponse(code, headers, await self.reader.readexactly(length))

    async def wait_closed(self) -> bool:
        """Wait for the server to close the connection. Return whether no further data arrived."""
        async with asyncio.timeout(10):
            try:
                return await self.reader.read() == b""
            except ConnectionResetError:
                return True
            finally:
                self.close()

    def close(self) -> None:
        self.writer.close()


def request(method: str, target: str, body: bytes | None, headers: dict[str, str]) -> bytes:
    """Encode a request, adding ``Host`` and ``Content-Length`` unless they are given."""
    names = {name.lower() for name in headers}
    lines = [f"{method} {target} HTTP/1.1"]
    if "host" not in names:
        lines.append("Host: test")
    if body is not None and not names & {"content-length", "transfer-encoding"}:
        lines.append(f"Content-Length: {len(body)}")
    lines += [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode() + (body or b"")


async def exchange(
    wire: Wire, method: str, target: str, body: bytes | None, headers: dict[str, str]
) -> RawResponse:
    """Send one request, return its response and close the connection."""
    wire.send(request(method, target, body, headers))
    try:
        return await wire.read_response(is_head=method == "HEAD")
    finally:
        wire.close()
