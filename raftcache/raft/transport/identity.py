"""Protection against nodes from another cluster and nodes with stale data.

Configurations get copied, so two clusters may share names and secrets. Every cluster therefore gets
a random ID at bootstrap (see ``cluster.control.bootstrap``). Each node persists the ID, and only
nodes with the same ID communicate.

The ID is distributed and stored with the membership list (see ``member_list``). Until a cluster has
written a list, its members are the *seeds* in the ``members`` setting.

Data directories get copied too. A directory restored from a backup looks normal, but lacks the
votes and entries that its node has acknowledged since. Every start of a node therefore gets a
number, its *incarnation*, which is recorded in its own directory and by all other nodes. If a peer
knows an incarnation that is missing from the node's directory, the node has lost state and must
recover (see ``recovery``). Two nodes are connected only after each has persisted the other's
incarnation. A restarted node sends no votes or acknowledgments until it is connected to all running
peers (see ``peers``).

A peer can learn a new incarnation from a third node, or in a handshake that fails. It therefore
also keeps all *superseded* incarnations until the restarted node has completed a handshake with it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

import msgspec
import structlog

from raftcache.config import split_address
from raftcache.raft.member_list import MemberList
from raftcache.raft.messages import Introduction, WireError
from raftcache.runtime.buggify import mark

MAX_INCARNATION: Final = 2**63
MAX_INCARNATION_STEP: Final = 2**30
"""Upper bound on the random step by which an incarnation (process start ID) is raised.

