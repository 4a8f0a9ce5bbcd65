"""Incremental parser for RESP requests.

The parser performs no I/O: ``feed`` accepts received bytes, and ``commands`` returns the complete
commands. It accepts and rejects the same input as Redis, with the same error texts
(``networking.c``). Declared lengths are checked against the limits, but nothing is preallocated, so
a client uses memory only for the bytes that it has actually sent.
"""

import re
from typing import Final

from raftcache.compat.redis.commands.spec import MAX_ELEMENT_ARGS
from raftcache.compat.redis.server.replies import ProtocolError, RedisError
from raftcache.native import core
from raftcache.server.net import cross_protocol

MAX_ARGUMENTS: Final = 8 * 1024 * 1024
"""Declared number of arguments above which the connection is closed."""
MAX_LINE_BYTES: Final = 64 * 1024
"""Maximum length of an inline command or a length header."""
MAX_REQUEST_BYTES: Final = 512 * 1024 * 1024
"""Redis's limit. Below it, an oversized command is rejected without closing the connection."""
MAX_UNAUTHENTICATED_ARGUMENTS: Final = 10
MAX_UNAUTHENTICATED_BYTES: Final = 16 * 1024
"""Maximum size of one argument from a client that has not authenticated yet."""
MAX_BATCH_COMMANDS: Final = 4096
MAX_BATCH_ARGUMENTS: Final = 12 * 1024
"""Limits of one call of ``Parser.commands``, so that a pipeline cannot stall other clients."""
MAX_CHUNK_BYTES: Final = 1024 * 1024
"""Maximum number of bytes that ``Parser`` takes from its pending input at a time."""

ARGUMENT_BYTES: Final = 56
"""Memory overhead of one argument in Python, excluding its contents."""

_WINDOW_BYTES: Final = 16 * 1024
_STAR: Final = 42
_CRLF: Final = b"\r\n"
_COUNTS: Final = {b"*%d" % count: count for count in range(1, 64)}
_LENGTHS: Final = [b"$%d" % length for length in range(4096)]
_SIZES: Final = {line: length for length, line in enumerate(_LENGTHS)}


