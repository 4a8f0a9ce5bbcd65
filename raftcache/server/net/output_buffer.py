"""A connection's output buffer, which writes replies in order and no faster than the client reads.

A reply can be queued as a ``LazyReply``, which is encoded only when the client is ready to receive
it. Until then, the reply references large values in the cache instead of copying them, so it uses
little memory of its own.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final, Protocol

from raftcache.cluster.routing.client_memory import MIN_COPY_BYTES
from raftcache.runtime.counters import Traffic
from raftcache.runtime.tick import Tick

CHUNK_BYTES: Final = 256 * 1024
"""Replies are joined and written in chunks of about this size."""
TICK_BYTES: Final = 2 * 1024 * 1024
"""Approximate limit on the bytes written to one client per tick."""
ZERO_COPY_BYTES: Final = 16 * 1024
"""Cache values larger than this are written without copying."""

Rendered = bytes | tuple[bytes, ...] | list[bytes]
"""An encoded reply. In a sequence, odd indexes hold cache values, which are not copied."""


def join_chunks(chunks: Iterable[bytes]) -> Rendered:
    """Concatenate ``chunks``, except for those that the cache may share."""
    result: list[bytes] = []
    small: list[bytes] = []
    for chunk in chunks:
        if len(chunk) > MIN_COPY_BYTES:
            result += b"".join(small), chunk
            small = []
        else:
            small.append(chunk)
    result.append(b"".join(small))
    return result if len(result) > 1 else result[0]


class LazyReply(Protocol):
    """A reply that is rendered only when it is about to be written."""

    @property
    def unfinished(self) -> bool:
        """Whether the reply is still waiting for the results of some operations.

        Operations are postponed if the replies to a pipeline grow too large. They are resubmitted
        once the earlier replies have been written.
        """
        ...

    def render(self) -> Rendered:
        """Render the reply. This never raises: a failure is rendered as an error reply."""
        ...

    @property
    def weight(self) -> int:
        """Total size in bytes of the values that the reply references."""
        ...


class ReplyWriter:
    """The queue of unwritten replies of one connection."""

    __slots__ = ("_queue", "_traffic", "_uncopied", "sent_bytes", "writable")

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._queue: deque[Rendered | LazyReply] = deque()
        self.writable = True
        """Whether the transport accepts more data."""
        self.sent_bytes = 0
        """Total output, except for the small writes of the fast path."""
        self._uncopied = 0
        """Bytes in the transport's write buffer that are shared with the cache."""

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, replies: Iterable[Rendered | LazyReply]) -> None:
        self._queue.extend(replies)

    def clear(self) -> None:
        self._queue.clear()

    def resume(self) -> None:
        """Record that the transport's write buffer has drained."""
        self.writable = True
        self._uncopied = 0

    def write(self, transport: asyncio.Transport, tick: Tick) -> None:
        """Write replies until one is unfinished, or the buffer or the tick is exhausted."""
        queue = self._queue
        remaining = TICK_BYTES
        chunks: list[bytes] = []
        size = uncopied = 0
        while queue and self.writable:
            reply = queue.popleft()
            if not isinstance(reply, (bytes, tuple, list)):
                if reply.unfinished:
                    queue.appendleft(reply)
                    break
                reply = reply.render()
            if isinstance(reply, bytes):
                chunks.append(reply)
                size += len(reply)
            else:
                for index, chunk in enumerate(reply, 1):
                    chunks.append(chunk)
                    size += len(chunk)
                    if index % 2:
                        continue
                    uncopied += len(chunk) if len(chunk) > ZERO_COPY_BYTES else 0
                    if size >= CHUNK_BYTES and index < len(reply):
                        queue.appendleft(reply[index:])
                        break
            if size >= CHUNK_BYTES:
                self._send(transport, chunks, size, uncopied)
                remaining -= size
                chunks = []
                size = 0
                uncopied = 0
            if remaining <= 0 or tick.exhausted:
                break
        if size:
            self._send(transport, chunks, size, uncopied)

    def unfinished(self) -> list[LazyReply]:
        """Return the unfinished replies at the head of the queue."""
        found: list[LazyReply] = []
        for reply in self._queue:
            if not isinstance(reply, (bytes, tuple, list)) and reply.unfinished:
                found.append(reply)
            elif not isinstance(reply, (bytes, tuple, list)) or _weight(reply):
                break
        return found

    def count_sent(self, size: int) -> None:
        """Count bytes that were written to the transport directly."""
        self._traffic.sent_bytes += size
        self.sent_bytes += size

    def _send(
        self, transport: asyncio.Transport, chunks: list[bytes], size: int, uncopied: int
    ) -> None:
        self._traffic.sent_bytes += size
        self.sent_bytes += size
        if uncopied:
            self._uncopied += uncopied
            transport.writelines(chunks)
        else:
            transport.write(b"".join(chunks))

    @property
    def queued_bytes(self) -> int:
        """Size of the queued replies, including the values that they share with the cache."""
        return sum(map(_weight, self._queue)) if self._queue else 0

    @property
    def rendered_bytes(self) -> int:
        """Size of the copies among the queued replies."""
        rendered = (each for each in self._queue if isinstance(each, (bytes, tuple, list)))
        return sum(_weight(each if isinstance(each, bytes) else each[::2]) for each in rendered)

    def memory_bytes(self, transport: asyncio.Transport, unread: bool) -> int:
        """Return the size of the copied output, or of all pending output if ``unread``."""
        unsent = transport.get_write_buffer_size()
        if not unread:
            return max(0, unsent - self._uncopied)
        return unsent + self.queued_bytes


def _weight(reply: Rendered | LazyReply) -> int:
    if isinstance(reply, bytes):
        return len(reply)
    return sum(map(len, reply)) if isinstance(reply, (tuple, list)) else reply.weight
