"""Workload for near caches, with the client's real ``NearCache`` class.

Each client process (*holder*) has a clock that drifts. It may process messages late, be paused or
suspended, fork, reconnect, or never acknowledge. Its reads, from memory or not, enter the
linearizability check together with writes of every kind. In addition, these invariants are checked
directly:

- After every log entry and every grant, each valid copy has the committed version of its key.
- A holder's lease ends no later than the leader assumes, and a copy ends before a leader with a
  faster clock could expire its key.
- A leader knows every copy that it could renew, keeps a session while one of its copies is valid,
  renews no lease during a revocation, and proposes no write right after its election.
- No copy of a key is granted while a write to that key is waiting or in flight, or if the key is
  evictable.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

import cachetools
from msgspec.structs import replace
from wsproto import ConnectionType, WSConnection, events

from jepsen_like.checkers.history import Operation
from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.reference import ReferenceModel
from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.workloads.clients import WorkerPool
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.self_checking import TIMEOUT_S, SelfCheckingClient
from raftcache.cache.command_batch import Results
from raftcache.cache.engine.written_keys import ALL_KEYS
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.ops import (
    AcquireLease,
    Append,
    Atomic,
    Clear,
    Delete,
    Expire,
    Idempotent,
    Incr,
    Prepare,
    Result,
    Rewrite,
    Set,
    SetMany,
    Status,
)
from raftcache.client.near import Copy, NearCache
from raftcache.cluster.replica.replica import Replica

PREFIX: Final = "near"
SETTINGS: Final = {
    "near_cache_prefixes": ((PREFIX,),),
    "near_cache_lease": (0.1, 0.2, 0.4),
    "max_near_cache_memory": (3_600, 2**20, 2**20, 2**20),
}
"""Possible values of the node settings for a run with this workload."""
CLOCK_RATES: Final = (0.975, 0.975, 1.02)
"""Possible clock rates of a holder, which are within ``MIN_DRIFT`` of any node's rate."""
MIN_DRIFT: Final = 0.045
"""The lowest ``max_clock_drift`` that a simulated node uses."""
CLOCK_BOOTTIME: Final = 7
"""The ID of Linux's clock that keeps running during a suspend."""
KEYS: Final = 3
MAX_KEY_OPERATIONS: Final = 150
MAX_UNKNOWN: Final = 3
"""Unknown outcomes after which the keys are replaced, so that the history is cheap to check."""
MAX_READS_WITHOUT_HIT: Final = 60
"""Number of lease requests after which at least one read must have been a near cache hit.

A failed request or a change of the settings resets the count.
"""
FIRST_PROCESS: Final = 10**7
"""Process ID of the first operation in the history. Each operation has an ID of its own."""
SET_UNDECLARED: Final = "for i = 2, #ARGV do redis.call('SET', ARGV[i], ARGV[1]) end return 1"
OTHER_WRITES: Final = (
    *("SET {a} 1", "SET {a} 1", "MSETNX {a} 1 {b} 2", "INCR {a}", "APPEND {a} 1", "GETDEL {a}"),
    *("SETRANGE {a} 0 2", "PEXPIRE {a} 300", "GETEX {a} PERSIST", "RENAME {a} {b}", "MOVE {a} 3"),
    *("COPY {a} {b} REPLACE", "BITOP OR {a} {b}", "SORT {a}:none STORE {b}", "UNLINK {a} {b}"),
    *("MULTI; GET {a}; INCR {b}; EXEC", "MULTI; DEL {a}; RPUSH {a} x; PEXPIRE {a} 50; EXEC"),
    *("DELETE /v1/keys?prefix={a}", "POST /v1/keys/{a}/incr", "POST /v1/keys/{a}/expire?ttl=1s"),
)
"""Writes to ``OTHER_KEYS``, which are checked by the invariants but not for linearizability."""
OTHER_KEYS: Final = (f"{PREFIX}:a", f"{PREFIX}:b")


