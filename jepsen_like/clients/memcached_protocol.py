"""Client side of the memcached protocols: request encoding and reply parsing.

Existing client libraries are blocking and hide the server's raw replies, so they are not used.
"""

import struct
from typing import Final, NamedTuple

from jepsen_like.clients.target import OutcomeUnknown, Rejected, StorageFull

HEADER: Final = struct.Struct("!BBHBBHIIQ")
"""Magic, opcode, key length, extras length, data type, status, body length, opaque and cas."""
REQUEST, RESPONSE = 0x80, 0x81
"""Magic bytes of the binary protocol."""
STAT: Final = 0x10
"""Opcode of ``Stat``, whose reply consists of several frames."""
ERRORS: Final[dict[bytes, type[Rejected | OutcomeUnknown]]] = {
    b"SERVER_ERROR cluster unavailable": Rejected,
    b"SERVER_ERROR out of memory storing object": Rejected,
    b"SERVER_ERROR the disks of the key's group are full": StorageFull,
    b"SERVER_ERROR outcome unknown": OutcomeUnknown,
}
"""Exception types for the error replies that injected faults can cause, by message prefix."""
OUT_OF_MEMORY: Final = 0x82
"""Binary protocol status, whose message matches no prefix in ``ERRORS``."""


class TextRequest(NamedTuple):
    """Text protocol request: a classic or meta command."""

    args: tuple[bytes, ...]
    value: bytes | None = None

    def encode(self) -> bytes:
        line = b" ".join(self.args) + b"\r\n"
        return line if self.value is None else line + self.value + b"\r\n"


class Frame(NamedTuple):
    """Binary protocol request or reply."""

    opcode: int
    key: bytes = b""
    extras: bytes = b""
    value: bytes = b""
    cas: int = 0
    opaque: int = 0
    status: int = 0

    def encode(self) -> bytes:
        body = self.extras + self.key + self.value
        lengths = len(self.key), len(self.extras)
        head = HEADER.pack(REQUEST, self.opcode, *lengths, 0, 0, len(body), self.opaque, self.cas)
        return head + body


Lines = tuple[bytes, ...]
"""One reply of the text protocol, as its lines and data blocks without line terminators."""
Reply = Lines | Frame


def raise_failure(reply: Reply) -> None:
    """Raise ``Rejected`` or ``OutcomeUnknown`` for an error that a fault can cause."""
    if isinstance(reply, Frame):
        if reply.status == OUT_OF_MEMORY:
            raise Rejected("out of memory")
        text = reply.value if reply.status else b""
    else:
        text = reply[0] if reply else b""
    for prefix, error_type in ERRORS.items():
        if text.startswith(prefix):
            raise error_type(text.decode())


class ReplyReader:
    """Incremental parser for text and binary replies. Of ``Stat``, it returns the last frame."""

    def __init__(self) -> None:
        self._data = b""
        self._lines: list[bytes] = []
        """Lines of an incomplete multi-line reply."""

    def feed(self, data: bytes) -> list[Reply]:
        self._data += data
        replies: list[Reply] = []
        while self._data:
            if self._data[0] == RESPONSE:
                if (frame := self._read_frame()) is None:
                    break
                if not (frame.opcode == STAT and frame.key):
                    replies.append(frame)
                continue
            if (lines := self._read_line()) is None:
                break
            self._lines += lines
            if not lines[0].startswith((b"VALUE ", b"STAT ")):
                replies.append(tuple(self._lines))
                self._lines.clear()
        return replies

    def _read_line(self) -> Lines | None:
        """Consume the next line and its data block, if any. Return None if they are incomplete."""
        line, separator, rest = self._data.partition(b"\r\n")
        if not separator:
            return None
        fields = line.split(b" ")
        if (size_index := {b"VALUE": 3, b"VA": 1}.get(fields[0])) is None:
            self._data = rest
            return (line,)
        size = int(b"".join(fields[size_index : size_index + 1]))
        if len(rest) < size + 2:
            return None
        if rest[size : size + 2] != b"\r\n":
            raise ValueError(f"missing CRLF after the value of {line!r}")
        self._data = rest[size + 2 :]
        return line, rest[:size]

    def _read_frame(self) -> Frame | None:
        if len(self._data) < HEADER.size:
            return None
        _, opcode, key, extras, _, status, size, opaque, cas = HEADER.unpack_from(self._data)
        end = HEADER.size + size
        if len(self._data) < end:
            return None
        body = self._data[HEADER.size : end]
        self._data = self._data[end:]
        name = body[extras : extras + key]
        value = body[extras + key :]
        return Frame(opcode, name, body[:extras], value, cas, opaque, status)
