"""The memory of an HTTP connection, including that of the current request's handler."""

import asyncio
from functools import partial

from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.server.net.connection import ClientConnection
from raftcache.server.net.memory_account import MemoryAccount
from raftcache.server.net.memory_budget import ACCOUNTING_BYTES, ClientMemoryBudget
from raftcache.server.net.output_buffer import ReplyWriter


class HttpMemoryAccount(MemoryAccount):
    __slots__ = ("charged_bytes",)

    def __init__(
        self, connection: ClientConnection, writer: ReplyWriter, budget: ClientMemoryBudget
    ) -> None:
        super().__init__(connection, writer, budget)
        self.charged_bytes = 0

    def charge(self, size: int) -> None:
        """Charge ``size`` bytes until the request ends, which may evict the client.

        A negative size reverses a charge.
        """
        if self._client.busy:
            self.charged_bytes += size
            if self.charged_bytes >= ACCOUNTING_BYTES or self.used_bytes:
                self.report()

    def retain(self, size: int, shared_bytes: int) -> None:
        """Add to ``unencoded_bytes``, and charge for all but ``shared_bytes``.

        Those are values that the cache shares, or copies that ``ClientMemory`` has admitted.
        """
        if self._client.busy:
            self.unencoded_bytes += size
            self.charged_bytes += size - shared_bytes
            if self.unencoded_bytes >= ACCOUNTING_BYTES:
                self.report()

    async def take_turn(self) -> None:
        """Wait until a body of ``unencoded_bytes`` fits in the pool, and reserve its memory."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._reserved_bytes = 0
        self.request_turn(self.unencoded_bytes, partial(set_result_if_pending, turn, None))
        await turn

    def end_request(self, built_bytes: int) -> None:
        """Replace the request's charges with ``built_bytes``, until the response is sent."""
        self.charged_bytes = self.unencoded_bytes = 0
        self.end_turn(built_bytes)

    def on_response_queued(self) -> None:
        held = self.budget.responses.held
        if self._body_bytes or self._reply_bytes or (held and self._client in held):
            self.report()
