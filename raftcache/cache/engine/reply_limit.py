"""Limits on the replies of writes, enforced before the write commits.

The reply of a committed write is never dropped, because it may be the only copy of the data. A
write whose reply is too large must therefore fail before it commits, identically on every replica.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from raftcache.cache.engine.long_replies import (
    CHUNK_ELEMENTS,
    EncodedReply,
    LongReplies,
    ReservedReply,
)
from raftcache.cache.engine.registry import keys_used, spec_of
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.ops import LIMITS, Cause, Result, Status
from raftcache.cache.types.meter import charge

MAX_ENTRY_REPLY_BYTES: Final = 128 * 1024 * 1024
"""Total size of large replies in one log entry, after which writes with such replies fail."""
SMALL_REPLY_BYTES: Final = 64 * 1024
"""Replies up to this size are not large. The C extension defines the same constant."""
EAGER_ELEMENTS: Final = 40_000
"""Number of reply elements after which a transaction defers their encoding, if possible."""
RESERVE_FACTOR: Final = 2
"""Limit on the estimated size of deferred replies, as a multiple of the reply limit.

It exceeds 1 because the estimates include the memory overhead of the collections.
"""

REPLY_TOO_LARGE: Final = Result(Status.LIMIT_EXCEEDED, number=Cause.REPLY_TOO_LARGE)
ENTRY_REPLIES_TOO_LARGE: Final = Result(Status.LIMIT_EXCEEDED, number=Cause.ENTRY_REPLIES_TOO_LARGE)


def reply_limit_for(ops: Sequence[Any], max_response_bytes: int) -> int:
    """Return ``Atomic.max_reply_bytes`` for ``ops``, which is 0 (no limit) if they only read.

    A transaction that writes must fail before it commits if its reply is too large.
    """
    return 0 if all(spec_of(op).reads for op in ops) else max_response_bytes


def entry_has_capacity(cache: Cache, size: int) -> bool:
    """Return whether the log entry being applied allows a reply of ``size`` bytes."""
    return size <= SMALL_REPLY_BYTES or cache.reply_bytes < MAX_ENTRY_REPLY_BYTES


def charge_entry(cache: Cache, size: int) -> None:
    """Count a write's reply toward ``MAX_ENTRY_REPLY_BYTES``."""
    if size > SMALL_REPLY_BYTES:
        cache.reply_bytes += size


class ReplyLimit:
    """A reply encoder that enforces the limit on the total reply size of one transaction.

    Replies are normally encoded before the commit, so their sizes are exact. If a reply is very
    long and the size of its collection shows that it fits, space is reserved for it instead, and
    only the leader finishes encoding it, after the commit.

    Args:
        used: Bytes of ``limit`` that are reserved for the rest of a cross-group transaction.
        long_replies: Receives the deferred replies. None if the results become replicated state.
    """

    def __init__(
        self,
        cache: Cache,
        limit: int,
        used: int,
        long_replies: LongReplies | None,
    ) -> None:
        self._cache = cache
        self._long_replies = long_replies
        self._limit = limit
        self._used = used
        self._encoded = self._reserved = self._elements = 0
        self._longest: int | None = None
        """Estimated maximum size of the current reply, or None if no bound is known."""

    @property
    def size(self) -> int:
        return self._encoded + self._reserved

    def begin(self, op: Any, length: Callable[[bytes], int]) -> None:
        """Estimate the maximum reply size of the next operation, from the lengths of its values."""
        self._longest = None
        if (repeats := spec_of(op).repeats(op)) is not None:
            self._longest = repeats * sum(map(length, keys_used(op)))
            if repeats == 1:  # any collection can be read as a whole, as outside a transaction
                self._longest = min(self._longest, RESERVE_FACTOR * self._limit)

    def count(self, result: Result) -> Result:
        """Count ``result`` and return it, or ``LIMIT_EXCEEDED`` if the total is too large."""
        if result.status in LIMITS:
            return result
        before = self._used + self._encoded
        if result.value:
            self._encoded += len(result.value)
            if before and before + len(result.value) > self._limit:
                return REPLY_TOO_LARGE
        return result if entry_has_capacity(self._cache, self.size) else ENTRY_REPLIES_TOO_LARGE

    def result(self, reply: EncodedReply, version: int) -> Result:
        """Return a read's encoded reply, a placeholder if deferred, or an error if too large."""
        rest = iter((reply,)) if isinstance(reply, bytes) else reply
        chunks = list[bytes]()
        size = 0
        sink = self._long_replies
        longest = self._longest
        if longest is None or self._reserved + longest > RESERVE_FACTOR * self._limit:
            sink = None
            longest = 0
        for chunk in rest:
            if chunks and self._used + self._encoded + size + len(chunk) > self._limit:
                return REPLY_TOO_LARGE
            chunks.append(chunk)
            size += len(chunk)
            elements = min(CHUNK_ELEMENTS, (chunk.count(b"\n") + 1) // 2)
            charge(elements, len(chunk))
            self._elements += elements
            if sink is not None and self._elements > EAGER_ELEMENTS:
                self._reserved += longest
                return sink.defer(ReservedReply(chunks, rest), version)
        return Result(Status.OK, version, b"".join(chunks))
