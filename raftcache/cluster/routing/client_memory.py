"""Accounting of the memory that a node uses for clients in addition to connection buffers.

It counts toward ``max_memory_clients`` (see ``server.net.memory_budget``) and has two parts:

- *State* that several clients share, such as watch queues. Each component limits the size of its
  own state, and registers a function that reports the size.
- *Copies*: large result values that do not share memory with the cache, because a replica built
  them or another node sent them. A copy counts until its last reference is dropped, whether from a
  partially completed request, an output buffer, or a queue to another node.

While copies take half of ``max_memory_clients``, or unread replies most of it, reads with large
results wait, which extends a default timeout. The size of a result is known only after the read, so
the result is discarded and the read is repeated later. Results of writes are never discarded.

If no replies are being sent, the copies belong to partially completed requests, which could wait
for each other forever. To prevent that deadlock, copies may then use all of ``max_memory_clients``,
and one request at a time may exceed the limit.

Short values are too many to count one by one. A request that *gathers* many of them is charged for
its estimated total with its first results, or waits before it holds any. Its client then does not
wait for that memory again until it has its reply. The fast path is charged by batch instead. Its
replies can need results from every group, so a group that holds none does not wait.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from sys import getrefcount
from typing import Final, NamedTuple

from raftcache.cache.command_batch import Results, total_value_bytes
from raftcache.cache.ops import (
    POSTPONED,
    Atomic,
    Call,
    Eval,
    Export,
    ReadUnchanged,
    Result,
    Scan,
    Status,
)
from raftcache.cluster.batches import (
    FOLLOWER_KINDS,
    MUTATING_KINDS,
    Batch,
    ClientRequest,
    SharedRequest,
)
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.request_context import Caller
from raftcache.runtime.buggify import buggify, mark

MIN_COPY_BYTES: Final = 4096
"""Minimum size at which a result value counts toward ``max_memory_clients``."""
LARGE_RESULT_BYTES: Final = 16 * 1024
LARGE_BATCH_BYTES: Final = 4 * 1024 * 1024
"""A batch's results count if they exceed this in total, or ``LARGE_RESULT_BYTES`` on average."""
MIN_WAITING_BYTES: Final = 256 * 1024
"""Smaller results do not wait for memory, except for the pages of a scan."""
MIN_BACKLOG_BYTES: Final = 8 * 1024
"""Replaces that for the copies of one pipeline while unread replies take most of the limit."""
MIN_GATHERED_BYTES: Final = 32 * 1024
GATHERING_DIVISOR: Final = 8
"""Gathered values get this fraction of the limit, because they are copied several times."""
STALL_S: Final = 0.5
"""Time without progress after which stalled clients are disconnected and one read resumes."""
MAX_KEPT_S: Final = 3.0
"""Maximum time for which a fast-path batch counts, because another group may never reply."""
MAX_AGE_S: Final = 30.0
"""Maximum time for which a copy counts, because a command may have stored it in the cache."""


class _Waiter(NamedTuple):
    batch: Batch
    size: int
    retry: Callable[[Batch], object]


class _Gathered(NamedTuple):
    size: int
    since: float


class _Kept(NamedTuple):
    results: Results
    group: int
    since: float


