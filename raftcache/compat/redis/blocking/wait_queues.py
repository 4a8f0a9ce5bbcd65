"""Queues of the clients that are blocked on a group's keys, kept by the group's leader in arrival
order.

After each command that it evaluates, the leader serves the first clients of the keys that have
become ready, as Redis does. It evaluates their commands on the same ``Overlay`` (``_Serving``), so
a push and the resulting pop share a log entry, and no other command sees the element. Keys that
become ready without an evaluation, such as by a cross-group commit, are served at the start of the
next one.

The leader cannot execute a pop whose keys span groups, and does not execute one for a node that may
have failed. It instead *reserves* the elements and wakes the client, which attempts the command
itself. Commands that could remove the reserved elements wait meanwhile.

The queues are not replicated. The client's node registers its clients with each new leader.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Final

from raftcache.cache.command_batch import CommandBatch, Results
from raftcache.cache.engine.fiber import checkpoint
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.registry import OPERATIONS, keys_used, needs_memory
from raftcache.cache.errors import KeyLockedError
from raftcache.cache.ops import Atomic, Execute, Idempotent, Restore, Result, Status
from raftcache.cache.types.collection import WaitCondition
from raftcache.cluster.batches import Batch, size_of
from raftcache.cluster.messages import BatchKind, Wait, WaitUpdate, Wakeup
from raftcache.cluster.replica.replica import Replica
from raftcache.compat.redis.commands.blocking import available, has_wrong_type
from raftcache.compat.redis.evaluation.evaluator import CommandEvaluator
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.raft.proposals import ProposalOutcome
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import DISPATCH

GRACE_S: Final = 0.5
"""Time that a woken client has to finish or block again before it loses its reservation."""
MAX_SILENCE_S: Final = 0.3
"""Nothing is popped for a node that is silent this long, because the elements could be lost."""
MAX_SERVED_BYTES: Final = 4 * 1024 * 1024
"""Limits the replies to blocked clients per evaluation. The others are woken to retry."""
MAX_SERVED_ELEMENTS: Final = 4096
"""A client that would pop more is woken instead, so that its reply can be sent in fragments."""
MAX_KEYS_PER_TICK: Final = 256

WAIT_BYTES: Final = 600
AWAITED_BYTES: Final = 700
"""Estimated memory per awaited key, excluding the key itself."""

Client = tuple[str, int]
"""A blocked client, identified by the ID of its node and its ``Wait.id`` on that node."""


def memory_of(awaited: Iterable[WaitCondition]) -> int:
    """Return the bytes that a leader uses for one blocked client."""
    return WAIT_BYTES + sum(
        AWAITED_BYTES + len(each.key) + len(each.group or b"") for each in awaited
    )


class _Queued:
    """A blocked client in the wait queues of a leader."""

    __slots__ = ("bytes", "client", "delegated", "op", "wait", "withdrawn")

    def __init__(self, node: str, wait: Wait) -> None:
        self.client: Client = node, wait.id
        self.wait = wait
        self.op = wait.op
        """The operation to execute for the client, or None to only wake it."""
        self.delegated = type(wait.op) is Idempotent
        """Whether the pop is delegated, so that the client's node must learn its outcome."""
        self.withdrawn = False
        """Whether the client stopped waiting while its log entry was in flight."""
        self.bytes = memory_of(wait.awaited) + (0 if wait.op is None else size_of(wait.op))


