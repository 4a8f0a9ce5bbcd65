"""Sans-I/O parser for memcached commands.

A text command is a line of arguments, followed by a value for storage commands; a binary command is
a frame. Memory use depends on the bytes received, not on the announced length, and an oversized
value is discarded as it arrives.
"""

import struct
from typing import Final, NamedTuple

from raftcache.server.net import cross_protocol

MAX_LINE_BYTES: Final = 1024 * 1024
"""Maximum line length. It is large because ``get`` can list many keys."""
MAX_ARGS: Final = 65_536
"""Maximum number of arguments per line. Splitting that many blocks the event loop for 6 ms."""
MAX_UNAUTHENTICATED_BYTES: Final = 2048
"""Maximum length of a line or value from an unauthenticated client."""
TOO_LARGE: Final = "SERVER_ERROR object too large for cache"
BAD_CHUNK: Final = "CLIENT_ERROR bad data chunk"
_TOO_LONG: Final = "line too long"
_STORAGE_COMMANDS: Final = frozenset((b"set", b"add", b"replace", b"append", b"prepend"))
FRAME: Final = struct.Struct("!BBHBBHIIQ")
"""Binary protocol header: magic, opcode, key length, extras length, data type, status, total body
length, opaque and CAS.
"""
_REQUEST_MAGIC: Final = b"\x80"
"""First byte of a binary request. No text command starts with it."""
VERBS: Final = (
    *(b"get", b"set", b"add", b"replace", b"delete", b"incr", b"decr", b"quit", b"flush_all"),
    *(b"get", b"mn", b"version", b"get", b"get", b"append", b"prepend", b"stats"),
    *(b"set", b"add", b"replace", b"delete", b"incr", b"decr", b"quit", b"flush_all"),
    *(b"append", b"prepend", b"verbosity", b"touch", b"gat", b"gat", b""),
    *(b"", b"", b"", b"gat", b"gat"),
)
"""The equivalent text command for each opcode."""


class ProtocolError(Exception):
    """A parse error after which the connection must be closed."""


class Frame(NamedTuple):
    """The fields of a binary request other than its value."""

    opcode: int
    extras: bytes
    key: bytes
    opaque: int
    cas: int


class MemcachedCommand(NamedTuple):
    """A parsed text or binary command."""

    args: list[bytes]
    value: bytes = b""
    error: str = ""
    """The error reply if the value is too large or not properly terminated."""
    frame: Frame | None = None
    """Set for a binary request, whose ``args`` contain only the command name."""


class MemcachedParser:
    """Incremental parser for one connection."""

    def __init__(self, max_line_bytes: int, max_value_bytes: int) -> None:
        self.max_line_bytes = max_line_bytes
        self.max_value_bytes = max_value_bytes
        self._data = bytearray()
        self._searched = 0
        """Length of the prefix of ``_data`` that is known to contain no newline."""
        self._pending_args: list[bytes] | None = None
        """Arguments of a command whose value is still incomplete."""
        self._size = 0
        """Length of the pending value, including its terminator."""
        self._to_discard = 0
        """Number of future input bytes to discard."""

    def __len__(self) -> int:
        """Return the number of buffered bytes."""
        return len(self._data)

    @property
    def request_bytes(self) -> int:
        """Size of the next value if it has been announced, or else of an incomplete line."""
        if self._pending_args is not None:
            return self._size
        if self._data[:1] == _REQUEST_MAGIC and len(self._data) >= FRAME.size:
            return min(int(FRAME.unpack_from(self._data)[6]), self.max_value_bytes)
        return self._searched

    @property
    def mid_request(self) -> bool:
        return bool(self._data or self._to_discard) or self._pending_args is not None

    def feed(self, data: bytes) -> None:
        if self._to_discard:
            dropped = min(self._to_discard, len(data))
            self._to_discard -= dropped
            data = data[dropped:]
        self._data += data

    def next(self) -> MemcachedCommand | None:
        """Return the next complete command, or None if more input is needed."""
        if self._pending_args is None and self._data[:1] == _REQUEST_MAGIC:
            return self._next_frame()
        if self._pending_args is None:
            if self._data and (reason := cross_protocol.rejection_reason(self._data)):
                raise ProtocolError(reason)
            end = self._data.find(b"\n", self._searched)
            if max(end, len(self._data) if end < 0 else 0) > self.max_line_bytes:
                raise ProtocolError(_TOO_LONG)
            if end < 0:
                self._searched = len(self._data)
                return None
            if end > MAX_ARGS and self._data.count(b" ", 0, end) >= MAX_ARGS:
                raise ProtocolError(_TOO_LONG)
            line = self._take(end + 1)[:-1].removesuffix(b"\r")
            args = [arg for arg in line.split(b" ") if arg]
            self._searched = 0
            length = length_of_value(args)
            if length is None:
                return MemcachedCommand(args)
            if length > self.max_value_bytes:
                self._drop(length + 2)
                return MemcachedCommand(args, error=TOO_LARGE)
            self._pending_args = args
            self._size = length + 2
        if len(self._data) < self._size:
            return None
        args, self._pending_args = self._pending_args, None
        value = self._take(self._size - 2)
        terminated = self._take(2) == b"\r\n"
        return (
            MemcachedCommand(args, value) if terminated else MemcachedCommand(args, error=BAD_CHUNK)
        )

    def _next_frame(self) -> MemcachedCommand | None:
        if len(self._data) < FRAME.size:
            return None
        _, opcode, key_length, extras, _, _, size, opaque, cas = FRAME.unpack_from(self._data)
        length = size - extras - key_length
        if length < 0 or extras + key_length > self.max_line_bytes:
            raise ProtocolError(_TOO_LONG)
        too_large = length > self.max_value_bytes
        if len(self._data) < FRAME.size + extras + key_length + (0 if too_large else length):
            return None
        self._take(FRAME.size)
        frame = Frame(opcode, self._take(extras), self._take(key_length), opaque, cas)
        args = [VERBS[opcode] if opcode < len(VERBS) else b""]
        if too_large:
            self._drop(length)
            return MemcachedCommand(args, error=TOO_LARGE, frame=frame)
        return MemcachedCommand(args, self._take(length), frame=frame)

    def _drop(self, size: int) -> None:
        """Discard the next ``size`` bytes, whether buffered or yet to arrive."""
        self._to_discard = max(0, size - len(self._data))
        del self._data[:size]

    def _take(self, size: int) -> bytes:
        with memoryview(self._data) as view, view[:size] as part:
            taken = bytes(part)
        del self._data[:size]
        return taken


def length_of_value(args: list[bytes]) -> int | None:
    """Return the value length that a command line announces, or None if it has no value."""
    count = len(args)
    if (count in (5, 6) and args[0] in _STORAGE_COMMANDS) or (
        count in (6, 7) and args[0] == b"cas"
    ):
        arg = args[4]
    elif count >= 3 and args[0] == b"ms":
        arg = args[2]
    else:
        return None
    return int(arg) if arg.isdigit() and len(arg) <= 10 else None
