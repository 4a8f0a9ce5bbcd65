"""A view of the keys of all groups, on which cross-group commands and scripts are evaluated.

A key comes from the local replica if this node leads its group. Any other key is read linearizably.
A collection is then still taken from the local replica, if there is one, so that its elements are
not transferred. After a few such reads from a group, its local replica is recent enough to serve
the remaining keys. A stale value only makes the validation fail.

Without a local replica, a round trip for each of 100,000 keys would exceed ``max_command_time``.
The reader then guesses that further keys are missing, so that the evaluation reveals their names.
It reads them in batches, and the evaluation is repeated (the reconnaissance queries of Thomson et
al., "Calvin", SIGMOD 2012).
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raftcache.cache.engine.apply import read_entry
from raftcache.cache.engine.fiber import checkpoint, checkpointed, wait
from raftcache.cache.engine.sessions import Sessions
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Entry, Table
from raftcache.cache.ops import KEEP_TTL, Change, Effects, Export, Get, Result, Status
from raftcache.cache.result_views import KeyRead
from raftcache.cache.types.allowance import Claim
from raftcache.cache.types.collection import Value, unpack
from raftcache.cache.types.meter import Meter
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn.coordinator import Transactions
from raftcache.cluster.txn.slices import SLICE_BYTES, SLICE_KEYS
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.runtime.buggify import buggify

UNCOMMITTED: Final = 2**55
"""Base of the provisional versions, which each group replaces. No stored key reaches it."""
READ_KEYS: Final = 1024
"""Maximum number of keys that one request prefetches for a cross-group evaluation."""
MAX_SINGLE_READS: Final = 2
"""Undeclared keys per group that are read one at a time before the local follower is used."""
GUESS_AFTER_READS: Final = 128
"""The same for a group without a local replica, before its keys are guessed."""
MAX_GUESSING_RUNS: Final = 2
CATCH_UP_DELAYS_S: Final = (0.0, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1)
"""Delays for the local replica to catch up, after which a value is fetched from the leader."""

_FOUND: Final = (Status.OK, Status.WRONG_TYPE)
_NO_SESSIONS: Final = Sessions()


class ReadFailedError(Exception):
    """A key could not be read. ``result`` is the result of the operation that needed the key."""

    def __init__(self, result: Result) -> None:
        super().__init__(result.status)
        self.result = result


class KeyReader:
    """Fetches and caches keys of any group for one evaluation. It must be used in a fiber.

    Each read gets a copy of ``context``, which the transfer of a large value extends.
    """

    def __init__(
        self,
        transactions: Transactions,
        replicas: Mapping[int, Replica],
        context: RequestContext,
    ) -> None:
        self._runtime = transactions.runtime
        self._router = transactions.router
        self._replicas = replicas
        self._context = context
        self.slots = transactions.slots
        """The evaluation is void if this map is replaced, because a local read may miss a key."""
        self.group_of = self.slots.group_of
        self.found: dict[bytes, tuple[Result, Value | None]] = {}
        """For each key, the result of a ``Get`` and the value, if the key exists."""
        self._single_reads = [0] * transactions.slots.groups
        self._recent: list[Replica | None] = [None] * transactions.slots.groups
        self._guessed: list[bytes] = []
        self._guessing_runs = 0
        self.bytes = 0
        """Size of the values that were transferred."""
        self._in_flight: tuple[RequestContext, float, float] | None = None
        """The context, monotonic start time and original deadline of the read in flight."""

    def stalled_s(self) -> float:
        """Return the seconds since the read in flight last made progress, or 0 if there is none."""
        if self._in_flight is None:
            return 0.0
        context, progress_at, deadline = self._in_flight
        if context.deadline > deadline:
            progress_at = context.deadline - self._router.limits.default_timeout
        return self._runtime.now() - progress_at

    def _replica(self, group: int) -> Replica | None:
        replica = self._replicas.get(group)
        return replica if replica is not None and replica.arc == self.slots.arcs[group] else None

    def has_replica(self, key: bytes) -> bool:
        """Return whether this node has an up-to-date replica of the group of ``key``."""
        replica = self._replica(self.group_of(key))
        return replica is not None and (replica.raft.is_leader or replica.raft.nearly_caught_up)

    def prefetch(self, keys: Collection[bytes]) -> None:
        """Read in parallel the ``keys`` that are not available locally. Failures are ignored."""
        remote = [
            key
            for key in checkpointed(keys)
            if key not in self.found and self._read_local(key) is None
        ]
        for start in range(0, len(remote), READ_KEYS):
            if self.bytes > self._router.limits.work.size // 2:
                break  # the evaluation reads the rest, within its allowance
            ops = [self._operation(key) for key in remote[start : start + READ_KEYS]]
            for op, result in zip(ops, self._submit(ops), strict=True):
                self.add(op, result)
                checkpoint()

    def read_guessed(self) -> bool:
        """Prefetch the guessed keys. Return whether there were any, which voids the evaluation."""
        guessed, self._guessed = self._guessed, []
        self._guessing_runs += 1
        self.prefetch(guessed)
        return bool(guessed)

    def get(self, key: bytes) -> tuple[Result, Value | None]:
        """Return the ``Get`` result and the value of ``key``, or raise ``ReadFailedError``."""
        if key in self.found:
            return self.found[key]
        if (local := self._read_local(key)) is not None:
            self.found[key] = local
        else:
            self._single_reads[self.group_of(key)] += 1
            for op in dict.fromkeys((self._operation(key), Export(key))):
                (result,) = self._submit((op,))
                if self.add(op, result) or result.status not in _FOUND:
                    break
            if key not in self.found:
                known = result.status is not Status.UNKNOWN
                raise ReadFailedError(result if known else Result(Status.UNAVAILABLE))
        if buggify("cross-group evaluation pauses after a read"):
            sleep(self._runtime, self._runtime.random.uniform(0.0, 0.05))
        return self.found[key]

    def add(self, op: Any, result: Result) -> bool:
        """Cache the result of a read, and return whether the key's value is now known."""
        key = op.key
        is_string = result.status is Status.OK
        self.bytes += len(result.value or b"")
        if result.status is Status.NOT_FOUND:
            self.found[key] = result, None
        elif result.status not in _FOUND:
            return False
        elif is_string and result.value is not None:
            self.found[key] = result, result.value
        elif type(op) is Export:
            if result.value is not None:
                collection = Meter(checkpoint).run(unpack, result.value)
                self.found[key] = replace(result, value=None), collection
        elif (local := self._await_version(key, result.version)) is not None:
            self.found[key] = local
        return key in self.found

    def add_locked(self, op: Any, result: Result) -> bool:
        """Like ``add``, for a read that has locked its key. The version must be the locked one."""
        if not self.add(op, result) and type(op) is Export:
            # A vote omits a large collection, and only a stale read does not wait for the lock.
            (exported,) = self._submit((op,), BatchKind.STALE_READ)
            if exported.version == result.version:
                self.add(op, exported)
        return op.key in self.found and self.found[op.key][0].version == result.version

    def _operation(self, key: bytes) -> Get | Export:
        return Get(key) if self.has_replica(key) else Export(key)

    def _submit(
        self, ops: Sequence[Get | Export], kind: BatchKind = BatchKind.READ
    ) -> Sequence[Result]:
        context = replace(self._context)
        self._in_flight = context, self._runtime.now(), context.deadline
        try:
            results: Sequence[Result] = wait(
                partial(self._router.submit, context, ops, read_kind=kind)
            )
        finally:
            self._in_flight = None
        return results

    def _read_local(self, key: bytes) -> tuple[Result, Value | None] | None:
        """Read ``key`` if the local replica is recent enough and no transaction has locked it."""
        replica = self._recent_replica(self.group_of(key))
        if replica is None or key in replica.machine.participant.locks:
            return None
        return _copy(replica, key)

    def _recent_replica(self, group: int) -> Replica | None:
        replica = self._recent[group]
        if replica is None and (replica := self._replica(group)) is not None:
            synchronized = self._single_reads[group] >= MAX_SINGLE_READS
            if not (replica.raft.leader_ready or (synchronized and replica.raft.nearly_caught_up)):
                return None
            self._recent[group] = replica
        return replica

    def table_of(self, key: bytes) -> Table | None:
        """Return the local table from which ``key`` may be taken unless it has an expiration.

        This shortcut lets a script that purges a job queue use 600,000 keys within its deadline.
        """
        replica = self._recent[self.group_of(key)]
        if replica is None or replica.applying or key in self.found:
            return None
        machine = replica.machine
        return None if key in machine.participant.locks else machine.cache.table

    def guess_missing(self, key: bytes) -> bool:
        """Return whether to treat ``key`` as missing until ``read_guessed``."""
        group = self.group_of(key)
        if key in self.found or self._recent[group] or self._guessing_runs >= MAX_GUESSING_RUNS:
            return False
        if self._single_reads[group] >= GUESS_AFTER_READS or buggify("key guessed to be missing"):
            self._guessed.append(key)
            return True
        return False

    def _await_version(self, key: bytes, version: int) -> tuple[Result, Value | None] | None:
        """Read ``key`` locally, after waiting briefly for at least ``version``."""
        for delay_s in CATCH_UP_DELAYS_S:
            if delay_s:
                sleep(self._runtime, delay_s)
            replica = self._replica(self.group_of(key))
            if replica is None:
                break
            local = _copy(replica, key)
            # ``missing_since`` is at least the last version of a missing key.
            if local and (local[0].version or KeyRead(local[0]).missing_since) >= version:
                return local
        return None


