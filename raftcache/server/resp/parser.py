"""Bytes to commands: the parser of Redis requests, and the only code that reads them.

Without I/O: ``feed`` takes the bytes that have come, ``commands`` returns the commands that are
complete. It accepts and refuses what Redis does, in the same words (``networking.c``). An announced
length is compared with the limits, but no memory is reserved for it: a client costs memory for the
bytes that it has sent.
"""

from __future__ import annotations

import re
from typing import Final

from raftcache.cache.types.integers import parse_integer
from raftcache.server.net import cross_protocol
from raftcache.server.resp.replies import ProtocolError, RedisError

MAX_ARGUMENTS: Final = 1024 * 1024
MAX_LINE_BYTES: Final = 64 * 1024
"""The longest line: a command that somebody types, or the announcement of a length."""
MAX_SENT_BYTES: Final = 512 * 1024 * 1024
"""The longest arguments of a command together, as in Redis. If they are longer than the node's own
limits, they are read without being kept, then refused, and the connection goes on."""
MAX_UNAUTHENTICATED_ARGUMENTS: Final = 10
MAX_UNAUTHENTICATED_BYTES: Final = 16 * 1024
"""The longest argument. Both limits are for clients that have not authenticated yet."""
MAX_BATCH_COMMANDS: Final = 4096
MAX_BATCH_ARGUMENTS: Final = 12 * 1024
"""One call of ``commands`` returns no more than these, since other clients wait meanwhile."""
MAX_PIECE_BYTES: Final = 1024 * 1024
"""Nor does it look at more bytes that have come meanwhile."""

ARGUMENT_BYTES: Final = 56
"""Memory that Python needs for an argument beside its bytes."""

_WINDOW_BYTES: Final = 16 * 1024
_STAR: Final = 42
_CRLF: Final = b"\r\n"
_COUNTS: Final = {b"*%d" % count: count for count in range(1, 64)}
_LENGTHS: Final = [b"$%d" % length for length in range(4096)]
_SIZES: Final = {line: length for length, line in enumerate(_LENGTHS)}