class ClientMemory:
    """Tracker of shared state and copies. ``limit`` is ``max_memory_clients``."""

    def __init__(self, now: Callable[[], float], limit: int) -> None:
        self._now = now
        self.limit = limit
        self.on_resize: list[Callable[[], object]] = []
        """Listeners for changes of ``limit``."""
        self.write_bytes = 0
        """Size of the large writes that have reserved memory (see ``large_writes``)."""
        self.write_failed_at = -math.inf
        """When a large write last timed out after it had been submitted."""
        self.work_bytes: Callable[[], int] = lambda: 0
        """Callback that returns the temporary memory of evaluations and unfinished replies."""
        self.prepared_bytes: Callable[[], int] = lambda: 0
        """Callback that returns the memory of the prepared transactions in all replicas."""
        self.sources: list[Callable[[], int]] = []
        """Callbacks that each return the size in bytes of some shared state."""
        self.recent_state_bytes = 0
        """``state_bytes`` as of the last ``on_timer``."""
        self.has_slow_clients: Callable[[], bool] = lambda: False
        """Callback that returns whether any client has unread replies."""
        self.has_unread_backlog: Callable[[], bool] = lambda: False
        """Callback that returns whether unread replies take most of the limit."""
        self.evict_slow_clients: Callable[[], bool] = lambda: False
        """Callback that evicts stalled clients, and returns whether others drain a backlog."""
        self.is_oldest: Callable[[object], bool] = lambda _: False
        """Callback that identifies the client for which others may be waiting while they gather."""
        self.has_unsent_replies: Callable[[], bool] = lambda: False
        """Callback that returns whether replies to other nodes are waiting to be sent."""
        self._copies: dict[int, tuple[bytes, float]] = {}
        """Each copy and the time at which it was first counted, by ``id(value)``."""
        self._copied_bytes = 0
        self.gathering: dict[Caller, _Gathered] = {}
        """The clients that gather short values. A connection removes itself when it replies."""
        self._kept: list[_Kept] = []
        self._waiting_to_gather: dict[Batch, _Waiter] = {}
        self._waiting: OrderedDict[Batch, _Waiter] = OrderedDict()
        self._reserved: dict[Batch, int] = {}
        """The bytes reserved for each batch that is being retried."""
        self._favored: ClientRequest | None = None
        """The one request that may exceed the limit."""
        self._progress_at = 0.0

    def resize(self, limit: int) -> None:
        self.limit = limit
        for listener in self.on_resize:
            listener()

    @property
    def reply_limit(self) -> int:
        """The size up to which the replies of a request, or all unread ones, may grow."""
        return self.limit * 3 // 4

    @property
    def state_bytes(self) -> int:
        return sum(source() for source in self.sources)

    @property
    def copied_bytes(self) -> int:
        """Total size of the copies that are still referenced."""
        now = self._now()
        for key, entry in [*self._copies.items()]:
            # The two references are the entry and the argument of getrefcount.
            if getrefcount(entry[0]) <= 2 or now - entry[1] > MAX_AGE_S:
                del self._copies[key]
                self._copied_bytes -= len(entry[0])
        return self._copied_bytes

    def track(self, copies: Iterable[bytes]) -> None:
        """Count the large values in ``copies`` until they are no longer referenced."""
        for value in copies:
            if len(value) >= MIN_COPY_BYTES and id(value) not in self._copies:
                self._copies[id(value)] = value, self._now()
                self._copied_bytes += len(value)

    def admit(
        self, batch: Batch, results: Results, retry: Callable[[Batch], object]
    ) -> Results | None:
        """Count the copies in ``results`` and return the results to use, some maybe postponed.

        Return None if a read batch must wait. ``retry`` is then called once memory is available.
        """
        reserved = self._reserved.pop(batch, None) is not None
        if batch.kind in FOLLOWER_KINDS and results.size >= MIN_BACKLOG_BYTES:
            gathered = self._gather(batch, results, retry)
            if gathered is None:
                return None
            results = gathered
        if self.is_exempt(results):
            return results
        may_wait = not reserved and batch.kind not in MUTATING_KINDS
        results = self._separate(batch, results, is_full=may_wait and self._available_bytes() <= 0)
        if _has_short_values(results):
            copies = []
            untracked_bytes = results.size
        else:
            copies = [*_copies(batch.ops, results, forwarded=bool(batch.sent_to))]
            untracked_bytes = min(results.size, MIN_COPY_BYTES * len(results))
        size = sum(map(len, copies))
        if batch.parts and self.has_unread_backlog():
            size = max(size, untracked_bytes)
        if may_wait and self.postpone(batch, size, retry):
            return None
        self.track(copies)
        return results

    def _gather(
        self, batch: Batch, results: Results, retry: Callable[[Batch], object]
    ) -> Results | None:
        """Like ``admit``, for the requests in ``batch`` that gather many short values."""
        if batch.parts and type(batch.parts[0][0]) is SharedRequest:
            return self._gather_batch(batch, results, retry)
        postponed: list[slice] = []
        postponed_bytes = 0
        for request, indexes, span in () if results.locked else batch.parts:
            caller = request.context.caller
            if caller is None or request.count * LARGE_RESULT_BYTES < MIN_GATHERED_BYTES:
                continue
            size = total_value_bytes(results[span]) * request.count // len(indexes)
            if not MIN_GATHERED_BYTES <= size <= request.count * LARGE_RESULT_BYTES:
                continue
            if (earlier := self.gathering.get(caller)) is not None:
                if not request.has_partial_results:
                    self.gathering[caller] = earlier._replace(size=earlier.size + size)
            elif self._gathering_space() > 0 or self.is_oldest(caller):
                self.gathering[caller] = _Gathered(size, self._now())
            else:
                postponed.append(span)
                postponed_bytes += size
        if not postponed:
            return results
        if len(postponed) == len(batch.parts):
            self._waiting_to_gather[batch] = _Waiter(batch, postponed_bytes, retry)
            return None
        separated = [*results]
        for span in postponed:
            separated[span] = [POSTPONED] * (span.stop - span.start)
        return Results(separated)

    def _gather_batch(
        self, batch: Batch, results: Results, retry: Callable[[Batch], object]
    ) -> Results | None:
        """Like ``_gather``, for the fast path, which keeps ``results`` while a reply needs them."""
        if not MIN_WAITING_BYTES <= results.size <= MIN_COPY_BYTES * len(results):
            return results
        if self._gathering_space() <= 0 and any(x.group == batch.group for x in self._kept):
            self._waiting_to_gather[batch] = _Waiter(batch, results.size, retry)
            return None
        self._kept.append(_Kept(results, batch.group, self._now()))
        return results

    def _gathering_space(self) -> int:
        oldest = self._now() - MAX_KEPT_S
        self._kept = [x for x in self._kept if getrefcount(x.results) > 2 and x.since > oldest]
        size = sum(x.size for x in self.gathering.values())
        return self.limit // GATHERING_DIVISOR - size - sum(x.results.size for x in self._kept)

    def _resume_gathering(self, now: float) -> None:
        for caller, gathered in [*self.gathering.items()]:
            if now - gathered.since > (STALL_S if caller.disconnected else MAX_AGE_S):
                del self.gathering[caller]
        free_bytes = self._gathering_space()
        groups = {each.group for each in self._kept}
        for batch, size, retry in [*self._waiting_to_gather.values()]:
            callers = [request.context.caller for request, _, _ in batch.parts]
            has_begun = any(x in self.gathering or self.is_oldest(x) for x in callers)
            if batch.is_canceled(now):
                del self._waiting_to_gather[batch]
            elif has_begun or free_bytes > 0 or (None in callers and batch.group not in groups):
                groups.add(batch.group)
                free_bytes -= 0 if has_begun else size
                del self._waiting_to_gather[batch]
                retry(batch)

    def is_exempt(self, results: Results) -> bool:
        """Return whether ``results`` neither count as copies nor wait."""
        size = results.size
        if size < MIN_BACKLOG_BYTES:
            return True
        return _has_short_values(results) and not self.has_unread_backlog()

    def postpone(self, batch: Batch, size: int, retry: Callable[[Batch], object]) -> bool:
        """Queue ``batch`` for ``retry`` and return True if its results must wait for memory."""
        requests = [request for request, _, _ in batch.parts]
        min_bytes = MIN_WAITING_BYTES
        if self.has_unread_backlog():
            min_bytes = min(min_bytes, MIN_BACKLOG_BYTES * len(_pipeline_lengths(batch)))
        is_small = size < min_bytes and batch.kind is not BatchKind.SCAN
        if is_small or self._favored in requests:
            return False
        if self._available_bytes() > 0 and not buggify("no memory for large results"):
            return False
        mark("batch waits for memory for large results")
        if not self._waiting:
            self._progress_at = self._now()
        self._waiting[batch] = _Waiter(batch, size, retry)
        if any(request.has_partial_results for request in requests):
            self._waiting.move_to_end(batch, last=False)
        return True

    def _separate(self, batch: Batch, results: Results, *, is_full: bool) -> Results:
        """Postpone the pipelines whose large results do not fit, unless that leaves none.

        The small reads of other clients then do not wait with them. For another node, large values
        fit up to a quarter of the limit, because that node must copy them.
        """
        if batch.kind not in FOLLOWER_KINDS or results.locked:
            return results
        if not is_full and (batch.parts or results.size <= self.limit // 4):
            return results
        free_bytes = 0 if is_full else self.limit // 4
        separated = [*results]
        start = postponed = 0
        min_bytes = MIN_BACKLOG_BYTES if self.has_unread_backlog() else MIN_WAITING_BYTES
        for length in _pipeline_lengths(batch):
            size = total_value_bytes(separated[start : start + length])
            if size >= min_bytes and free_bytes <= 0:
                separated[start : start + length] = [POSTPONED] * length
                postponed += length
            free_bytes -= size
            start += length
        if not 0 < postponed < len(results):
            return results
        mark("large reads separated from small ones")
        return Results(separated)

    def is_backlogged(self) -> bool:
        """Return whether large copies are being sent, so that further ones should wait."""
        return self._draining and self.copied_bytes > self.limit // 4

    @property
    def has_waiting_reads(self) -> bool:
        return bool(self._waiting or self._waiting_to_gather)

    def is_waiting(self, batch: Batch) -> bool:
        return batch in self._waiting or batch in self._waiting_to_gather

    def _available_bytes(self) -> int:
        if self.has_unread_backlog():
            return 0
        limit = self.limit // 2 if self._draining or self.write_bytes else self.limit
        return limit - self.copied_bytes - sum(self._reserved.values())

    @property
    def _draining(self) -> bool:
        """Whether replies are still being sent, so that waiting is likely to free memory."""
        return self.has_slow_clients() or self.has_unsent_replies()

    def on_timer(self) -> None:
        """Resume the batches that wait for memory."""
        now = self._now()
        self.recent_state_bytes = self.state_bytes
        if self.gathering or self._kept or self._waiting_to_gather:
            self._resume_gathering(now)
        if not (self._reserved or self._waiting or self._favored or self._copies):
            return
        self._reserved = {x: size for x, size in self._reserved.items() if not x.is_canceled(now)}
        for batch in [batch for batch in self._waiting if batch.is_canceled(now)]:
            del self._waiting[batch]
        if self._favored and not (self._favored.has_partial_results or self._reserved):
            self._favored = None
        while self._available_bytes() > 0 and self._waiting:
            self._resume(self._waiting.popitem(last=False)[1])
        if not self._waiting:
            return
        if now - self._progress_at >= STALL_S:
            if self.evict_slow_clients():
                self._progress_at = now
                return
        elif self._favored or self._reserved or self._draining:
            return
        _, waiter = self._waiting.popitem(last=False)
        self._favored = waiter.batch.parts[0][0] if waiter.batch.parts else None
        self._resume(waiter)

    def _resume(self, waiter: _Waiter) -> None:
        self._progress_at = self._now()
        self._reserved[waiter.batch] = waiter.size
        waiter.retry(waiter.batch)


def _pipeline_lengths(batch: Batch) -> Sequence[int]:
    return batch.pipeline_lengths() or [1] * len(batch.ops)


def _has_short_values(results: Results) -> bool:
    """Return whether ``results`` count only once they are replies."""
    size = results.size
    return size <= LARGE_BATCH_BYTES and size <= LARGE_RESULT_BYTES * len(results)


def _copies(ops: Iterable[object], results: Iterable[Result], forwarded: bool) -> Iterator[bytes]:
    """Yield the values in ``results`` that are not shared with the local cache."""
    for op, result in zip(ops, results, strict=False):
        if type(op) is Atomic:
            yield from _copies(op.ops, result.parts, forwarded)
        elif type(op) is ReadUnchanged:
            parts: Sequence[Result] = result.parts if forwarded else ()
            yield from (part.value for part in parts if part.value)
        elif result.value and (
            forwarded
            or isinstance(op, (Call, Eval, Scan))
            or (type(op) is Export and result.status is Status.WRONG_TYPE)
        ):
            yield result.value
            if type(op) is Scan:
                yield from (part.value for part in result.parts if part.value)