class _Frames:
    """A ``ReplyParser`` for the client's side of a WebSocket."""

    def __init__(self) -> None:
        self.protocol = WSConnection(ConnectionType.CLIENT)
        self._text = ""

    def feed(self, data: bytes) -> list[Any]:
        self.protocol.receive_data(data)
        found: list[Any] = []
        for event in self.protocol.events():
            if not isinstance(event, events.TextMessage):
                found.append(event)
            elif event.message_finished:
                found.append(self._text + event.data)
                self._text = ""
            else:
                self._text += event.data
        return found


class _Holder:
    """A process with a near cache."""

    def __init__(self, cluster: Cluster, rate: float, *, deaf: bool = False) -> None:
        self.rate, self.deaf = rate, deaf
        self.frozen_until = self.suspended_s = 0.0
        self.alive = True
        self.acknowledged = asyncio.Event()
        self.connection: PipelinedConnection | None = None

        def clock_gettime(clock: int) -> float:
            lost_s = 0.0 if clock == CLOCK_BOOTTIME else self.suspended_s
            return (cluster.scheduler.now - lost_s) * self.rate

        self.cache = NearCache(cachetools.LRUCache(2 * KEYS + len(OTHER_KEYS)), clock_gettime)

    def fork(self, cluster: Cluster) -> _Holder:
        """Return a child process that starts with a copy of this process's memory."""
        child = _Holder(cluster, self.rate)
        child.cache = copy.deepcopy(self.cache, {id(self.cache._unforked): b"\0"})
        child.cache.after_fork()
        return child


