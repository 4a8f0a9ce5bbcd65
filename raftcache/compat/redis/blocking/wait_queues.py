"""Queues of the clients that are blocked on a group's keys, kept by the group's leader in arrival
order.

When a key has elements, the leader *reserves* them for its first clients and wakes those clients.
Their own nodes then submit the pops as ordinary writes, so a failed node pops nothing. A command
that would remove a reserved element waits for the current holders, but not for later ones, which
could starve it.

The leader itself executes ``XREAD`` and the single-group pops of its own node's clients, since no
element can be lost in transit. As in Redis, it does so after each command that it evaluates, on the
same ``Overlay`` (``_Serving``). Keys that become ready without an evaluation, such as by a
cross-group commit, are served at the start of the next one.

The queues are not replicated. The client's node registers its clients with each new leader.
"""

from bisect import bisect_left, insort
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any, Final

from raftcache.cache.command_batch import CommandBatch, Results, find_locked
from raftcache.cache.engine.fiber import checkpoint
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.registry import OPERATIONS
from raftcache.cache.errors import KeyLockedError
from raftcache.cache.ops import Atomic, ExecuteMany, Idempotent, Query, Restore, Result, Status
from raftcache.cache.types.collection import WaitCondition
from raftcache.cluster.batches import Batch, size_of
from raftcache.cluster.messages import BatchKind, Wait, WaitUpdate, Wakeup
from raftcache.cluster.replica.replica import Replica
from raftcache.compat.redis.commands.blocking import available, has_wrong_type
from raftcache.compat.redis.evaluation.evaluator import CommandEvaluator, ReservedError
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import mark
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import DISPATCH

GRACE_S: Final = 0.5
"""Time that a woken client has to finish or block again before it loses its reservation."""
MAX_RESERVATIONS: Final = 256
"""Limits the clients of one queue that are woken at a time, and thus the work per command."""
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

    __slots__ = ("bytes", "client", "servable", "wait")

    def __init__(self, node: str, wait: Wait, *, local: bool) -> None:
        self.client: Client = node, wait.id
        self.wait = wait
        self.servable = local or wait.read is not None
        """Whether the leader tries to execute the command instead of waking the client."""
        self.bytes = memory_of(wait.awaited) + (0 if wait.read is None else size_of(wait.read))