class Parser:
    """The request parser of one connection."""

    def __init__(self, max_value_bytes: int, max_command_bytes: int) -> None:
        self._max_value_bytes = max_value_bytes
        self.max_command_bytes = max_command_bytes
        self.has_input = False
        """Whether there is input that ``commands`` has not examined yet."""
        self.returned_bytes = 0
        """Memory used by the commands that the last call of ``commands`` returned."""
        self._data = b""
        self._offset = 0
        """Offset in ``_data`` at which parsing resumes."""
        self._pending = bytearray()
        """Bytes received while ``_data`` still had unparsed input."""
        self._slow_until = 0
        """Offset in ``_data`` up to which ``_read_short`` has already been tried."""
        self._budget = 0
        """Arguments that the current call of ``commands`` may still parse."""
        self._error: RedisError | None = None
        """A parse error that is delayed until the commands before it have been returned."""

        # State of the partially received command.
        self._arguments: list[bytes] = []
        self._missing = 0
        """Number of arguments of the current command that have not been fully parsed yet."""
        self._size = 0
        self._too_long = ""
        """Error text if the command is too large and is being discarded, otherwise empty."""
        self._value = bytearray()
        """The received part of the incomplete argument."""
        self._remaining = 0
        """Bytes still expected for the incomplete argument, including its CRLF."""

    @property
    def buffered_bytes(self) -> int:
        return len(self._data) + len(self._pending) + self._partial_bytes()

    @property
    def announced_bytes(self) -> int:
        return 0 if self._too_long else self._remaining

    @property
    def request_bytes(self) -> int:
        """Memory of the partially received command once its current argument is complete."""
        return self._partial_bytes() + self.announced_bytes

    @property
    def mid_request(self) -> bool:
        return bool(self._data or self._missing)

    def _partial_bytes(self) -> int:
        """Return the memory used by the partially received command, in bytes."""
        if self._too_long or not self._missing:
            return 0
        # ``_size`` includes the whole current argument. Subtract the part that is still expected,
        # not counting its CRLF.
        return self._size - max(0, self._remaining - 2) + ARGUMENT_BYTES * len(self._arguments)

    def feed(self, data: bytes) -> None:
        if self.has_input:
            self._pending += data
        else:
            self._data = self._data + data if self._data else data
            self.has_input = True

    def commands(self, unauthenticated: bool = False) -> list[list[bytes]]:
        """Return the next batch of complete commands.

        An ``unauthenticated`` client gets one at a time, because ``AUTH`` raises the limits.

        Raises:
            ProtocolError: The input is malformed, and the connection must be closed.
            RedisError: The next command is too large and has been discarded.
        """
        if self._error is not None:
            exc, self._error = self._error, None
            raise exc
        found: list[list[bytes]] = []
        limit = 1 if unauthenticated else MAX_BATCH_COMMANDS
        self._budget = MAX_BATCH_ARGUMENTS
        before = self.buffered_bytes - self._offset
        refilled = False  # each call takes at most one chunk from ``_pending``
        try:
            while len(found) < limit and self._budget > 0:
                if not (unauthenticated or self._missing) and self._offset >= self._slow_until:
                    self._read_short(found)
                if self._offset < len(self._data) and self._read(found, unauthenticated):
                    continue
                if self._budget <= 0 or (refilled and self._pending) or not self._refill():
                    break
                refilled = True
        except RedisError as exc:
            if not found:
                raise
            self._error = exc
        read = max(0, before - (self.buffered_bytes - self._offset))
        self.returned_bytes = read + ARGUMENT_BYTES * (MAX_BATCH_ARGUMENTS - self._budget)
        return found

    def _refill(self) -> bool:
        """Move a chunk of ``_pending`` to ``_data``, or return False if there is none."""
        rest = self._data[self._offset :]
        self._offset = self._slow_until = 0
        if not self._pending:
            self._data = rest
            self.has_input = False
            return False
        if len(self._pending) <= MAX_CHUNK_BYTES:
            self._data = rest + self._pending
            self._pending = bytearray()
        else:
            self._data = rest + self._pending[:MAX_CHUNK_BYTES]
            del self._pending[:MAX_CHUNK_BYTES]
        return True

    def _read_short(self, found: list[list[bytes]]) -> None:
        """Parse leading commands that have few arguments and no CRLF inside an argument.

        For pipelines of short ``SET`` commands, this takes about 20% of the time of ``_read``.
        """
        data = self._data
        start = self._offset
        if start or len(data) > _WINDOW_BYTES:
            data = data[start : start + _WINDOW_BYTES]
        lines = data.split(_CRLF)
        lengths = _LENGTHS
        offset = 0
        last = len(lines) - 1
        while offset < last:
            count = _COUNTS.get(lines[offset])
            if count is None:
                break
            line = offset + 1
            end = offset + 1 + 2 * count
            if end > last:
                break
            arguments = lines[offset + 2 : end : 2]
            for argument in arguments:
                size = len(argument)
                if lines[line] != (lengths[size] if size < 4096 else b"$%d" % size):
                    break
                line += 2
            if line != end:
                break
            found.append(arguments)
            offset = end
        self._budget -= offset >> 1
        self._slow_until = start + len(data)
        # In most cases, only an incomplete line or nothing at all remains.
        remaining = len(lines[last]) if offset == last else len(_CRLF.join(lines[offset:]))
        self._offset = self._slow_until - remaining

    def _read(self, found: list[list[bytes]], unauthenticated: bool) -> bool:
        """Parse one command. Return False if it is incomplete or the budget is used up."""
        if not self._missing:
            self._budget -= 1
            data = self._data
            offset = self._offset
            if data[offset] != _STAR:
                return self._read_inline(found)
            end = data.find(b"\r", offset, offset + MAX_LINE_BYTES + 1)
            if end < 0 or end + 2 > len(data):
                self._check_header_length(offset, end, "mbulk")
                return False
            self._offset = end + 2
            count = core.parse_integer(data[offset + 1 : end])
            if count is None or count > MAX_ARGUMENTS:
                raise ProtocolError("invalid multibulk length")
            if unauthenticated and count > MAX_UNAUTHENTICATED_ARGUMENTS:
                raise ProtocolError("unauthenticated multibulk length")
            if count <= 0:
                return True
            self._missing = count
            self._size = 0
            if count > MAX_ELEMENT_ARGS + 1:
                self._too_long = (
                    f"ERR a command takes at most {MAX_ELEMENT_ARGS} arguments, got {count - 1};"
                    " split it into several commands"
                )
        if not self._read_arguments(unauthenticated):
            return False
        arguments, self._arguments = self._arguments, []
        if self._too_long:
            exc = RedisError(self._too_long)
            self._too_long = ""
            raise exc
        found.append(arguments)
        return True

    def _read_arguments(self, unauthenticated: bool) -> bool:
        """Parse arguments in an inlined loop, and return whether the command is complete."""
        data = self._data
        offset = self._offset
        missing = self._missing
        remaining = self._remaining
        postponed = missing - min(missing, self._budget)
        while missing > postponed:
            if not remaining:
                end = data.find(b"\r", offset, offset + MAX_LINE_BYTES + 1)
                if end < 0 or end + 2 > len(data):
                    self._check_header_length(offset, end, "bulk")
                    break
                length = _SIZES.get(data[offset:end], -1)
                if length < 0 or unauthenticated or self._size + length > self.max_command_bytes:
                    length = self._parse_bulk_length(data[offset:end], unauthenticated)
                self._size += length
                offset = end + 2
                remaining = length + 2
            end = offset + remaining
            if end > len(data):
                # Buffer only the received bytes, whatever the declared length.
                if not self._too_long:
                    self._value += data[offset:]
                offset = len(data)
                remaining = end - len(data)
                break
            if self._value:
                self._value += data[offset:end]
                del self._value[-2:]
                self._arguments.append(bytes(self._value))
                self._value = bytearray()
            elif not self._too_long:
                self._arguments.append(data[offset : end - 2])
            offset = end
            remaining = 0
            missing -= 1
        self._budget -= self._missing - missing
        self._offset = offset
        self._missing = missing
        self._remaining = remaining
        return not missing

    def _parse_bulk_length(self, line: bytes, unauthenticated: bool) -> int:
        """Return the length that the bulk header ``line`` declares, after checking the limits."""
        if line[:1] != b"$":
            got = (line or _CRLF)[:1].decode(errors="replace")
            raise ProtocolError(f"expected '$', got '{got}'")
        length = core.parse_integer(line[1:])
        if length is None or length < 0 or self._size + length > MAX_REQUEST_BYTES:
            raise ProtocolError("invalid bulk length")
        if unauthenticated and length > MAX_UNAUTHENTICATED_BYTES:
            raise ProtocolError("unauthenticated bulk length")
        if self._too_long:
            return length
        # The payload of ``RESTORE`` may hold a whole collection.
        is_payload = len(self._arguments) == 3 and self._arguments[0].upper() == b"RESTORE"
        if length > max(self._max_value_bytes, MAX_LINE_BYTES) and not is_payload:
            limit = self._max_value_bytes
            self._too_long = f"ERR value of {length} bytes exceeds max_value_bytes ({limit})"
        elif self._size + length > self.max_command_bytes:
            limit = self.max_command_bytes
            self._too_long = (
                f"ERR command exceeds {limit} bytes (a third of max_memory_clients); split the"
                " values across several commands"
            )
        if self._too_long:
            self._arguments = []
        return length

    def _check_header_length(self, offset: int, end: int, kind: str) -> None:
        """Raise ``ProtocolError`` if the incomplete length header at ``offset`` is too long."""
        if end < 0 and len(self._data) - offset > MAX_LINE_BYTES:
            raise ProtocolError(f"too big {kind} count string")

    def _read_inline(self, found: list[list[bytes]]) -> bool:
        """Parse an inline command. Return False if its line is incomplete."""
        data = self._data
        offset = self._offset
        if reason := cross_protocol.rejection_reason(data, offset):
            raise ProtocolError(reason)
        end = data.find(b"\n", offset, offset + MAX_LINE_BYTES + 1)
        if end < 0:
            if len(data) - offset > MAX_LINE_BYTES:
                raise ProtocolError("too big inline request")
            return False
        self._offset = end + 1
        line = data[offset:end]
        args = split_inline(line)
        if cross_protocol.is_http(args):
            args = [b"POST"]  # treat every HTTP method as POST, which closes the connection
        self._budget -= len(args)
        if args:
            found.append(args)
        return True