Incarnations normally come from the wall clock, in units of about 1 µs. The step is needed only if
the clock has moved backward, to keep the number above that of the previous start.
"""
MAX_STORED_INCARNATIONS: Final = 100
"""Maximum number of earlier incarnations (process start IDs) of one node to keep on disk."""

_logger = structlog.get_logger()


class MembershipState(msgspec.Struct):
    """Membership state that a node persists. The field names are part of the on-disk format.

    Attributes:
        starts: This node's own incarnations (process start IDs), oldest first.
        known: Latest known incarnation of every other node.
        confirmed: Whether the membership list was verified with the leader of group 0 or at
            bootstrap (see ``Membership.confirmed``).
        superseded: See ``Membership.superseded``.
    """

    cluster_id: str = ""
    starts: list[int] = []
    known: dict[str, int] = {}
    member_list: MemberList = MemberList()
    confirmed: bool = False
    superseded: dict[str, tuple[int, ...]] = {}


class Membership:
    """One node's view of its cluster: the cluster ID, members and incarnations (process start IDs).

    Args:
        seeds: The other nodes in the ``members`` setting.
        first_incarnation: A unique number for this process start, normally derived from the wall
            clock so that it exceeds the number of the previous one.
        state: The state persisted by the previous process.
        on_change: Called with the new state whenever it must be persisted.
    """

    def __init__(
        self,
        node: str,
        seeds: Collection[str],
        first_incarnation: int,
        state: MembershipState,
        on_change: Callable[[MembershipState], None],
    ) -> None:
        self._node = node
        self._seeds = tuple(seeds)
        self._on_change = on_change
        self.cluster_id = state.cluster_id
        """Cluster ID, or empty if the node has not joined a cluster yet.

        A node without a cluster ID does not participate in any group.
        """
        self.member_list = state.member_list
        self.other_members = self.other_members_of(self.member_list)
        """IDs of the other members."""
        self.confirmed = state.confirmed
        """Whether this node's membership list has been verified against an authoritative source.

        Set once the node receives a status report from the leader of group 0, which stores the
        list, or takes part in bootstrap. A node that has lost its data starts with False, because
        it copies the list from a peer, and that copy could be outdated. A node that detects that
        its data directory is stale resets the flag.
        """
        self.confirmed_peers: set[str] = set()
        """Connected peers that have reported their own ``confirmed`` flag as set.

        Such a peer has verified its membership list with the leader of group 0 (the metadata
        group), or took part in bootstrap.
        """
        self.incarnations = {**state.known}
        """Latest known incarnation (process start ID) of every other node."""
        self.superseded = {**state.superseded}
        """For each restarted node, its earlier incarnations (process start IDs), oldest first.

        They are kept until that node has verified that its data directory records them.
        """
        earlier = state.starts[-MAX_STORED_INCARNATIONS:]
        self.incarnation = first_incarnation
        self._raise_incarnation_above(max(earlier, default=0))
        self.own_incarnations = [*earlier, self.incarnation]
        """This node's incarnations (process start IDs) as recorded in its data directory, oldest
        first.

        The votes and acknowledgments that these incarnations sent are on disk or being recovered.
        If a peer knows an incarnation that is not listed, this node has lost state. Incarnations
        older than the first element are exempt from that check.
        """
        self._reported_ids: dict[str, str] = {}
        """Cluster ID reported by each peer; empty if the peer has none."""

    @property
    def state(self) -> MembershipState:
        """The state to persist."""
        own_incarnations, incarnations = [*self.own_incarnations], {**self.incarnations}
        return MembershipState(
            self.cluster_id,
            own_incarnations,
            incarnations,
            self.member_list,
            self.confirmed,
            {**self.superseded},
        )

    # -- cluster ID and membership list

    def other_members_of(self, member_list: MemberList) -> tuple[str, ...]:
        """Return the members of ``member_list`` other than this node.

        If the cluster has no list yet, returns the other nodes in the ``members`` setting.
        """
        if not member_list.revision:
            return self._seeds
        return tuple(x.profile.id for x in member_list.members if x.profile.id != self._node)

    def join(self, cluster_id: str, member_list: MemberList) -> bool:
        """Adopt ``cluster_id`` if this node has no cluster ID, and ``member_list`` if it is newer
        than the current list.

        Returns:
            Whether the cluster ID or the membership list changed.
        """
        if not cluster_id or self.cluster_id not in ("", cluster_id):
            return False
        newer = member_list.newer_than(self.member_list)
        if self.cluster_id and not newer:
            return False
        if not self.cluster_id:
            self.cluster_id = cluster_id
            # Peers that also had no cluster ID bootstrapped together with this node and have lost
            # nothing.
            self._reported_ids = {
                node: reported_id for node, reported_id in self._reported_ids.items() if reported_id
            }
            _logger.info("joined cluster", cluster_id=cluster_id)
        if newer:
            self.member_list, self.other_members = member_list, self.other_members_of(member_list)
        self._on_change(self.state)
        return True

    def confirm(self) -> bool:
        """Record that this node's membership list is known to be current.

        Call after bootstrap, or after a status report from the leader of group 0, which stores the
        list.

        Returns:
            Whether this call changed ``confirmed``.
        """
        if self.confirmed or not self.cluster_id:
            return False
        self.confirmed = True
        self._on_change(self.state)
        return True

    @property
    def list_is_reliable(self) -> bool:
        """Whether the membership list is unlikely to be missing any members.

        At least half of the members must have verified their list, either with the leader of group
        0 (the metadata group) or by taking part in bootstrap (see ``confirmed``). A smaller set of
        members could have been partitioned while the rest of the cluster added nodes and moved Raft
        groups to those nodes.
        """
        confirmed = self.confirmed + len(self.confirmed_peers.intersection(self.other_members))
        return 2 * confirmed >= len(self.other_members) + 1

    def forget(self, node: str) -> None:
        """Forget the non-member ``node``, which has stopped connecting.

        This drops its incarnation (process start ID) and the cluster ID that it reported.
        """
        self.incarnations.pop(node, None)
        self.superseded.pop(node, None)
        self._reported_ids.pop(node, None)

    @property
    def members_without_data(self) -> list[str]:
        """Members that are known to have restarted without their data."""
        return [
            node
            for node in self.other_members
            if self.cluster_id and self._reported_ids.get(node) == ""
        ]

    def accepts_cluster_id(
        self,
        node: str,
        introduction: Introduction,
        address: tuple[str, int] | None = None,
        failed: Collection[str] = (),
    ) -> bool:
        """Record the cluster ID that ``node`` reports, and return whether this node may adopt it.

        A node without a cluster ID does not adopt the first ID that it receives, because a
        configured address may belong to another cluster. It adopts an ID in these cases:

        - A majority of the other members report the ID.
        - Fewer members report the ID, and all remaining members have no ID or are unreachable. In
          addition, either at least two members report the ID, or the sender's membership list
          contains this node with its actual address.
        - An operator has chosen to rebuild groups from the sender's data (forced recovery).
        - The sender knows one of this node's incarnations (process start IDs), which shows that
          both nodes bootstrapped the cluster together.
        - This node is not in the sender's membership list. As a new node, it has no state to
          recover, so it joins even if members are down.

        Args:
            node: The sender of ``introduction``.
            introduction: The sender's handshake message.
            address: This node's peer address, or None if it may change between restarts.
            failed: Nodes to which the last connection attempt failed or is overdue.
        """
        self._reported_ids[node] = introduction.cluster_id
        if (
            self.cluster_id
            or introduction.survivor
            or introduction.incarnations.get(self._node, 0) in self.own_incarnations
        ):
            return True
        other_members = self.other_members_of(introduction.member_list)
        listed = {each.profile.id: each.profile.peer for each in introduction.member_list.members}
        if listed and self._node not in listed:
            return True
        reported = [
            self._reported_ids.get(each, "" if each in failed else None) for each in other_members
        ]
        agreeing = reported.count(introduction.cluster_id)
        if agreeing > len(other_members) // 2:
            return True
        if not agreeing or agreeing + reported.count("") < len(other_members):
            return False
        # A cluster has no list only while its bootstrap is in progress.
        return agreeing > 1 or not listed or address in (None, split_address(listed[self._node]))

    def check_cluster(self, cluster_id: str) -> None:
        """Raise ``WireError`` unless a peer's ``cluster_id`` equals this node's.

        Both IDs are empty before bootstrap, which counts as a match.
        """
        if self.cluster_id == cluster_id:
            return
        mark("peer with different cluster ID rejected")
        if not self.cluster_id:
            raise WireError(
                f"peer belongs to cluster {cluster_id}; this node has no data and is waiting for"
                " other members to confirm the cluster ID"
            )
        if not cluster_id:
            raise WireError("peer has no data and has not adopted this cluster's ID yet")
        raise WireError(
            f"peer belongs to another cluster with the same name (peer ID {cluster_id}, local ID"
            f" {self.cluster_id}). If `raftcache bootstrap` created a second cluster, stop the"
            " nodes of the unwanted one and restart them without data. Otherwise, check the"
            " addresses in the members setting on both nodes"
        )

    # -- incarnations

    def _raise_incarnation_above(self, previous: int) -> None:
        """Raise this node's incarnation (process start ID) above ``previous``, the incarnation of
        an earlier start, if necessary.

        This is needed if the wall clock has moved backward. The new number is ``previous`` plus a
        pseudorandom step. With a fixed step, a node restored from an older copy of its data could
        repeat a number that it has already used, and its peers would not detect the restore.
        """
        if self.incarnation <= previous:
            self.incarnation = previous + 1 + self.incarnation % MAX_INCARNATION_STEP

    def merge_incarnations(self, incarnations: dict[str, int], sender: str = "") -> None:
        """Merge the incarnations (process start IDs) that a peer reports, keeping the newest.

        An incarnation is ignored unless its node is a member, is already tracked, or is ``sender``.
        """
        changed = False
        for node, incarnation in incarnations.items():
            tracked = node == sender or node in self.incarnations or node in self.other_members
            if tracked and self.incarnations.get(node, 0) < incarnation < MAX_INCARNATION:
                if node in self.incarnations:
                    earlier = *self.superseded.get(node, ()), self.incarnations[node]
                    self.superseded[node] = earlier[-MAX_STORED_INCARNATIONS:]
                self.incarnations[node] = incarnation
                changed = True
        if changed:
            self._on_change(self.state)

    def on_handshake(self, node: str, incarnation: int) -> None:
        """Record that the process ``incarnation`` of ``node`` has completed a handshake.

        That process has checked the earlier incarnations and has recorded any loss on disk.
        """
        if node not in self.superseded:
            return
        if unchecked := tuple(each for each in self.superseded[node] if each >= incarnation):
            self.superseded[node] = unchecked  # the node has already restarted again
        else:
            del self.superseded[node]
        self._on_change(self.state)

    def has_lost_incarnation(self, latest: int) -> bool:
        """Return whether ``latest`` identifies a run of this node that is not recorded in the local
        data.

        If so, the data directory is an older copy, or another process has run under this node's ID.

        Args:
            latest: An incarnation (process start ID) of this node that a peer knows.
        """
        if (
            self.own_incarnations[0] < latest < MAX_INCARNATION
            and latest not in self.own_incarnations
        ):
            mark("peer revealed that data directory is stale")
            return True
        return False

    def record_lost_incarnation(self, latest: int) -> None:
        """Record that this node's data directory lacks the writes of an earlier process with the
        same node ID, and that recovery has begun.

        ``latest`` is the incarnation (process start ID) of that process. It is added to the
        persisted incarnations, so that the same loss is not detected again. The current incarnation
        is raised above ``latest`` if necessary. The membership list is no longer ``confirmed``,
        because the lost writes may have included a newer list.
        """
        self.confirmed = False
        self._raise_incarnation_above(latest)
        later = [each for each in self.own_incarnations[:-1] if each > latest]
        self.own_incarnations = [latest, *later, self.incarnation]
        self._on_change(self.state)
