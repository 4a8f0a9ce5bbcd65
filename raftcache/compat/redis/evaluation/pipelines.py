"""The batches that wait for evaluation at a leader, and each client's part of them."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

from raftcache.cache.engine.participant import Lockable
from raftcache.cache.engine.registry import spec_of
from raftcache.cache.ops import POSTPONED, Atomic, Eval, Idempotent, Op
from raftcache.cluster.batches import Batch


class Submission:
    """One attempt to execute a batch of commands at the leader, and its results so far."""

    __slots__ = (
        "arrived",
        "batch",
        "due",
        "ended",
        "held_bytes",
        "ops",
        "pending",
        "pipelines",
        "progress",
        "results",
        "since",
        "unfinished",
    )

    def __init__(self, batch: Batch, now: float) -> None:
        self.batch = batch
        self.ops = [*batch.ops]
        self.results = [POSTPONED] * len(self.ops)
        self.pipelines: list[Pipeline] = []
        start = 0
        for length in batch.pipelines:
            self.pipelines.append(Pipeline(self, start, start + length))
            start += length
        self.unfinished = len(batch.pipelines)
        """Number of client pipelines in the batch that still have operations to apply."""
        self.pending = 0
        """Number of pipelines whose log entry is in flight or whose replies are being encoded."""
        self.progress = False
        """Whether at least one operation of the batch has a final result."""
        self.arrived = now
        self.since = now
        """Monotonic time of the first final result or, until then, of the batch's arrival."""
        self.held_bytes = 0
        self.due = False
        """Whether to return the results so far once no pipeline is ``pending``."""
        self.ended = False


class Pipeline:
    """The operations of one client, as a range of indexes into a batch."""

    __slots__ = (
        "applied",
        "crosses",
        "discarded",
        "evaluated",
        "lock",
        "long_replies",
        "reservation",
        "slow",
        "stop",
        "submission",
    )

    def __init__(self, submission: Submission, start: int, stop: int) -> None:
        self.submission = submission
        self.stop = stop
        self.applied = self.evaluated = start
        """Indexes of the first operations that are not yet applied and evaluated."""
        self.lock: Lockable | None = None
        """The locked key or idempotency session for which the next operation is waiting, if any."""
        self.reservation: Callable[[], bool] | None = None
        """``ReservedError.is_held``, if the next operation has had to wait for blocked clients."""
        self.crosses = False
        """Whether the next operation to evaluate needs a key of another group."""
        self.long_replies: Sequence[Iterator[bytes]] = ()
        """The large replies of evaluated operations that have yet to be encoded."""
        self.discarded = False
        """Whether the latest evaluation was discarded."""
        self.slow = False
        """Whether the next operation has exceeded its trial."""

    def needs_receipt_from(self, index: int) -> bool:
        """Return whether the pipeline was forwarded and has a write at or after ``index``."""
        ops = self.submission.ops
        receipts = self.submission.batch.receipts
        return bool(receipts) and not all(only_reads(ops[x]) for x in range(index, self.stop))


def similar_last(pipelines: Iterable[Pipeline], slow: Op) -> deque[Pipeline]:
    """Order ``pipelines`` by how much their next operation resembles ``slow``.

    The leader cannot tell which connections belong to one client, but their requests are alike.
    """
    traits = _traits(slow)
    return deque(
        sorted(pipelines, key=lambda x: len(traits & _traits(x.submission.ops[x.evaluated])))
    )


def _traits(op: Op) -> set[object]:
    op = op.op if type(op) is Idempotent else op
    return {type(op), *((name, getattr(op, name, None)) for name in ("name", "key", "user", "sha"))}


def only_reads(op: Op) -> bool:
    if type(op) is Atomic:
        return all(map(only_reads, op.ops))
    return op.read_only if type(op) is Eval else spec_of(op).reads