_PLAIN: Final = re.compile(rb"""[^"'\v\f]*+""")
"""Matches lines that ``bytes.split`` tokenizes the same way as Redis."""
_TOKEN: Final = re.compile(
    rb"""
    \s*+ ([^ \t\r\n"']*+)
    (?: (?: "((?:[^"\\]|\\.)*+)" | '((?:\\'|[^'])*+)' ) (?=\s|\Z) | (?=[ \t\r\n]|\Z) )
    """,
    re.DOTALL | re.VERBOSE,
)
_ESCAPED: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def split_inline(line: bytes) -> list[bytes]:
    """Split an inline command with the quoting rules of Redis's ``sdssplitargs``."""
    if _PLAIN.fullmatch(line):
        return line.split()
    args: list[bytes] = []
    line = line.strip()
    offset = 0
    while offset < len(line):
        token = _TOKEN.match(line, offset)
        if token is None:
            raise ProtocolError("unbalanced quotes in request")
        plain, double, single = token.groups(b"")
        if b"\\" in double:
            double = _ESCAPED.sub(_unescape, double)
        args.append(plain + double + single.replace(rb"\'", b"'"))
        offset = token.end()
    return args


def _unescape(found: re.Match[bytes]) -> bytes:
    if found[1] is not None:
        return bytes.fromhex(found[1].decode())
    return _ESCAPES.get(found[2], found[2])
