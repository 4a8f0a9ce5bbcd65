"""The ``Introduction`` that authenticated peers exchange, and the checks that it must pass."""

from typing import Final

from raftcache import __version__
from raftcache.raft import messages as wire
from raftcache.raft.messages import WireError
from raftcache.raft.transport.addresses import AddressBook
from raftcache.raft.transport.conflicts import ConflictDetector
from raftcache.runtime import cluster_version
from raftcache.runtime.buggify import buggify, mark
lazy from raftcache.raft.transport.peers import Peers

BOOTSTRAP_HOLD_OFF_S: Final = 1.0
"""Time for which a blank node does not bootstrap after an existing cluster has contacted it."""


class Handshake:
    """Builds this node's introductions and decides which peers may connect."""

    def __init__(self, peers: Peers, addresses: AddressBook) -> None:
        self._peers = peers
        self._addresses = addresses
        self._now = peers.runtime.now
        self._options = peers.options
        self._membership = peers.membership
        self.conflicts = ConflictDetector(peers.runtime, peers.node, peers.options.address)
        self._contacted_by = ("", 0.0)
        self._unrecorded_loss = 0
        """A lost incarnation, or 0. Handshakes are rejected until the loss is on disk."""

    @property
    def contacted_by(self) -> str:
        """ID of a cluster that recently contacted this node while it was blank, or empty."""
        cluster_id, at = self._contacted_by
        recent = self._now() - at < BOOTSTRAP_HOLD_OFF_S + self._options.slack_s
        return cluster_id if recent else ""

    def build_introduction(self, receiver: str) -> wire.Introduction:
        membership = self._membership
        options = self._options
        return wire.Introduction(
            options.bootstrap_digest,
            membership.cluster_id,
            membership.incarnation,
            {**membership.incarnations},
            self._peers.live_incarnation(receiver),
            self._peers.survivor,
            membership.member_list,
            options.address,
            options.explicit_address,
            __version__,
            (cluster_version.MIN_CLUSTER_VERSION, cluster_version.CLUSTER_VERSION),
            cluster_version.releases_of(
                cluster_version.in_effect(membership.member_list.cluster_version)
            ),
            options.colocate_prefixes,
            options.fixed_members,
            membership.superseded.get(receiver, ()),
            self._addresses.guessed(receiver),
        )

    def check_introduction(self, node: str, introduction: wire.Introduction) -> None:
        """Record a peer's address and incarnations, or raise ``WireError`` to reject it."""
        membership = self._membership
        self._check_cluster(node, introduction)
        self._check_lost_state(introduction)
        self._check_incarnation(node, introduction.incarnation)
        if buggify("handshake rejected"):
            raise WireError("fault injected by the simulator")
        if self._peers.live_incarnation(node) not in (0, introduction.incarnation):
            mark("peer with duplicate node ID rejected")
            raise WireError(
                "duplicate node ID: another process with the peer's ID is already connected"
            )
        if introduction.connected not in (0, membership.incarnation):
            raise WireError(
                "duplicate node ID: another process with this node's ID is connected to the peer"
            )
        membership.merge_incarnations(
            {**introduction.incarnations, node: introduction.incarnation}, node
        )
        if introduction.address is not None:
            self._addresses.record_address(
                node, introduction.address, introduction.explicit_address, self._now()
            )

    def _check_cluster(self, node: str, introduction: wire.Introduction) -> None:
        """Adopt a trustworthy cluster ID and list. Raises ``WireError`` on a mismatch."""
        membership = self._membership
        options = self._options
        joining = bool(introduction.cluster_id) and not membership.cluster_id
        if joining:
            self._contacted_by = introduction.cluster_id, self._now()
        self.conflicts.on_introduction(node, introduction, membership.cluster_id)
        self._check_fixed_members(introduction)
        if not (
            joining
            or membership.cluster_id
            or introduction.bootstrap_digest == options.bootstrap_digest
        ):
            raise WireError("peer has different members, colocate_prefixes or replication settings")
        if (
            not introduction.cluster_id
            and membership.member_list.revision
            and node not in membership.other_members
        ):
            self._check_colocate_prefixes(introduction)
            return  # a new node, which will adopt this node's cluster ID
        address = None if options.explicit_address else options.address
        unreachable = self._peers.unreachable_nodes()
        trusted = membership.accepts_cluster_id(node, introduction, address, unreachable)
        if (joining and trusted) or introduction.cluster_id == membership.cluster_id:
            self._check_cluster_version(node, introduction)
            self._peers.events.check_list(introduction.member_list)
            if joining and introduction.colocate_prefixes != options.colocate_prefixes:
                self._peers.events.on_layout_mismatch(introduction.colocate_prefixes)
            self._check_colocate_prefixes(introduction)
        if trusted:
            self._peers.join_cluster(introduction.cluster_id, introduction.member_list)
        elif joining:
            self._addresses.add_unverified_list(introduction.member_list, self._now())
            self._peers.dial_missing()
        membership.check_cluster(introduction.cluster_id)

    def _check_fixed_members(self, introduction: wire.Introduction) -> None:
        """Raise ``WireError`` unless both nodes agree on ``fixed_membership`` and its members."""
        remote = sorted(introduction.fixed_members)
        local = sorted(self._options.fixed_members)
        if remote != local:
            raise WireError(
                f"fixed_membership is {f'set for {remote}' if remote else 'not set'} on the peer"
                f" and {f'set for {local}' if local else 'not set'} on this node. All nodes must"
                " agree, and no node can join a cluster with fixed membership"
            )

    def _check_colocate_prefixes(self, introduction: wire.Introduction) -> None:
        """Raise ``WireError`` if the peer would map some keys to different groups."""
        if introduction.colocate_prefixes != self._options.colocate_prefixes:
            remote = [*introduction.colocate_prefixes]
            local = [*self._options.colocate_prefixes]
            raise WireError(f"colocate_prefixes is {remote} on the peer and {local} on this node")

    def _check_cluster_version(self, node: str, introduction: wire.Introduction) -> None:
        """Raise ``WireError`` unless both nodes support the cluster version in effect.

        If neither node has a membership list, any common version is sufficient.
        """
        local_list = self._membership.member_list
        version = max(local_list.cluster_version, introduction.member_list.cluster_version)
        version = cluster_version.in_effect(version)
        lowest, highest = introduction.cluster_versions
        if not cluster_version.is_supported(version):
            required = (
                introduction.required_releases
                if version > cluster_version.CLUSTER_VERSION
                else cluster_version.releases_of(version)
            )
            error = cluster_version.ReleaseError(
                cluster_version.describe_mismatch(self._peers.node, __version__, required)
            )
            self._peers.events.on_unsupported_release(error)
            raise WireError(str(error))
        version = version or min(highest, cluster_version.CLUSTER_VERSION)
        if not max(lowest, cluster_version.MIN_CLUSTER_VERSION) <= version <= highest:
            mark("cluster version mismatch")
            if highest < cluster_version.MIN_CLUSTER_VERSION:
                raise WireError(cluster_version.describe_outdated(node, highest))
            required = cluster_version.releases_of(
                max(version, cluster_version.MIN_CLUSTER_VERSION)
            )
            raise WireError(cluster_version.describe_mismatch(node, introduction.release, required))

    def _check_lost_state(self, introduction: wire.Introduction) -> None:
        """Start recovery if the peer knows an incarnation that is not recorded locally.

        Raises:
            WireError: The loss could not be recorded, or this node's incarnation had to change.
        """
        membership = self._membership
        for known in (*introduction.superseded, introduction.incarnations.get(self._peers.node, 0)):
            if membership.has_lost_incarnation(known):
                self._unrecorded_loss = max(self._unrecorded_loss, known)
        if not (latest := self._unrecorded_loss):
            return
        if not self._peers.events.on_lost_state():
            raise WireError(
                "this node has lost votes or log entries, and cannot connect to peers until it"
                " has recorded the loss on disk"
            )
        before = membership.incarnation
        self._unrecorded_loss = 0
        membership.record_lost_incarnation(latest)
        self._peers.broadcast_cluster_info()  # withdraws the confirmation of the membership list
        if membership.incarnation != before:
            # Close connections made with the old incarnation, which peers would soon treat as a
            # dead process.
            self._peers.abort_links()
            raise WireError(
                "an earlier process of this node used a higher incarnation (process start ID);"
                " reconnecting with a new one"
            )

    def _check_incarnation(self, node: str, incarnation: int) -> None:
        """Raise ``WireError`` if a connection comes from an earlier process of ``node``."""
        if incarnation < self._membership.incarnations.get(node, 0):
            mark("connection from peer's earlier process rejected")
            raise WireError(
                "connection from a stale incarnation: the peer has restarted, and this"
                " connection comes from its earlier process"
            )
