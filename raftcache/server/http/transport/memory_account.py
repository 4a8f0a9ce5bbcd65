"""The memory of an HTTP connection, including that of the current request's handler."""

import asyncio

from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.server.net.connection import ClientConnection
from raftcache.server.net.memory_account import MemoryAccount
from raftcache.server.net.memory_budget import ACCOUNTING_BYTES, ClientMemoryBudget
from raftcache.server.net.output_buffer import ReplyWriter


class HttpMemoryAccount(MemoryAccount):
    __slots__ = ("_body_bytes", "_reserved_bytes", "_turn", "charged_bytes", "unencoded_bytes")

    def __init__(
        self, connection: ClientConnection, writer: ReplyWriter, budget: ClientMemoryBudget
    ) -> None:
        super().__init__(connection, writer, budget)
        self.charged_bytes = 0
        self.unencoded_bytes = 0
        """The size of the values of a response that has yet to be built."""
        self._reserved_bytes = 0
        """The memory for the body of the current response, from its turn until it is built."""
        self._body_bytes = 0
        """The size of the bodies that were built for this client and are not yet sent."""
        self._turn: asyncio.Future[None] | None = None
        """Set while the response waits for memory."""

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
        client = self._client
        if client.transport is None:
            return
        self._reserved_bytes = 0
        turn = self._turn = asyncio.get_running_loop().create_future()
        self.report()
        if self.budget.admit_reply(self.budget.responses, client, self.unencoded_bytes):
            self.grant_turn()
        await turn

    def grant_turn(self) -> None:
        turn, self._turn = self._turn, None
        if turn is not None:
            set_result_if_pending(turn, None)
            self._reserved_bytes = self.unencoded_bytes
            self.report()

    def end_request(self, built_bytes: int) -> None:
        """Replace the request's charges with ``built_bytes``, until the response is sent."""
        self.charged_bytes = self._reserved_bytes = self.unencoded_bytes = 0
        self._turn = None
        if built_bytes >= ACCOUNTING_BYTES:
            self._body_bytes += built_bytes

    def on_response_queued(self) -> None:
        held = self.budget.responses.held
        if self._body_bytes or self._reply_bytes or (held and self._client in held):
            self.report()

    def report(self) -> None:
        client = self._client
        if not (self._writer or client.unsent):
            self._body_bytes = 0
        size = self._body_bytes + self._reserved_bytes
        if client.transport is not None and (size or self._turn):
            self.budget.responses.hold(client, size)
        else:
            self.budget.responses.remove(client)
        self._report(self.unencoded_bytes, self._body_bytes)
