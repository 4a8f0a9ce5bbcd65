"""Limits on the replies of writes, enforced before the write commits.

The reply of a committed write is never dropped, because it may be the only copy of the data. A
write whose reply is too large must therefore fail before it commits, identically on every replica.
"""

from __future__ import annotations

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
from raftcache.cache.ops import LIMITS, Result, Status
from raftcache.cache.types.meter import charge

MAX_ENTRY_REPLY_BYTES: Final = 128 * 1024 * 1024
"""Limit on the total size of large replies to the writes in one log entry.

A reply is large if it exceeds ``SMALL_REPLY_BYTES``. Once the limit is reached, later writes in the
same log entry fail if their replies are large.
"""
SMALL_REPLY_BYTES: Final = 64 * 1024
"""Replies up to this size do not count toward ``MAX_ENTRY_REPLY_BYTES``. The C extension defines
the same constant, and leaves transactions with larger replies to the Python implementation.
"""
EAGER_ELEMENTS: Final = 40_000
"""Number of reply elements that a transaction encodes immediately. Further elements are encoded
later if possible.

Deferred encoding happens after the transaction commits, and only on the leader.
"""
RESERVE_FACTOR: Final = 2
"""Limit on the estimated size of a transaction's deferred replies, as a multiple of its reply size
limit.

A deferred reply is encoded after the commit, so its size is estimated from the size of the
collection that it reads. That estimate includes memory overhead, which a factor greater than 1
compensates for. Replies beyond this limit are encoded before the commit.
"""

REPLY_TOO_LARGE: Final = Result(
    Status.LIMIT_EXCEEDED,
    value=b"ERR the total size of the replies exceeds max_response_bytes; nothing was changed",
)
ENTRY_REPLIES_TOO_LARGE: Final = Result(
    Status.LIMIT_EXCEEDED,
    value=b"TRYAGAIN Replies of concurrent writes exceed %d bytes in total; nothing was changed"
    % MAX_ENTRY_REPLY_BYTES,
)


def reply_limit_for(ops: Sequence[Any], max_response_bytes: int) -> int:
    """Return the reply size limit (``Atomic.max_reply_bytes``) for a transaction of ``ops``.

    A transaction that writes must fail before it commits if its reply is too large, so its limit is
    ``max_response_bytes``. For a read-only transaction, the result is 0 (no limit).
    """
    return 0 if all(spec_of(op).reads for op in ops) else max_response_bytes


def entry_has_capacity(cache: Cache, size: int) -> bool:
    """Return whether a reply of ``size`` bytes to a write is within the reply limit of the log
    entry being applied.

    Replies of up to ``SMALL_REPLY_BYTES`` are always allowed. Larger ones are allowed until their
    total for the entry reaches ``MAX_ENTRY_REPLY_BYTES``.
    """
    return size <= SMALL_REPLY_BYTES or cache.reply_bytes < MAX_ENTRY_REPLY_BYTES


def charge_entry(cache: Cache, size: int) -> None:
    """Count a write's reply of ``size`` bytes toward the reply limit of the log entry being applied
    (``MAX_ENTRY_REPLY_BYTES``).

    Replies of up to ``SMALL_REPLY_BYTES`` are not counted.
    """
    if size > SMALL_REPLY_BYTES:
        cache.reply_bytes += size


class ReplyLimit:
    """A reply encoder that enforces the limit on the total reply size of one transaction.

    Replies are normally encoded before the commit, so their sizes are exact. However, encoding a
    very long reply would stall every replica. If the size of the collection being read shows that
    the reply will fit within the limit, encoding is deferred: space is reserved for the reply, and
    only the leader finishes encoding it, after the commit.

    Args:
        cache: The group's cache.
        limit: The limit in bytes, from ``Atomic.max_reply_bytes``.
        used: Bytes of the limit that are reserved for the replies to the rest of a cross-group
            transaction.
        long_replies: Receives the replies whose encoding is deferred. None if the results are
            stored in the replicated state, which rules out deferral.
    """

    def __init__(
        self,
        cache: Cache,
        limit: int,
        used: int,
        long_replies: LongReplies | None,
    ) -> None:
        self._cache, self._long_replies = cache, long_replies
        self._limit, self._used = limit, used
        self._encoded = self._reserved = self._elements = 0
        self._longest: int | None = None
        """Estimated maximum size in bytes of the reply to the current operation.

        This is None if no bound is known, as for ``SRANDMEMBER`` with a negative count, which can
        repeat elements.
        """

    @property
    def size(self) -> int:
        """Total size of the transaction's replies so far, including the bytes reserved for replies
        that are encoded after the commit.
        """
        return self._encoded + self._reserved

    def begin(self, op: Any, length: Callable[[bytes], int]) -> None:
        """Estimate the maximum reply size of ``op``, the next operation of the transaction.

        Args:
            length: Returns the size of a key's value in bytes.
        """
        self._longest = None
        if (repeats := spec_of(op).repeats(op)) is not None:
            self._longest = repeats * sum(map(length, keys_used(op)))
            if repeats == 1:  # any collection can be read as a whole, as outside a transaction
                self._longest = min(self._longest, RESERVE_FACTOR * self._limit)

    def count(self, result: Result) -> Result:
        """Add the size of an operation's ``result`` to the transaction's total.

        Return ``result``, or a ``LIMIT_EXCEEDED`` result if the total now exceeds a reply size
        limit.
        """
        if result.status in LIMITS:
            return result
        before = self._used + self._encoded
        if result.value:
            self._encoded += len(result.value)
            if before and before + len(result.value) > self._limit:
                return REPLY_TOO_LARGE
        return result if entry_has_capacity(self._cache, self.size) else ENTRY_REPLIES_TOO_LARGE

    def result(self, reply: EncodedReply, version: int) -> Result:
        """Encode the reply of a read command in a write transaction, and return it as a result.

        A reply with many elements may instead be encoded after the commit, in which case the result
        is a placeholder. If the reply is too large, the result is an error.
        """
        rest = iter((reply,)) if isinstance(reply, bytes) else reply
        chunks, size = list[bytes](), 0
        sink, longest = self._long_replies, self._longest
        if longest is None or self._reserved + longest > RESERVE_FACTOR * self._limit:
            sink, longest = None, 0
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
