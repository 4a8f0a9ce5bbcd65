"""memcached's protocols as a client sees them: requests as bytes, replies as Python values.

Client libraries of memcached block, and hide what the server has said; so this is our own.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from jepsen_like.clients.target import Refused, StorageFull, Unknown

HEADER: Final = struct.Struct("!BBHBBHIIQ")
"""Of the binary protocol: magic, opcode, length of the key, length of the extras, type, status,
length of all that follows, opaque, cas."""
REQUEST, RESPONSE = 0x80, 0x81
"""The magic bytes."""
STAT: Final = 0x10
"""The opcode whose reply has several frames."""
ERRORS: Final[dict[bytes, type[Refused | Unknown]]] = {
    b"SERVER_ERROR no leader took the command": Refused,
    b"SERVER_ERROR out of memory storing object": Refused,
    b"SERVER_ERROR the disks of the key's group are full": StorageFull,
    b"SERVER_ERROR the outcome is not known": Unknown,
}
"""Beginnings of the errors that faults may cause, and what they mean."""
OUT_OF_MEMORY: Final = 0x82
"""The status of a binary reply that has not the text of its error."""


class Text(NamedTuple):
    """A request of the text protocol: a classic command, or a meta command."""

    words: tuple[bytes, ...]
    value: bytes | None = None

    def packed(self) -> bytes:
        """The request as bytes."""
        line = b" ".join(self.words) + b"\r\n"
        return line if self.value is None else line + self.value + b"\r\n"


class Frame(NamedTuple):
    """A request of the binary protocol, or a reply."""

    opcode: int
    key: bytes = b""
    extras: bytes = b""
    value: bytes = b""
    cas: int = 0
    opaque: int = 0
    status: int = 0

    def packed(self) -> bytes:
        """The request as bytes."""
        body = self.extras + self.key + self.value
        lengths = len(self.key), len(self.extras)
        head = HEADER.pack(REQUEST, self.opcode, *lengths, 0, 0, len(body), self.opaque, self.cas)
        return head + body


Lines = tuple[bytes, ...]
"""A reply of the text protocol: its lines and values, without their line ends."""
Reply = Lines | Frame


def raise_failure(reply: Reply) -> None:
    """Raise ``Refused`` or ``Unknown`` when a reply says so."""
    if isinstance(reply, Frame):
        if reply.status == OUT_OF_MEMORY:
            raise Refused("out of memory")
        text = reply.value if reply.status else b""
    else:
        text = reply[0] if reply else b""
    for beginning, meaning in ERRORS.items():
        if text.startswith(beginning):
            raise meaning(text.decode())


class Reader:
    """Parses replies. Of those to ``Stat`` only the last frame is returned. ``ValueError``: the
    bytes are none of the protocol."""

    def __init__(self) -> None:
        self._data = b""
        self._lines: list[bytes] = []
        """The beginning of a reply that ends with ``END``."""

    def feed(self, data: bytes) -> list[Reply]:
        """Take more bytes, and return the replies that are complete now."""
        self._data += data
        replies: list[Reply] = []
        while self._data:
            if self._data[0] == RESPONSE:
                if (frame := self._frame()) is None:
                    break
                if not (frame.opcode == STAT and frame.key):
                    replies.append(frame)
                continue
            if (lines := self._line()) is None:
                break
            self._lines += lines
            if not lines[0].startswith((b"VALUE ", b"STAT ")):
                replies.append(tuple(self._lines))
                self._lines.clear()
        return replies

    def _line(self) -> Lines | None:
        """The next line, and the value that it announces."""
        line, ended, rest = self._data.partition(b"\r\n")
        if not ended:
            return None
        words = line.split(b" ")
        if (place := {b"VALUE": 3, b"VA": 1}.get(words[0])) is None:
            self._data = rest
            return (line,)
        size = int(b"".join(words[place : place + 1]))
        if len(rest) < size + 2:
            return None
        if rest[size : size + 2] != b"\r\n":
            raise ValueError(f"no line break after the value of {line!r}")
        self._data = rest[size + 2 :]
        return line, rest[:size]

    def _frame(self) -> Frame | None:
        if len(self._data) < HEADER.size:
            return None
        _, opcode, key, extras, _, status, size, opaque, cas = HEADER.unpack_from(self._data)
        end = HEADER.size + size
        if len(self._data) < end:
            return None
        body, self._data = self._data[HEADER.size : end], self._data[end:]
        name, value = body[extras : extras + key], body[extras + key :]
        return Frame(opcode, name, body[:extras], value, cas, opaque, status)
