"""Clients of this node that are blocked on keys, for example by ``BLPOP``.

A ``Wait`` describes one blocked client. The client's node owns the wait, registers it with the
leader of each key's group (see ``wait_queues``), and registers it again after a leader change or a
reconnect. The position in the leader's queue derives from the cluster time (the Unix time that all
nodes share) at which the client blocked, so the position survives re-registration.

A split closes the parent's queues. Its clients finish any pop in progress and then begin a new
wait. A leader accepts only waits that were planned for its current arc.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Final

from msgspec.msgpack import encode

from raftcache.cache.keyspace.ring import arc_of, parent_of
from raftcache.cache.ops import ExecuteMany, Query, Result, Status
from raftcache.cache.types.collection import WaitCondition
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import Wait, WaitUpdate, Wakeup, payload
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.routing.router import Router
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.topology import Topology
from raftcache.compat.redis.blocking.wait_queues import WaitQueues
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
        self.id = wait_id
        self.groups = groups
        self.wake = wake
        self.pop: ExecuteMany | None = None
        """The single-group pop that this node may execute while it leads the group."""
        self.paused = False
        """Whether the client stays out of the wait queues until ``resume`` is called."""
        self.outdated = False
        """Whether one of ``groups`` has split, so that the wait must be replaced, not resumed."""
        self.result: Result | None = None
        """The result of the client's command, once a leader has executed it."""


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
        self._leaders = router.leaders
        self._rejections = router.rejections
        self._last_id = 0
        self._waiters: dict[int, Waiter] = {}
        self._timeout_s = router.limits.default_timeout + router.limits.max_command_time
        self._claimed: dict[Waiter, float] = {}
        """The deadline of each pop in progress. Only its outcome wakes the client before then."""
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
        ops: Mapping[int, ExecuteMany | Query],
        wake: Callable[[], None],
    ) -> Waiter:
        """Register a blocked client. The caller must later call ``resume`` or ``end``.

        Args:
            awaited: The conditions, of which any one suffices.
            count: Number of elements that the client would consume.
            since: Cluster time at which the client blocked.
            ops: What each group's leader may execute. A pop requires a single group.
            wake: Called when the client was served, data may be available, or a group is unlikely
                to have a leader soon.
        """
        # Start at a random ID, because results for this node's previous process may still arrive.
        self._last_id = wait_id = (self._last_id or self._runtime.random.getrandbits(62)) + 1
        by_group: dict[int, list[WaitCondition]] = {}
        for each in awaited:
            by_group.setdefault(self._topology.slots.group_of(each.key), []).append(each)
        self._waiters[wait_id] = waiter = Waiter(wait_id, [*by_group], wake)
        for group, group_awaited in by_group.items():
            if isinstance(op := ops.get(group), ExecuteMany):
                waiter.pop, op = op, None
            waits = self._groups.setdefault(group, _GroupWaits()).waits
            waits[wait_id] = Wait(wait_id, since, count, tuple(group_awaited), op)
        self.resume(waiter)
        return waiter

    def resume(self, waiter: Waiter) -> None:
        """Block a woken client again, at its original queue position."""
        waiter.paused = False
        for group in waiter.groups:
            self._groups[group].unsent[waiter.id] = None
        self._schedule()

    def interrupt(self, waiter: Waiter) -> None:
        """Wake a client, unless its pop is in progress or the wait has ended."""
        waiter.paused = True
        if waiter not in self._claimed and waiter.id in self._waiters:
            waiter.wake()

    def end(self, waiter: Waiter) -> None:
        """Unregister a client that is no longer blocked."""
        del self._waiters[waiter.id]
        self._claimed.pop(waiter, None)
        for group in waiter.groups:
            state = self._groups[group]
            del state.waits[waiter.id]
            state.unsent[waiter.id] = None
        self._schedule()

    # -- updates to leaders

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
        leader = self._topology.leaders[group]
        reset = False
        if leader not in (None, state.leader):
            if state.leader is not None:
                mark("blocked clients registered with new leader")
            state.leader = leader
            state.unsent = dict.fromkeys(state.waits)
            reset = True
        if state.leader is None:
            state.unsent.clear()
        if state.leader is None or not (state.unsent or reset):
            return
        update = WaitUpdate(group, [], [], reset, self._topology.slots.groups)
        size = 0
        limit = 1 if buggify("blocked clients registered one at a time") else MAX_WAITS_PER_TICK
        for wait_id in [*islice(state.unsent, limit)]:
            del state.unsent[wait_id]
            if (waiter := self._waiters.get(wait_id)) is None:
                update.ended.append(wait_id)
            elif not waiter.paused:
                update.added.append(wait := state.waits[wait_id])
                if (size := size + len(encode(wait))) > MAX_BYTES_PER_TICK:
                    break
        if not self._send_update(state.leader, update):
            state.leader = None
        if state.unsent:
            self._schedule()

    def _on_leader(self, group: int) -> None:
        if group in self._groups:
            self._schedule()

    # -- messages from leaders

    @handles(Wakeup)
    def on_wakeup(self, node: str, wakeup: Wakeup) -> None:
        """Wake the clients listed in ``wakeup``, or register them again."""
        self._topology.advance_slots(wakeup.groups)
        state = self._groups.get(wakeup.group)
        if wakeup.rejected and state is not None and state.leader == node:
            state.leader = None
        woken = []
        for wait_id, result in (dict.fromkeys(wakeup.woken) | dict(wakeup.served)).items():
            if (waiter := self._waiters.get(wait_id)) is None:
                continue
            if node == self._topology.node:
                self._claimed.pop(waiter, None)
            if result is not None:
                waiter.result = waiter.result or self._rejections.record(result, wakeup.group)
            woken.append(waiter)
        for_each(woken, self.interrupt)

    # -- leader side

    def claim(self, wait_id: int) -> ExecuteMany | None:
        """Return the pop of a local client that is still asleep. A ``Wakeup`` must follow."""
        waiter = self._waiters.get(wait_id)
        if waiter is None or waiter.paused or waiter.pop is None:
            return None
        waiter.paused = True
        self._claimed[waiter] = self._runtime.now() + self._timeout_s
        return waiter.pop

    @handles(WaitUpdate)
    def on_wait_update(self, node: str, update: WaitUpdate) -> None:
        """Apply ``update`` to the wait queues, or reject it unless this node leads its arc."""
        group = update.group
        replica = self._replicas.get(update.group)
        if group in self._queues and self._queues[group].outdated:
            self._queues.pop(group).close()
        arc = arc_of(group, update.groups)
        if replica is None or not replica.raft.is_leader or replica.arc != arc:
            self._send_wakeup(node, Wakeup(group, rejected=True))
            return
        if group not in self._queues:
            if not update.added:
                return
            self._queues[group] = WaitQueues(self._runtime, replica, self._send_wakeup, self.claim)
        self._queues[group].on_wait_update(node, update)

    def _send_wakeup(self, node: str, wakeup: Wakeup) -> None:
        if node == self._topology.node:
            self.on_wakeup(node, wakeup)
        else:
            wakeup.groups = self._topology.slots.groups
            self._peers.send(node, payload(wakeup))

    # -- splits, disconnects and timers

    @handles(NodeEvent.SLOTS)
    def on_slots(self, previous: SlotMap) -> None:
        for group in map(parent_of, range(previous.groups, self._topology.slots.groups)):
            for waiter in self._waiters.values():
                if group in waiter.groups:
                    mark("wait of a blocked client outdated by a split")
                    waiter.outdated = waiter.paused = True
            if group in self._queues:
                self._queues.pop(group).close()
        self._runtime.tick.schedule(DISPATCH, self._wake_outdated)  # not while Detach is applied

    def _wake_outdated(self) -> None:
        for_each([each for each in self._waiters.values() if each.outdated], self.interrupt)

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        """Drop the waits of a disconnected peer, and this node's registrations with it."""
        for queues in [*self._queues.values()]:
            queues.remove_node(node)
        for state in self._groups.values():
            if state.leader == node:
                state.leader = None

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Drop unneeded wait queues and retry registrations."""
        for group, queues in [*self._queues.items()]:
            queues.on_timer()
            drop = queues.outdated or not queues or buggify("wait queues dropped")
            if drop and self._queues.get(group) is queues:
                self._queues.pop(group).close()
        for waiter in [
            x for x, deadline in self._claimed.items() if deadline <= self._runtime.now()
        ]:
            del self._claimed[waiter]
            waiter.result = Result(Status.UNKNOWN)
            waiter.wake()
        for group, state in [*self._groups.items()]:
            if state.leader is None:
                self._schedule()
            elif not (state.waits or state.unsent):
                del self._groups[group]
            if self._leaders.no_leader_expected(group):  # the retries will return the error
                for_each([self._waiters[wait_id] for wait_id in state.waits], self.interrupt)