class WaitQueues:
    """A leader's wait queues. ``is_alive`` tests a node against ``MAX_SILENCE_S``."""

    def __init__(
        self,
        runtime: Runtime,
        replica: Replica,
        send: Callable[[str, Wakeup], None],
        is_alive: Callable[[str], bool],
    ) -> None:
        self._runtime = runtime
        self._replica = replica
        self._send, self._is_alive = send, is_alive
        self._queued: dict[Client, _Queued] = {}
        self._queues: dict[bytes, dict[WaitCondition, list[tuple[float, Client]]]] = {}
        """Sorted lists of (wait start time, client), by key and by awaited condition."""
        self._evaluated: dict[Client, _Queued] = {}
        """Clients whose commands are evaluated but not yet applied."""
        self._woken: dict[Client, float] = {}
        """The time at which each woken client was woken, earliest first."""
        self._ready: dict[bytes, None] = {}
        """Keys that may have elements for a client. The next evaluation serves them first."""
        self._changed: dict[bytes, None] = {}
        """The keys in ``_ready`` whose stored values have not been checked for elements yet."""
        self._locked: dict[bytes, None] = {}
        """Ready keys that a transaction has locked, to check after the next log entry."""
        self._requested = False
        """Whether an evaluation to serve blocked clients is pending or in progress."""
        self._outbox: dict[str, Wakeup] = {}
        """Unsent messages by node. Delivering the one for this node may modify the queues."""
        self.bytes_by_node: Counter[str] = Counter()
        replica.listen(self)
        assert isinstance(replica.evaluator, CommandEvaluator)
        self._evaluator = replica.evaluator
        self._evaluator.waiters = self

    def __len__(self) -> int:
        return len(self._queued) + len(self._evaluated)

    @property
    def outdated(self) -> bool:
        """Whether the replica is no longer the leader."""
        replica = self._replica
        return not (replica.serves and replica.raft.is_leader) or replica.raft.closed

    def close(self) -> None:
        """Stop serving, and notify the clients' nodes to register with the next leader."""
        self._replica.unlisten(self)
        self._evaluator.waiters = None
        for client in [*self._queued, *self._evaluated]:
            self._message_to(client).rejected = True
            self._withdraw(client)
        self._flush()

    def _message_to(self, client: Client) -> Wakeup:
        if client[0] not in self._outbox:
            self._outbox[client[0]] = Wakeup(self._replica.id)
        return self._outbox[client[0]]

    def _flush(self) -> None:
        outbox, self._outbox = self._outbox, {}
        for_each(outbox, lambda node: self._send(node, outbox[node]))

    # -- registration

    def on_wait_update(self, node: str, update: WaitUpdate) -> None:
        if update.reset:
            self._withdraw_node(node)
        for wait_id in update.ended:
            self._withdraw((node, wait_id))
        for wait in update.added:
            self._add(queued := _Queued(node, wait))
            if any(has_wrong_type(self._value(each.key), each) for each in wait.awaited):
                self._wake(queued)  # so that it receives the error
        self._flush()

    def remove_node(self, node: str) -> None:
        """Remove all blocked clients of ``node`` from the queues."""
        self._withdraw_node(node)
        self._flush()

    def _withdraw_node(self, node: str) -> None:
        for client in [x for x in (*self._queued, *self._evaluated) if x[0] == node]:
            self._withdraw(client)

    def _withdraw(self, client: Client) -> None:
        """Remove a client, or mark it as withdrawn if its command is already evaluated."""
        if client in self._evaluated:
            mark("blocked client withdrawn before its log entry is applied")
            self._evaluated[client].withdrawn = True
        if (queued := self._remove(client)) is not None and queued.delegated:
            self._message_to(client).released.append(client[1])

    def _add(self, queued: _Queued) -> None:
        client, wait = queued.client, queued.wait
        self._remove(client)
        self._queued[client] = queued
        self.bytes_by_node[client[0]] += queued.bytes
        for each in dict.fromkeys(wait.awaited):
            insort(self._queues.setdefault(each.key, {}).setdefault(each, []), (wait.since, client))
        self._mark_changed(each.key for each in wait.awaited)

    def _remove(self, client: Client) -> _Queued | None:
        queued = self._queued.pop(client, None)
        if queued is None:
            return None
        self.bytes_by_node[client[0]] -= queued.bytes
        self._woken.pop(client, None)
        wait = queued.wait
        self._mark_changed(each.key for each in wait.awaited)
        for each in dict.fromkeys(wait.awaited):
            queues = self._queues[each.key]
            del queues[each][bisect_left(queues[each], (wait.since, client))]
            if not queues[each]:
                del queues[each]
            if not queues:
                del self._queues[each.key]
        return queued

    def on_timer(self) -> None:
        """Remove woken clients after ``GRACE_S``. Called every half heartbeat.

        If such a client's node is silent, its other clients are woken and removed too. They regain
        their positions when the node registers them again.
        """
        cutoff = self._runtime.now() - GRACE_S
        while self._woken:
            client, woken_at = next(iter(self._woken.items()))
            if woken_at > cutoff:
                break
            mark("woken blocked client did not retry in time")
            self._remove(client)
            if not self._is_alive(client[0]):
                # Otherwise, each client of the node would reserve the same elements in turn.
                for queued in [x for x in self._queued.values() if x.client[0] == client[0]]:
                    self._wake(queued)
                    self._remove(queued.client)
        self._flush()

    # -- key changes

    def on_changes(self, replica: Replica, index: int, keys: list[bytes], cleared: bool) -> None:
        self._mark_changed(self._queues if cleared else keys)
        if self._locked:
            self._changed |= self._locked
            self._locked.clear()
            self._mark_changed(())

    def on_gap(self, replica: Replica) -> None:
        """Schedule a check of all wait queues, because key changes may have been missed."""
        self._mark_changed(self._queues)

    def _mark_changed(self, keys: Iterable[bytes]) -> None:
        """Schedule a check of the wait queues of ``keys``."""
        for key in keys:
            if key in self._queues:
                self._changed[key] = self._ready[key] = None
        if self._changed:
            self._runtime.tick.schedule(DISPATCH, self._check_changed)

    def _check_changed(self) -> None:
        """Wake the clients of the changed keys, or schedule an evaluation to serve them."""
        replica, servable = self._replica, False
        for key in [*islice(self._changed, MAX_KEYS_PER_TICK)]:
            del self._changed[key]
            first = self._first_clients(key)
            if not first:
                self._ready.pop(key, None)
            for queued in first:
                if queued.op is None:
                    self._wake(queued)
                elif key in replica.machine.participant.locks:
                    self._locked[key] = None
                else:
                    servable = True
        self._mark_changed(())
        if replica.evaluator.blocked:
            replica.evaluator.release()
        if servable and not self._requested:
            self._requested = True
            batch = Batch(replica.id, BatchKind.EVALUATE, self._on_request_ended)
            batch.ops, batch.pipelines = CommandBatch([Atomic(())]), [1]
            replica.submit(batch)
        self._flush()

    def _on_request_ended(self, _batch: Batch, outcome: ProposalOutcome, _results: Results) -> None:
        self._requested = False
        if outcome is not ProposalOutcome.APPLIED and not self.outdated:
            # The clients' own attempts wait for the group, or receive its error.
            for key in self._ready:
                for queued in self._first_clients(key):
                    queued.op = None
        if not self.outdated:
            self._mark_changed([*self._ready])

    def _value(self, key: bytes) -> object:
        entry = self._replica.machine.cache.table.get(key)
        return None if entry is None else entry.value

    def _first_clients(self, key: bytes) -> list[_Queued]:
        """Return the longest-waiting clients for which ``key`` has elements."""
        value, queues = self._value(key), self._queues.get(key, {})
        return [x for each in queues for x in self._head(each, available(value, each))]

    def _head(self, condition: WaitCondition, elements: int) -> Iterator[_Queued]:
        """Yield the first clients of a queue until their demand reaches ``elements``."""
        for _, client in self._queues.get(condition.key, {}).get(condition, ()):
            if elements <= 0:
                break
            yield (queued := self._queued[client])
            elements -= queued.wait.count

    def _is_claimed(self, key: bytes, value: object) -> bool:
        """Return whether blocked clients will consume all available elements of ``value``."""
        for condition in self._queues.get(key, ()):
            elements = available(value, condition)
            if 0 < elements <= sum(x.wait.count for x in self._head(condition, elements)):
                return True
        return False

    def _wake(self, queued: _Queued) -> None:
        if queued.client not in self._woken:
            queued.op, queued.delegated = None, False
            self._woken[queued.client] = self._runtime.now()
            self._message_to(queued.client).woken.append(queued.wait.id)

    # -- evaluation (``evaluation.Waiters``)

    def is_reserved(self, key: bytes | str | None) -> bool:
        """Return whether the stored value of ``key`` is reserved for blocked clients."""
        return isinstance(key, bytes) and self._is_claimed(key, self._value(key))

    def awaits(self, ops: CommandBatch) -> bool:
        """Return whether ``ops`` use an awaited key and can be evaluated at the leader."""
        used = False
        for op in ops:
            if type(op) not in OPERATIONS and type(op) not in (Atomic, Idempotent):
                return False
            if type(op.op if type(op) is Idempotent else op) is Restore:
                return False  # an evaluation would fail instead of waiting for a larger budget
            used = used or not self._queues.keys().isdisjoint(all_keys(op))
        return used

    def attach(self, overlay: Overlay) -> _Serving:
        return _Serving(self, overlay)


