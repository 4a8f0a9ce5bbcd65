"""Clients of this node that are blocked on keys, for example by ``BLPOP``.

A ``Wait`` describes one blocked client. The client's node owns the wait, registers it with the
leader of each key's group (see ``wait_queues``), and registers it again after a leader change or a
reconnect. The position in the leader's queue derives from the cluster time (the Unix time that all
nodes share) at which the client blocked, so the position survives re-registration.

A wait can carry a pop for the leader to execute. The pop is then *delegated* to that leader, and to
no other, until the leader returns its result or releases it. Only then may the client receive a
timeout. This costs one round trip and no log entry. If the leader does not reply, the pop is *in
doubt*, and the client's node must determine its outcome through the log (``ExactlyOnce.resolve``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from msgspec.msgpack import encode

from raftcache.cache.ops import Idempotent, Query, Result
from raftcache.cache.types.collection import WaitCondition
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import Wait, WaitUpdate, Wakeup, payload
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.routing.forwarder import REPLY_TIMEOUT_S
from raftcache.cluster.routing.router import Router
from raftcache.cluster.topology import Topology
from raftcache.compat.redis.blocking.wait_queues import MAX_SILENCE_S, WaitQueues
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import DISPATCH

MAX_BYTES_PER_TICK: Final = 256 * 1024
"""Approximate maximum size of one ``WaitUpdate``."""
MAX_WAITS_PER_TICK: Final = 256
"""Maximum number of blocked clients reported to a group's leader per event-loop iteration."""


class Waiter:
    """The state of one blocked client on its own node."""

    def __init__(self, wait_id: int, groups: Sequence[int], wake: Callable[[], None]) -> None:
        self.id, self.groups, self.wake = wait_id, groups, wake
        self.delegate: str | None = None
        """The leader to which the pop is delegated."""
        self.paused = False
        """Whether the client stays out of the wait queues until ``resume`` is called."""
        self.result: Result | None = None
        """The result of the client's command, once a leader has executed it."""
        self.in_doubt = False


class _GroupWaits:
    """The clients of this node that are blocked on keys of one group."""

    def __init__(self) -> None:
        self.waits: dict[int, Wait] = {}
        self.leader: str | None = None
        """The leader with which the waits are registered. None requires a new registration."""
        self.unsent: dict[int, None] = {}
        """IDs of the waits whose latest change has not been sent to the leader."""


