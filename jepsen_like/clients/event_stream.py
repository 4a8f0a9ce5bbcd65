"""Parser for the server-sent events of ``GET /v1/watch``."""

import base64
import json
from typing import NamedTuple


class StreamEvent(NamedTuple):
    kind: str
    cursor: str
    reason: str
    """The reason for a ``resync``, and empty for other events."""
    changes: dict[bytes, int]


class EventStreamParser:
    """An incremental parser for one HTTP/1.1 response whose chunked body is an event stream."""

    def __init__(self) -> None:
        self.head = b""
        """The status line and headers, or empty until they are complete."""
        self.ended = False
        """Whether the stream is complete, or the response is not a stream."""
        self._input = self._body = b""

    def feed(self, data: bytes) -> list[StreamEvent]:
        """Append ``data`` and return the events that are now complete."""
        self._input += data
        if not self.head and b"\r\n\r\n" in self._input:
            self.head, self._input = self._input.split(b"\r\n\r\n", 1)
            self.ended = not self.head.startswith(b"HTTP/1.1 200")
        while self.head and not self.ended and b"\r\n" in self._input:
            line, rest = self._input.split(b"\r\n", 1)
            if len(rest) < (size := int(line, 16)) + 2:
                break
            self._body += rest[:size]
            self._input = rest[size + 2 :]
            self.ended = not size
        *blocks, self._body = self._body.split(b"\n\n")
        return [*map(_parse_event, blocks)]


def _parse_event(block: bytes) -> StreamEvent:
    fields = dict(line.decode().split(": ", 1) for line in block.split(b"\n"))
    data = json.loads(fields["data"])
    listed = data.get("changes", ())
    changes = {
        each["key"].encode() if "key" in each else base64.b64decode(each["key_base64"]): each[
            "version"
        ]
        for each in listed
    }
    if len(changes) < len(listed):
        raise ValueError(f"an event lists a key twice: {block!r}")
    return StreamEvent(fields["event"], fields["id"], data.get("reason", ""), changes)
