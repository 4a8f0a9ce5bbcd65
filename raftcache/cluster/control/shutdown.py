"""``GracefulStop``: stops a node without an interruption for clients and without losing data.

The node hands over every group that it leads. In a cluster without disks, it first waits until
enough other nodes have the data: a restarted node gets them from there. With ``leave_on_stop``
it waits until they have taken over its groups for good.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

import structlog

from raftcache.cluster.control.decommission import Removals
from raftcache.cluster.control.leader_balancer import Balancer
from raftcache.cluster.messages import Demand, Leave, LeaveReply, tell_all
from raftcache.cluster.replica.replica import Replica
from raftcache.config import Settings
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.effects import Runtime

ANSWERS_S: Final = 0.5
"""Other nodes usually say within this time that they have their data."""

_log = structlog.get_logger()


class GracefulStop:
    """Stops one node. ``replicas``: the replicas on it, by group."""

    def __init__(
        self,
        settings: Settings,
        runtime: Runtime,
        peers: Peers,
        replicas: Mapping[int, Replica],
        balancer: Balancer,
        removals: Removals,
    ) -> None:
        self._settings = settings
        self._runtime = runtime
        self._peers = peers
        self._replicas = replicas
        self._balancer = balancer
        self._removals = removals
        self._stopping = False
        self._have_data: set[str] = set()
        """Nodes that have said since the stop began that they have all of their data."""
        self._leaving: set[str] = set()
        """Nodes that have said since then that they stop as well."""

    def reply(self) -> LeaveReply:
        """The answer to a node that wants to stop."""
        recovering = any(replica.raft.recovery.active for replica in self._replicas.values())
        return LeaveReply(whole=not (recovering or self._stopping), stopping=self._stopping)

    def on_reply(self, node: str, reply: LeaveReply) -> None:
        """``node`` says whether it has its data, or stops as well."""
        for nodes, belongs in ((self._have_data, reply.whole), (self._leaving, reply.stopping)):
            nodes.discard(node)
            if belongs:
                nodes.add(node)

    def on_down(self, node: str) -> None:
        """The connection to ``node`` ended: it may have lost its data."""
        self._have_data.discard(node)

    async def until_dispensable(self, stop: asyncio.Event) -> None:
        """Wait until stopping this node loses no data, but at most for the setting
        ``recovery_grace``, or until ``stop`` is set (a second signal)."""
        deadline = self._runtime.now() + self._settings.recovery_grace
        if self._settings.leave_on_stop:
            await self._leave(stop, deadline)
        began, told = self._runtime.now(), False
        self._announce()
        while reason := self._needed():
            tell_all(self._peers, Leave())
            if not told and self._runtime.now() > began + ANSWERS_S:
                _log.warning("not stopping yet; a second signal stops at once", reason=reason)
                told = True
            if self._runtime.now() >= deadline or stop.is_set():
                _log.error("stopping all the same", reason=reason)
                return
            await asyncio.sleep(self._settings.heartbeat_interval)

    async def _leave(self, stop: asyncio.Event, deadline: float) -> None:
        """Leave the cluster. What is not done by the ``deadline`` goes on without this node."""
        removals, now = self._removals, self._runtime.now
        if not removals.is_member:
            return
        reply = await removals.leave(min(deadline, now() + self._settings.default_timeout_s))
        if reply is None or reply.refusal is not None:
            reason = "group 0 has no leader" if reply is None else reply.refusal
            _log.warning("stopping without leaving the cluster", reason=reason)
            return
        _log.info("leaving the cluster; a second signal stops at once")
        while removals.is_member and now() < deadline and not stop.is_set():
            if removals.why_no_controller():
                return  # the others stop as well
            await asyncio.sleep(self._settings.heartbeat_interval)

    def _needed(self) -> str | None:
        """The reason why stopping now would lose data. ``None``: it would not, or so many other
        nodes are being stopped as well that their groups end anyway."""
        if self._settings.data_dir is not None:
            return None
        for group, replica in self._replicas.items():
            others, majority = replica.raft.others, replica.raft.majority
            able = [node for node in others if node in self._have_data]
            ends = 1 + len(self._leaving.intersection(others)) >= majority
            if len(able) < min(majority, len(others)) and not (
                ends or replica.raft.recovery.active
            ):
                lacking = " and ".join(sorted({*others} - {*able}))
                return f"{lacking} could not get back the data of group {group}"
        return None

    def _announce(self) -> None:
        """Tell the other nodes that this one is stopping, so that they do not hand groups back to
        it."""
        self._stopping = True
        tell_all(self._peers, Demand(0, 0, wants_all=False, ready=False))

    async def retire(self) -> None:
        """Hand over every group that this node leads, as far as other nodes can take them."""
        self._balancer.stopping = True
        self._announce()
        deadline = self._runtime.now() + 4 * self._settings.election_timeout
        while (  # noqa: ASYNC110  (no event says that others can take them)
            self._runtime.now() < deadline and self._balancer.hand_over_all()
        ):
            await asyncio.sleep(self._settings.heartbeat_interval / 4)
        if any(len(x.raft.others) < len(self._peers.nodes) for x in self._replicas.values()):
            # Nodes without a replica hear of new leaders by reports, and forward here until then.
            await asyncio.sleep(2 * self._settings.heartbeat_interval)