class WaitQueues:
    """A leader's wait queues. ``claim`` is ``BlockedClients.claim``."""

    def __init__(
        self,
        runtime: Runtime,
        replica: Replica,
        send: Callable[[str, Wakeup], None],
        claim: Callable[[int], ExecuteMany | None],
    ) -> None:
        self._runtime = runtime
        self._replica = replica
        self._send = send
        self._claim = claim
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
            self.remove_node(node)
        for wait_id in update.ended:
            self._end_wait((node, wait_id))
        for wait in update.added:
            self._add(queued := _Queued(node, wait, local=node == self._replica.topology.node))
            if any(has_wrong_type(self._value(each.key), each) for each in wait.awaited):
                self._wake(queued)  # so that it receives the error
        self._flush()

    def remove_node(self, node: str) -> None:
        """Remove all blocked clients of ``node`` from the queues."""
        for client in [x for x in (*self._queued, *self._evaluated) if x[0] == node]:
            self._withdraw(client)

    def _end_wait(self, client: Client) -> None:
        """Withdraw a client, but check its keys only if they may have elements for other clients.

        A check visits all queues of a key, and a stream can have one per client.
        """
        queued = self._queued.get(client)
        if queued is None or any(each.key in self._ready for each in queued.wait.awaited):
            self._withdraw(client)
        else:
            self._dequeue(queued)

    def _withdraw(self, client: Client) -> None:
        self._evaluated.pop(client, None)
        self._remove(client)

    def _add(self, queued: _Queued) -> None:
        client = queued.client
        wait = queued.wait
        self._withdraw(client)
        self._queued[client] = queued
        self.bytes_by_node[client[0]] += queued.bytes
        for each in dict.fromkeys(wait.awaited):
            insort(self._queues.setdefault(each.key, {}).setdefault(each, []), (wait.since, client))
        self._mark_changed(each.key for each in wait.awaited)

    def _remove(self, client: Client) -> _Queued | None:
        queued = self._queued.get(client)
        if queued is not None:
            self._mark_changed(each.key for each in queued.wait.awaited)
            self._dequeue(queued)
        return queued

    def _dequeue(self, queued: _Queued) -> None:
        client = queued.client
        wait = queued.wait
        del self._queued[client]
        self.bytes_by_node[client[0]] -= queued.bytes
        self._woken.pop(client, None)
        for each in dict.fromkeys(wait.awaited):
            queues = self._queues[each.key]
            del queues[each][bisect_left(queues[each], (wait.since, client))]
            if not queues[each]:
                del queues[each]
            if not queues:
                del self._queues[each.key]

    def on_timer(self) -> None:
        """Remove woken clients after ``GRACE_S``.

        If such a client is on another node, that node's other clients are removed too, or each
        would reserve the same elements in turn. A live node registers them again.
        """
        cutoff = self._runtime.now() - GRACE_S - self._replica.raft.network.slack_s
        while self._woken:
            client, woken_at = next(iter(self._woken.items()))
            if woken_at > cutoff:
                break
            mark("woken blocked client did not retry in time")
            self._remove(client)
            if client[0] != self._replica.topology.node:
                self.remove_node(client[0])
                self._message_to(client).rejected = True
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
        replica = self._replica
        servable = False
        taken: Counter[WaitCondition] = Counter()
        for queued in self._evaluated.values():
            taken.update(dict.fromkeys(queued.wait.awaited, queued.wait.count))
        for key in [*islice(self._changed, MAX_KEYS_PER_TICK)]:
            del self._changed[key]
            first = self._first_clients(key, taken)
            if not first:
                self._ready.pop(key, None)
            for queued in first:
                if not queued.servable:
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
            batch.ops = CommandBatch([Atomic(())])
            batch.pipelines = [1]
            replica.submit(batch)
        self._flush()

    def _on_request_ended(self, _batch: Batch, outcome: ProposalOutcome, _results: Results) -> None:
        self._requested = False
        if outcome is not ProposalOutcome.APPLIED and not self.outdated:
            # The clients' own attempts wait for the group, or receive its error.
            for key in self._ready:
                for queued in self._first_clients(key, Counter()):
                    queued.servable = False
        if not self.outdated:
            self._mark_changed([*self._ready])

    def _value(self, key: bytes) -> object:
        entry = self._replica.machine.cache.table.get(key)
        return None if entry is None else entry.value

    def _first_clients(self, key: bytes, taken: Counter[WaitCondition]) -> list[_Queued]:
        """Return the first clients for which ``key`` has elements beyond those ``taken``."""
        value = self._value(key)
        queues = self._queues.get(key, {})
        return [
            x for each in queues for x in self._head(each, available(value, each) - taken[each])
        ]

    def _head(self, condition: WaitCondition, elements: int) -> Iterator[_Queued]:
        """Yield the first clients of a queue that can share ``elements``, popping in any order."""
        queue = self._queues.get(condition.key, {}).get(condition, ()) if elements > 0 else ()
        for position, (_, client) in enumerate(islice(queue, MAX_RESERVATIONS)):
            queued = self._queued[client]
            elements -= queued.wait.count
            if elements < 0 < position:
                break
            yield queued

    def _is_held(self, condition: WaitCondition, holders: set[_Queued]) -> bool:
        if not holders.isdisjoint(self._evaluated.values()):
            return True  # the pop may yet be discarded
        elements = available(self._value(condition.key), condition)
        return not holders.isdisjoint(self._head(condition, elements))

    def _wake(self, queued: _Queued) -> None:
        if queued.client not in self._woken:
            queued.servable = False
            self._woken[queued.client] = self._runtime.now()
            self._message_to(queued.client).woken.append(queued.wait.id)

    # -- evaluation (``evaluation.Waiters``)

    def awaits(self, batch: Batch) -> bool:
        """Return whether ``batch`` uses an awaited key and can be evaluated at the leader."""
        ops = batch.ops
        used = False
        # A simple write can only delete a key that is ready, or that a transaction makes ready.
        at_risk = self._ready or self._replica.locked or batch.waiting_since
        if not (ops.heavy or (at_risk and find_locked(ops, self._queues))):
            return False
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
        self._queues = queues
        self._overlay = overlay
        self._evaluate = queues._evaluator.with_lease_check(overlay)
        self._changed = overlay.changed = [*queues._ready]
        self._available: dict[bytes, dict[WaitCondition, int]] = {}
        """The number of elements before the current command, for the queues that have any."""
        self._served: list[tuple[_Queued, Result | None]] = []
        """The clients that have left the queues. One that has sent its own pop has no result."""
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._served)

    def evaluate(self, op: Any, has_waited: bool) -> Result:
        if not self._available:
            return self._evaluate(op)
        queues = self._queues
        client = op.waiter if type(op) is ExecuteMany else None
        changes = len(self._changed)
        if has_waited:
            result = self._evaluate(op)
        elif type(op) is Query:
            self._check_read(op.key)
            return self._evaluate(op)
        else:
            result = self._evaluate_checked(op, queues._queued.get(client) if client else None)
        if client and len(self._changed) > changes and (queued := queues._remove(client)):
            mark("woken blocked client popped its elements")
            queues._evaluated[client] = queued
            self._served.append((queued, None))
        return result

    def _evaluate_checked(self, op: Any, own: _Queued | None) -> Result:
        """Evaluate ``op`` unless it removes elements that are reserved ahead of ``own``."""

        def check(keys: Iterable[bytes]) -> None:
            for key in [key for key in keys if key in self._available]:
                for condition, before in self._available[key].items():
                    if (after := available(self._value(key), condition)) < before:
                        self._require(condition, before, after, own)

        return self._overlay.evaluate_checked(op, check, self._evaluate)

    def _check_read(self, key: bytes) -> None:
        """Delay a read that follows a write in a pipeline, if all its elements are reserved."""
        for condition, elements in self._available.get(key, {}).items():
            self._require(condition, elements, elements - 1, None)

    def _require(
        self, condition: WaitCondition, before: int, after: int, own: _Queued | None
    ) -> None:
        """Raise ``ReservedError`` if more than ``after`` of ``before`` elements are reserved."""
        holders = {
            each
            for each in self._queues._head(condition, before)
            if not each.servable and (own is None or each.wait.since < own.wait.since)
        }
        if after < sum(each.wait.count for each in holders):
            mark("command waits for elements reserved for a blocked client")
            raise ReservedError(condition.key, partial(self._queues._is_held, condition, holders))

    def serve(self) -> None:
        """Serve the longest-waiting clients of the keys that have changed since the last call."""
        keys = deque(self._count_changed())
        while keys:
            for condition in self._available.get(keys.popleft(), ()):
                while self._serve_head(condition):
                    keys += self._count_changed()

    def _count_changed(self) -> list[bytes]:
        """Update ``_available`` for the awaited keys that have changed, and return those keys."""
        awaited = self._queues._queues
        keys = [
            key for key in dict.fromkeys(self._changed) if key in awaited or key in self._available
        ]
        self._changed.clear()
        for key in keys:
            self._available.pop(key, None)
            try:
                value = self._value(key)
            except KeyLockedError:
                continue  # no other command can use the key either
            for condition in awaited.get(key, ()):
                if elements := available(value, condition):
                    self._available.setdefault(key, {})[condition] = elements
        return keys

    def _value(self, key: bytes) -> object:
        entry = self._overlay.live(key)
        return None if entry is None else entry.value

    def _serve_head(self, condition: WaitCondition) -> bool:
        """Evaluate the command of the first servable client. Return False if there is none."""
        queues = self._queues
        elements = available(self._value(condition.key), condition)
        for queued in queues._head(condition, elements):
            if not queued.servable:
                continue
            queued.servable = False
            if (
                self._bytes <= MAX_SERVED_BYTES
                and min(elements, queued.wait.count) <= MAX_SERVED_ELEMENTS
                and (op := queued.wait.read or queues._claim(queued.wait.id))
            ):
                break
        else:
            return False
        # The evaluation may be suspended, so the client leaves the queues first.
        queues._remove(queued.client)
        queues._evaluated[queued.client] = queued
        overlay = self._overlay
        result = None
        deferred, overlay.deferred = overlay.deferred, None
        try:
            # A client is at the head of this queue, but not necessarily of its other ones.
            several = len(self._available) > 1 and len(queued.wait.awaited) > 1
            result = self._evaluate_checked(op, queued) if several else self._evaluate(op)
            self._bytes += (size := len(result.value or b""))
            if type(op) is Query and (result.status is not Status.OK or size > MAX_SERVED_BYTES):
                result = None  # the client's own read has a higher limit, and is sent in fragments
        except KeyLockedError:
            mark("command of a blocked client needs a locked key")
        finally:
            overlay.deferred = deferred
            if result is None:
                self._restore(queued)
        if result is not None:
            self._served.append((queued, result))
        checkpoint()
        return True

    def _restore(self, queued: _Queued) -> None:
        """Wake a client whose command was not applied, and return it to its position."""
        queues = self._queues
        if queues._evaluated.get(queued.client) is queued:
            queues._add(queued)
            queues._wake(queued)
        else:
            queues._message_to(queued.client).woken.append(queued.wait.id)
            queues._runtime.tick.schedule(DISPATCH, queues._flush)

    def end(self, outcome: ProposalOutcome) -> None:
        """Report the outcome to the clients' nodes, or wake the clients if not applied."""
        queues = self._queues
        served = self._served
        self._served = []
        for queued, result in served:
            if outcome is ProposalOutcome.APPLIED:
                self._complete(queued, result)
            elif outcome is ProposalOutcome.UNKNOWN and queued.wait.read is None:
                self._complete(queued, result and Result(Status.UNKNOWN))
            elif outcome is ProposalOutcome.TOO_LARGE and result is None:
                self._complete(queued, None)  # the next evaluation must not count it as served
            else:
                self._restore(queued)
        queues._flush()

    def _complete(self, queued: _Queued, result: Result | None) -> None:
        queues = self._queues
        queues._evaluated.pop(queued.client, None)
        queues._mark_changed(each.key for each in queued.wait.awaited)
        if result is not None:
            mark("blocked client served by the leader")
            queues._message_to(queued.client).served.append((queued.wait.id, result))
