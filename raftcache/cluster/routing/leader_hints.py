"""``Leaders``: which node to ask about a group, and whether a leader can be expected at all.

The leader itself is in ``Topology``. Of a group with a replica on this node, Raft says who leads.
For other groups, requests go to any node with a replica until somebody has named the leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify
from raftcache.runtime.effects import Runtime

AVOID_S: Final = 1.0
"""Time for which a node that did not answer is avoided, if there is another one to ask. It may
still be the leader, and only slow."""
UNREACHABLE_LOOKS: Final = 60
"""Half heartbeats without a connection to any replica of a group after which this node no longer
expects to reach its leader."""
HOPELESS_S: Final = 0.5
"""Time for which it counts that another node expects no leader."""


class Leaders:
    """Finds the leaders for the requests of one node. ``replicas``: the replicas on this node, by
    group."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self._silent: dict[str, float] = {}
        """Nodes that did not answer in time, and until when they are avoided."""
        self._hopeless: dict[tuple[int, str], float] = {}
        """(group, node): the node said that it expects no leader of the group, and until when that
        counts."""
        self._unreachable: Counter[int] = Counter()
        """Half heartbeats in a row without a connection to any replica, for each group without one
        here."""

    def to_ask(self, group: int) -> str | None:
        """The node to which operations on ``group`` should be sent. ``None``: none is connected,
        the leader is not known yet, or it has fallen silent. What is not sent to a leader that is
        gone has surely not been applied, and the next one can do it."""
        leader, replica = self._topology.leaders[group], self._replicas.get(group)
        if replica is not None:
            if leader is None or not replica.raft.election.hears_leader:
                return None
            return leader if self._peers.connected(leader) else None
        if buggify("leader forgotten"):
            leader = None
        if leader is not None and self._answers(leader):
            return leader
        connected = self._connected(group)
        if not connected:
            return None
        answering = [
            node
            for node in connected
            if self._answers(node) and (group, node) not in self._hopeless
        ]
        return self._runtime.random.choice(answering or connected)

    def _answers(self, node: str) -> bool:
        """Whether ``node`` is connected, and was heard lately."""
        return self._peers.living(node) > 0 and node not in self._silent

    def _connected(self, group: int) -> list[str]:
        return [node for node in self._topology.placement[group] if self._peers.connected(node)]

    def hopeless(self, group: int) -> bool:
        """Whether ``group`` has no leader, and waiting for one is useless."""
        replica = self._replicas.get(group)
        if replica is not None:
            return replica.raft.no_leader_expected
        connected = self._connected(group)
        if not connected:
            return self._unreachable[group] >= UNREACHABLE_LOOKS
        return all((group, node) in self._hopeless for node in connected)

    def on_not_applied(self, group: int) -> None:
        """The node that was asked did not apply a batch: it may not lead ``group``."""
        if group not in self._replicas:
            self._topology.set_leader(group, None)

    def on_refusal(self, node: str, group: int, leader: str, hopeless: bool) -> None:
        """``node`` does not lead ``group``. It named the ``leader`` (empty: unknown), and said
        whether the group is ``hopeless``."""
        if group not in self._replicas and self._peers.connected(leader):
            self._topology.set_leader(group, leader)
        if hopeless:
            self._hopeless[group, node] = self._runtime.now() + HOPELESS_S

    def on_led(self, node: str, group: int, term: int) -> None:
        """``node`` says that it leads ``group`` in ``term``."""
        if group not in self._replicas:
            self._topology.on_led(group, node, term)

    def on_silent(self, nodes: set[str]) -> None:
        """Avoid nodes that have not answered in time."""
        self._silent.update(dict.fromkeys(nodes, self._runtime.now() + AVOID_S))

    def on_sign_of_life(self, node: str) -> None:
        """``node`` sent something, so it is not silent."""
        self._silent.pop(node, None)

    def better_than(self, node: str, group: int) -> bool:
        """Whether another node may answer for ``group`` sooner than ``node``, which has not
        answered yet."""
        if group in self._replicas:
            return self.replaced(node, group)
        return not self._answers(node) and any(map(self._answers, self._topology.placement[group]))

    def replaced(self, node: str, group: int) -> bool:
        """Whether another node than ``node``, which was asked as the leader of ``group``, is known
        to lead it."""
        return self._topology.leaders[group] not in (None, node)

    def on_down(self, node: str) -> None:
        """The connection to ``node`` ended."""
        self._silent.pop(node, None)
        for group, leader in enumerate(self._topology.leaders):
            if leader == node and group not in self._replicas:
                self._topology.set_leader(group, None)

    def on_timer(self) -> None:
        """Called every half heartbeat."""
        if self._silent or self._hopeless:
            now = self._runtime.now()
            self._silent = {node: until for node, until in self._silent.items() if until > now}
            self._hopeless = {key: until for key, until in self._hopeless.items() if until > now}
        for group in range(self._topology.groups):
            if group not in self._replicas:
                looks = self._unreachable[group] + 1
                self._unreachable[group] = 0 if self._connected(group) else looks
