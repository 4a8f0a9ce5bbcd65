"""A client of all three protocols that returns the documented errors as a ``Failure``."""

import enum
import json
from collections.abc import Callable
from typing import Any, Final

from jepsen_like.clients.connection import PipelinedConnection, ReplyParser
from jepsen_like.clients.http_connection import Response, ResponseParser
from jepsen_like.clients.memcached_protocol import ReplyReader
from jepsen_like.clients.resp import Error, RespReader, as_text, encode_command
from jepsen_like.clients.target import OutcomeUnknown, RequestTimeout
from jepsen_like.simulation.cluster import PORTS

HANG_S: Final = 30.0


class Failure(enum.Enum):
    NOT_APPLIED = enum.auto()
    UNKNOWN = enum.auto()


HTTP_FAILURES: Final = {403: Failure.NOT_APPLIED, 503: Failure.NOT_APPLIED, 504: Failure.UNKNOWN}
_ERRORS: Final = {
    b"CLUSTERDOWN": Failure.NOT_APPLIED,
    b"TRYAGAIN": Failure.NOT_APPLIED,
    b"NOPERM": Failure.NOT_APPLIED,
    b"EXECABORT": Failure.NOT_APPLIED,
    b"UNCERTAIN": Failure.UNKNOWN,
    b"SERVER_ERROR cluster unavailable": Failure.NOT_APPLIED,
    b"SERVER_ERROR outcome unknown": Failure.UNKNOWN,
}
_PARSERS: Final[dict[str, Callable[[], ReplyParser]]] = {
    "resp": RespReader,
    "http": ResponseParser,
    "memcached": ReplyReader,
}


def failed(reply: object) -> bool:
    return isinstance(reply, Failure)


def http_request(line: str, *headers: str, body: bytes = b"") -> bytes:
    """Encode a request. ``line`` is its method and target."""
    head = (f"{line} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}", *headers)
    return "\r\n".join((*head, "", "")).encode() + body


async def connect(node: str, protocol: str, parser: ReplyParser) -> PipelinedConnection:
    connection = PipelinedConnection(node, parser)
    await connection.open((node, PORTS[protocol]))
    return connection


class Client:
    """One connection per protocol to ``node``. It neither reconnects nor retries."""

    def __init__(self, node: str, log: Callable[[str], None]) -> None:
        self.node = node
        self._log = log
        self._connections: dict[str, PipelinedConnection] = {}
        self.failures: set[Failure] = set()
        self.on_disconnect = Failure.UNKNOWN
        """The outcome of a request whose connection closes."""

    async def open(self) -> None:
        for protocol, parser in _PARSERS.items():
            self._connections[protocol] = await connect(self.node, protocol, parser())

    async def pipeline(self, *commands: str) -> list[Any]:
        data = b"".join(encode_command(each.encode().split(b" ")) for each in commands)
        replies = await self._exchange("resp", data, len(commands), "; ".join(commands))
        return [as_text(reply) for reply in replies]

    async def redis(self, *commands: str) -> Any:
        """Send a pipeline, and return its last reply."""
        return (await self.pipeline(*commands))[-1]

    async def memcached(self, command: str) -> Any:
        return (await self._exchange("memcached", f"{command}\r\n".encode(), 1, command))[0]

    async def response(self, line: str, *headers: str, body: bytes = b"") -> Any:
        return (await self._exchange("http", http_request(line, *headers, body=body), 1, line))[0]

    async def http(self, line: str, *headers: str, document: object = None) -> Any:
        """Send a request, and return the JSON document of its response, if any."""
        body = b"" if document is None else json.dumps(document).encode()
        response = await self.response(line, "Content-Type: application/json", *headers, body=body)
        return response if failed(response) else json.loads(response.body or b"null")

    async def batch(self, document: object, *headers: str) -> Any:
        """Send an HTTP batch, and return each operation's value, or the failure that all share."""
        if failed(reply := await self.http("POST /v1/batch", *headers, document=document)):
            return reply
        results = [
            HTTP_FAILURES.get(x["code"], x.get("value", x.get("counter", x["code"])))
            for x in reply["results"]
        ]
        self.failures.update(filter(failed, results))
        return results[0] if failed(results[0]) and len({*results}) == 1 else results

    async def _exchange(self, protocol: str, data: bytes, count: int, text: str) -> list[Any]:
        connection = self._connections[protocol]
        self._log(f"to {self.node}: {text}")
        connection.write(data)
        try:
            await connection.wait_for(count, HANG_S, count)
        except RequestTimeout:
            raise AssertionError(f"no reply to {text}") from None
        except OutcomeUnknown:
            self._log(f"{self.node} has closed the connection")
            connection.replies += [self.on_disconnect] * (count - len(connection.replies))
        replies = [connection.replies.popleft() for _ in range(count)]
        shown = [(x.status, x.body) if isinstance(x, Response) else as_text(x) for x in replies]
        self._log(f"from {self.node}: {shown}")
        replies = [_failure(reply) or reply for reply in replies]
        self.failures.update(filter(failed, replies))
        return replies


def _failure(reply: object) -> Failure | None:
    match reply:
        case Response():
            return HTTP_FAILURES.get(reply.status)
        case Error(text) | tuple([*_, bytes(text)]):
            return next((x for prefix, x in _ERRORS.items() if text.startswith(prefix)), None)
    return None
