"""A minimal RESP client that returns replies as raw bytes."""

import asyncio
import contextlib
import re


def command(*args: bytes | str | int) -> bytes:
    """Encode a command as an array of bulk strings."""
    parts = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(p), p) for p in parts)


def end_of_reply(data: bytes, offset: int = 0) -> int | None:
    """Return the end offset of the reply that starts at ``offset``, or None if it is incomplete."""
    line_end = data.find(b"\r\n", offset)
    if line_end < 0:
        return None
    kind = data[offset : offset + 1]
    rest = data[offset + 1 : line_end]
    after = line_end + 2
    if kind in b"$=" and rest != b"-1":
        end = after + int(rest) + 2
        return end if end <= len(data) else None
    if kind in b"*~>%" and rest != b"-1":
        position: int | None = after
        for _ in range(int(rest) * (2 if kind == b"%" else 1)):
            position = end_of_reply(data, position) if position is not None else None
        return position
    return after


class Wire:
    """A raw RESP connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer
        self._data = b""

    @classmethod
    async def open(cls, port: int) -> Wire:
        return cls(*await asyncio.open_connection("127.0.0.1", port, limit=2**26))

    async def reply(self) -> bytes:
        """Return the next reply, or ``b""`` if the connection was closed."""
        async with asyncio.timeout(60):
            while (end := end_of_reply(self._data)) is None:
                chunk = await self._reader.read(65536)
                if not chunk:
                    return b""
                self._data += chunk
        reply = self._data[:end]
        self._data = self._data[end:]
        return reply

    async def call(self, *args: bytes | str | int) -> bytes:
        """Send one command and return its reply."""
        self.writer.write(command(*args))
        return await self.reply()

    async def pipeline(
        self, *commands: tuple[bytes | str | int, ...], replies: int | None = None
    ) -> list[bytes]:
        """Send ``commands`` as a pipeline and return the replies.

        Args:
            replies: Number of replies to read. The default is one per command.
        """
        self.writer.write(b"".join(command(*each) for each in commands))
        return [await self.reply() for _ in range(len(commands) if replies is None else replies)]

    async def line(self, text: str) -> bytes:
        """Send an inline command and return its reply."""
        self.writer.write(text.encode() + b"\r\n")
        return await self.reply()

    async def read_until_closed(self) -> bytes:
        """Return everything that arrives until the server closes the connection."""
        async with asyncio.timeout(60):
            with contextlib.suppress(ConnectionResetError):
                while chunk := await self._reader.read(65536):
                    self._data += chunk
        rest, self._data = self._data, b""
        return rest

    def close(self) -> None:
        self.writer.close()


def strings(reply: bytes) -> list[bytes]:
    """Return the bulk strings in a reply."""
    return re.findall(rb"\$\d+\r\n([^\r]*)\r\n", reply)