def sleep(runtime: Any, seconds: float) -> None:
    """Suspend the current fiber for ``seconds``."""
    wait(lambda finish: runtime.call_later(seconds, finish, None))


def _copy(replica: Replica, key: bytes) -> tuple[Result, Value | None] | None:
    """Read ``key``. Return None during an apply, or if its expiration is not committed."""
    if replica.applying:
        return None
    cache = replica.machine.cache
    entry = cache.table.get(key)
    now_ms = max(replica.clock.now_ms(), cache.time_ms)
    if entry is None:
        return KeyRead.missing(since=cache.table.missing_since(key)), None
    return None if 0 < entry.deadline <= now_ms else (read_entry(cache, entry, now_ms), entry.value)


class ClusterOverlay(Overlay):
    """The keys of all groups, with uncommitted changes. It must be used in a fiber.

    Entries expire by Unix time instead of a group clock, so absolute times stay exact. The groups
    check memory limits and sessions when they vote. ``settings`` is an empty cache with the node's
    limits.
    """

    all_groups = True

    def __init__(self, reader: KeyReader, settings: Cache, now_ms: int, claim: Claim) -> None:
        self._reader = reader
        super().__init__(
            settings, _NO_SESSIONS, (), now_ms, 0, UNCOMMITTED, lambda key: True, claim
        )
        self.deferred = None
        self._dates: set[str] = set()
        """The Unix expiration times of the stored keys that the commands have accessed."""

    @property
    def used_keys(self) -> Collection[bytes]:
        """The keys that were read or written."""
        return self._stored.keys()

    def _temporary_bytes(self) -> int:
        return super()._temporary_bytes() + self._reader.bytes

    def _fetch(self, key: bytes) -> Entry | None:
        if (table := self._reader.table_of(key)) is not None:
            entry = table.get(key)
            if entry is None or not entry.deadline:
                return entry
        elif self._reader.guess_missing(key):
            return None
        read, value = self._reader.get(key)
        if value is None:
            return None
        expires_at_ms = KeyRead(read).expires_at_ms
        deadline = self.cache.time_ms + max(read.ttl_ms, 1) if expires_at_ms else 0
        self._dates.add(str(expires_at_ms))  # clients could choose integers that collide
        flags = read.flags if type(value) is bytes else 0
        return Entry(value, read.version, deadline, flags, expires_at_ms, read.token)

    def _missing_since(self, key: bytes) -> int:
        if key in self._pending:
            return self._version
        read, value = self._reader.get(key)
        if value is not None:  # created since ``_fetch``
            return self._version
        return KeyRead(read).missing_since

    def _can_refer(self, key: bytes, source: bytes) -> bool:
        return self._reader.group_of(key) == self._reader.group_of(source)

    def _change_of(self, key: bytes, pending: Any) -> Change:
        change = super()._change_of(key, pending)
        new = pending.entry
        old = self._stored[key]
        if new is None or not new.deadline:
            return change
        if old is not None and (old.deadline, old.date) == (new.deadline, new.date):
            return replace(change, ttl_ms=KEEP_TTL)
        # An expiration that was inherited, as by a rename, keeps its remaining TTL, because groups
        # may convert the same Unix time differently.
        keeps_ttl = not new.date or str(new.date) in self._dates
        return change if keeps_ttl else replace(change, ttl_ms=0)

    def parts(self) -> list[tuple[int, Effects]]:
        """Split the effects into slices, in group order."""
        whole = self.effects(list_reads=True)
        group_of = self._reader.group_of
        parts: dict[int, list[_Part]] = {}
        part_of: dict[bytes, _Part] = {}

        def assign(key: bytes, size: int, first: bool = False) -> _Part:
            if key not in part_of:
                own = parts.setdefault(group_of(key), [_Part()])
                if not first and (own[-1].keys >= SLICE_KEYS or own[-1].size >= SLICE_BYTES):
                    own.append(_Part())
                    checkpoint()
                part_of[key] = own[0 if first else -1]
            part = part_of[key]
            part.keys += 1
            part.size += len(key) + size
            return part

        for change in checkpointed(whole.changes):  # a part validates the sources of its changes
            if change.source is not None and change.source != change.key:
                assign(change.key, 0, first=True)
                assign(change.source, 0, first=True)
        for change in whole.changes:
            size = sum(map(len, (change.value, *change.splices, *(x for _, x in change.edits))))
            assign(change.key, size).fields["changes"].append(change)
        for read in checkpointed(whole.reads):
            assign(read[0], 0).fields["reads"].append(read)
        for key in checkpointed(whole.missed):
            assign(key, 0).fields["missed"].append(key)
        for event in checkpointed(whole.events):
            assign(event[1], 0).fields["events"].append(event)
        for lease in whole.leases:
            assign(lease[0], 0).fields["leases"].append(lease)
        result: list[tuple[int, Effects]] = []
        for group in sorted(parts):
            for part in parts[group]:
                checkpoint()
                steps = whole.steps if "changes" in part.fields else 0
                fields: Any = {name: tuple(items) for name, items in part.fields.items()}
                if not result:
                    fields |= {"hits": whole.hits, "misses": whole.misses}
                fields["needs_memory"] = whole.needs_memory
                result.append((group, Effects(UNCOMMITTED, steps, None, whole.unix_ms, **fields)))
        return result


class _Part:
    """A builder for one group's share of the changes made by cross-group commands."""

    def __init__(self) -> None:
        self.fields: dict[str, list[Any]] = defaultdict(list)
        self.keys = self.size = 0
