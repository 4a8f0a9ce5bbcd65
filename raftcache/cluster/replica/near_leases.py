"""The leases under which clients serve keys from a near cache (a cache in their own memory).

The leader proposes no write to a key while a client may still use a copy of that key. Every valid
copy therefore has the committed value, and neither the log nor the followers know about leases.
This is the protocol of Gray and Cheriton (SOSP 1989), with one lease for all of a client's copies
in a group (Yin et al., "Volume Leases", 1999). The client is called the *holder*.

1. The leader grants a copy with a linearizable read, unless a write to the key is waiting or in
   flight. It adds the key to the holder's *session* and renews the session's lease.
2. Before it proposes a write, the leader revokes the copies of the written keys. The write waits
   until each holder has acknowledged the revocation or its lease has expired.
3. A session with an unacknowledged revocation is not renewed, and is eventually dropped.
4. A new leader has no sessions, so it delays writes to cacheable keys for one lease duration.

Any message may be lost, which only makes a write wait. ``client.near`` is the holder's side.
``near_eviction`` describes how these keys are evicted.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, chain, pairwise
from typing import Any, Final, Protocol

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, Results, find_prefixed_writes
from raftcache.cache.engine.written_keys import ALL_KEYS, written_keys
from raftcache.cache.errors import KeyLockedError
from raftcache.cache.ops import AcquireLease, Configure, Effects, Eval, Result, Status
from raftcache.cache.result_views import LeaseGrant
from raftcache.cluster.batches import Batch, sub_batch
from raftcache.cluster.messages import RevocationAck, RevokeCopies
from raftcache.cluster.replica.evaluator import Evaluator
from raftcache.cluster.replica.near_holders import NearHolders
from raftcache.raft.group import RaftGroup
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.tick import DISPATCH

IDLE_LEASES: Final = 120
"""Lease durations for which an expired session is kept."""
ACK_LEASES: Final = 2
"""Lease durations after which a session with an unacknowledged revocation is dropped."""
MAX_WAIT_S: Final = 0.25
"""After this wait, a batch ends as ``LOCKED``, so that the leader does not seem unresponsive."""
RESERVED_S: Final = 2.0
"""Time for which a delayed write keeps its keys out of near caches until it is retried."""
MAX_COOLDOWN_S: Final = 0.1
"""Maximum time without grants after a delayed write, in which other waiting writes proceed."""
MAX_REVOKED_BYTES: Final = 64 * 1024
"""A larger revocation drops all of the holder's keys of the group instead."""
COPY_BYTES: Final = 100
SESSION_BYTES: Final = 1000
"""Estimated memory of a session. Each key adds ``COPY_BYTES`` and its length."""

_CACHEABLE: Final = (Status.OK, Status.NOT_FOUND)
_LOCKED: Final = Result(Status.LOCKED)

Keys = frozenset[bytes | None]
"""A set of keys, in which ``ALL_KEYS`` represents every key of the group."""


class Grantor(Protocol):
    """The replica interface that ``NearLeases`` requires."""

    id: int
    machine: Machine
    raft: RaftGroup
    evaluator: Evaluator
    applying: bool

    @property
    def busy(self) -> bool:
        """Whether a large command is delaying writes."""
        ...


class _LeaseSession:
    """The keys that this leader has allowed one client to keep in its near cache."""

    def __init__(self, session_id: int, op: AcquireLease) -> None:
        self.id = session_id
        self.holder = op.holder
        self.node = op.node
        self.user = op.user
        self.until = 0.0
        """Monotonic time at which the client's near cache lease expires."""
        self.keys: set[bytes | None] = set()
        """The keys that the client may have in its near cache, and that have not been revoked."""
        self.revoked: set[bytes | None] = set()
        """The keys of the unacknowledged revocations."""
        self.revocations: dict[int, tuple[Keys, float, int]] = {}
        """The keys, send time and size of each unacknowledged revocation, oldest first."""
        self.bytes = 0
        self.retired = False
        """Whether grants have stopped, so that the session can be freed when it expires."""
        self.delays_write = False
        """Whether a write has had to wait for this client to drop a key from its near cache."""

    def blocks(self, keys: Keys, now: float) -> bool:
        """Return whether the holder may still read a revoked key among ``keys``."""
        if now >= self.until:
            return False
        return bool(self.revoked) if ALL_KEYS in keys else not self.revoked.isdisjoint(keys)


