"""Execution of ``Scan`` operations, over several ticks if needed."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from raftcache.cache import Machine
from raftcache.cache.command_batch import Results
from raftcache.cache.databases import PREFIXES, name_of
from raftcache.cache.keyspace.scan import candidates, matcher, scan_position
from raftcache.cache.ops import Result, Scan
from raftcache.cache.result_views import ScanPage
from raftcache.cluster.batches import Batch
from raftcache.cluster.replica.interfaces import ReplicaHost, ReplicaState
from raftcache.cluster.slots import SlotMap
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import buggify

MAX_COUNT: Final = 10_000
MAX_BYTES: Final = 4 * 1024 * 1024
"""Approximate limits on the number and the total size of the keys that one ``Scan`` examines."""
REPLY_S_PER_BYTE: Final = 2e-8
"""Charged to the tick, so that large pages are not produced faster than they are sent."""
KEYS_PER_TIME_CHECK: Final = 8
"""Time is checked because long keys and patterns can be 100 times slower to match."""


class Scans:
    """The handler of one replica's ``Scan`` operations. ``hold`` is ``Reader._hold``.

    They run one at a time, because no client is charged for the keys that a paused scan holds.
    """

    def __init__(
        self, replica: ReplicaState, host: ReplicaHost, hold: Callable[[Callable[[], None]], None]
    ) -> None:
        self._hold = hold
        self._replica = replica
        self._runtime = host.runtime
        self._topology = host.topology
        self._queue: deque[tuple[Batch, Iterator[Result | None]]] = deque()

    def serve(self, batch: Batch) -> None:
        op = batch.ops[0]
        assert isinstance(op, Scan)
        steps = scan_steps(lambda: self._replica.machine, op, self._topology.slots)
        self._queue.append((batch, steps))
        if len(self._queue) == 1:
            self._runtime.tick.defer(self._resume, long=True)

    def _resume(self) -> None:
        if self._replica.applying:
            self._hold(self._resume)
            return
        try:
            # Short scans share a turn, because the next one follows all other long work.
            while self._queue and self._advance(*self._queue[0]):
                self._queue.popleft()
                if self._runtime.tick.exhausted or self._replica.applying:
                    break
        except Exception:
            self._queue.popleft()
            raise
        finally:
            if self._queue:
                self._runtime.tick.defer(self._resume, long=True)

    def _advance(self, batch: Batch, steps: Iterator[Result | None]) -> bool:
        """Scan for the rest of the tick, and return whether the attempt has ended."""
        raft = self._replica.raft
        stopped = raft.closed or raft.fail_stop.stop is not None  # the keys may be gone
        if stopped or batch.is_canceled(self._runtime.now()):
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
            return True
        if not self._replica.matches_arc(batch):
            return True
        while (result := next(steps)) is None:
            if self._runtime.tick.exhausted:
                return False
        self._runtime.tick.spend(REPLY_S_PER_BYTE * len(result.value or b""))
        batch.end_attempt(ProposalOutcome.APPLIED, Results([result]))
        return True


def scan_steps(machine: Callable[[], Machine], op: Scan, slots: SlotMap) -> Iterator[Result | None]:
    """Yield None wherever the scan can pause, and finally its result."""
    count = 1 if buggify("page of one key") else min(max(1, op.count), MAX_COUNT)
    matches = matcher(op.pattern, op.slot, op.database, slots.slot_of)
    prefix = PREFIXES[op.database] + op.prefix
    start = PREFIXES[op.database] + op.start
    kind = op.kind.decode("latin-1")
    database_size = machine().cache.size_of(op.database)
    seed = machine().cache.table.seed
    cursor = 0
    next_start = None
    examined = 0
    keys = list[bytes]()
    size = 0
    room = op.max_bytes
    last_rank = -1
    for examined, (rank, key) in enumerate(candidates(lambda: machine().cache.table, op)):
        if examined >= count or size >= MAX_BYTES or (keys and len(key) > room):
            if op.in_key_order:
                next_start = name_of(key)
                break
            if rank != last_rank:  # a cursor cannot point between keys with the same position
                cursor = scan_position(key, seed)
                break
        size += len(key)
        last_rank = rank
        if matches(key) and key.startswith(prefix) and key >= start:
            entry = machine().cache.table.get(key)
            if entry is not None and (not kind or kind == getattr(entry.value, "name", "string")):
                keys.append(key)
                room -= len(key)
        if (examined + 1) % KEYS_PER_TIME_CHECK == 0:
            yield None
    if op.in_key_order:
        yield ScanPage.in_key_order(keys, database_size, next_start=next_start, examined=examined)
    else:
        yield ScanPage.in_hash_order(keys, database_size, cursor=cursor, seed=seed)
