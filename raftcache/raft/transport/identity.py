"""``Membership``: protects a cluster from nodes of another cluster, and from nodes with old data.

Configurations are copied, so two clusters may have the same names and secrets. Therefore every
cluster gets a random id. Its first group agrees on the id through the log, every node keeps it with
its data, and only nodes with the same id talk to each other.

The id comes with the list of members (``member_list``), and is kept with it. Until a cluster has
written one, its members are those in the setting ``members``, here called *seeds*.

Data directories are copied as well. One that was restored from a backup looks normal, but lacks
votes and entries that its node has acknowledged since. Therefore every start of a node gets a
number, its incarnation, which its directory and all other nodes remember. If the others know of a
start that is not in a node's own directory, the node has lost state, and must recover
(``recovery``). Two nodes are connected only when each has the other's start on its disk, and a node
that has started promises nothing before it is connected to all that are up (``peers``).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

import msgspec
import structlog

from raftcache.raft.member_list import MemberList
from raftcache.raft.messages import Introduction, WireError
from raftcache.runtime.buggify import mark

MAX_INCARNATION: Final = 2**63
MAX_STEP: Final = 2**30
"""By how much one incarnation may follow another if the clock is behind, in its units of 1 µs."""
MAX_STARTS: Final = 100
"""How many of its earlier starts a node remembers."""

_logger = structlog.get_logger()


class Remembered(msgspec.Struct):
    """What a node with a disk keeps there. ``starts``: its own incarnations, the oldest first;
    ``known``: the latest known incarnation of every other node."""

    cluster_id: str = ""
    starts: list[int] = []
    known: dict[str, int] = {}
    member_list: MemberList = MemberList()


class Membership:
    """The knowledge that one node has of its cluster. ``seeds``: the other nodes in its settings.
    ``first_incarnation``: a number for this start that no other has, and that should be higher than
    at the last one, as a clock gives. ``changed`` is called when there is something new to be kept
    on disk."""

    def __init__(
        self,
        node: str,
        seeds: Collection[str],
        first_incarnation: int,
        remembered: Remembered,
        changed: Callable[[Remembered], None],
    ) -> None:
        self._node = node
        self._seeds = tuple(seeds)
        self._changed = changed
        self.cluster_id = remembered.cluster_id
        """The id of the cluster. Empty: not known yet, since the node has no data; it then takes no
        part in any group."""
        self.member_list = remembered.member_list
        self.others = self.others_on(self.member_list)
        """The other members."""
        self.known = {**remembered.known}
        """The latest known incarnation of every other node."""
        earlier = remembered.starts[-MAX_STARTS:]
        self.incarnation = first_incarnation
        self._begin_after(max(earlier, default=0))
        self.starts = [*earlier, self.incarnation]
        """Incarnations whose votes and acknowledgements are on this node's disk, or are being
        recovered. That is also true of all starts before the first of these."""
        self._said: dict[str, str] = {}
        """The cluster id that each other node has sent; empty: it does not know."""

    @property
    def remembered(self) -> Remembered:
        """The state that should now be on disk."""
        return Remembered(self.cluster_id, [*self.starts], {**self.known}, self.member_list)

    # -- the cluster

    def others_on(self, member_list: MemberList) -> tuple[str, ...]:
        """The members beside this node, according to a list."""
        if not member_list.revision:
            return self._seeds
        return tuple(x.profile.id for x in member_list.members if x.profile.id != self._node)

    def join(self, cluster_id: str, member_list: MemberList) -> bool:
        """Take over the cluster's id, from the log or from other nodes, unless this node has one;
        and its list, if that is newer. Returns whether anything was."""
        if not cluster_id or self.cluster_id not in ("", cluster_id):
            return False
        newer = member_list.newer_than(self.member_list)
        if self.cluster_id and not newer:
            return False
        if not self.cluster_id:
            self.cluster_id = cluster_id
            # Who knew no cluster either has started anew with this node, and has lost nothing.
            self._said = {node: said for node, said in self._said.items() if said}
            _logger.info("belongs to cluster", cluster_id=cluster_id)
        if newer:
            self.member_list, self.others = member_list, self.others_on(member_list)
        self._changed(self.remembered)
        return True

    def forget(self, node: str) -> None:
        """``node`` is no member, and has not been heard of for some time."""
        self.known.pop(node, None)
        self._said.pop(node, None)

    @property
    def without_data(self) -> list[str]:
        """The other nodes that have returned without their data, as far as this one has heard."""
        return [node for node in self.others if self.cluster_id and self._said.get(node) == ""]

    @property
    def waits_for(self) -> str:
        """The event that a node without a cluster id waits for, in words."""
        told = [node for node, said in self._said.items() if said]
        if not told:
            return "this node has no data, and a new cluster starts once all its members are up"
        return (
            "this node has no data, and a majority of the others has to say which cluster it"
            f" belongs to; so far {' and '.join(told)} did"
        )

    def believes(self, node: str, said: Introduction) -> bool:
        """Whether this node may take over the cluster of which ``node`` tells.

        A node without data takes over the id that a majority of the other members sends, not the
        first one: an address in its configuration may belong to another cluster. It also believes a
        survivor, a node that an operator has declared to have all that is left, and whoever knows a
        start of this very node: both have begun the cluster together. A node that is not on the
        list has nothing to lose, and joins although members are down."""
        self._said[node] = said.cluster_id
        if self.cluster_id or said.survivor or said.known.get(self._node, 0) in self.starts:
            return True
        others = self.others_on(said.member_list)
        listed = [each.profile.id for each in said.member_list.members]
        if listed and self._node not in listed:
            return True
        return sum(self._said.get(each) == said.cluster_id for each in others) > len(others) // 2

    def check_cluster(self, cluster_id: str) -> None:
        """Raise ``WireError`` unless this node belongs to ``cluster_id``, as another one says it
        does, or neither knows its cluster, as at the first start."""
        if self.cluster_id == cluster_id:
            return
        mark("cluster-id")
        if not self.cluster_id:
            raise WireError(
                f"it belongs to cluster {cluster_id}; this node has no data, and has to hear that"
                " from a majority of the others"
            )
        if not cluster_id:
            raise WireError("it has no data, and does not know yet that it belongs here")
        raise WireError(
            f"it belongs to another cluster of the same name (id {cluster_id} there,"
            f" {self.cluster_id} here): its address in members is wrong here, or ours there"
        )

    # -- incarnations

    def _begin_after(self, start: int) -> None:
        """Give the present start a higher number than ``start`` has. If the clock is behind, that
        is not simply the next one: it may have been taken by a start after which the data were
        replaced by an older copy, and nobody would notice."""
        if self.incarnation <= start:
            self.incarnation = start + 1 + self.incarnation % MAX_STEP

    def learn(self, known: dict[str, int], caller: str = "") -> None:
        """Merge the incarnations that another node knows: those of members, and of nodes that have
        connected to this one, as ``caller`` does."""
        changed = False
        for node, incarnation in known.items():
            counts = node == caller or node in self.known or node in self.others
            if counts and self.known.get(node, 0) < incarnation < MAX_INCARNATION:
                self.known[node] = incarnation
                changed = True
        if changed:
            self._changed(self.remembered)

    def has_forgotten(self, latest: int) -> bool:
        """Whether ``latest``, a start of this node that another node has heard of, is missing in
        this node's data. Then the data are an older copy, or another process has run as this node
        meanwhile."""
        if self.starts[0] < latest < MAX_INCARNATION and latest not in self.starts:
            mark("known-starts")
            return True
        return False

    def account_for(self, latest: int) -> None:
        """Note that this node is recovering what it acknowledged up to the start ``latest``, and
        give the present start a higher number than that."""
        self._begin_after(latest)
        self.starts = [latest, self.incarnation]
        self._changed(self.remembered)