class _Serving:
    """Serves blocked clients during the evaluation of one log entry."""

    def __init__(self, queues: WaitQueues, overlay: Overlay) -> None:
        self._queues, self._overlay = queues, overlay
        self._keys = deque(queues._ready)
        """Keys that may have elements for a blocked client, in the order in which they changed."""
        self._changed = overlay.changed = list[bytes]()
        self._reserved: set[bytes] = set()
        self._served: list[tuple[_Queued, Result]] = []
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._served)

    def admit(self, op: Any) -> None:
        """Raise ``KeyLockedError`` if ``op`` could remove or read reserved elements."""
        if not self._reserved or type(op) is Idempotent:  # as the attempt of a woken client is
            return
        for part in op.ops if type(op) is Atomic else (op,):
            if type(part) is Execute and needs_memory(part):
                continue  # a push
            for key in keys_used(part):
                if key in self._reserved:
                    mark("command waits for elements reserved for a blocked client")
                    raise KeyLockedError(key)

    def serve(self) -> None:
        """Serve the longest-waiting clients of the keys that have changed since the last call."""
        keys, awaited = self._keys, self._queues._queues
        while True:
            if self._changed:
                keys += [key for key in dict.fromkeys(self._changed) if key in awaited]
                self._changed.clear()
            if not keys:
                return
            key = keys.popleft()
            self._reserved.discard(key)
            try:
                for condition in [*awaited.get(key, ())]:
                    while self._serve_head(condition):
                        pass
                if key in awaited and self._queues._is_claimed(key, self._value(key)):
                    self._reserved.add(key)
            except KeyLockedError:
                pass  # no other command can use the key either

    def _value(self, key: bytes) -> object:
        entry = self._overlay.live(key)
        return None if entry is None else entry.value

    def _serve_head(self, condition: WaitCondition) -> bool:
        """Evaluate the command of the first servable client. Return False if there is none."""
        queues = self._queues
        elements = available(self._value(condition.key), condition)
        for queued in queues._head(condition, elements):
            if (
                self._bytes > MAX_SERVED_BYTES
                or min(elements, queued.wait.count) > MAX_SERVED_ELEMENTS
                or not queues._is_alive(queued.client[0])
            ):
                queued.op = None
            if queued.op is not None:
                break
        else:
            return False
        # The evaluation may be suspended, so the client leaves the queues first.
        op, client = queued.op, queued.client
        queues._remove(client)
        queues._evaluated[client] = queued
        mark("command of a blocked client about to be evaluated")
        overlay, result = self._overlay, None
        deferred, overlay.deferred = overlay.deferred, None
        try:
            result = queues._evaluator.with_lease_check(overlay)(op)
            self._bytes += (size := len(result.value or b""))
            if not queued.delegated and (result.status is not Status.OK or size > MAX_SERVED_BYTES):
                result = None  # the client's own read has a higher limit, and is sent in fragments
        except KeyLockedError:
            mark("command of a blocked client needs a locked key")
        finally:
            overlay.deferred = deferred
            if result is None:
                queued.op = None
                self._restore(queued)
        if result is not None:
            self._served.append((queued, result))
        checkpoint()
        return True

    def _restore(self, queued: _Queued) -> None:
        """Return a client whose operation was not applied to its position in the queues."""
        queues, client = self._queues, queued.client
        queues._evaluated.pop(client, None)
        if not queued.withdrawn:
            queues._add(queued)
        elif queued.delegated:
            queues._message_to(client).released.append(queued.wait.id)

    def end(self, outcome: ProposalOutcome) -> None:
        """Report the outcome to the clients' nodes, or requeue the clients if not applied."""
        queues, served, self._served = self._queues, self._served, []
        if served and buggify("outcome for blocked clients reported as unknown"):
            outcome = ProposalOutcome.UNKNOWN
        for queued, result in served:
            if outcome is ProposalOutcome.APPLIED:
                mark("blocked client served by the leader")
                queues._evaluated.pop(queued.client, None)
                queues._message_to(queued.client).served.append((queued.wait.id, result))
            elif outcome is ProposalOutcome.UNKNOWN:
                mark("blocked client served in a log entry with an unknown outcome")
                queues._evaluated.pop(queued.client, None)
                queues._message_to(queued.client).in_doubt.append(queued.wait.id)
            else:
                if outcome is ProposalOutcome.TOO_LARGE:
                    queued.op = None
                self._restore(queued)
        queues._flush()
