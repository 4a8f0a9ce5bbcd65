"""Incremental encoding of long replies (see ``cache.engine.long_replies``).

The work is spread over many event-loop ticks so that other clients are served in between.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from io import BytesIO
from itertools import chain
from typing import Final

from raftcache.cache.engine.long_replies import CollectionReply, ReservedReply
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import Result, Status
from raftcache.cluster.batches import MAX_BATCH_REPLY_FACTOR
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.compat.redis.evaluation.execute import HANDLER_BUGS, result_of_error
from raftcache.runtime.tick import RESUME, Tick

ENCODING_FACTOR: Final = 3
"""Upper bound on the size of a collection's RESP encoding, as a multiple of its stored size."""
EVALUATION_BYTES: Final = 64 * 1024
"""Estimated temporary memory that a read allocates in 1 ms of evaluation."""
PREALLOCATE_BYTES: Final = 4 * 1024 * 1024
"""Size at which a reply gets room for its whole collection, because growing can copy all data."""
SMALL_BYTES: Final = 256 * 1024
"""Size up to which the replies of a batch are exempt from ``ReplyBuilder``'s memory limit."""
MAX_YIELD_S: Final = 2.0
"""Time for which the oldest batch waits while earlier large replies are being sent."""


class ReplyBuilder:
    """Incremental encoder of the large replies of all replicas on a node.

    Above ``limit`` bytes, encoding pauses except for the oldest batch and those within
    ``SMALL_BYTES``. The oldest pauses too while ``is_backlogged``, for up to ``MAX_YIELD_S``.
    """

    def __init__(
        self,
        tick: Tick,
        limit: int,
        now: Callable[[], float],
        is_backlogged: Callable[[], bool],
    ) -> None:
        self._tick = tick
        self._now = now
        self._is_backlogged = is_backlogged
        self._yield_until: float | None = None
        """When the oldest batch stops waiting, or None if it has not reached that check."""
        self.limit = limit
        self._sizes: dict[Iterator[int], int] = {}
        """Bytes encoded so far by each unfinished call to ``write``, oldest first."""
        self._paused: dict[Iterator[int], Callable[[], None]] = {}
        self.held_bytes = 0
        """The sum of ``_sizes``."""

    def write(
        self,
        replies: Sequence[Iterator[bytes]],
        max_bytes: int,
        finish: Callable[[Sequence[Result]], None],
        *,
        may_omit: bool = False,
    ) -> None:
        """Encode ``replies`` incrementally, and call ``finish`` with one result for each.

        A reply above ``max_bytes`` is an error, but see ``CollectionReply`` and ``ReservedReply``.
        With ``may_omit``, the replies that follow the first ``limit`` bytes get no result.
        """
        results: list[Result] = []
        steps = _steps(replies, max_bytes, results, self.limit if may_omit else math.inf)
        self._sizes[steps] = 0
        # A reply may use ``in_steps``, which only a tick may advance.
        self._tick.schedule(RESUME, partial(self._resume, steps, partial(finish, results)))

    def _resume(self, steps: Iterator[int], finish: Callable[[], None]) -> None:
        unfinished = False
        try:
            for size in steps:
                self._sizes[steps] += size
                self.held_bytes += size
                if self._must_pause(steps):
                    self._paused[steps] = partial(self._resume, steps, finish)
                elif self._tick.exhausted:
                    self._tick.defer(partial(self._resume, steps, finish), long=True)
                else:
                    continue
                unfinished = True
                return
        finally:
            if not unfinished:
                self._release(steps)
        finish()

    def _must_pause(self, steps: Iterator[int]) -> bool:
        if self._sizes[steps] <= SMALL_BYTES:
            return False
        if steps is not next(iter(self._sizes)):
            return self.held_bytes > self.limit
        if self._sizes[steps] <= self.limit // 4:
            return False
        now = self._now()
        if self._yield_until is None:
            self._yield_until = now + MAX_YIELD_S
        if now < self._yield_until and not self._is_backlogged():
            self._yield_until = now
        return now < self._yield_until

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        oldest = next(iter(self._sizes), None)
        if oldest is not None and oldest in self._paused and not self._must_pause(oldest):
            self._tick.defer(self._paused.pop(oldest), long=True)

    def _release(self, steps: Iterator[int]) -> None:
        oldest = steps is next(iter(self._sizes))
        self.held_bytes -= self._sizes.pop(steps)
        if oldest:
            self._yield_until = None
        if oldest or self.held_bytes <= self.limit:
            paused, self._paused = self._paused, {}
            for resume in paused.values():
                self._tick.defer(resume, long=True)


def _split(chunk: bytes) -> Sequence[bytes | memoryview]:
    """Split ``chunk`` into parts of at most ``SMALL_BYTES``, without copying it."""
    if len(chunk) <= SMALL_BYTES:
        return (chunk,)
    view = memoryview(chunk)
    return [view[start : start + SMALL_BYTES] for start in range(0, len(view), SMALL_BYTES)]


def _steps(
    replies: Sequence[Iterator[bytes]], max_bytes: int, results: list[Result], enough_bytes: float
) -> Iterator[int]:
    """Append one result per reply, yielding each chunk's size so that the caller can pause."""
    remaining = MAX_BATCH_REPLY_FACTOR * max_bytes
    for chunks in replies:
        if MAX_BATCH_REPLY_FACTOR * max_bytes - remaining > enough_bytes:
            return
        buffer = BytesIO()
        limit = min(max_bytes, remaining)
        expected = 0
        if type(chunks) is CollectionReply and remaining > 0:
            expected = chunks.stored_bytes + chunks.stored_bytes // 4
            limit = max(limit, ENCODING_FACTOR * chunks.stored_bytes)
        try:
            for chunk in chain.from_iterable(map(_split, chunks)):
                if buffer.tell() < PREALLOCATE_BYTES <= buffer.tell() + len(chunk):
                    start = buffer.getvalue()
                    buffer = BytesIO(bytes(expected))
                    buffer.write(start)
                buffer.write(chunk)
                if buffer.tell() > limit and type(chunks) is not ReservedReply:
                    message = b"ERR reply exceeds max_response_bytes (%d); request a smaller range"
                    results.append(Result(Status.LIMIT_EXCEEDED, value=message % max_bytes))
                    break
                yield len(chunk) or EVALUATION_BYTES
            else:
                remaining -= buffer.truncate()
                results.append(Result(Status.OK, value=buffer.getvalue()))
        except (
            RedisError,
            *HANDLER_BUGS,
        ) as error:  # raised by a read whose evaluation was deferred
            results.append(result_of_error(error))
        yield 0
