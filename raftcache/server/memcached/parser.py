"""Bytes to commands: a line of words, and after some of them a value; or a frame of the binary
protocol.

Without I/O. A client costs memory for the bytes that it has sent, not for those that it announces,
and a value that is too long is dropped as it comes.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from raftcache.server.net import cross_protocol

MAX_LINE_BYTES: Final = 1024 * 1024
"""A ``get`` may name many keys."""
MAX_WORDS: Final = 65_536
"""Most words of a line, which are taken apart all at once: in 6 ms."""
MAX_UNAUTHENTICATED_BYTES: Final = 2048
"""The longest line, and the longest value, of a client that has not sent the password yet."""
TOO_LARGE: Final = "SERVER_ERROR object too large for cache"
BAD_CHUNK: Final = "CLIENT_ERROR bad data chunk"
_TOO_LONG: Final = "line too long"
_STORING: Final = frozenset((b"set", b"add", b"replace", b"append", b"prepend"))
FRAME: Final = struct.Struct("!BBHBBHIIQ")
"""The header of the binary protocol: magic, opcode, length of the key, length of the extras, type,
status, length of all that follows, opaque, cas."""
_REQUEST: Final = b"\x80"
"""The first byte of a binary request, which no text begins with."""
VERBS: Final = (
    *(b"get", b"set", b"add", b"replace", b"delete", b"incr", b"decr", b"quit", b"flush_all"),
    *(b"get", b"mn", b"version", b"get", b"get", b"append", b"prepend", b"stats"),
    *(b"set", b"add", b"replace", b"delete", b"incr", b"decr", b"quit", b"flush_all"),
    *(b"append", b"prepend", b"verbosity", b"touch", b"gat", b"gat", b""),
    *(b"", b"", b"", b"gat", b"gat"),
)
"""The equivalent command of the text protocol, by opcode."""


class ProtocolError(Exception):
    """Ends the connection: what follows cannot be told from commands."""


class Frame(NamedTuple):
    """The fields of a binary request beside its value."""

    opcode: int
    extras: bytes
    key: bytes
    opaque: int
    cas: int


class Command(NamedTuple):
    """A command of either protocol."""

    words: list[bytes]
    value: bytes = b""
    problem: str = ""
    """The error reply if the value could not be taken."""
    frame: Frame | None = None
    """The rest of a binary request; then ``words`` has only the name of the command."""


class Parser:
    """The parser of one connection."""

    def __init__(self, max_line_bytes: int, max_value_bytes: int) -> None:
        self.max_line_bytes, self.max_value_bytes = max_line_bytes, max_value_bytes
        self._data = bytearray()
        self._searched = 0
        """Bytes of ``_data`` that have no line end."""
        self._words: list[bytes] | None = None
        """The line of a command whose value has not come whole."""
        self._size = 0
        """Length of that value, with its line end."""
        self._dropped = 0
        """Bytes still to come that are dropped."""

    def __len__(self) -> int:
        """Bytes that wait."""
        return len(self._data)

    @property
    def mid_request(self) -> bool:
        """Whether a part of a command has come, and the rest has not."""
        return bool(self._data or self._dropped) or self._words is not None

    def feed(self, data: bytes) -> None:
        """Take bytes that have come."""
        if self._dropped:
            dropped = min(self._dropped, len(data))
            self._dropped -= dropped
            data = data[dropped:]
        self._data += data

    def next(self) -> Command | None:
        """The next command that has come whole."""
        if self._words is None and self._data[:1] == _REQUEST:
            return self._next_frame()
        if self._words is None:
            if self._data and (why := cross_protocol.refusal(self._data)):
                raise ProtocolError(why)
            end = self._data.find(b"\n", self._searched)
            if max(end, len(self._data) if end < 0 else 0) > self.max_line_bytes:
                raise ProtocolError(_TOO_LONG)
            if end < 0:
                self._searched = len(self._data)
                return None
            if end > MAX_WORDS and self._data.count(b" ", 0, end) >= MAX_WORDS:
                raise ProtocolError(_TOO_LONG)
            line = self._take(end + 1)[:-1].removesuffix(b"\r")
            words = [word for word in line.split(b" ") if word]
            self._searched = 0
            length = length_of_value(words)
            if length is None:
                return Command(words)
            if length > self.max_value_bytes:
                self._drop(length + 2)
                return Command(words, problem=TOO_LARGE)
            self._words, self._size = words, length + 2
        if len(self._data) < self._size:
            return None
        words, self._words = self._words, None
        value = self._take(self._size - 2)
        whole = self._take(2) == b"\r\n"
        return Command(words, value) if whole else Command(words, problem=BAD_CHUNK)

    def _next_frame(self) -> Command | None:
        if len(self._data) < FRAME.size:
            return None
        _, opcode, name, extras, _, _, size, opaque, cas = FRAME.unpack_from(self._data)
        length = size - extras - name
        if length < 0 or extras + name > self.max_line_bytes:
            raise ProtocolError(_TOO_LONG)
        too_large = length > self.max_value_bytes
        if len(self._data) < FRAME.size + extras + name + (0 if too_large else length):
            return None
        self._take(FRAME.size)
        frame = Frame(opcode, self._take(extras), self._take(name), opaque, cas)
        words = [VERBS[opcode] if opcode < len(VERBS) else b""]
        if too_large:
            self._drop(length)
            return Command(words, problem=TOO_LARGE, frame=frame)
        return Command(words, self._take(length), frame=frame)

    def _drop(self, size: int) -> None:
        """Drop bytes that have come or will."""
        rest, self._dropped, self._data = bytes(self._data), size, bytearray()
        self.feed(rest)

    def _take(self, size: int) -> bytes:
        with memoryview(self._data) as view, view[:size] as part:
            taken = bytes(part)
        del self._data[:size]
        return taken


def length_of_value(words: list[bytes]) -> int | None:
    """The length that a line announces for the value after it; ``None`` when there is no value."""
    count = len(words)
    if (count in (5, 6) and words[0] in _STORING) or (count in (6, 7) and words[0] == b"cas"):
        word = words[4]
    elif count >= 3 and words[0] == b"ms":
        word = words[2]
    else:
        return None
    return int(word) if word.isdigit() and len(word) <= 10 else None
