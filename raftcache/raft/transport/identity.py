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
"""Bound on the random step that raises an incarnation if the wall clock has moved backward."""
MAX_STORED_INCARNATIONS: Final = 100

_logger = structlog.get_logger()


class MembershipState(msgspec.Struct):
    """The persistent part of ``Membership``. The field names are part of the on-disk format.

    ``starts`` is ``own_incarnations``, and ``known`` is ``incarnations``.
    """

    cluster_id: str = ""
    starts: list[int] = []
    known: dict[str, int] = {}
    member_list: MemberList = MemberList()
    confirmed: bool = False
    superseded: dict[str, tuple[int, ...]] = {}
    founding: int = 0


class Membership:
    """One node's view of its cluster: the cluster ID, members and incarnations.

    Args:
        first_incarnation: A unique number for this start, normally from the wall clock.
        on_change: Called with the new state whenever it must be persisted.
        may_found: See ``PeerEvents.may_found``.
    """

    def __init__(
        self,
        node: str,
        seeds: Collection[str],
        first_incarnation: int,
        state: MembershipState,
        on_change: Callable[[MembershipState], None],
        may_found: Callable[[int], bool],
    ) -> None:
        self._node = node
        self._seeds = tuple(seeds)
        self._on_change = on_change
        self.cluster_id = state.cluster_id
        """Empty until the node has joined a cluster. Until then, it participates in no group."""
        self.member_list = state.member_list
        self.other_members = self.other_members_of(self.member_list)
        self.confirmed = state.confirmed
        """Whether the list was verified at bootstrap or by a report from the controller.

        A list that was copied from a peer, or read from a stale data directory, could be outdated.
        """
        self.confirmed_peers: set[str] = set()
        """Connected peers whose own ``confirmed`` flag is set."""
        self.incarnations = {**state.known}
        """Latest known incarnation of every other node."""
        self.superseded = {**state.superseded}
        """Each restarted node's earlier incarnations, oldest first, until it has checked them."""
        self.founding = state.founding
        """The child that needs no recovery here (see ``cluster.replica.manager``), or 0."""
        self._may_found = may_found
        earlier = state.starts[-MAX_STORED_INCARNATIONS:]
        self.incarnation = first_incarnation
        self._raise_incarnation_above(max(earlier, default=0))
        self.own_incarnations = [*earlier, self.incarnation]
        """This node's recorded incarnations, oldest first.

        The votes and acknowledgments that they sent are on disk or being recovered. An unlisted
        incarnation indicates lost state, unless it is older than the first one.
        """
        self._reported_ids: dict[str, str] = {}
        """Cluster ID reported by each peer; empty if the peer has none."""

    @property
    def state(self) -> MembershipState:
        own_incarnations = [*self.own_incarnations]
        incarnations = {**self.incarnations}
        return MembershipState(
            self.cluster_id,
            own_incarnations,
            incarnations,
            self.member_list,
            self.confirmed,
            {**self.superseded},
            self.founding,
        )

    # -- cluster ID and membership list

    def other_members_of(self, member_list: MemberList) -> tuple[str, ...]:
        """Return the other members of ``member_list``, or the seeds if there is no list yet."""
        if not member_list.revision:
            return self._seeds
        return tuple(x.profile.id for x in member_list.members if x.profile.id != self._node)

    def join(self, cluster_id: str, member_list: MemberList) -> bool:
        """Adopt a first cluster ID or a newer list, and return whether anything changed."""
        if not cluster_id or self.cluster_id not in ("", cluster_id):
            return False
        if self.cluster_id and not member_list.newer_than(self.member_list):
            return False
        if not self.cluster_id:
            self.cluster_id = cluster_id
            # Peers that also had no cluster ID bootstrapped together with this node and have lost
            # nothing.
            self._reported_ids = {
                node: reported_id for node, reported_id in self._reported_ids.items() if reported_id
            }
            _logger.info("joined cluster", cluster_id=cluster_id)
        elif (child := member_list.groups - 1) >= self.member_list.groups:
            founds = self._node in member_list.founders.voters and self._may_found(child)
            self.founding = child if founds else 0
        self.member_list = member_list
        self.other_members = self.other_members_of(member_list)
        self._on_change(self.state)
        return True

    def on_replica_deleted(self, group: int) -> None:
        if 0 < group == self.founding == self.member_list.child:
            self.founding = 0
            self._on_change(self.state)

    def confirm(self) -> bool:
        """Set ``confirmed``, and return whether it changed."""
        if self.confirmed or not self.cluster_id:
            return False
        self.confirmed = True
        self._on_change(self.state)
        return True

    @property
    def list_is_reliable(self) -> bool:
        """Whether at least half of the members have a confirmed list.

        Fewer could have been partitioned while the rest added nodes and moved groups to them.
        """
        confirmed = self.confirmed + len(self.confirmed_peers.intersection(self.other_members))
        return 2 * confirmed >= len(self.other_members) + 1

    def forget(self, node: str) -> None:
        """Forget the non-member ``node``, which has stopped connecting."""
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
        """Record the cluster ID that ``node`` reports, and return whether to adopt it.

        A configured address may belong to another cluster, so a blank node adopts an ID only if:

        - A majority of the other members report it.
        - All remaining members are blank or unreachable, and either two members report the ID or
          the sender lists this node with its actual address.
        - The sender is the survivor of a forced recovery.
        - The sender knows one of this node's incarnations, so both bootstrapped together.
        - The sender does not list this node, which therefore has no state to recover.

        Args:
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
        """Raise ``WireError`` unless the cluster IDs are equal or both empty."""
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
        """Keep the incarnation above ``previous`` if the wall clock has moved backward.

        The step is pseudorandom. With a fixed step, a node restored from an older copy could repeat
        a number, and its peers would not detect the restore.
        """
        if self.incarnation <= previous:
            self.incarnation = previous + 1 + self.incarnation % MAX_INCARNATION_STEP

    def merge_incarnations(self, incarnations: dict[str, int], sender: str = "") -> None:
        """Keep the newest incarnation of ``sender``, the members and other tracked nodes."""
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
        """Drop the superseded incarnations that ``node`` has checked in its handshake."""
        if node not in self.superseded:
            return
        if unchecked := tuple(each for each in self.superseded[node] if each >= incarnation):
            self.superseded[node] = unchecked  # the node has already restarted again
        else:
            del self.superseded[node]
        self._on_change(self.state)

    def has_lost_incarnation(self, latest: int) -> bool:
        """Return whether a peer knows an incarnation of this node that is not recorded here.

        If so, the data directory is an older copy, or another process has run under this node's ID.
        """
        if (
            self.own_incarnations[0] < latest < MAX_INCARNATION
            and latest not in self.own_incarnations
        ):
            mark("peer revealed that data directory is stale")
            return True
        return False

    def record_lost_incarnation(self, latest: int) -> None:
        """Record the lost incarnation ``latest``, so that it is not detected again.

        The list is no longer ``confirmed``, because the lost writes may have included a newer one.
        """
        self.confirmed = False
        self.founding = 0
        self._raise_incarnation_above(latest)
        later = [each for each in self.own_incarnations[:-1] if each > latest]
        self.own_incarnations = [latest, *later, self.incarnation]
        self._on_change(self.state)