class BlockedClients:
    """The blocked clients of a node, and the wait queues of the groups that it leads."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        router: Router,
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self._leaders, self._rejections = router.leaders, router.rejections
        self._last_id = 0
        self._waiters: dict[int, Waiter] = {}
        self._recalled: dict[Waiter, float] = {}
        """When the cancellation of each delegated pop was sent, earliest first."""
        self._groups: dict[int, _GroupWaits] = {}
        self._queues: dict[int, WaitQueues] = {}
        topology.listen(self._on_leader)

    @property
    def remote_bytes(self) -> int:
        """Bytes that this node, as a leader, holds for the blocked clients of other nodes."""
        node = self._topology.node
        return sum(
            queues.bytes_by_node.total() - queues.bytes_by_node[node]
            for queues in self._queues.values()
        )

    # -- client side

    def begin(
        self,
        awaited: Sequence[WaitCondition],
        count: int,
        since: float,
        ops: Mapping[int, Idempotent | Query],
        wake: Callable[[], None],
    ) -> Waiter:
        """Register a blocked client. The caller must later call ``resume`` or ``end``.

        Args:
            awaited: The conditions, of which any one suffices.
            count: Number of elements that the client would consume.
            since: Cluster time at which the client blocked.
            ops: What each group's leader executes. An ``Idempotent`` requires a single group.
            wake: Called when the client was served, its pop is in doubt, data may be available, or
                a group is unlikely to have a leader soon.
        """
        # Start at a random ID, because results for this node's previous process may still arrive.
        self._last_id = wait_id = (self._last_id or self._runtime.random.getrandbits(62)) + 1
        by_group: dict[int, list[WaitCondition]] = {}
        for each in awaited:
            by_group.setdefault(self._topology.slots.group_of(each.key), []).append(each)
        for group, group_awaited in by_group.items():
            waits = self._groups.setdefault(group, _GroupWaits()).waits
            waits[wait_id] = Wait(wait_id, since, count, tuple(group_awaited), ops.get(group))
        self._waiters[wait_id] = waiter = Waiter(wait_id, [*by_group], wake)
        self.resume(waiter)
        return waiter

    def resume(self, waiter: Waiter) -> None:
        """Block a woken client again, at its original queue position."""
        waiter.paused = False
        for group in waiter.groups:
            self._groups[group].unsent[waiter.id] = None
        self._schedule()

    def interrupt(self, waiter: Waiter) -> None:
        """Wake a client early, once its pop has been released or is in doubt."""
        waiter.paused = True
        if waiter.delegate is None:
            waiter.wake()
        else:
            self._recall([waiter])

    def end(self, waiter: Waiter) -> None:
        """Unregister a client that is no longer blocked."""
        del self._waiters[waiter.id]
        self._recall([waiter])
        self._recalled.pop(waiter, None)
        for group in waiter.groups:
            state = self._groups[group]
            wait = state.waits.pop(waiter.id)
            if waiter.result is None or type(wait.op) is not Idempotent:  # else already removed
                state.unsent[waiter.id] = None
                self._schedule()

    # -- updates to leaders

    def _recall(self, waiters: Iterable[Waiter]) -> None:
        """Cancel delegated pops at once, ahead of any push that this node forwards later."""
        updates: dict[tuple[str, int], list[int]] = {}
        for waiter in waiters:
            if waiter.delegate is not None and waiter not in self._recalled:
                self._recalled[waiter] = self._runtime.now()
                updates.setdefault((waiter.delegate, waiter.groups[0]), []).append(waiter.id)
        for (node, group), wait_ids in updates.items():
            self._send_update(node, WaitUpdate(group, [], wait_ids))

    def _send_update(self, node: str, update: WaitUpdate) -> bool:
        if node != self._topology.node:
            return self._peers.send(node, payload(update))
        self.on_wait_update(node, update)
        return True

    def _schedule(self) -> None:
        self._runtime.tick.schedule(DISPATCH, self._update_leaders)

    def _update_leaders(self) -> None:
        for group, state in [*self._groups.items()]:
            self._update_leader(group, state)

    def _update_leader(self, group: int, state: _GroupWaits) -> None:
        leader, reset = self._topology.leaders[group], False
        if leader not in (None, state.leader):
            if state.leader is not None:
                mark("blocked clients registered with new leader")
            self._recall([self._waiters[wait_id] for wait_id in state.waits])
            state.leader, state.unsent, reset = leader, dict.fromkeys(state.waits), True
        if state.leader is None:
            state.unsent.clear()
        if state.leader is None or not (state.unsent or reset):
            return
        update, added, size = WaitUpdate(group, [], [], reset), [], 0
        limit = 1 if buggify("blocked clients registered one at a time") else MAX_WAITS_PER_TICK
        for wait_id in [*islice(state.unsent, limit)]:
            del state.unsent[wait_id]
            if (waiter := self._waiters.get(wait_id)) is None:
                update.ended.append(wait_id)
            elif not waiter.paused and waiter.delegate is None:
                added.append(waiter)
                update.added.append(wait := state.waits[wait_id])
                waiter.delegate = state.leader if type(wait.op) is Idempotent else None
                if (size := size + len(encode(wait))) > MAX_BYTES_PER_TICK:
                    break
        if not self._send_update(state.leader, update):
            state.leader = None
            for waiter in added:
                waiter.delegate = None
        if state.unsent:
            self._schedule()

    def _on_leader(self, group: int) -> None:
        if group in self._groups:
            self._schedule()

    # -- messages from leaders

    @handles(Wakeup)
    def on_wakeup(self, node: str, wakeup: Wakeup) -> None:
        """Wake the clients listed in ``wakeup``, or register them again."""
        state = self._groups.get(wakeup.group)
        if wakeup.rejected and state is not None and state.leader == node:
            state.leader = None
        woken = []
        for wait_id, result in wakeup.served:
            if waiter := self._take_back(node, wait_id):
                waiter.result = waiter.result or self._rejections.record(result, wakeup.group)
                woken.append(waiter)
        for wait_id in wakeup.woken:
            if waiter := self._take_back(node, wait_id):
                woken.append(waiter)
        for wait_id in wakeup.in_doubt:
            if waiter := self._take_back(node, wait_id):
                waiter.in_doubt = True
                woken.append(waiter)
        for wait_id in wakeup.released:
            if waiter := self._take_back(node, wait_id):
                if waiter.paused:
                    woken.append(waiter)
                elif state is not None and state.leader is not None:
                    self.resume(waiter)
        self._wake(woken)

    def _take_back(self, node: str, wait_id: int) -> Waiter | None:
        """End the delegation to ``node``. Return None if its report is obsolete."""
        waiter = self._waiters.get(wait_id)
        if waiter is None or waiter.in_doubt or waiter.delegate not in (None, node):
            return None
        waiter.delegate = None
        self._recalled.pop(waiter, None)
        return waiter

    def _wake(self, waiters: Sequence[Waiter]) -> None:
        for waiter in waiters:
            waiter.paused = True
        for_each(waiters, lambda waiter: waiter.wake())

    def _doubt(self, waiters: Sequence[Waiter]) -> None:
        """Mark the pops as in doubt, because their leaders have not replied."""
        for waiter in waiters:
            mark("leader of a blocked client did not reply")
            waiter.delegate, waiter.in_doubt = None, True
            self._recalled.pop(waiter, None)
        self._wake(waiters)

    # -- leader side

    @handles(WaitUpdate)
    def on_wait_update(self, node: str, update: WaitUpdate) -> None:
        """Apply ``update`` to the wait queues, or reject it unless this node is the leader."""
        group, replica = update.group, self._replicas.get(update.group)
        if group in self._queues and self._queues[group].outdated:
            self._queues.pop(group).close()
        if replica is None or not replica.raft.is_leader:
            released = [wait.id for wait in update.added if type(wait.op) is Idempotent]
            self._send_wakeup(node, Wakeup(group, released=released, rejected=True))
            return
        if group not in self._queues:
            if not update.added:
                return
            self._queues[group] = WaitQueues(
                self._runtime, replica, self._send_wakeup, self._is_alive
            )
        self._queues[group].on_wait_update(node, update)

    def _is_alive(self, node: str) -> bool:
        return node == self._topology.node or self._peers.silence_s(node) < MAX_SILENCE_S

    def _send_wakeup(self, node: str, wakeup: Wakeup) -> None:
        if node == self._topology.node:
            self.on_wakeup(node, wakeup)
        else:
            self._peers.send(node, payload(wakeup))

    # -- disconnects and timers

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        """Drop the waits of a disconnected peer, and this node's registrations with it."""
        for queues in [*self._queues.values()]:
            queues.remove_node(node)
        for state in self._groups.values():
            if state.leader == node:
                state.leader = None
        self._doubt([waiter for waiter in self._waiters.values() if waiter.delegate == node])

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Drop unneeded wait queues and retry registrations. Called every half heartbeat."""
        for group, queues in [*self._queues.items()]:
            queues.on_timer()
            drop = queues.outdated or not queues or buggify("wait queues dropped")
            if drop and self._queues.get(group) is queues:
                self._queues.pop(group).close()
        if self._recalled:
            timeout_s = 0.0 if buggify("pop cancellation times out") else REPLY_TIMEOUT_S
            cutoff = self._runtime.now() - timeout_s
            self._doubt([waiter for waiter, at in self._recalled.items() if at <= cutoff])
        for group, state in [*self._groups.items()]:
            if state.leader is None:
                self._schedule()
            elif state.waits:
                self._peers.keep_alive(state.leader, MAX_SILENCE_S / 3)
            elif not state.unsent:
                del self._groups[group]
            if self._leaders.no_leader_expected(group):  # the retries will return the error
                for_each([self._waiters[wait_id] for wait_id in state.waits], self.interrupt)
