"""Replies that are encoded in chunks, after the operation that produced them has returned.

Stored values are immutable, so such a reply still reflects a single point in time.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final, Protocol, Self

from msgspec.structs import replace

from raftcache.cache.ops import Result, Status
from raftcache.cache.types.meter import Meter, charge

CHUNK_ELEMENTS: Final = 1024
CHUNK_BYTES: Final = 128 * 1024
"""Number of elements (``CHUNK_ELEMENTS``) or bytes (``CHUNK_BYTES``) at which an encoder
ends a chunk.

Long replies are encoded in chunks so that the work can be spread over several event-loop
iterations. A chunk takes about 0.3 ms to encode.
"""
_OK: Final = Status.OK  # enum member lookup is about 10 times slower
_UNMETERED: Final = Meter()
"""A CPU cost counter without limits, for work that must not count toward any command."""

EncodedReply = bytes | Iterator[bytes]
"""A complete reply, or a lazy encoder that yields at least one chunk."""


class ReplySink(Protocol):
    """An encoder for the replies of read commands, which may defer the encoding of a long reply."""

    def result(self, reply: EncodedReply, version: int) -> Result:
        """Return a result with the encoded reply, an error or a placeholder."""
        ...


class ReservedReply(chain[bytes]):
    """A transaction's reply, which is encoded after the commit.

    Its size was checked before the commit and it must be delivered, so later checks do not apply.
    """


class CollectionReply(chain[bytes]):
    """An iterator over the encoded reply of a command that reads collections.

    The reply may exceed ``max_response_bytes``, up to a multiple of the collections' total size
    (``stored_bytes``), so that any collection can be read as a whole. An empty chunk means that the
    command has done some work, but has no output yet.
    """

    stored_bytes: int

    def __new__(cls, chunks: Iterator[bytes], stored_bytes: int) -> Self:
        reply = super().__new__(cls, chunks)
        reply.stored_bytes = stored_bytes
        return reply

    def __init__(self, chunks: Iterator[bytes], stored_bytes: int) -> None:
        pass


class LongReplies:
    """Long read replies, which are encoded after the current log entry or read batch.

    The command returns a placeholder whose ``number`` is a 1-based index into ``deferred``. These
    replies do not affect replicated state, and followers never encode them.
    """

    def __init__(self) -> None:
        self.deferred: list[Iterator[bytes]] = []
        """Lazy encoders for the pending long replies. Each yields one reply in chunks."""
        self.elements = 0
        """Approximate number of elements encoded or deferred since the last ``take``."""

    def take(self) -> list[Iterator[bytes]]:
        """Remove and return the deferred replies, which the caller must finish encoding.

        Call this after each log entry or read batch, unless ``elements`` is 0.
        """
        deferred = self.deferred
        self.deferred = []
        self.elements = 0
        return deferred

    def result(self, reply: EncodedReply, version: int) -> Result:
        """Return a result with the encoded reply, or a placeholder if it is long."""
        if isinstance(reply, bytes):
            charge(0, len(reply))
            return Result(_OK, version, reply)
        if self.elements < 8 * CHUNK_ELEMENTS:
            # This work is not metered, because ``elements`` differs between replicas.
            first, second = _UNMETERED.run(next, reply), _UNMETERED.run(next, reply, None)
            self.elements += 1 + len(first) // 16
            if second is None:
                return Result(_OK, version, first)
            self.elements += len(second) // 16
            reply = chain((first, second), reply)
        return self.defer(reply, version)

    def defer(self, reply: Iterator[bytes], version: int) -> Result:
        """Queue an incremental encoder and return its placeholder."""
        self.elements += 1
        self.deferred.append(reply)
        return Result(Status.OK, version, number=len(self.deferred), flags=PLACEHOLDER)


PLACEHOLDER: Final = 2**31
"""A placeholder's ``Result.flags``. It exceeds any length that ``Inspect`` reports there."""


def has_placeholder(result: Result) -> bool:
    if result.parts:
        return any(map(has_placeholder, result.parts))
    return result.status is Status.OK and result.value is None and result.flags == PLACEHOLDER


def resolve_placeholders(result: Result, replies: Sequence[Result]) -> Result:
    """Return ``result`` with each placeholder replaced by its element of ``replies``."""
    if result.parts and result.status is Status.WRONG_TYPE and not result.value and result.flags:
        packed = replies[result.parts[0].number - 1]  # an ``Export`` of a large collection
        return packed if packed.status else replace(result, value=packed.value, parts=())
    if result.parts:
        parts = tuple(resolve_placeholders(part, replies) for part in result.parts)
        return replace(result, parts=parts)
    if has_placeholder(result):
        reply = replies[result.number - 1]
        return Result(reply.status, result.version if reply.status is Status.OK else 0, reply.value)
    return result
