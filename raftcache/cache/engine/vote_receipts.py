"""A group's recent yes votes, from which a node recovers results that it did not receive.

A *vote receipt* outlives its transaction. ``cluster.txn.resolver`` describes the protocol.
"""

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

import msgspec

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.ops import Fence, Result, Status
from raftcache.cache.result_views import FenceResult

RETENTION_MS: Final = 30_000
MAX_BYTES: Final = 8 * 1024 * 1024
"""Memory for the vote receipts of a group. The oldest ones are discarded first."""
RECENT_MS: Final = 2000
TARGET_BYTES: Final = 2 * 1024 * 1024
"""Above this size, only the receipts of the last ``RECENT_MS`` are kept, to cover a failover."""
MAX_RESULT_BYTES: Final = 3 * 1024 * 1024
"""Limits the results in one receipt. A shared evaluation ends once its results reach 1 MB."""
_OVERHEAD_BYTES: Final = 384
_PART_BYTES: Final = 16
"""Typical encoded size of a result without a value."""

_UNKNOWN: Final = Result(Status.UNKNOWN)
_encode: Final = msgspec.msgpack.Encoder().encode


class VoteReceipt(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A yes vote. ``txn``, ``stamps`` and ``manifest`` are those of its ``Prepare``."""

    txn: bytes
    time_ms: int
    parts: bytes
    """The results of the slice's operations, from ``encode_retained``."""
    stamps: tuple[int, int] = (0, 0)
    manifest: bytes = b""

    @property
    def cost(self) -> int:
        return _OVERHEAD_BYTES + len(self.parts) + len(self.manifest)


decode_vote_receipts: Final = msgspec.msgpack.Decoder(list[VoteReceipt]).decode
decode_retained: Final = msgspec.msgpack.Decoder(tuple[Result, ...]).decode


def encode_retained(results: Sequence[Result]) -> bytes:
    """Encode ``results``, replacing the largest with ``UNKNOWN`` to meet ``MAX_RESULT_BYTES``."""
    excess = _size_of([each for each in results if each.value or each.parts]) - MAX_RESULT_BYTES
    if excess <= 0:
        return _encode(results)
    retained = [*results]
    sizes = [_size_of((each,)) for each in results]
    for index in sorted(range(len(sizes)), key=sizes.__getitem__, reverse=True):
        retained[index] = _UNKNOWN
        excess -= sizes[index]
        if excess <= 0:
            break
    return _encode(retained)


def _size_of(results: Sequence[Result]) -> int:
    return total_value_bytes(results) + _PART_BYTES * sum([len(each.parts) for each in results])


class VoteReceipts:
    """The vote receipts and the fence of a group."""

    def __init__(self) -> None:
        self.table: OrderedDict[bytes, VoteReceipt] = OrderedDict()
        """The receipts by vote ID, oldest first."""
        self.bytes = 0
        self.fence = 0
        """The group votes no on a transaction with a stamp up to this one."""
        self.horizon = 0
        """The highest stamp of any discarded receipt."""

    @property
    def last_stamp(self) -> int:
        """The highest stamp that the group has seen."""
        return max(self.fence, self.horizon, *[each.stamps[1] for each in self.table.values()])

    def add(self, receipt: VoteReceipt) -> None:
        """Store ``receipt`` unless its vote has one. The next log entry enforces the limits."""
        if receipt.txn not in self.table:
            self.table[receipt.txn] = receipt
            self.bytes += receipt.cost

    def expire(self, now_ms: int) -> None:
        """Discard the receipts that exceed the limits on age and memory."""
        while self.table:
            oldest = next(iter(self.table.values()))
            retention_ms = RETENTION_MS if self.bytes <= TARGET_BYTES else RECENT_MS
            if self.bytes <= MAX_BYTES and now_ms < oldest.time_ms + retention_ms:
                break
            del self.table[oldest.txn]
            self.bytes -= oldest.cost
            self.horizon = max(self.horizon, oldest.stamps[1])

    def result_of(self, txn: bytes) -> Result:
        """Return the result of a yes vote, or ``UNKNOWN`` if it was not fully retained."""
        if txn not in self.table:
            return _UNKNOWN
        parts = decode_retained(self.table[txn].parts)
        return _UNKNOWN if _UNKNOWN in parts else Result(Status.OK, parts=parts)

    def is_fenced(self, txn: bytes) -> bool:
        """Return whether the fence has passed the transaction since the group voted yes."""
        return txn in self.table and 0 < self.table[txn].stamps[0] <= self.fence

    def raise_fence(self, op: Fence) -> Result:
        self.fence = max(self.fence, op.last)
        found = [
            each
            for each in self.table.values()
            if each.stamps[0] <= op.last and op.first <= each.stamps[1]
        ]
        return FenceResult.build(_encode(found), self.horizon)
