"""Creation of a cluster from its initial members.

All initial members must be *blank*: without data or a cluster ID. A blank node cannot distinguish a
new cluster from a cluster that has grown and is unreachable, no matter how long it waits. A cluster
is therefore created only on an operator's request (``raftcache bootstrap``), or if
``fixed_membership`` guarantees that there are no other nodes.

The node that receives the request queries all members. Each replies with its cluster ID and its
*view*: the incarnation (the ID of one process start) of every member that it is connected to. If
all members are blank and have the same, complete view, the node *decides*: it derives the cluster
ID from the replies and adopts it. The ID then spreads to the peers over their connections (see
``raft.transport.identity``), and no replica starts to vote before the ID is on disk.

There is no coordinator, and no state besides the ID and the first list, which spreads with it:

- Concurrent requests derive the same ID. A node decides only on its current view, and the
  incarnations in a view only increase. If two nodes decide, each has replied to the other
  beforehand, so both use the same replies.
- After a crash, either some member still has the ID and the other members adopt it, or the ID is
  lost everywhere. The ID cannot still be in transit, because a member that reports the crashed
  node's new incarnation has closed its connection to the old incarnation.

If all members already have the ID, the same exchange verifies that the membership list is complete,
and sets ``Membership.confirmed``. That finishes an interrupted bootstrap, and allows groups without
any replica to restart after most members have lost their state.
"""

import asyncio
import hashlib
from typing import Final

import msgspec
import structlog

from raftcache.cluster.control.planner import failure_domains
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import BootstrapQuery, BootstrapReply, ListConfirmed, payload
from raftcache.cluster.topology import Topology
from raftcache.raft.member_list import MemberList, majority_groups
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.runtime.effects import Runtime

QUERY_INTERVAL_S: Final = 0.05
LOG_AFTER_S: Final = 2.0
"""Delay before a node logs a wait. A restarted node or a new group usually proceeds sooner."""
LOG_INTERVAL_S: Final = 30.0

_log = structlog.get_logger()


class BootstrapResult(msgspec.Struct, frozen=True):
    """The state of the cluster at the end of a bootstrap request."""

    cluster_id: str
    created: bool
    """Whether this node had no cluster ID when the request arrived."""
    pending_reason: str | None = None
    """Why the bootstrap is not complete; ``None`` if it is."""
    rejection: str | None = None
    """Error message with a remedy, if retrying on this node cannot succeed."""


