"""Conversion of RESP3 replies to the responses of ``POST /v1/commands``."""

from collections.abc import Iterator
from typing import Final

import msgspec

from raftcache.cache.errors import NO_CLIENT_SLOT, NO_MEMORY
from raftcache.compat.redis.server.connection import TIMEOUT_ERRORS
from raftcache.server.http.api.batch import SMALL_TEXT_BYTES, grows_in_json
from raftcache.server.http.api.operations import Base64
from raftcache.server.http.problems import ProblemError, ProblemType
from raftcache.server.net.limits import SMALL_BYTES

_CHUNK_ELEMENTS: Final = 1024
"""Number of reply elements that are converted before yielding to other requests."""
PROBLEMS: Final = {
    "CLUSTERDOWN": ProblemType.UNAVAILABLE,
    "TRYAGAIN": ProblemType.UNAVAILABLE,
    "MISCONF": ProblemType.STORAGE_FULL,
    "UNCERTAIN": ProblemType.OUTCOME_UNKNOWN,
    NO_MEMORY: ProblemType.OUT_OF_MEMORY,
    NO_CLIENT_SLOT: ProblemType.TOO_MANY_CLIENTS,
    "NOPERM": ProblemType.FORBIDDEN,
    "WRONGTYPE": ProblemType.WRONG_TYPE,
}
"""Problem types by ``RedisError.kind``. Any other kind maps to ``COMMAND_FAILED``."""
_INTERRUPTED: Final = "Command execution was interrupted. Some commands may have been applied."
_encode: Final = msgspec.json.Encoder().encode


class Binary(msgspec.Struct, forbid_unknown_fields=True):
    """Binary data that is not valid UTF-8."""

    data: Base64 = msgspec.field(name="$base64")
    """The data, base64-encoded."""


class ReplyConverter:
    """Converts RESP3 replies to JSON."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0
        self.found_timeout = False
        """Whether a converted reply is an error with which a command can time out."""

    def read_line(self) -> tuple[bytes, bytes]:
        """Read the next line and return its type byte and its content."""
        start, end = self._offset, self._data.find(b"\r\n", self._offset)
        if end < 0:
            raise ProblemError(ProblemType.OUTCOME_UNKNOWN, _INTERRUPTED)
        self._offset = end + 2
        return self._data[start : start + 1], self._data[start + 1 : end]

    def _skip_pushes(self) -> None:
        """Advance past out-of-band messages, which are not replies to any command."""
        remaining = 0
        while remaining or self._data.startswith(b">", self._offset):
            type_byte, text = self.read_line()
            remaining = max(remaining - 1, 0)
            if type_byte in b">*~%":
                remaining += int(text) * (1 + (type_byte == b"%"))
            elif type_byte in b"$=":
                self._offset += int(text) + 2

    def raise_if_error(self, kind: str) -> None:
        """Raise ``ProblemError`` if the next reply is an error, whose kind is then ``kind``."""
        self._skip_pushes()
        if self._data.startswith(b"-", self._offset):
            text = self.read_line()[1].decode(errors="replace")
            raise ProblemError(PROBLEMS.get(kind, ProblemType.COMMAND_FAILED), text)

    def convert(self, count: int, *, is_list: bool) -> Iterator[bytes]:
        """Yield the body of a response with the next ``count`` replies, in chunks."""
        if not is_list:
            yield from self.convert_next()
            return
        yield b'{"results":['
        for index in range(count):
            if index:
                yield b","
            yield from self.convert_next()
        yield b"]}"

    def convert_next(self) -> Iterator[bytes]:
        """Yield the next reply, in chunks, as a JSON object with either ``result`` or ``error``."""
        self._skip_pushes()
        failed = self._data.startswith(b"-", self._offset)
        self.found_timeout |= self._data.startswith(TIMEOUT_ERRORS, self._offset)
        parts = [] if failed else [b'{"result":']
        stack: list[list[int]] = [[1, 0, 0]]
        """For each open aggregate: its length, the elements read, and whether it is a map."""
        while stack:
            count, done, is_map = top = stack[-1]
            if done == count:
                stack.pop()
                parts.append(b"}" if is_map else b"]" if stack else b"" if failed else b"}")
                continue
            top[1] += 1
            is_key = is_map and done % 2 == 0
            if done:
                parts.append(b":" if is_map and not is_key else b",")
            type_byte, text = self.read_line()
            if type_byte in b"*~%" and not is_key:
                stack.append([int(text) * (1 + (type_byte == b"%")), 0, type_byte == b"%"])
                parts.append(b"{" if type_byte == b"%" else b"[")
            else:
                parts.append(self._scalar(type_byte, text, bool(is_key)))
            if len(parts) >= _CHUNK_ELEMENTS or len(parts[-1]) > SMALL_TEXT_BYTES:
                yield b"".join(parts)
                parts = []
        yield b"".join(parts)

    def _scalar(self, type_byte: bytes, text: bytes, is_key: bool) -> bytes:
        if type_byte in b"$=":
            start = self._offset + 4 * (type_byte == b"=")
            self._offset = self._offset + int(text) + 2
            text = self._data[start : self._offset - 2]
        elif type_byte in b"*~%":
            raise ProblemError(
                ProblemType.COMMAND_FAILED,
                "The command was applied, but its reply has a map key that JSON cannot represent.",
            )
        elif is_key:
            pass
        elif type_byte == b"-":
            return _encode({"error": text.decode(errors="replace")})
        elif type_byte in b"_#":
            return {b"": b"null", b"t": b"true", b"f": b"false"}[text]
        elif type_byte in b":," and text[-1:].isdigit():  # infinity is encoded as a string
            return text
        binary = is_key and text.startswith(b"$base64")  # a client would decode such a key
        try:
            if not (binary or (len(self._data) > SMALL_BYTES and grows_in_json(text))):
                return _encode(text.decode())
        except UnicodeDecodeError:
            pass
        return b'"$base64:' + _encode(text)[1:] if is_key else _encode(Binary(text))
