"""An in-process Redis client for ``POST /v1/commands``.

It uses the regular RESP connection, so commands behave identically over HTTP and RESP.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.connection import ReplyAllowance
from raftcache.compat.redis.server.replies import ErrorReply
from raftcache.compat.redis.server.server import RespServer
from raftcache.server.http.transport.connection import HttpConnection
from raftcache.server.net.output_buffer import ZERO_COPY_BYTES

_EXCLUDED_GROUPS: Final = frozenset(("connection", "server", "cluster", "transactions", "pubsub"))
_QUIT: Final = b"*1\r\n$4\r\nQUIT\r\n"


def is_supported(name: bytes) -> bool:
    """Return whether HTTP may run a command. Unknown ones pass, to get Redis's own error."""
    command = TABLE.get(name[:128].upper())
    return command is None or command.group not in _EXCLUDED_GROUPS or command.over_http


class InternalClient(asyncio.Transport):
    """A RESP3 connection without a socket, with the user and address of the HTTP ``client``."""

    def __init__(self, server: RespServer, client: HttpConnection) -> None:
        address = client.transport and client.transport.get_extra_info("peername")
        super().__init__({"peername": address, "front_end": client.front_end})
        self._allowance = ReplyAllowance(server.context.limits)
        self._client = client
        self._replies: list[bytes] = []
        self._closed = asyncio.get_running_loop().create_future()
        self._connection = connection = server.connection()
        connection.allowance = self._allowance
        connection.http_client = client
        connection.connection_made(self)
        connection.identity.adopt(client.identity)
        connection.fastpath_eligible = False
        self.session = connection.session
        self.session.resp3 = True

    async def execute(self, requests: list[bytes], received_at: float, timeout_s: float) -> None:
        """Run ``requests`` and ``QUIT``."""
        self.session.timeout_s = timeout_s
        server = self._connection.server
        try:
            self._connection.arrival.record(received_at)
            self._connection.receive(b"".join([*requests, _QUIT]))
            requests.clear()  # no client is charged for this copy
            if self._client.disconnected:
                self.half_close()
            elif server.draining and not self.is_closing():
                self._connection.close()  # as ``Server.drain`` did with the earlier connections
            await asyncio.shield(self._closed)
        finally:
            self.close()

    def take_replies(self) -> bytes:
        """Return a copy of the replies, which are incomplete after an early disconnect."""
        replies = self._replies
        self._replies = []
        return b"".join(replies)

    @property
    def first_error(self) -> str:
        """The ``RedisError.kind`` of the first error reply."""
        return self._allowance.first_error

    def half_close(self) -> None:
        """Signal that the caller may have disconnected, so that blocked commands stop waiting."""
        if not self._closed.done():
            self._connection.eof_received()

    # -- asyncio.Transport

    def write(self, data: Any) -> None:
        if isinstance(data, ErrorReply):  # the connection was rejected
            self._allowance.note_error(data)
        self.writelines([data])

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Charge for the copies. A large chunk beside others is a value, and is not copied."""
        chunks = [*map(bytes, list_of_data)]
        size = sum(map(len, chunks))
        values = [chunk for chunk in chunks[1:] if len(chunk) > ZERO_COPY_BYTES]
        self._allowance.remaining -= size
        self._replies += chunks
        self._client.account.retain(size, shared_bytes=sum(map(len, values)))

    def close(self) -> None:
        if not self._closed.done():
            self._closed.set_result(None)
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)
            del self._connection  # break the reference cycle

    abort = close

    def is_closing(self) -> bool:
        return self._closed.done()

    def can_write_eof(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        """Do nothing, because all input is delivered at once."""

    resume_reading = pause_reading