class Parser:
    """The parser of one connection."""

    def __init__(self, max_value_bytes: int, max_command_bytes: int) -> None:
        self._max_value_bytes = max_value_bytes
        self._max_command_bytes = max_command_bytes
        self.waiting = False
        """There are bytes that ``commands`` has not looked at."""
        self.returned_bytes = 0
        """Memory of the commands that the last call of ``commands`` returned."""
        self._data = b""
        self._at = 0
        """The place in ``_data`` from where to go on."""
        self._later = bytearray()
        """Bytes that have come while ``_data`` was still waiting."""
        self._slow_until = 0
        """Up to this place in ``_data`` commands are read by ``_read``: ``_read_short`` has met one
        that it does not understand."""
        self._budget = 0
        """Arguments that this call of ``commands`` may still read."""
        self._refusal: RedisError | None = None
        """The error for the command after those that were returned last."""

        # Of the command that has come in part:
        self._arguments: list[bytes] = []
        self._missing = 0
        """Arguments that have not come whole."""
        self._size = 0
        self._too_long = ""
        """The error for a command that is too long, whose bytes are dropped; else empty."""
        self._value = bytearray()
        """The beginning of the argument that has come in part."""
        self._left = 0
        """Bytes of it that have not come, with those of the line end."""

    @property
    def backlog(self) -> int:
        """Bytes that ``commands`` has not looked at."""
        return len(self._data) - self._at + len(self._later) if self.waiting else 0

    @property
    def held(self) -> int:
        """Bytes that the parser keeps."""
        return len(self._data) + len(self._later) + self._part()

    @property
    def mid_request(self) -> bool:
        """Whether the next bytes belong to a command that has come in part."""
        return bool(self._data or self._missing)

    def _part(self) -> int:
        """Bytes of the command that has come in part."""
        if self._too_long or not self._missing:
            return 0
        # Of the argument under way all but what is left has come, with the line end at last.
        return self._size - max(0, self._left - 2) + ARGUMENT_BYTES * len(self._arguments)

    def feed(self, data: bytes) -> None:
        """Take bytes that have come."""
        if self.waiting:
            self._later += data
        else:
            self._data = self._data + data if self._data else data
            self.waiting = True

    def commands(self, unauthenticated: bool = False) -> list[list[bytes]]:
        """The next commands that have come whole, but not too many at once. ``RedisError``: the
        next command is refused.

        ``unauthenticated``: the client has not sent the password yet. Then only one command is
        returned: if it is the right ``AUTH``, higher limits apply to the next one.
        """
        if self._refusal is not None:
            refusal, self._refusal = self._refusal, None
            raise refusal
        found: list[list[bytes]] = []
        most = 1 if unauthenticated else MAX_BATCH_COMMANDS
        self._budget = MAX_BATCH_ARGUMENTS
        before = self.held - self._at
        taken = False  # a piece of ``_later``: there is one for each call
        try:
            while len(found) < most and self._budget > 0:
                if not (unauthenticated or self._missing) and self._at >= self._slow_until:
                    self._read_short(found)
                if self._at < len(self._data) and self._read(found, unauthenticated):
                    continue
                if self._budget <= 0 or (taken and self._later) or not self._go_on():
                    break
                taken = True
        except RedisError as refusal:
            if not found:
                raise
            self._refusal = refusal
        read = max(0, before - (self.held - self._at))
        self.returned_bytes = read + ARGUMENT_BYTES * (MAX_BATCH_ARGUMENTS - self._budget)
        return found

    def _go_on(self) -> bool:
        """Append ``_later`` to the incomplete line that ends ``_data``; false when it is empty."""
        rest = self._data[self._at :]
        self._at = self._slow_until = 0
        if not self._later:
            self._data, self.waiting = rest, False
            return False
        if len(self._later) <= MAX_PIECE_BYTES:
            self._data, self._later = rest + self._later, bytearray()
        else:
            self._data = rest + self._later[:MAX_PIECE_BYTES]
            del self._later[:MAX_PIECE_BYTES]
        return True

    def _read_short(self, found: list[list[bytes]]) -> None:
        """Read commands of the usual form: complete, with few arguments and no line ends in them.
        For pipelines of short ``SET`` that takes a fifth of the time of ``_read``, which reads the
        rest of the window once there is any other command."""
        data, start = self._data, self._at
        if start or len(data) > _WINDOW_BYTES:
            data = data[start : start + _WINDOW_BYTES]
        lines, lengths = data.split(_CRLF), _LENGTHS
        at, last = 0, len(lines) - 1
        while at < last:
            count = _COUNTS.get(lines[at])
            if count is None:
                break
            line, end = at + 1, at + 1 + 2 * count
            if end > last:
                break
            arguments = lines[at + 2 : end : 2]
            for argument in arguments:
                size = len(argument)
                if lines[line] != (lengths[size] if size < 4096 else b"$%d" % size):
                    break
                line += 2
            if line != end:
                break
            found.append(arguments)
            at = end
        self._budget -= at >> 1
        self._slow_until = start + len(data)
        # A line that is cut, or nothing, is left of most.
        left = len(lines[last]) if at == last else len(_CRLF.join(lines[at:]))
        self._at = self._slow_until - left

    def _read(self, found: list[list[bytes]], unauthenticated: bool) -> bool:
        """Read one command; false when it has not come whole, or ``_budget`` is used up."""
        if not self._missing:
            self._budget -= 1
            data, at = self._data, self._at
            if data[at] != _STAR:
                return self._read_typed(found)
            end = data.find(b"\r", at, at + MAX_LINE_BYTES + 1)
            if end < 0 or end + 2 > len(data):
                self._check_cut(at, end, "mbulk")
                return False
            self._at = end + 2
            count = parse_integer(data[at + 1 : end])
            if count is None or count > MAX_ARGUMENTS:
                raise ProtocolError("invalid multibulk length")
            if unauthenticated and count > MAX_UNAUTHENTICATED_ARGUMENTS:
                raise ProtocolError("unauthenticated multibulk length")
            if count <= 0:
                return True
            self._missing, self._size = count, 0
        if not self._read_arguments(unauthenticated):
            return False
        arguments, self._arguments = self._arguments, []
        if self._too_long:
            refusal, self._too_long = RedisError(self._too_long), ""
            raise refusal
        found.append(arguments)
        return True

    def _read_arguments(self, unauthenticated: bool) -> bool:
        """Read arguments of the command; true when it is complete. Flat, since all long commands
        come here, and those with line ends in them."""
        data, at, missing, left = self._data, self._at, self._missing, self._left
        later = missing - min(missing, self._budget)
        while missing > later:
            if not left:
                end = data.find(b"\r", at, at + MAX_LINE_BYTES + 1)
                if end < 0 or end + 2 > len(data):
                    self._check_cut(at, end, "bulk")
                    break
                length = _SIZES.get(data[at:end], -1)
                if length < 0 or unauthenticated or self._size + length > self._max_command_bytes:
                    length = self._announced(data[at:end], unauthenticated)
                self._size += length
                at, left = end + 2, length + 2
            end = at + left
            if end > len(data):
                # No more than what came is kept, however much was announced.
                if not self._too_long:
                    self._value += data[at:]
                at, left = len(data), end - len(data)
                break
            if self._value:
                self._value += data[at:end]
                del self._value[-2:]
                self._arguments.append(bytes(self._value))
                self._value = bytearray()
            elif not self._too_long:
                self._arguments.append(data[at : end - 2])
            at, left = end, 0
            missing -= 1
        self._budget -= self._missing - missing
        self._at, self._missing, self._left = at, missing, left
        return not missing

    def _announced(self, line: bytes, unauthenticated: bool) -> int:
        """The length that ``line`` announces for the next argument, checked against the limits."""
        if line[:1] != b"$":
            got = (line or _CRLF)[:1].decode(errors="replace")
            raise ProtocolError(f"expected '$', got '{got}'")
        length = parse_integer(line[1:])
        if length is None or length < 0 or self._size + length > MAX_SENT_BYTES:
            raise ProtocolError("invalid bulk length")
        if unauthenticated and length > MAX_UNAUTHENTICATED_BYTES:
            raise ProtocolError("unauthenticated bulk length")
        if self._too_long:
            return length
        if length > max(self._max_value_bytes, MAX_LINE_BYTES):
            limit = self._max_value_bytes
            self._too_long = f"ERR value has {length} bytes, max_value_bytes is {limit}"
        elif self._size + length > self._max_command_bytes:
            limit = self._max_command_bytes
            self._too_long = (
                f"ERR command has more than {limit} bytes, which max_value_bytes allows: send its"
                " values in several"
            )
        if self._too_long:
            self._arguments = []
        return length

    def _check_cut(self, at: int, end: int, kind: str) -> None:
        """``ProtocolError`` when the incomplete line at ``at`` is already too long for a length."""
        if end < 0 and len(self._data) - at > MAX_LINE_BYTES:
            raise ProtocolError(f"too big {kind} count string")

    def _read_typed(self, found: list[list[bytes]]) -> bool:
        """Read an inline command, as people type it; false when its line has not come whole."""
        data, at = self._data, self._at
        if why := cross_protocol.refusal(data, at):
            raise ProtocolError(why)
        end = data.find(b"\n", at, at + MAX_LINE_BYTES + 1)
        if end < 0:
            if len(data) - at > MAX_LINE_BYTES:
                raise ProtocolError("too big inline request")
            return False
        self._at = end + 1
        line = data[at:end]
        words = split_inline(line)
        if cross_protocol.is_http(words):
            words = [b"POST"]  # no command, and the end of the connection, whatever its method is
        self._budget -= len(words)
        if words:
            found.append(words)
        return True


