"""``Membership``: protects a cluster from nodes of another cluster, and from nodes with old data.

Configurations are copied, so two clusters may have the same names and secrets. Therefore every
cluster gets a random id. Its first group agrees on the id through the log, every node keeps it with
its data, and only nodes with the same id talk to each other.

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

from raftcache.raft.messages import WireError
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


class Membership:
    """The knowledge that one node has of its cluster. ``first_incarnation``: a number for this
    start that no other has, and that should be higher than at the last one, as a clock gives.
    ``changed`` is called when there is something new to be kept on disk."""

    def __init__(
        self,
        node: str,
        others: Collection[str],
        first_incarnation: int,
        remembered: Remembered,
        changed: Callable[[Remembered], None],
    ) -> None:
        self._node = node
        self._others = others
        self._changed = changed
        self.cluster_id = remembered.cluster_id
        """The id of the cluster. Empty: not known yet, since the node has no data; it then takes no
        part in any group."""
        self.known = {
            other: incarnation for other, incarnation in remembered.known.items() if other in others
        }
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
        return Remembered(self.cluster_id, [*self.starts], {**self.known})

    # -- the cluster

    def join(self, cluster_id: str) -> None:
        """Take over the cluster's id, from the log or from other nodes, unless this node has
        one."""
        if cluster_id and not self.cluster_id:
            self.cluster_id = cluster_id
            # Who knew no cluster either has started anew with this node, and has lost nothing.
            self._said = {node: said for node, said in self._said.items() if said}
            _logger.info("belongs to cluster", cluster_id=cluster_id)
            self._changed(self.remembered)

    @property
    def without_data(self) -> list[str]:
        """The other nodes that have returned without their data, as far as this one has heard."""
        return [node for node, said in self._said.items() if self.cluster_id and not said]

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

    def check_cluster(
        self, node: str, cluster_id: str, *, survivor: bool = False, latest: int = 0
    ) -> None:
        """``node`` wants to connect and says that it belongs to ``cluster_id``. Raises
        ``WireError`` unless this node belongs to it as well, or neither knows its cluster, as at
        the first start.

        A node without data takes over the id that a majority of the others sends, not the first
        one: an address in its configuration may belong to another cluster. It also believes a
        ``survivor``, a node that an operator has declared to have all that is left, and whoever
        knows ``latest``, a start of this very node: both have begun the cluster together."""
        self._said[node] = cluster_id
        agreeing = sum(said == cluster_id for said in self._said.values())
        if survivor or latest in self.starts or agreeing > len(self._others) // 2:
            self.join(cluster_id)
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

    def learn(self, known: dict[str, int]) -> None:
        """Merge the incarnations that another node knows."""
        changed = False
        for node, incarnation in known.items():
            if self.known.get(node, 0) < incarnation < MAX_INCARNATION and node in self._others:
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
