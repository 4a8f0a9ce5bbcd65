"""Measures the memory of one client connection, and reports it to ``memory_budget``."""

import weakref
from collections.abc import Callable

from raftcache.server.net.memory_budget import ACCOUNTING_BYTES, ClientMemoryBudget
from raftcache.server.net.output_buffer import CHUNK_BYTES, ReplyWriter
lazy from raftcache.server.net.connection import ClientConnection


class MemoryAccount:
    """A connection's use of the pool."""

    __slots__ = (
        "_body_bytes",
        "_connection",
        "_measure_at",
        "_reply_bytes",
        "_reserved_bytes",
        "_turn",
        "_unreported",
        "_writer",
        "budget",
        "output_bytes",
        "unencoded_bytes",
        "used_bytes",
    )

    def __init__(
        self, connection: ClientConnection, writer: ReplyWriter, budget: ClientMemoryBudget
    ) -> None:
        self._connection = weakref.ref(connection)  # a closed connection needs no collection
        self._writer = writer
        self.budget = budget
        self.used_bytes = 0
        """The memory use that ``budget`` has recorded."""
        self.output_bytes = 0
        """The output in the write buffer and in the kernel when ``measure_output`` last ran."""
        self.unencoded_bytes = 0
        """The size of the values of a response that has yet to be built."""
        self._reserved_bytes = 0
        """The memory for the current response, from its turn until it is built."""
        self._body_bytes = 0
        """The size of the responses that were built in turns and are not yet sent."""
        self._turn: tuple[int, Callable[[], object]] | None = None
        """The arguments of ``request_turn``, while the response waits."""
        self._reply_bytes = 0
        """The size of the unwritten replies that was last reported."""
        self._unreported = 0
        """Bytes of input and push messages that were added since the last report."""
        self._measure_at = ACCOUNTING_BYTES
        """The writer's ``sent_bytes`` at which ``measure_output`` runs again."""

    @property
    def _client(self) -> ClientConnection:
        client = self._connection()
        assert client is not None
        return client

    def on_input(self, size: int) -> None:
        self._unreported += size
        if self._unreported >= ACCOUNTING_BYTES or self.used_bytes or self.budget.crowded:
            self.report()

    def on_message(self, size: int) -> None:
        self._unreported += size
        if self._unreported >= ACCOUNTING_BYTES:
            self.report()

    def on_replies_written(self) -> None:
        writer = self._writer
        if writer.sent_bytes >= self._measure_at:
            self.measure_output()
        if self.used_bytes or self._reply_bytes or not writer.writable:
            self.report()

    def on_direct_write(self, size: int) -> None:
        """Count bytes that were written past the writer."""
        self._writer.count_sent(size)
        if self._writer.sent_bytes >= self._measure_at:
            self.measure_output()

    def may_write(self, size: int = 0) -> bool:
        """Return whether ``size`` bytes and the queued output fit. If not, the client waits."""
        output = self.budget.output
        if output.held_bytes <= output.limit // 2:
            return True
        client = self._client
        size = min(size + self._writer.queued_bytes + client.message_bytes, CHUNK_BYTES)
        return size < ACCOUNTING_BYTES or self.budget.admit_reply(output, client, size)

    def request_turn(self, size: int, resume: Callable[[], object]) -> None:
        """Reserve ``size`` more bytes for the response, and call ``resume`` once they fit."""
        client = self._client
        self._turn = size, resume
        self.report()
        if client.transport is None or self.budget.admit_reply(self.budget.responses, client, size):
            self.grant_turn()

    def grant_turn(self) -> None:
        if self._turn is not None:
            (size, resume), self._turn = self._turn, None
            self._reserved_bytes += size
            self.report()
            resume()

    def end_turn(self, built_bytes: int) -> None:
        """Replace the reserved memory with ``built_bytes``, until the response is sent."""
        self._reserved_bytes = 0
        self._turn = None
        if built_bytes >= ACCOUNTING_BYTES:
            pending_bytes = self._writer.queued_bytes + self._client.unsent
            self._body_bytes = min(self._body_bytes, pending_bytes) + built_bytes

    def measure_output(self) -> None:
        """Report the output that the client has yet to receive, which a cgroup is charged for."""
        client = self._client
        transport = client.transport
        if transport is None:
            return
        self._measure_at = self._writer.sent_bytes + ACCOUNTING_BYTES
        sock = transport.get_extra_info("socket")
        runtime = client.server.context.service.runtime
        kernel_bytes = 0 if sock is None else runtime.unsent_bytes(sock)
        previous = self.output_bytes
        self.output_bytes = kernel_bytes + transport.get_write_buffer_size()
        if self.output_bytes != previous:
            self.report()
        elif previous or client not in self.budget.output.held:
            return
        # A larger copy has waited for memory before it was made.
        copied_bytes = min(self._writer.memory_bytes(transport, unread=False), CHUNK_BYTES)
        self.budget.update_output(client, kernel_bytes + copied_bytes)

    def report(self) -> None:
        """Report the connection's memory use, which may pause or disconnect clients."""
        self._unreported = 0
        client = self._client
        writer = self._writer
        budget = self.budget
        if self._body_bytes and not (writer or client.unsent):
            self._body_bytes = 0
        response_bytes = self._body_bytes + self._reserved_bytes
        if client.transport is not None and (response_bytes or self._turn):
            budget.responses.hold(client, response_bytes)
        else:
            budget.responses.remove(client)
        reply_bytes = 0
        if client.transport is not None:
            reply_bytes = self.unencoded_bytes + writer.queued_bytes
            if not writer.writable:
                reply_bytes += client.unsent
        if reply_bytes != self._reply_bytes:
            self._reply_bytes = reply_bytes
            budget.update_replies(client, reply_bytes)
        size = 0
        if client.transport is not None:
            size = client.input_bytes + client.fastpath_bytes + client.message_bytes
            # A reply shares its values with the cache, but retains them after they are overwritten.
            unread = budget.has_stalled(client)
            output_bytes = writer.memory_bytes(client.transport, unread)
            if not unread and client in budget.output.waiting:
                output_bytes += writer.rendered_bytes
            size += max(self._body_bytes, output_bytes)
        if 0 < size < ACCOUNTING_BYTES and size + client.missing_bytes < ACCOUNTING_BYTES:
            size = 0
        if size or self.used_bytes:
            budget.update(client, size)

    def close(self) -> None:
        """Release everything, after the connection has been lost."""
        client = self._client
        self.output_bytes = 0
        self.budget.slow.pop(client, None)
        self.report()
        self.budget.forget(client)
        self.grant_turn()  # the request may have to finish
