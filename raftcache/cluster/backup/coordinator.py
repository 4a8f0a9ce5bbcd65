"""Coordination of point-in-time backups of all groups, through any node.

The node that receives the request takes the leaders of all groups through three steps, which the
``snapshots`` module implements:

1. ``PROBE``: each confirms its leadership, so that no group pauses for one that is unavailable.
2. ``FREEZE``: each pauses new writes, applies those in flight, and freezes its state (takes a
   copy-on-write snapshot).
3. ``CONFIRM``, after all have frozen: each checks that its state is still current, and resumes.

If all confirm, the frozen states were all current at one instant between the last two steps.
Otherwise the attempt is repeated. The pause, which lasts about two commits, only makes success
likely; correctness does not depend on clocks. A cross-group transaction is in the backup if all its
groups have voted yes by that instant, because those votes commit it (see
``cache.engine.participant``). An attempt is also repeated unless the frozen arcs cover the ring
exactly, which a split can prevent.

Pages are read from the nodes that froze the groups, even if leadership has changed since. The
coordinator keeps no state, so each request may go to a different node.
"""

import asyncio
from collections.abc import Container, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftcache.cache.keyspace.ring import arc_of, groups_for
from raftcache.cache.ops import TXN_BYTES
from raftcache.cluster.backup.snapshots import FrozenGroups
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import BackupReply, BackupRequest, BackupStep, broadcast, payload
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.cluster.txn.coordinator import votes_of
from raftcache.config.limits import Limits
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import mark
from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.runtime.effects import Cancellable, Runtime

PAUSES_MS: Final = (100, 200, 400, 800)
"""Maximum write pause of each successive attempt. The last value repeats."""
STEP_TIMEOUT_S: Final = 2.0
"""Time to wait for the group leaders to reply to one step of the backup protocol."""
RETRY_INTERVAL_S: Final = 0.1
"""Delay before a retry, plus twice the maximum pause if the attempt paused writes."""


class BackupUnavailableError(Exception):
    """The cluster cannot perform the backup operation at the moment."""


class BackupRejectedError(Exception):
    """A node rejected a backup step."""


class BackupPoint(NamedTuple):
    """A consistent backup, consisting of one frozen state per group."""

    backup: str
    """The backup id."""
    nodes: Sequence[str]
    """The node that froze each group."""
    groups: Sequence[BackupReply]
    """Each group's reply to ``FREEZE``."""


class _PendingRequest(NamedTuple):
    node: str
    reply: asyncio.Future[BackupReply | None]
    timer: Cancellable


