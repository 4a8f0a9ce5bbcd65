"""Client-side RESP encoding and decoding.

Bulk strings decode to ``bytes``, integers to ``int`` and arrays to ``list``. The other reply types
have distinct Python types, so that a reply of the wrong type is detected.
"""

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

NOT_APPLIED_CODES: Final = (b"CLUSTERDOWN", b"MISCONF", b"TRYAGAIN", b"OOM", b"MOVED")
"""Error codes that guarantee that the command was not applied."""
UNCERTAIN: Final = b"UNCERTAIN"
"""Error code for a command whose outcome is unknown."""

Args = tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Simple:
    """A simple string, such as ``OK``."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Error:
    text: bytes

    @property
    def code(self) -> bytes:
        """The first word, or the reason's code if an ``EXECABORT`` has a transient reason."""
        reason = self.text.removeprefix(b"EXECABORT Transaction discarded because of: ")
        is_transient = reason.startswith((b"TRYAGAIN ", b"CLUSTERDOWN "))
        return (reason if is_transient else self.text).split(b" ", 1)[0]


@dataclass(frozen=True, slots=True)
class Verbatim:
    """A RESP3 verbatim string."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Map:
    """A RESP3 map, stored as alternating keys and values."""

    items: tuple[Any, ...]


class Null(enum.Enum):
    """The three encodings of null."""

    VALUE = enum.auto()
    ARRAY = enum.auto()
    RESP3 = enum.auto()


def encode_command(args: Sequence[bytes]) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args)


def as_text(reply: Any) -> Any:
    """Convert the strings of a RESP2 reply to ``str`` and its nulls to None."""
    match reply:
        case bytes(text) | Simple(text):
            return text.decode()
        case list():
            return [*map(as_text, reply)]
    return None if isinstance(reply, Null) else reply


class _IncompleteError(Exception):
    """Raised by the parser when the received data ends in the middle of a reply."""


class RespReader:
    """An incremental reply parser."""

    def __init__(self) -> None:
        self._data = b""
        self._offset = 0

    def feed(self, data: bytes) -> list[Any]:
        """Return the replies that ``data`` completes. Raise ``ValueError`` if it is invalid."""
        self._data += data
        self._offset = 0
        replies: list[Any] = []
        consumed = 0
        try:
            while self._offset < len(self._data):
                replies.append(self._reply())
                consumed = self._offset
        except _IncompleteError:
            pass
        self._data = self._data[consumed:]
        return replies

    def _take(self, size: int) -> bytes:
        end = self._offset + size
        if end + 2 > len(self._data):
            raise _IncompleteError
        if self._data[end : end + 2] != b"\r\n":
            raise ValueError(f"expected CRLF after {self._data[self._offset : end][-50:]!r}")
        data = self._data[self._offset : end]
        self._offset = end + 2
        return data

    def _line(self) -> bytes:
        end = self._data.find(b"\r\n", self._offset)
        if end < 0:
            raise _IncompleteError
        return self._take(end - self._offset)

    def _reply(self) -> Any:
        line = self._line()
        kind = line[:1]
        rest = line[1:]
        if kind in _LINE_PARSERS:
            return _LINE_PARSERS[kind](rest)
        if kind == b"_":
            return Null.RESP3
        size = int(rest)
        if kind == b"$":
            return Null.VALUE if size == -1 else self._take(size)
        if kind == b"=":
            return Verbatim(self._take(size).removeprefix(b"txt:"))
        if kind in b"*~>":
            return Null.ARRAY if size == -1 else [self._reply() for _ in range(size)]
        if kind == b"%":
            return Map(tuple(self._reply() for _ in range(2 * size)))
        raise ValueError(f"unknown reply type: {line[:50]!r}")


_LINE_PARSERS: Final[dict[bytes, Callable[[bytes], Any]]] = {
    b"+": Simple,
    b"-": Error,
    b":": int,
    b",": float,
    b"#": {b"t": True, b"f": False}.__getitem__,
}