class Bootstrap:
    """The bootstrap protocol on one node."""

    def __init__(
        self, runtime: Runtime, peers: Peers, topology: Topology, reports: Reports
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._membership = peers.membership
        self._topology = topology
        self._reports = reports
        self._nonce = runtime.random.randbytes(8)
        self._requests: list[tuple[float, bool, asyncio.Future[BootstrapResult]]] = []
        """Pending requests, as (deadline, whether this node was blank, future)."""
        self._replies: dict[str, BootstrapReply] = {}
        self._starting = False
        """Whether the bootstrap is decided, but not every group has a leader yet."""
        self._query_at = 0.0
        self._log_at = runtime.now() + LOG_AFTER_S

    def request(self, deadline: float) -> asyncio.Future[BootstrapResult]:
        """Request a bootstrap. The future completes on success or at ``deadline``."""
        future: asyncio.Future[BootstrapResult] = self._runtime.future()
        self._requests.append((deadline, not self._membership.cluster_id, future))
        self._topology.changing = True
        return future

    @property
    def complete(self) -> bool:
        """Whether the cluster has started, so that no further request is needed."""
        started = self._peers.id_stored and self._membership.member_list.revision > 0
        return started and (self._peers.may_bootstrap or self._reports.leader_report(0) is not None)

    @property
    def pending_reason(self) -> str | None:
        """Why this node cannot serve until it is bootstrapped or contacted, or None."""
        membership = self._membership
        if membership.cluster_id:
            return _UNCONFIRMED if self._needs_confirmation else None
        if cluster_id := self._peers.handshake.contacted_by:
            return (
                f"this node has no data and is waiting for more members to confirm that it belongs"
                f" to cluster {cluster_id}"
            )
        waiting = "this node has no data and is waiting"
        if self._peers.options.fixed_members:
            return f"{waiting} for all members to start (fixed_membership)"
        if self._topology.node not in self._topology.listed:
            return (
                f"{waiting} to join the cluster of {', '.join(membership.other_members)}. If that"
                " cluster is new, run `raftcache bootstrap` once against one of those nodes"
            )
        return (
            f"{waiting} for its cluster to contact it. If the cluster is new, or all of its nodes"
            " have lost their data, run `raftcache bootstrap` once. Do not run it if the cluster"
            " has other nodes that may still have data, such as nodes that joined later: it would"
            " create a second cluster"
        )

    @property
    def _needs_confirmation(self) -> bool:
        """Whether no member has data of group 0, and the list must be verified to restart it."""
        peers = self._peers
        if peers.may_bootstrap or not peers.id_stored or self._reports.leader_report(0) is not None:
            return False
        reported = all(node in self._reports.nodes for node in peers.other_members)
        return reported and not self._reports.with_data(0)

    @property
    def _active(self) -> bool:
        if self._peers.options.fixed_members:
            return not self._membership.cluster_id
        return bool(self._requests) and not self.complete

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        """Query the members, finish requests and log any wait."""
        now = self._runtime.now()
        if not self._membership.confirmed and self._reports.leader_report(0) is not None:
            self._peers.confirm_list()
        if self._requests:
            self._finish_requests(now)
        if self._starting and self.complete:
            self._starting = not all(map(self._reports.leader_report, range(self._topology.groups)))
        self._topology.changing |= self._starting or bool(self._requests)
        if not self._active:
            self._replies.clear()
        elif now >= self._query_at and not buggify("bootstrap query delayed"):
            self._query_at = now + QUERY_INTERVAL_S
            for node in self._peers.other_members:
                self._peers.send(node, payload(BootstrapQuery()))
            self._decide()
        if not (reason := self.pending_reason or self._reports.needs_forced_recovery()):
            self._log_at = now + LOG_AFTER_S
        elif now >= self._log_at:
            self._log_at = now + LOG_INTERVAL_S
            if self.pending_reason:
                _log.warning("waiting for bootstrap", reason=reason)
            else:
                _log.warning("waiting for forced recovery", reason=reason)

    def _finish_requests(self, now: float) -> None:
        complete = self.complete
        pending = []
        for request in self._requests:
            deadline, was_blank, future = request
            if complete or now >= deadline:
                reason = None if complete else self._obstacle() or "the cluster is starting"
                result = BootstrapResult(
                    self._membership.cluster_id, was_blank, reason, self._rejection()
                )
                set_result_if_pending(future, result)
            elif not future.done():
                pending.append(request)
        self._requests = pending

    def _rejection(self) -> str | None:
        if not self._membership.cluster_id:
            return None if self._topology.node in self._topology.listed else self._obstacle()
        if self._starting:  # the replicas of a new group leave recovery one after another
            return None
        if not self.pending_reason and (remedy := self._reports.needs_forced_recovery()):
            return f"the cluster is already bootstrapped, but {remedy}"
        return None

    @handles(NodeEvent.CLOSE)
    def close(self) -> None:
        """Complete all pending bootstrap requests without waiting for their deadlines."""
        self._finish_requests(float("inf"))

    # -- the exchange

    def reply(self) -> BootstrapReply:
        peers = self._peers
        membership = self._membership
        view = {node: peers.incarnation_of(node) for node in peers.other_members}
        view[peers.node] = membership.incarnation
        return BootstrapReply(
            membership.cluster_id or peers.handshake.contacted_by,
            view,
            self._nonce,
            self._topology.me,
        )

    @handles(BootstrapQuery)
    def on_query(self, node: str, query: BootstrapQuery) -> BootstrapReply:
        return self.reply()

    @handles(BootstrapReply)
    def on_reply(self, node: str, reply: BootstrapReply) -> None:
        if self._active:
            self._replies[node] = reply
            self._decide()

    @handles(ListConfirmed)
    def on_decided(self, node: str, message: ListConfirmed) -> None:
        """Allow the groups to start, because this node or a peer has decided."""
        self._starting = True
        self._peers.confirm_list()

    def _obstacle(self) -> str | None:
        """Return why this node cannot bootstrap the cluster yet, or None if it can."""
        peers = self._peers
        local = self.reply()
        if peers.node not in self._topology.listed:
            return (
                f"{peers.node} is not a member; send the request to"
                f" {', '.join(peers.other_members)}"
            )
        if missing := [node for node in peers.other_members if not peers.connected(node)]:
            reasons = (f"{node} ({peers.disconnect_reason(node)})" for node in missing)
            return f"waiting for {', '.join(reasons)}"
        for node in (peers.node, *peers.other_members):
            reply = local if node == peers.node else self._replies.get(node)
            if reply is None:
                return f"waiting for a reply from {node}"
            if reply.cluster_id != self._membership.cluster_id:
                existing = reply.cluster_id or local.cluster_id
                return f"waiting for all members to join the existing cluster {existing}"
            if reply.view != local.view:
                differing = [
                    x for x in local.view | reply.view if reply.view.get(x) != local.view.get(x)
                ]
                return f"waiting for {node} to connect to {', '.join(differing)}"
        return None

    def _decide(self) -> None:
        peers = self._peers
        membership = self._membership
        if (peers.may_bootstrap and membership.confirmed) or self._obstacle() is not None:
            return
        if not membership.cluster_id:
            mark("cluster bootstrapped")
            nonces = sorted(
                [self._nonce, *(self._replies[node].nonce for node in peers.other_members)]
            )
            cluster_id = hashlib.blake2b(b"".join(nonces), digest_size=8).hexdigest()
            _log.info("bootstrapping a new cluster", cluster_id=cluster_id)
            peers.join_cluster(cluster_id, self._first_list())
        self.on_decided(peers.node, ListConfirmed())
        for node in peers.other_members:
            peers.send(node, payload(ListConfirmed()))
        self._replies.clear()

    def _first_list(self) -> MemberList:
        """Return the list of revision 0, from which every member derives the initial placement."""
        replies = self._replies | {self._peers.node: self.reply()}
        profiles = [replies[node].profile for node in self._topology.listed]
        zones = [each.zone for each in profiles]
        numbers = failure_domains(zones, self._topology.member_list.replication)
        return MemberList(groups=majority_groups(profiles), initial_zones=numbers)


_UNCONFIRMED: Final = (
    "most members have lost their data, so the membership list may be out of date. If the cluster"
    " has no nodes other than those in `raftcache status`, run `raftcache bootstrap` to restart the"
    " groups that have no replica left"
)