class _DelayedWrite:
    """The waiting writes to a set of keys. Grants stop, so that readers cannot starve them."""

    __slots__ = ("expires_at", "keys", "name", "sessions", "since", "unwritten")

    def __init__(self, name: str, keys: Keys, now: float) -> None:
        self.name = name
        self.keys = keys
        self.since = now
        self.sessions: Sequence[_LeaseSession] = ()
        """The near cache clients whose acknowledgments the writes are waiting for."""
        self.unwritten: set[bytes | None] = set()
        """The keys whose delayed writes have not been proposed yet."""
        self.expires_at = now
        """Monotonic time from which clients may cache the keys again."""


class NearLeases:
    """The near cache leases of one group, which only the leader tracks."""

    def __init__(
        self,
        replica: Grantor,
        holders: NearHolders,
        resubmit: Callable[[Batch], None],
        max_drift: float,
        max_bytes: int,
    ) -> None:
        self._replica = replica
        self._holders = holders
        self._resubmit = resubmit
        self._runtime = holders.runtime
        self._counters = holders.counters
        self._max_drift = max_drift
        self._max_bytes = max_bytes
        self._term = -1
        """The term in which this replica is the leader, or -1 if it is not the leader."""
        self._elected_at = 0.0
        self._settings = replica.machine.settings
        self.prefixes: tuple[bytes, ...] = ()
        self._lease_s = 0.0
        self.sessions: dict[str, _LeaseSession] = {}
        self.bytes = 0
        """Estimated memory of ``sessions``."""
        self._delayed: dict[Keys, _DelayedWrite] = {}
        self._delayed_by_name: dict[object, _DelayedWrite] = {}
        self._delayed_by_key: dict[bytes | None, dict[_DelayedWrite, None]] = {}
        self._waiting: list[tuple[Batch, float, list[_DelayedWrite]]] = []
        """The batches that wait as a whole, each with its start time and delayed writes."""
        self._in_flight: deque[tuple[int, Keys]] = deque()
        """The log index and cacheable keys of each unapplied write."""
        self._next_sweep_at = 0.0

    def update(self) -> None:
        """Adapt to a change of the replica's role, term or settings."""
        raft = self._replica.raft
        settings = self._replica.machine.settings
        term = raft.log.term if raft.is_leader and not raft.closed else -1
        if term != self._term:
            self._term = term
            self._elected_at = self._runtime.now()
            self.sessions = {}
            self.bytes = 0
            self._in_flight.clear()
            self._delayed = {}
            self._delayed_by_name = {}
            self._delayed_by_key = {}
            waiting, self._waiting = self._waiting, []
            for_each(waiting, lambda each: each[0].end_attempt(ProposalOutcome.NOT_APPLIED))
        if settings is self._settings:
            return
        if self._differs(settings):
            # All copies were revoked. New copies must not inherit a longer lease from before.
            self.sessions = {}
            self.bytes = 0
        if term >= 0 and settings.near_cache_prefixes:
            # The entries in flight were checked against the previous prefixes.
            self._in_flight.append((raft.log.last_index, frozenset((ALL_KEYS,))))
        self._settings = settings
        self.prefixes = settings.near_cache_prefixes
        self._lease_s = settings.near_cache_lease_ms / 1000

    def reset(self) -> None:
        """Start again as after an election, because the group's arc has changed."""
        self._term = -2
        self.update()

    def _differs(self, new: Configure) -> bool:
        old = self._settings
        return (
            new.near_cache_prefixes != old.near_cache_prefixes
            or new.near_cache_lease_ms != old.near_cache_lease_ms
        )

    # -- grants

    def grant(self, ops: Iterable[Any], results: Results, now_ms: int) -> Results:
        """Add leases to the cacheable results, which were read at group clock ``now_ms``."""
        self.update()
        if not self._replica.raft.leader_ready:
            return results
        self._forget_applied()
        pairs = zip(ops, results, strict=True)
        return Results([self._grant(op, read, now_ms) for op, read in pairs])

    def _grant(self, op: object, read: Result, now_ms: int) -> Result:
        if type(op) is not AcquireLease:
            return read
        mark("near cache lease requested")
        key = op.key
        cache = self._replica.machine.cache
        now = self._runtime.now()
        if read.status not in _CACHEABLE or not key.startswith(self.prefixes):
            return read
        if self._is_in_flight(key) or self._is_delayed(key, now):
            mark("near cache copy not granted during a write")
            return read
        ttl_ms = read.ttl_ms
        if ttl_ms >= 0:
            # A later leader may have advanced the group clock at its own rate since the last entry.
            margin_ms = self._max_drift * (ttl_ms + max(0, now_ms - cache.time_ms))
            ttl_ms = max(0, int(ttl_ms - margin_ms) - 1)
        session = self._session_for(op)
        if session is None:
            return read
        lease_ms = 0
        if not session.revocations:
            session.until = now + self._lease_s
            lease_ms = int(1000 * self._lease_s * (1 - self._max_drift))
        self._counters.grants += 1
        return LeaseGrant.build(read, session_id=session.id, lease_ms=lease_ms, copy_ttl_ms=ttl_ms)

    def _is_in_flight(self, key: bytes) -> bool:
        return any(key in keys or ALL_KEYS in keys for _, keys in self._in_flight)

    def _is_delayed(self, key: bytes, now: float) -> bool:
        writes = chain(self._delayed_by_key.get(key, ()), self._delayed_by_key.get(ALL_KEYS, ()))
        return any(now < write.expires_at for write in writes)

    def _forget_applied(self) -> None:
        in_flight = self._in_flight
        raft = self._replica.raft
        while in_flight and in_flight[0][0] <= raft.applied_index:
            in_flight.popleft()

    def _session_for(self, op: AcquireLease) -> _LeaseSession | None:
        """Add the key to the holder's session and return that, or None if it is denied."""
        session = self.sessions.get(op.holder)
        limits = self._holders.limits
        key = op.key
        if not self._holders.is_reachable(op.node) or op.user in self._holders.suspended:
            return None
        if session is not None and (session.retired or key in session.revoked):
            return None
        if session is not None and key in session.keys:
            return session
        if self.bytes >= self._max_bytes or (
            session is None and len(self.sessions) >= limits.max_near_cache_holders
        ):
            mark("near cache copy not granted because of a limit")
            self._counters.limited += 1
            return None
        if session is None:
            session = self.sessions[op.holder] = _LeaseSession(
                self._runtime.random.getrandbits(63), op
            )
            self._charge(session, SESSION_BYTES)
        session.keys.add(key)
        self._charge(session, COPY_BYTES + len(key))
        return session

    def _charge(self, session: _LeaseSession, size: int) -> None:
        session.bytes += size
        self.bytes += size

    # -- writes

    def admit(self, batches: Iterable[Batch]) -> list[Batch]:
        """Return the parts of ``batches`` that may be proposed, and revoke for the others.

        A pipeline waits as a whole, which keeps its order.
        """
        self.update()
        admitted = (self._admit(batch) for batch in batches)
        return [batch for batch in admitted if batch is not None]

    def _admit(self, batch: Batch) -> Batch | None:
        ops = batch.ops
        written = self._written(ops)
        if not written:
            return batch
        count = len(ops)
        now = self._runtime.now()
        lengths = batch.pipeline_lengths()
        free: list[int] = []
        delayed: list[_DelayedWrite] = []
        for start, stop in pairwise((0, *accumulate(lengths)) if lengths else range(count + 1)):
            keys = frozenset(key for index in range(start, stop) for key in written.get(index, ()))
            if keys and (write := self._revoke(keys, now)) is not None:
                delayed.append(write)
            else:
                free += range(start, stop)
        if not delayed:
            return batch
        if free:
            mark("batch split around a write blocked by a near cache lease")
            return sub_batch(batch, free)
        if type(ops[0]) is Effects:  # the evaluator repeats the commands, and parks those that wait
            mark("near cache lease granted while a write to its key was evaluated")
            batch.end_attempt(ProposalOutcome.APPLIED, Results([_LOCKED] * count))
        else:
            self._waiting.append((batch, now, delayed))
        return None

    def _written(self, ops: CommandBatch) -> dict[int, list[bytes | None]]:
        """Return the near-cacheable keys that each operation may change, by operation index."""
        prefixes = self.prefixes
        staged = self._replica.machine.cache.staged
        written = {}
        for index in find_prefixed_writes(ops, prefixes):
            op = ops[index]
            if type(op) is Configure:
                keys: list[bytes | None] = [ALL_KEYS] if self._differs(op) else []
            else:
                keys = written_keys(op, prefixes, staged)
            if keys:
                written[index] = keys
        return written

    def on_propose(self, batches: Iterable[CommandBatch]) -> None:
        """Block grants of the keys that the next log entry writes, until it is applied."""
        self.update()
        keys = frozenset(key for ops in batches for x in self._written(ops).values() for key in x)
        if not keys:
            return
        self._forget_applied()
        self._in_flight.append((self._replica.raft.log.last_index + 1, keys))
        now = self._runtime.now()
        by_key = self._delayed_by_key
        for write in {x: None for key in keys.intersection(by_key) for x in by_key[key]}:
            if write.unwritten and not self._blocks(write, now):
                for session in write.sessions:
                    if session.revocations and session.until <= now:
                        self._holders.note_ignored(session.user, session.until, self._lease_s)
                write.unwritten -= keys
                if not write.unwritten:
                    self._counters.wait_seconds.observe(now - write.since)
                    write.expires_at = now + min(now - write.since, MAX_COOLDOWN_S)

    def check_changes(self, changed: Iterable[bytes]) -> None:
        """Revoke the keys that a command changes. Raise ``KeyLockedError`` if it must wait."""
        prefixes = self.prefixes
        keys: Keys = frozenset([key for key in changed if key.startswith(prefixes)])
        if keys and (write := self._revoke(keys, self._runtime.now())) is not None:
            mark("command or script waits for a near cache lease to end")
            raise KeyLockedError(write.name)

    def revoke_ahead(self, ops: Iterable[Any]) -> None:
        """Revoke the declared keys of a waiting pipeline, so that it waits for only one lease."""
        now = self._runtime.now()
        prefixes = self.prefixes
        writes = (op for op in ops if not (type(op) is Eval and op.read_only))
        keys = frozenset(key for op in writes for key in written_keys(op, prefixes)) - {ALL_KEYS}
        if keys and self._revoke(keys, now) is None:
            self._delay(keys, now)

    def blocks(self, lock: object) -> bool:
        """Return whether a write must still wait for near cache leases to be revoked or to expire.

        ``lock`` is the ``key`` of the ``KeyLockedError`` that ``check_changes`` raised.
        """
        write = self._delayed_by_name.get(lock)
        return write is not None and self._blocks(write, self._runtime.now())

    def _blocks(self, write: _DelayedWrite, now: float) -> bool:
        return self._is_new_leader(now) or any(x.blocks(write.keys, now) for x in write.sessions)

    @property
    def has_unknown_copies(self) -> bool:
        """Whether clients may still use copies that an earlier leader has granted."""
        self.update()
        return bool(self.prefixes) and self._is_new_leader(self._runtime.now())

    def _is_new_leader(self, now: float) -> bool:
        """Return whether a near cache lease from an earlier leader may still be valid.

        A client counts its lease from the time at which it sent the request, and the earlier leader
        confirmed its leadership after that time. Every such lease therefore began before this
        replica was elected.
        """
        return now < self._elected_at + self._lease_s

    # -- eviction

    def held(self, keys: Iterable[bytes]) -> set[bytes | None]:
        """Return those of ``keys`` that a client has in its near cache or may still read there."""
        wanted = set[bytes | None](keys)
        now = self._runtime.now()
        found = set[bytes | None]()
        for session in self.sessions.values():
            found |= wanted & session.keys
            if now < session.until:
                found |= wanted & session.revoked
        return found

    # -- revocations

    def _revoke(self, keys: Keys, now: float) -> _DelayedWrite | None:
        """Revoke ``keys`` and return the delayed write, or None if it need not wait."""
        blocking = self.revoke_copies(keys, now)
        if not blocking and not self._is_new_leader(now):
            return None
        for session in blocking:
            session.delays_write = True
        write = self._delay(keys, now)
        write.sessions = blocking
        return write

    def revoke_copies(self, keys: Keys, now: float) -> list[_LeaseSession]:
        """Revoke ``keys`` and return the sessions whose holders may still read one of them."""
        everything = ALL_KEYS in keys
        blocking = []
        messages: dict[tuple[str, Keys], RevokeCopies] = {}
        for session in self.sessions.values():
            if session.keys and (everything or not keys.isdisjoint(session.keys)):
                revoked, sent, size = self._take_copies(session, keys)
                message = messages.get((session.node, sent))
                if message is None:
                    listed = None if ALL_KEYS in sent else sorted(x or b"" for x in sent)
                    message = messages[session.node, sent] = RevokeCopies(
                        self._replica.id, self._runtime.random.getrandbits(63), listed, []
                    )
                message.holders.append(session.holder)
                session.revocations[message.id] = revoked, now, size
                session.revoked |= revoked
            if session.revoked and session.blocks(keys, now):
                blocking.append(session)
        for (node, _), message in messages.items():
            self._counters.revocations += len(message.holders)
            if not buggify("near cache revocation lost"):
                self._holders.send(node, message)
        return blocking

    def _take_copies(self, session: _LeaseSession, keys: Keys) -> tuple[Keys, Keys, int]:
        """Remove ``keys`` from a session. Return those removed, those to send, and the size.

        The former are never ``ALL_KEYS``, so a holder cannot delay writes to keys that it never
        had. They stay in memory, and charged, until the acknowledgment.
        """
        held = keys.intersection(session.keys)
        size = sum(COPY_BYTES + len(key or b"") for key in held)
        if ALL_KEYS in keys or size > MAX_REVOKED_BYTES or buggify("whole near cache revoked"):
            held = frozenset(session.keys)
            session.keys = set()
            pending = sum(each[2] for each in session.revocations.values())
            return held, frozenset((ALL_KEYS,)), session.bytes - SESSION_BYTES - pending
        session.keys -= held
        return held, held, size

    @property
    def _reserved_s(self) -> float:
        return RESERVED_S + self._replica.raft.network.slack_s

    def _delay(self, keys: Keys, now: float) -> _DelayedWrite:
        """Record that a write to ``keys`` has to wait, and stop granting leases on these keys."""
        mark("write waits for a near cache lease to end")
        write = self._delayed.get(keys)
        if write is None:
            name = f"near cache {self._runtime.random.getrandbits(63)}"
            write = self._delayed[keys] = _DelayedWrite(name, keys, now)
            self._delayed_by_name[name] = write
            for key in keys:
                self._delayed_by_key.setdefault(key, {})[write] = None
        if not write.unwritten:
            write.since = now
        write.unwritten = {*keys}
        write.expires_at = now + self._lease_s + self._reserved_s
        return write

    def on_ack(self, ack: RevocationAck) -> None:
        mark("near cache revocation acknowledged")
        session = self.sessions.get(ack.holder)
        if session is not None and ack.id in session.revocations:
            keys, _, size = session.revocations.pop(ack.id)
            session.revoked -= keys
            self._charge(session, -size)
            if not session.revocations:
                self._count_timeout(session)
            self._runtime.tick.schedule(DISPATCH, self._resume)

    def on_release(self, holder: str) -> None:
        """Discard the leases of a client that has stopped using its near cache."""
        if (session := self.sessions.get(holder)) is not None:
            session.until = 0.0
            session.delays_write = False
            self._drop(session)
            self._runtime.tick.schedule(DISPATCH, self._resume)

    def _count_timeout(self, session: _LeaseSession) -> None:
        if session.delays_write and self._runtime.now() >= session.until:
            self._counters.record_timeout(session.user)
        session.delays_write = False

    def _resume(self) -> None:
        """Resume the writes that are no longer blocked by near cache leases."""
        now = self._runtime.now()
        waiting = self._waiting
        self._waiting = []
        ready = list[Batch]()
        overdue = list[Batch]()
        for batch, since, writes in waiting:
            if not all(self._blocks(write, now) for write in writes):
                ready.append(batch)
            elif now - since >= MAX_WAIT_S:
                overdue.append(batch)
            else:
                self._waiting.append((batch, since, writes))
        for_each(ready, self._resubmit)
        if self._replica.evaluator.blocked:
            self._replica.evaluator.release()
        for_each(
            overdue,
            lambda x: x.end_attempt(ProposalOutcome.APPLIED, Results([_LOCKED] * len(x.ops))),
        )

    # -- maintenance

    @property
    def idle(self) -> bool:
        return not (self._waiting or self._delayed)

    def on_timer(self) -> None:
        """Resume unblocked writes and drop unused sessions."""
        self.update()
        self._forget_applied()
        if self._waiting:
            self._resume()
        now = self._runtime.now()
        if self._delayed:
            self._expire_delayed(now)
        if self.sessions and now >= self._next_sweep_at:
            self._next_sweep_at = now + self._lease_s
            self._sweep(now)

    def _expire_delayed(self, now: float) -> None:
        busy = self._replica.busy
        for write in [*self._delayed.values()]:
            if busy and write.unwritten:  # the large command in progress may be this write
                write.expires_at = max(write.expires_at, now + self._reserved_s)
            elif now >= write.expires_at:
                del self._delayed[write.keys], self._delayed_by_name[write.name]
                for key in write.keys:
                    del self._delayed_by_key[key][write]
                    if not self._delayed_by_key[key]:
                        del self._delayed_by_key[key]

    def _sweep(self, now: float) -> None:
        """Drop unneeded expired sessions, and retire the largest if memory is still short."""
        limits = self._holders.limits
        lease_s = self._lease_s
        full = self.bytes >= self._max_bytes or len(self.sessions) >= limits.max_near_cache_holders
        idle_s = lease_s * (1 if full else IDLE_LEASES)
        for session in [each for each in self.sessions.values() if now >= each.until]:
            revoked_at = next((at for _, at, _ in session.revocations.values()), now)
            unresponsive = now - revoked_at >= ACK_LEASES * lease_s
            if unresponsive or session.retired or now - session.until >= idle_s:
                self._drop(session)
        if self.bytes >= self._max_bytes:
            mark("lease of the largest near cache no longer renewed")
            max(self.sessions.values(), key=lambda each: each.bytes).retired = True

    def _drop(self, session: _LeaseSession) -> None:
        self._count_timeout(session)
        del self.sessions[session.holder]
        self.bytes -= session.bytes
