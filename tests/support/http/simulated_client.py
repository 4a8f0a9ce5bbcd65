"""HTTP clients of a simulated cluster, for requests that do not complete at once."""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from jepsen_like.clients.event_stream import EventStreamParser, StreamEvent
from jepsen_like.simulation.cluster import HTTP_PORT
from tests.support.cluster.stage import Stage
from tests.support.server.transport import Transport

_REQUESTS: Final[list[PendingRequest]] = []


@pytest.fixture
def close_requests() -> Iterator[None]:
    """Close every ``PendingRequest`` after the test, so that its handler ends."""
    yield
    while _REQUESTS:
        request = _REQUESTS.pop()
        request.close()
        request.stage.wait(0.01)


class PendingRequest(Transport):
    """A request on its own connection. ``headers`` are complete lines without CRLF."""

    def __init__(
        self,
        stage: Stage,
        node: str,
        target: str,
        *headers: str,
        method: str = "GET",
        body: bytes = b"",
    ) -> None:
        super().__init__()
        self.stage = stage
        self._call_soon = stage.node(node).process.call_soon
        self._events: list[StreamEvent] = []
        self._connection: Any = None
        self.cursor = ""
        """The cursor of the last event that ``events`` has returned."""
        factory = stage.cluster.network.listeners(node)[HTTP_PORT].factory

        def send() -> None:
            self._connection = factory()
            self._connection.connection_made(self)
            length = [f"Content-Length: {len(body)}"] if body else []
            lines = (f"{method} {target} HTTP/1.1", "Host: a", *length, *headers, "", "")
            self._connection.data_received("\r\n".join(lines).encode() + body)

        self._call_soon(send)
        _REQUESTS.append(self)

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self._call_soon(self._connection.connection_lost, None)

    abort = write_eof = close

    def set_reading(self, reading: bool) -> None:
        """Apply or release backpressure, as if the client had stopped or resumed reading."""
        connection = self._connection
        self._call_soon(connection.resume_writing if reading else connection.pause_writing)

    def status(self, limit_s: float = 5.0) -> int:
        """Wait for the response headers, and return the status code."""
        self.stage.until(lambda: b"\r\n\r\n" in self.data, limit_s)
        return int(self.data.split()[1])

    @property
    def ended(self) -> bool:
        """Whether the event stream has ended."""
        return self.closed or self.data.endswith(b"\r\n0\r\n\r\n")

    def events(self, seconds: float = 0.3) -> list[StreamEvent]:
        """Wait for ``seconds`` after the start of the stream, and return the new events."""
        assert self.status() == 200, self.data
        self.stage.wait(seconds)
        seen = len(self._events)
        self._events = EventStreamParser().feed(self.data)
        self.cursor = self._events[-1].cursor if self._events else ""
        return self._events[seen:]

    def summary(self, seconds: float = 0.3) -> list[str | dict[bytes, int]]:
        """Return the changes or the resync reason of each new event other than ``progress``."""
        events = self.events(seconds)
        return [each.changes or each.reason for each in events if each.kind != "progress"]


def watch(stage: Stage, node: str, query: str, *headers: str) -> PendingRequest:
    """Open a watch stream, and consume its initial ``resync``."""
    stream = PendingRequest(stage, node, f"/v1/watch?{query}", *headers)
    assert stream.summary() == ["start"]
    return stream


def resume(stage: Stage, node: str, query: str, cursor: str, *headers: str) -> PendingRequest:
    """Open a watch stream that continues from ``cursor``."""
    return PendingRequest(stage, node, f"/v1/watch?{query}", f"Last-Event-ID: {cursor}", *headers)
