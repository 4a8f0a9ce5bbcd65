"""Fake transports for client connections."""

from typing import Any


class Transport:
    """A transport that collects the data written to it."""

    def __init__(self) -> None:
        self.data = b""
        self.closed = False

    def write(self, data: bytes) -> None:
        self.data += data

    def writelines(self, chunks: list[bytes]) -> None:
        self.write(b"".join(chunks))

    def close(self) -> None:
        self.closed = True

    abort = write_eof = close

    def can_write_eof(self) -> bool:
        return True

    def is_closing(self) -> bool:
        return self.closed

    def get_extra_info(self, name: str) -> Any:
        return None

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        """Do nothing: tests deliver input directly."""

    resume_reading = pause_reading


class SlowReader(Transport):
    """A transport whose client reads only when ``read`` is called."""

    connection: Any
    unread = 0

    def write(self, data: bytes) -> None:
        super().write(data)
        first = data and not self.unread
        self.unread += len(data)
        if first:
            self.connection.pause_writing()

    def read(self) -> None:
        """Consume everything written so far."""
        self.unread = 0
        self.connection.resume_writing()
