"""Graceful shutdown: stopping a node without interrupting clients or losing data.

The node transfers the leadership of its groups. An in-memory node loses its replicas when it exits,
so it first waits until each of its groups has a majority without it. Meanwhile it reports that it
is *draining*, and the ``planner`` moves replicas as necessary. The node does not wait if the whole
cluster is being stopped. With ``leave_on_stop``, the node first waits until it has been removed
from the cluster.

Finally, a durable node stores the snapshots that shorten its next start.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

import structlog

from raftcache.cluster.control.decommission import RemovalClient
from raftcache.cluster.control.leader_balancer import LeaderBalancer
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import (
    Lifecycle,
    LoadReport,
    ShutdownQuery,
    ShutdownReply,
    broadcast,
)
from raftcache.cluster.replica.replica import Replica
from raftcache.config import Settings
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.effects import Runtime

REPLY_GRACE_S: Final = 0.5
"""Time for peers to reply before a stopping node logs that it is blocked."""
LOG_INTERVAL_S: Final = 5.0
MIN_REPLAY_S: Final = 0.1
"""A shorter replay is not worth a snapshot."""
STORE_BYTES_PER_S: Final = 300 * 1024 * 1024
"""The assumed rate of a snapshot to disk, in charged bytes."""
POLL_S: Final = 0.02

_log = structlog.get_logger()


class GracefulStop:
    """The graceful shutdown of a node. ``replicas`` includes learners."""

    def __init__(
        self,
        settings: Settings,
        runtime: Runtime,
        peers: Peers,
        replicas: Mapping[int, Replica],
        balancer: LeaderBalancer,
        removals: RemovalClient,
        reports: Reports,
        has_transactions: Callable[[], bool],
    ) -> None:
        self._settings = settings
        self._runtime = runtime
        self._peers = peers
        self._replicas = replicas
        self._balancer = balancer
        self._removals = removals
        self._reports = reports
        self.stopping = False
        self._has_transactions = has_transactions
        """Returns whether this former sequencer still has transactions to finish."""
        self._have_data: set[str] = set()
        """Peers that have confirmed since the shutdown began that their replicas are intact."""
        self._leaving: set[str] = set()
        """Peers that have reported, since the shutdown began, that they are also stopping."""
        self._exited: set[str] = set()
        """Peers that announced their shutdown, disconnected and have not reconnected."""

    @handles(ShutdownQuery)
    def on_shutdown_query(self, node: str, query: ShutdownQuery) -> ShutdownReply:
        if self.stopping:
            self.on_reply(node, ShutdownReply(intact=False, stopping=True))
        incomplete = any(
            replica.raft.fail_stop.stop or (replica.serves and replica.raft.recovery.active)
            for replica in self._replicas.values()
        )
        return ShutdownReply(intact=not (incomplete or self.stopping), stopping=self.stopping)

    @handles(ShutdownReply)
    def on_reply(self, node: str, reply: ShutdownReply) -> None:
        for nodes, belongs in ((self._have_data, reply.intact), (self._leaving, reply.stopping)):
            nodes.discard(node)
            if belongs:
                nodes.add(node)

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        """Forget that ``node`` was stopping, because it may have restarted."""
        self._leaving.discard(node)
        self._exited.discard(node)

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        """Record a disconnect. Call before ``Reports.on_down``, which drops the last report."""
        self._have_data.discard(node)
        report = self._reports.nodes.get(node)
        if report is not None and report.lifecycle is not Lifecycle.RUNNING:
            self._exited.add(node)
            if self.stopping:
                self._leaving.add(node)

    async def wait_until_safe(self, stop: asyncio.Event) -> None:
        """Wait until stopping loses no data, ``recovery_grace`` ends, or ``stop`` is set."""
        now = self._runtime.now
        deadline = now() + self._settings.recovery_grace
        if self._settings.leave_on_stop:
            await self._leave(stop, deadline)
        started_at = now()
        next_log_at = started_at + REPLY_GRACE_S
        self._announce()
        while groups := self._at_risk():
            broadcast(self._peers, ShutdownQuery())
            if now() >= deadline or stop.is_set():
                _log.error("stopping although groups will lose their majority", groups=groups)
                return
            # Not in the first iteration: the replies usually show that no replica has to move.
            if now() > started_at + self._settings.heartbeat_interval / 2:
                mark("node shutdown waits for replicas to move")
                self._reports.announce(Lifecycle.DRAINING)
            if now() >= next_log_at:
                next_log_at = now() + LOG_INTERVAL_S
                _log.warning(
                    "delaying shutdown; send a second signal to stop immediately",
                    reason=self._reason(groups[0]),
                    groups_left=len(groups),
                    seconds_left=round(deadline - now()),
                )
            await asyncio.sleep(self._settings.heartbeat_interval)

    async def _leave(self, stop: asyncio.Event, deadline: float) -> None:
        """Leave the cluster. Moves unfinished at ``deadline`` continue without this node."""
        removals = self._removals
        now = self._runtime.now
        if not removals.is_member:
            return
        reply = await removals.leave(min(deadline, now() + self._settings.default_timeout))
        if reply is None or reply.rejection is not None:
            reason = "group 0 has no leader" if reply is None else reply.rejection
            _log.warning("stopping without leaving the cluster", reason=reason)
            return
        _log.info(
            "leaving the cluster; send a second signal to stop immediately",
            bytes_to_evict=reply.bytes_to_evict,
        )
        while removals.is_member and now() < deadline and not stop.is_set():
            if removals.no_controller_reason():
                return  # the other nodes are stopping too
            await asyncio.sleep(self._settings.heartbeat_interval)

    def _at_risk(self) -> list[int]:
        """Return the groups that would lose their majority if this in-memory node exited now."""
        if self._settings.data_dir is not None:
            return []
        return [group for group, replica in self._replicas.items() if self._needs_node(replica)]

    def _needs_node(self, replica: Replica) -> bool:
        if replica.serves and replica.raft.recovery.active:
            return False
        voter = replica.serves or replica.raft.fail_stop.stop is not None
        if not voter and self._reports.leader_report(replica.id) is None:
            return False
        # A learner counts as a voter: it may become one at any moment.
        others = replica.raft.other_voters
        majority = (len(others) + 1) // 2 + 1
        intact = [node for node in others if node in self._have_data]
        majority_stopping = 1 + len(self._leaving.intersection(others)) >= majority
        report_of = self._balancer.preferred.report_of
        can_elect = any(len({*intact} - {*report_of(x).broken_links}) >= majority for x in intact)
        return not can_elect and not (majority_stopping and self._cluster_stopping())

    def _cluster_stopping(self) -> bool:
        """Return whether the whole cluster is being stopped, so that no member can take over a
        replica.

        Members that exited before this shutdown began are ignored, because they may be restarting.
        A member that disconnected without announcing a shutdown counts as running, because it may
        only be partitioned.
        """
        members = self._peers.other_members
        if not (self._leaving | self._exited).issuperset(members):
            return False
        return bool(self._leaving) or not members

    def _reason(self, group: int) -> str:
        others = self._replicas[group].raft.other_voters
        if lacking := sorted({*others} - self._have_data):
            return f"group {group} has no usable replica on {' and '.join(lacking)}"
        if ends := [*filter(self._balancer.preferred.has_broken_links, others)]:
            return f"group {group} has a broken link on {' and '.join(ends)}"
        return f"group {group} must first move to other nodes"

    def _announce(self) -> None:
        """Announce the shutdown so that peers do not transfer leadership back to this node."""
        self.stopping = True
        broadcast(self._peers, LoadReport(0, 0, claims_all=False, ready=False))

    async def transfer_leadership(self) -> None:
        """Transfer the leadership of every group that has a successor, and let read leases end."""
        self._balancer.stopping = True
        self._announce()
        self._reports.announce(Lifecycle.STOPPING)
        for replica in self._replicas.values():
            replica.raft.leases.renews = False
        now = self._runtime.now
        settings = self._settings
        leases_end = now() + (settings.lease_duration if settings.reads == "lease" else 0.0)
        deadline = now() + 4 * settings.election_timeout
        while (  # noqa: ASYNC110  (there is no event to wait on)
            now() < deadline
            and (self._balancer.transfer_all() or self._has_transactions() or now() < leases_end)
        ):
            await asyncio.sleep(self._settings.heartbeat_interval / 4)
        voters = (replica.raft for replica in self._replicas.values() if replica.serves)
        if any(len(raft.other_voters) < len(self._peers.connected_nodes) for raft in voters):
            # Nodes without a replica learn of new leaders from reports, and forward here until
            # then.
            await asyncio.sleep(2 * self._settings.heartbeat_interval)

    async def store_snapshots(self, stop: asyncio.Event) -> None:
        """Replace long logs with snapshots, for half of ``shutdown_grace`` or until ``stop``."""
        now = self._runtime.now
        deadline = now() + self._settings.shutdown_grace / 2
        for replica in sorted(self._replicas.values(), key=lambda x: -x.raft.log.applying_s):
            if stop.is_set() or not self._gains_from_snapshot(replica, deadline - now()):
                continue
            mark("snapshot stored at shutdown")
            _log.info("storing a snapshot for the next start", group=replica.id)
            log = replica.raft.log
            index = replica.raft.applied_index
            while not (log.has_snapshot_of(index) or stop.is_set()) and now() < deadline:
                log.request_snapshot()
                replica.idle = False
                self._runtime.background.hurry()
                await asyncio.sleep(POLL_S)

    def _gains_from_snapshot(self, replica: Replica, limit_s: float) -> bool:
        raft = replica.raft
        if not (raft.log.on_disk and raft.log.disk_writable) or raft.fail_stop.stop is not None:
            return False
        # An absent replica may need the log, and would need a full copy without it.
        if not {*self._peers.connected_nodes, *self._leaving}.issuperset(raft.other_voters):
            return False
        storing_s = replica.machine.stats.bytes / STORE_BYTES_PER_S
        gains = raft.log.applying_s > max(storing_s, MIN_REPLAY_S) or buggify("short log compacted")
        return gains and storing_s < limit_s