_PLAIN: Final = re.compile(rb"""[^"'\v\f]*+""")
"""Lines in which ``bytes.split`` finds the same words as Redis."""
_WORD: Final = re.compile(
    rb"""
    \s*+ ([^ \t\r\n"']*+)
    (?: (?: "((?:[^"\\]|\\.)*+)" | '((?:\\'|[^'])*+)' ) (?=\s|\Z) | (?=[ \t\r\n]|\Z) )
    """,
    re.DOTALL | re.VERBOSE,
)
_ESCAPED: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def split_inline(line: bytes) -> list[bytes]:
    """Words of a line, quoted as in a shell (Redis's ``sdssplitargs``). ``ProtocolError`` when
    quotes do not match."""
    if _PLAIN.fullmatch(line):
        return line.split()
    words: list[bytes] = []
    line = line.strip()
    at = 0
    while at < len(line):
        word = _WORD.match(line, at)
        if word is None:
            raise ProtocolError("unbalanced quotes in request")
        plain, double, single = word.groups(b"")
        if b"\\" in double:
            double = _ESCAPED.sub(_unescaped, double)
        words.append(plain + double + single.replace(rb"\'", b"'"))
        at = word.end()
    return words


def _unescaped(found: re.Match[bytes]) -> bytes:
    if found[1] is not None:
        return bytes.fromhex(found[1].decode())
    return _ESCAPES.get(found[2], found[2])
