"""Queues of the clients that are blocked on a group's keys, kept by the group's leader in arrival
order.

When a key receives elements, the leader wakes as many clients from the head of the key's queue as
those elements can serve. The leader does not pop the elements: a woken client runs an ordinary
command, and keeps its queue position until it stops blocking. The queues are not replicated. A lost
or incorrect queue can delay a client, but never loses an element.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from raftcache.cache.commands.blocking import WaitCondition, available, has_wrong_type
from raftcache.cluster.messages import Wait, WaitUpdate, Wakeup
from raftcache.cluster.replica.replica import Replica
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import DISPATCH

GRACE_S: Final = 0.5
"""Time that a woken client has to finish or to block again.

If the client's node reports neither within this time, the leader removes the client from its
queues.
"""
MAX_KEYS_PER_TICK: Final = 256
"""Maximum number of keys whose queues are checked for clients to wake per event-loop tick."""

WAIT_BYTES: Final = 600
AWAITED_BYTES: Final = 700
"""Estimated bytes of memory per key that a client is blocked on, excluding the key itself.

Each blocked client also takes a fixed ``WAIT_BYTES``.
"""

Client = tuple[str, int]
"""A blocked client, identified by the ID of its node and its ``Wait.id`` on that node."""


def memory_of(awaited: Iterable[WaitCondition]) -> int:
    """Return the memory, in bytes, that a leader uses for a client that is blocked on these
    keys.
    """
    return WAIT_BYTES + sum(
        AWAITED_BYTES + len(each.key) + len(each.group or b"") for each in awaited
    )


class WaitQueues:
    """The queues of the clients that are blocked on a group's keys, kept on the group's leader.

    Args:
        send: Called as ``send(node, wakeup)`` to deliver a wakeup.
    """

    def __init__(
        self, runtime: Runtime, replica: Replica, send: Callable[[str, Wakeup], None]
    ) -> None:
        self._runtime = runtime
        self._replica = replica
        self._send = send
        self._waits: dict[Client, Wait] = {}
        self._queues: dict[bytes, dict[WaitCondition, list[tuple[float, Client]]]] = {}
        """Sorted lists of (wait start time, client), by key and by awaited condition."""
        self._woken: dict[Client, float] = {}
        """The time at which each woken client was woken, earliest first."""
        self._changed: dict[bytes, None] = {}
        """Keys whose queues may have a client to wake."""
        self.bytes_by_node: Counter[str] = Counter()
        """Memory used for blocked clients, in bytes, by the node that the clients are connected
        to.
        """
        replica.listen(self)

    def __len__(self) -> int:
        return len(self._waits)

    @property
    def outdated(self) -> bool:
        """Whether the replica is no longer the leader."""
        replica = self._replica
        return not (replica.serves and replica.raft.is_leader) or replica.raft.closed

    def close(self) -> None:
        """Stop serving blocked clients, and notify their nodes to register them again with the next
        leader.
        """
        self._replica.unlisten(self)
        self._changed.clear()
        for node in dict.fromkeys(node for node, _ in self._waits):
            self._send(node, Wakeup(self._replica.id, [], rejected=True))

    # -- registration

    def on_wait_update(self, node: str, update: WaitUpdate) -> None:
        """Add and remove the blocked clients that ``node`` reports in ``update``."""
        if update.reset:
            self.remove_node(node)
        for wait_id in update.ended:
            self._remove((node, wait_id))
        failed = []
        for wait in update.added:
            self._add((node, wait.id), wait)
            if any(has_wrong_type(self._value(each.key), each) for each in wait.awaited):
                failed.append((node, wait.id))
        self._wake(failed)  # so that they receive the error

    def remove_node(self, node: str) -> None:
        """Remove all blocked clients of ``node`` from the queues."""
        for client in [client for client in self._waits if client[0] == node]:
            self._remove(client)

    def _add(self, client: Client, wait: Wait) -> None:
        self._remove(client)
        self._waits[client] = wait
        self.bytes_by_node += Counter({client[0]: memory_of(wait.awaited)})
        for each in dict.fromkeys(wait.awaited):
            insort(self._queues.setdefault(each.key, {}).setdefault(each, []), (wait.since, client))
        self._mark_changed(each.key for each in wait.awaited)

    def _remove(self, client: Client) -> None:
        wait = self._waits.pop(client, None)
        if wait is None:
            return
        self.bytes_by_node -= Counter({client[0]: memory_of(wait.awaited)})
        for each in dict.fromkeys(wait.awaited):
            queues = self._queues[each.key]
            del queues[each][bisect_left(queues[each], (wait.since, client))]
            if not queues[each]:
                del queues[each]
            if not queues:
                del self._queues[each.key]
        self._woken.pop(client, None)
        self._mark_changed(each.key for each in wait.awaited)

    def on_timer(self) -> None:
        """Remove clients from the wait queues if they have neither finished nor blocked again
        within ``GRACE_S`` of being woken.

        Called every half heartbeat.
        """
        cutoff = self._runtime.now() - GRACE_S
        while self._woken:
            client, woken_at = next(iter(self._woken.items()))
            if woken_at > cutoff:
                break
            mark("woken blocked client did not retry in time")
            self._remove(client)

    # -- key changes

    def on_changes(self, replica: Replica, index: int, keys: list[bytes], cleared: bool) -> None:
        """Schedule a check for clients to wake on the changed ``keys``, or on all keys if
        ``cleared``.
        """
        self._mark_changed(self._queues if cleared else keys)

    def on_gap(self, replica: Replica) -> None:
        """Schedule a check of all wait queues, because key changes may have been missed."""
        self._mark_changed(self._queues)

    def _mark_changed(self, keys: Iterable[bytes]) -> None:
        """Schedule a check of the wait queues of ``keys``, to wake the blocked clients that can now
        proceed.
        """
        for key in keys:
            if key in self._queues:
                self._changed[key] = None
        if self._changed:
            self._runtime.tick.schedule(DISPATCH, self._serve)

    def _serve(self) -> None:
        keys = [*islice(self._changed, MAX_KEYS_PER_TICK)]
        for key in keys:
            del self._changed[key]
            for awaited, queue in self._queues.get(key, {}).items():
                self._wake(self._clients_to_wake(queue, available(self._value(key), awaited)))
        self._mark_changed(())

    def _value(self, key: bytes) -> object:
        entry = self._replica.machine.cache.table.get(key)
        return None if entry is None else entry.value

    def _clients_to_wake(self, queue: list[tuple[float, Client]], elements: int) -> list[Client]:
        """Return the blocked clients at the head of ``queue``, in order, until their combined
        demand reaches the number of available ``elements``.
        """
        first = []
        for _, client in queue:
            if elements <= 0:
                break
            first.append(client)
            elements -= self._waits[client].count
        return first

    def _wake(self, clients: list[Client]) -> None:
        by_node: dict[str, list[int]] = {}
        for client in clients:
            if client not in self._woken:
                self._woken[client] = self._runtime.now()
                by_node.setdefault(client[0], []).append(client[1])
        for node, wait_ids in by_node.items():
            self._send(node, Wakeup(self._replica.id, wait_ids))
