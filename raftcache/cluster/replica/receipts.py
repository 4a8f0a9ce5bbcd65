"""Write receipts, from which a node learns the outcome of single-group writes without a reply.

1. The sender identifies each forwarded batch of writes with an ``Attempt``. The batch may be logged
   only in the attempt's term.
2. Each log entry has a ``WriteReceipt`` for the forwarded operations that it applies.
3. Every replica retains their results, until a later receipt shows that the sender has them. This
   is not replicated state: snapshots and digests omit it.
4. Instead of repeating the batch, the sender has the current leader *resolve* the attempt. A leader
   of a later term has applied every receipt that the attempt will ever have. The leader of the same
   term waits until the batch has ended.
5. Operations without a receipt were not applied, and the sender resubmits them in order. If the
   leader may lack receipts that were logged after the attempt began, their outcome is unknown.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from raftcache.cache.command_batch import Results, decode_results, total_value_bytes
from raftcache.cache.engine.effects import rebase
from raftcache.cache.ops import Attempt, Result, Status, WriteReceipt
from raftcache.cache.result_views import InstalledEffects
from raftcache.raft.group import RaftGroup
from raftcache.runtime.buggify import mark

MAX_REPLY_BYTES: Final = 10 * 1024 * 1024
"""Limit on the replies of one batch that are logged or retained. Any default-size value fits."""
MAX_RETAINED_BYTES: Final = 16 * 1024 * 1024
"""Memory for the results of one group, beyond which the oldest are discarded."""
RETENTION_S: Final = 60
"""The longest timeout of a request. It applies to the last results of an idle or failed sender."""
RECORD_BYTES: Final = 400
"""Memory overhead of a retained receipt."""

OMITTED: Final = Result(Status.UNKNOWN)
"""Replaces an oversized reply."""
_RESUBMIT: Final = Result(Status.LOCKED)


class _Record(msgspec.Struct, gc=False):
    receipt: WriteReceipt
    results: bytes
    """The encoded results of the logged operations."""
    size: int
    log_index: int
    applied_at: float


class WriteReceipts:
    """The results that one replica retains for other nodes."""

    def __init__(self, raft: RaftGroup, now: Callable[[], float], share_bytes: int) -> None:
        self._raft = raft
        self._now = now
        self._share_bytes = share_bytes
        """A lower limit for a small node. The latest receipt may exceed it."""
        self._records: dict[int, deque[_Record]] = {}
        """The records of each sender, in log order."""
        self.bytes = 0
        self._discarded_index = 0
        """The highest log index of a record that was dropped before its sender released it."""

    def record(self, log_index: int, receipt: WriteReceipt, results: Results) -> None:
        """Retain the ``results`` of the logged batch that has ``receipt``."""
        attempt = receipt.attempt
        encoded = encode_replies(results)
        records = self._records.get(attempt.sender)
        if records is None:
            records = self._records[attempt.sender] = deque()
        while records and records[0].receipt.attempt.id < attempt.oldest_id:
            self.bytes -= records.popleft().size
        size = RECORD_BYTES + len(encoded) + len(receipt.replies) + 8 * len(receipt.indexes)
        records.append(_Record(receipt, encoded, size, log_index, self._now()))
        self.bytes += size
        while self.bytes > min(self._share_bytes + size, MAX_RETAINED_BYTES):
            self._discard(min(self._records, key=lambda x: self._records[x][0].log_index))

    def expire(self) -> None:
        cutoff = self._now() - RETENTION_S
        for sender, records in [*self._records.items()]:
            while records and records[0].applied_at < cutoff:
                self._discard(sender)

    def _discard(self, sender: int) -> None:
        record = self._records[sender].popleft()
        self.bytes -= record.size
        self._discarded_index = max(self._discarded_index, record.log_index)
        if not self._records[sender]:
            del self._records[sender]

    def is_final(self, attempt: Attempt) -> bool:
        """Return whether ``attempt`` gets no more receipts, unless this node is executing it.

        The attempt cannot arrive after its ``Resolve``, because a peer's messages stay in order.
        """
        return self._raft.leader_ready and self._raft.log.term >= attempt.term

    def resolve(self, attempt: Attempt, count: int) -> Results:
        """Return ``count`` results. ``LOCKED`` makes the router resubmit an operation."""
        applied = {
            index: result
            for record in self._records.get(attempt.sender, ())
            if record.receipt.attempt == attempt and record.log_index > self._raft.installed_index
            for index, result in _results_of(record)
            if result.status is not Status.LOCKED
        }
        if OMITTED in applied.values():
            mark("receipt omits an oversized reply")
        elif applied:
            mark("lost reply recovered from receipts")
        missing = _RESUBMIT
        if len(applied) < count and not self._has_all_receipts(attempt):
            mark("receipts discarded before resolution")
            missing = Result(Status.UNKNOWN)
        return Results([applied.get(index, missing) for index in range(count)])

    def _has_all_receipts(self, attempt: Attempt) -> bool:
        raft = self._raft
        if not attempt.term:
            return True  # nothing is logged in term 0
        if raft.log.configurations.latest.recovery_term > attempt.term:
            return False  # a forced recovery may have dropped log entries
        return max(raft.installed_index, self._discarded_index) <= attempt.commit_index


def encode_replies(results: Results) -> bytes:
    """Encode ``results``, omitting the largest until the rest is within ``MAX_REPLY_BYTES``."""
    excess = results.size - MAX_REPLY_BYTES
    if excess <= 0:
        return results.encode()
    kept = [*results]
    sizes = sorted((total_value_bytes((each,)), index) for index, each in enumerate(kept))
    while excess > 0 and sizes:
        size, index = sizes.pop()
        kept[index] = OMITTED
        excess -= size
    return Results(kept).encode()


def _results_of(record: _Record) -> Iterator[tuple[int, Result]]:
    """Yield each result in ``record`` with its index in the forwarded batch."""
    receipt = record.receipt
    results: Sequence[Result] = decode_results(record.results)
    if receipt.replies:
        (installed,) = results
        if installed.status is not Status.OK:
            return
        replies = decode_results(receipt.replies)
        shift = InstalledEffects(installed).version_shift
        results = [rebase(each, receipt.version, shift) for each in replies]
    yield from zip(receipt.indexes or range(len(results)), results, strict=True)