class BackupCoordinator:
    """The backup coordinator of a node."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        limits: Limits,
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self.frozen = FrozenGroups(runtime, topology.node, replicas, limits)
        self._pending: dict[int, _PendingRequest] = {}

    async def begin(self, deadline: float) -> BackupPoint:
        """Take a snapshot of all groups at a single point in time, retrying until ``deadline``.

        Raises:
            BackupUnavailableError: No attempt succeeded before the deadline.
        """
        runtime = self._runtime
        pauses_ms = [*PAUSES_MS]
        while True:
            backup = runtime.random.randbytes(16).hex()
            retry_delay_s = RETRY_INTERVAL_S
            try:
                nodes = self._leaders()
                await self._run_step(nodes, backup, BackupStep.PROBE)
                pause_ms = pauses_ms.pop(0) if pauses_ms[1:] else pauses_ms[0]
                retry_delay_s += 2 * pause_ms / 1000
                pause_ms += int(1000 * self._peers.slack_s)
                return await self._freeze(nodes, backup, pause_ms)
            except (BackupUnavailableError, BackupRejectedError) as error:
                self.broadcast_step(backup, BackupStep.DROP)
                if runtime.now() + retry_delay_s >= deadline:
                    raise BackupUnavailableError(str(error)) from None
            await asyncio.sleep(retry_delay_s)

    def _leaders(self) -> list[str]:
        leaders = self._topology.leaders[: self._topology.slots.groups]
        if None in leaders:
            raise BackupUnavailableError(f"group {leaders.index(None)} has no known leader")
        return [leader for leader in leaders if leader is not None]

    async def _freeze(self, nodes: Sequence[str], backup: str, pause_ms: int) -> BackupPoint:
        groups = await self._run_step(nodes, backup, BackupStep.FREEZE, pause_ms=pause_ms)
        for group, reply in enumerate(groups):
            if reply.arc != arc_of(group, len(groups)):
                mark("backup repeated because of a split")
                self._topology.advance_slots(groups_for(group, reply.arc))
                raise BackupUnavailableError(f"group {group} is being split")
        committed = _committed_votes(groups)
        rejected = _rejected_members(groups, {*committed})
        await self._run_step(
            nodes, backup, BackupStep.CONFIRM, committed=committed, rejected=rejected
        )
        return BackupPoint(backup, nodes, groups)

    async def page(
        self, backup: str, node: str, group: int, number: int, deadline: float
    ) -> bytes | None:
        """Fetch one page of a group's keys from the ``node`` that holds the group's snapshot for
        this backup.

        Pages must be requested in order, but each may be requested repeatedly.

        Returns:
            The page in the format of ``cache.engine.records``, or None past the last page.

        Raises:
            BackupUnavailableError: The node did not reply.
            BackupRejectedError: The backup cannot continue.
        """
        if node not in self._topology.members and not self._peers.connected(node):
            raise BackupRejectedError(f"{node[:80]!r} is not a member")
        request = BackupRequest(self._new_request_id(), backup, BackupStep.PAGE, group, page=number)
        return _check_reply(
            node, await self._send_request(node, request, deadline - self._runtime.now())
        ).page

    def broadcast_step(self, backup: str, step: BackupStep) -> None:
        """Send ``RENEW`` or ``DROP`` to all nodes, including this one."""
        request = BackupRequest(0, backup, step)
        broadcast(self._peers, request)
        self.frozen.on_request(request, lambda reply: None)

    # -- requests and replies

    def _new_request_id(self) -> int:
        """Return a random ID, which does not collide with those used before a restart."""
        return self._runtime.random.getrandbits(63)

    async def _run_step(
        self, nodes: Sequence[str], backup: str, step: BackupStep, **fields: Any
    ) -> list[BackupReply]:
        """Run a step concurrently on each group's node, and return the replies."""
        replies = [
            self._send_request(
                node,
                BackupRequest(self._new_request_id(), backup, step, group, **fields),
                STEP_TIMEOUT_S + self._peers.slack_s,
            )
            for group, node in enumerate(nodes)
        ]
        return [_check_reply(node, await reply) for node, reply in zip(nodes, replies, strict=True)]

    def _send_request(
        self, node: str, request: BackupRequest, timeout_s: float
    ) -> asyncio.Future[BackupReply | None]:
        """Send a request to ``node``. The future yields the reply, or None if none arrives."""
        reply: asyncio.Future[BackupReply | None] = self._runtime.future()
        timer = self._runtime.call_later(max(0.0, timeout_s), self._complete, request.id, None)
        self._pending[request.id] = _PendingRequest(node, reply, timer)
        if node == self._topology.node:
            self.frozen.on_request(request, lambda response: self.on_reply(node, response))
        elif not self._peers.send(node, payload(request)):
            self._complete(request.id, None)
        return reply

    def _complete(self, request_id: int, reply: BackupReply | None) -> None:
        pending = self._pending.pop(request_id, None)
        if pending is not None:
            pending.timer.cancel()
            set_result_if_pending(pending.reply, reply)

    @handles(BackupRequest)
    def on_request(self, node: str, request: BackupRequest) -> None:

        def send_reply(reply: BackupReply) -> None:
            self._peers.send(node, payload(reply))

        self.frozen.on_request(request, send_reply)

    @handles(BackupReply)
    def on_reply(self, node: str, reply: BackupReply) -> None:
        if reply.id in self._pending and self._pending[reply.id].node == node:
            self._complete(reply.id, reply)

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        """Fail the pending requests to a disconnected peer."""
        for request_id in [x for x, pending in self._pending.items() if pending.node == node]:
            self._complete(request_id, None)


def _check_reply(node: str, reply: BackupReply | None) -> BackupReply:
    if reply is None:
        raise BackupUnavailableError(f"no reply from {node}")
    if reply.rejection is not None:
        raise BackupRejectedError(reply.rejection)
    return reply


def _committed_votes(groups: Sequence[BackupReply]) -> list[bytes]:
    """Return the vote IDs of the committed transactions that some group has not applied.

    The ``FREEZE`` replies have all votes needed, because none is discarded until all have applied.
    """
    cast_votes = {(group, vote.id) for group, reply in enumerate(groups) for vote in reply.votes}
    unapplied = {x.id[:TXN_BYTES]: x.voters for reply in groups for x in reply.votes if x.voters}
    committed: list[bytes] = []
    for txn, voters in unapplied.items():
        needed = [(group, vote) for group, vote, _ in votes_of(txn, voters)]
        if cast_votes.issuperset(needed):
            committed += dict.fromkeys(vote for _, vote in needed)
    return committed


def _rejected_members(
    groups: Sequence[BackupReply], committed: Container[bytes]
) -> dict[bytes, set[int]]:
    """Return the members of each ``committed`` epoch that any group has rejected."""
    rejected: dict[bytes, set[int]] = {}
    for vote in (vote for reply in groups for vote in reply.votes):
        if vote.rejected and vote.id in committed:
            rejected.setdefault(vote.id, set()).update(vote.rejected)
    return rejected