class NearWorkload(SelfCheckingClient):
    """One writer and several holders. If they are ``alone``, the writer may flush all keys."""

    prefix = PREFIX

    def __init__(
        self,
        cluster: Cluster,
        target: SimTarget,
        checker: StateChecker,
        history: WorkerPool,
        *,
        alone: bool,
    ) -> None:
        super().__init__(target)
        self._cluster, self._scheduler, self._target = cluster, cluster.scheduler, target
        self._checker, self._history, self._alone = checker, history, alone
        self._lease_s = cluster.settings(cluster.names[0]).near_cache_lease
        self._numbers, self._processes = count(), count(FIRST_PROCESS)
        self._keys: list[str] = []
        self._used_keys: list[str] = []
        self._operations = self._unknown = self._requested = self._hits = 0
        self._flush_in_doubt = False
        """Whether a ``FLUSHALL`` with an unknown outcome may still delete any key."""
        self._replace_keys()
        rng = self._random
        self._holders = [
            _Holder(cluster, rng.choice(CLOCK_RATES), deaf=deaf)
            for deaf in (False, alone or rng.random() < 0.5)
        ]
        self._late = rng.choice((0.1, 0.3))
        """Probability that a near cache client processes a response or a revocation late."""
        self._grantors: dict[int, tuple[str, int, Arc]] = {}
        """The node and the term of the leader that created each lease session, by ID."""
        checker.entry_listeners.append(self._on_entry)

    def _replace_keys(self) -> None:
        self._keys = [f"{PREFIX}{next(self._numbers)}" for _ in range(KEYS)]
        self._used_keys += self._keys
        self._operations = self._unknown = 0
        for key in self._keys if self._flush_in_doubt else ():
            self._record("del", key, (), None, self._target.now(), False)

    def start(self) -> None:
        super().start()
        for holder in self._holders:
            self._start_holder(holder)

    def _start_holder(self, holder: _Holder) -> None:
        self._target.spawn(self._listen(holder), sends_requests=False)
        self._target.spawn(self._use(holder))

    def stop(self) -> None:
        """Stop the clients, and check that reads were served from a near cache."""
        super().stop()
        self._configure(changed=False)
        if self._requested >= MAX_READS_WITHOUT_HIT and not self._hits:
            details = f"none of {self._requested} reads that requested a lease led to a hit"
            self._scheduler.violation("near cache never used", details)

    def _record(self, op: str, key: str, args: Any, result: Any, start: int, ok: bool) -> None:
        """Add an operation to the history. ``ok`` is False if its outcome is unknown."""
        if key in OTHER_KEYS:
            return
        end, process = self._target.now() if ok else None, next(self._processes)
        self._history.record(Operation(process, op, key, args, result, start, end, ok or None))
        self._operations += 1

    # -- writes

    async def _step(self) -> None:
        if self._unknown >= MAX_UNKNOWN or self._operations >= MAX_KEY_OPERATIONS:
            self._replace_keys()
        rng = self._random
        if rng.random() < 0.04:
            self._requested = 0
            self._configure(changed=True)
            self._scheduler.call_later(3 * self._lease_s, partial(self._configure, changed=False))
        writes = [self._write() for _ in range(rng.choice((1, 1, 2)))]
        await asyncio.gather(*writes, self._write_other_keys())

    async def _write_other_keys(self) -> None:
        a, b = self._random.sample(OTHER_KEYS, 2)
        text = self._random.choice(OTHER_WRITES).format(a=a, b=b)
        node = self._random.choice(self._target.nodes)
        client = self._target.resp(node)
        with suppress(Rejected, OutcomeUnknown):
            if "/v1/" in text:
                method, path = text.split()
                header = b"Idempotency-Key: near%d\r\n" % next(self._numbers)
                await self._target.http(node, method, path, headers=header * (method == "POST"))
            else:
                await client.send([(*each.split(),) for each in text.split(";")], TIMEOUT_S)
        await client.close()

    async def _write(self) -> None:
        rng, value = self._random, f"v{next(self._numbers)}"
        one, other = rng.sample(self._keys, 2)
        ttl_ms = rng.choice((150, 400, 1000))
        choices: list[tuple[Sequence[str], str, tuple[Any, ...], Sequence[str]]] = [
            ((), "set", (value,), (one,)),
            (("SET", one, value, "PX", str(ttl_ms)), "set", (value, ttl_ms), (one,)),
            (("DEL", one), "del", (), (one,)),
            (("DEL", one, other), "del", (), (one, other)),
            (("MSET", one, value, other, value), "set", (value,), (one, other)),
            (("EVAL", SET_UNDECLARED, "1", other, value, one), "set", (value,), (one,)),
            (("EVAL", SET_UNDECLARED, "0", value, *self._keys), "set", (value,), self._keys),
        ]
        if self._alone and not self._flush_in_doubt:
            choices += 2 * [(("FLUSHALL",), "del", (), self._used_keys)]
        command, op, args, keys = rng.choice(choices)
        node, start, ok = rng.choice(self._target.nodes), self._target.now(), True
        client: Any = self._target.resp(node)
        try:
            if command:
                with self._target.detect_hang(node, command[0]):
                    (reply,) = await client.send([command], TIMEOUT_S)
                client.check_reply(reply)
            else:
                client = self._target.connect(node, rng.choice(self._target.protocols))
                await client.invoke(op, one, args, TIMEOUT_S)
        except (Rejected, OutcomeUnknown) as error:
            self._requested = 0
            # A flush that is rejected in one group may have been applied in another.
            if isinstance(error, Rejected) and keys is not self._used_keys:
                return
            ok, self._unknown = False, self._unknown + 1
            if keys is self._used_keys:
                self._flush_in_doubt = True
        finally:
            await client.close()
        for key in [*keys]:
            self._record(op, key, args, None, start, ok)

    def _configure(self, *, changed: bool) -> None:
        """Change or restore the near cache settings of all running nodes.

        A rolling restart would do the same, but its leader changes would hide most bugs.
        """
        change: dict[str, Any] = {"near_cache_lease": self._lease_s / 2}
        # Without the prefix, the keys could be evicted, which the history does not allow for.
        if not self._cluster.small_memory and self._random.random() < 0.6:
            change = {"near_cache_prefixes": ()}
        for name, node in self._cluster.nodes.items():
            settings = node.settings
            if changed and not self._stopped:
                settings = settings.model_copy(update=change)
                self._cluster.settings_history[name].append(settings)
            node.reports.settings = replace(
                node.reports.settings,
                near_cache_prefixes=tuple(each.encode() for each in settings.near_cache_prefixes),
                near_cache_lease_ms=round(settings.near_cache_lease * 1000),
            )
            node.reports._next_report_at = 0.0

    # -- holders

    async def _run_when_awake(self, holder: _Holder) -> None:
        """Wait while the holder is paused, and sometimes for a random delay."""
        if self._random.random() < self._late:
            await asyncio.sleep(self._random.choice((0.1, 0.3, 1.2)) * self._lease_s)
        if (frozen_s := holder.frozen_until - self._scheduler.now) > 0:
            await asyncio.sleep(frozen_s + 0.02 * self._random.random())

    async def _listen(self, holder: _Holder) -> None:
        while holder.alive and not self._stopped:
            node, frames = self._random.choice(self._target.nodes), _Frames()
            connection = PipelinedConnection(node, frames)
            with suppress(OSError, TimeoutError, OutcomeUnknown):
                holder.connection = await self._target.open(connection, "http")
                try:
                    await self._receive(holder, connection, frames.protocol)
                finally:
                    connection.transport.abort()
            holder.cache.holder = None
            await self._target.think(0.1)

    async def _receive(
        self, holder: _Holder, connection: PipelinedConnection, protocol: WSConnection
    ) -> None:
        def send(event: events.Event) -> None:
            if protocol.state.name in ("CONNECTING", "OPEN"):
                connection.transport.write(protocol.send(event))

        send(events.Request("a", "/v1/leases"))
        while holder.alive:
            event = await connection.reply()
            if isinstance(event, events.RejectConnection | events.CloseConnection):
                return
            if isinstance(event, events.Ping):
                send(event.response())
            if not isinstance(event, str) or (holder.deaf and '"revoke"' in event):
                continue
            await self._run_when_awake(holder)
            self._check_copies(holder)
            if (reply := holder.cache.receive(event)) is not None:
                send(events.TextMessage(reply))
                holder.acknowledged.set()
                if self._random.random() < 0.4:  # a further revocation may be waiting
                    await asyncio.sleep(0.3 * self._lease_s)
        release = events.TextMessage(holder.cache.release())
        if protocol.state.name == "OPEN":
            send(release)
            await connection.reply()

    async def _use(self, holder: _Holder, steps: float = float("inf")) -> None:
        rng = self._random
        while not self._stopped and (steps := steps - 1) > 0:
            await self._target.think(rng.uniform(0.01, 0.06 if self._alone else 0.14))
            if rng.random() < 0.06:
                await self._disturb(holder)
            key = rng.choice((*self._keys, *OTHER_KEYS))
            try:
                if await self._read(holder, key) and rng.random() < 0.3:
                    await self._read(holder, key)
            except (Rejected, OutcomeUnknown):
                self._requested = 0
        holder.alive = False

    async def _disturb(self, holder: _Holder) -> None:
        fault = self._random.choice(("pause", "suspend", "suspend", "fork", *3 * ["reconnect"]))
        if fault == "reconnect" and holder.connection is not None:
            holder.connection.transport.abort()
        elif fault == "fork" and sum(each.alive for each in self._holders) < 3:
            child = holder.fork(self._cluster)
            self._holders = [*(each for each in self._holders if each.alive), child]
            self._target.spawn(self._listen(child), sends_requests=False)
            self._target.spawn(self._use(child, steps=8))
        elif fault in ("pause", "suspend"):
            seconds = self._random.uniform(0.5, 4) * self._lease_s
            holder.frozen_until = self._scheduler.now + seconds
            await asyncio.sleep(seconds)
            holder.suspended_s += seconds * (fault == "suspend")
            self._check_copies(holder)

    async def _read(self, holder: _Holder, key: str) -> bool:
        """Read ``key`` through the near cache, and return whether a request was sent."""
        cache, start = holder.cache, self._target.now()
        self._check_copies(holder)
        if (found := cache.get(key.encode())) is not None:
            self._hits += 1
            self._cluster.counts["near cache hits"] += 1
            self._record("get", key, (), _text(found.value), start, True)
            return False
        if cache.holder is None:
            return False
        node, grant = self._random.choice(self._target.nodes), None
        read = cache.begin_read(key.encode())
        try:
            response = await self._target.http(node, "GET", f"/v1/keys/{key}?holder={cache.holder}")
            if response.status not in (200, 404):
                raise Rejected(f"status {response.status}")
            if response.status == 200:
                read.value, read.version = response.body, int(response.headers[b"etag"][1:-1])
            self._requested += 1
            self._record("get", key, (), _text(read.value), start, True)
            grant = response.headers.get(b"raftcache-lease")
            if grant is not None:
                self._check_ttl(read, grant, int(response.headers.get(b"raftcache-ttl-ms", -1)))
                self._check_waiting_writes()
                if not holder.deaf and self._random.random() < 0.2:
                    await self._await_revocation(holder)
            await self._run_when_awake(holder)
        finally:
            cache.end_read(read, grant)
        if grant is not None:
            self._check_lifetime(read, int(grant.split()[2]))
            self._check_copies(holder)
        return True

    async def _await_revocation(self, holder: _Holder) -> None:
        """Delay the response to a read, so that a near cache revocation may arrive first."""
        holder.acknowledged.clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(holder.acknowledged.wait(), 0.3)

    # -- invariants

    def _on_entry(self, group: int, _index: int, _model: ReferenceModel) -> None:
        for holder in self._holders:
            self._check_copies(holder)
        for node, replica in self._cluster.replicas(group):
            leases = replica.leases
            if not isinstance(leases.on_propose, partial):
                leases.on_propose = partial(self._on_propose, node, replica, leases.on_propose)  # type: ignore[method-assign]
            is_new = node.now() < leases._elected_at + self._lease_s / 2  # the shortest lease
            if is_new and any(ALL_KEYS not in keys for _, keys in leases._in_flight):
                self._scheduler.violation("new leader ignores near cache leases", node.name)

    def _on_propose(
        self, node: SimNode, replica: Replica, on_propose: Callable[..., None], batches: Any
    ) -> None:
        """Request leases on the keys that a new log entry writes, which the leader must deny.

        A holder's own request rarely arrives in the short time before the entry is applied.
        """
        on_propose(batches)
        raft, held = replica.raft, [key.encode() for key in (*self._keys, *OTHER_KEYS)]
        term, index = raft.log.term, raft.log.last_index + 1
        keys = [key for ops in batches for op in ops for key in held if _writes(op, key)]

        def request() -> None:
            if raft.log.term == term and raft.applied_index < index and not raft.closed:
                ops = [AcquireLease(key, holder="probe", node=node.name) for key in keys]
                reads = Results([Result(Status.NOT_FOUND)] * len(ops))
                if any(each.parts for each in replica.leases.grant(ops, reads, 0)):
                    details = f"{node.name} granted one of {keys} before applying entry {index}"
                    self._scheduler.violation("near cache copy granted during a write", details)

        if keys:
            node.process.call_soon(request)

    def _check_copies(self, holder: _Holder) -> None:
        cache = holder.cache
        sessions = {lease: session_id for session_id, lease in cache._leases.items()}
        for key in [*cache.copies]:
            model = self._checker.model_of(key)
            entry = model.entries.get(key)
            version = 0 if entry is None or 0 < entry.deadline <= model.time_ms else entry.version
            stored = cachetools.Cache.__getitem__(cache.copies, key)
            if stored.version != version and cache.get(key) is not None:
                details = f"{key!r} has version {version}, and a valid copy has {stored.version}"
                self._scheduler.violation("stale near cache copy", details)
            session_id = sessions.get(stored.lease, -1)
            valid = cache.now() < min(stored.lease.until, stored.expires_at)
            for node, replica in self._cluster.replicas(self._cluster.slots.group_of(key)):
                leader = node.name, replica.leases._term, replica.machine.cache.arc
                known = {each.id: each for each in replica.leases.sessions.values()}
                if session_id in known:
                    self._grantors[session_id] = leader
                    self._check_session(holder, stored, node, replica, known[session_id])
                elif valid and self._grantors.get(session_id) == leader:
                    details = f"{node.name} has dropped the session of a valid copy of {key!r}"
                    self._scheduler.violation("near cache session dropped early", details)

    def _check_session(
        self, holder: _Holder, stored: Copy, node: SimNode, replica: Replica, session: Any
    ) -> None:
        """Check a copy, whose lease may be awaiting renewal, against the leader's session."""
        violation, key = self._scheduler.violation, stored.key
        if key not in session.keys and key not in session.revoked:
            violation("near cache copy unknown to the leader", f"{key!r} on {node.name}")
        if any(
            session.until > at + replica.leases._lease_s for _, at in session.revocations.values()
        ):
            violation("near cache lease renewed during a revocation", node.name)
        remaining_s = (stored.until - holder.cache.now()) / holder.rate
        assumed_s = (session.until - node.now()) / node.process.clock.rate
        if remaining_s > max(0.0, assumed_s):
            details = f"valid for {remaining_s:.4f} s, {node.name} assumes {assumed_s:.4f} s"
            violation("near cache lease outlasts the leader's", details)
        if remaining_s > 0 and key not in replica.machine.cache.protected:
            violation("near cache copy of an evictable key", f"{key!r} on {node.name}")

    def _check_lifetime(self, read: Copy, ttl_ms: int) -> None:
        if ttl_ms >= 0 and read.until > read.read_at + ttl_ms / 1000:
            details = f"{read.key!r} is cached for longer than the granted {ttl_ms} ms"
            self._scheduler.violation("near cache copy may outlive its key", details)

    def _check_ttl(self, read: Copy, grant: bytes, ttl_ms: int) -> None:
        model = self._checker.model_of(read.key)
        entry, granted_ms = model.entries.get(read.key), int(grant.split()[2])
        if entry is not None and entry.version == read.version and entry.deadline:
            limit_ms = max(0.0, ttl_ms - MIN_DRIFT * (entry.deadline - model.time_ms))
            if not 0 <= granted_ms <= limit_ms:
                details = f"{read.key!r} is granted for {granted_ms} ms, at most {limit_ms} is safe"
                self._scheduler.violation("near cache copy may outlive its key", details)

    def _check_waiting_writes(self) -> None:
        for node in self._cluster.nodes.values():
            for leases in (replica.leases for replica in node.replicas.values()):
                for write in leases._delayed.values():
                    waits = leases.blocks(write.name) and node.now() < write.expires_at
                    if waits and any(write.keys & x.keys for x in leases.sessions.values()):
                        details = f"{node.name} has leased a key in {sorted(map(repr, write.keys))}"
                        self._scheduler.violation("near cache grant delays a write", details)


def _writes(op: Any, key: bytes) -> bool:
    """Return whether ``op`` is known to write ``key`` if its conditions hold."""
    match op:
        case Idempotent():
            return _writes(op.op, key)
        case Prepare():
            return _writes(op.part, key)
        case Atomic():
            return any(_writes(each, key) for each in op.ops)
        case SetMany():
            return key in dict(op.items)
        case Set() | Delete() | Incr() | Append() | Rewrite() | Expire():
            return op.key == key
    return bool(op == Clear())


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode(errors="replace")
