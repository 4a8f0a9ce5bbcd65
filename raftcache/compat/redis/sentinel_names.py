"""The service names under which Redis Sentinel clients address the cluster.

Any name is accepted. A client may look up a name on one node and subscribe to its events on
another, so nodes share the names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import SentinelNames, broadcast, payload
from raftcache.raft.transport.peers import Peers

MAX_NAMES: Final = 64
"""Maximum number of Sentinel service names that a node stores.

Beyond the limit, the node selects the ACL user with the most names, and then that user's connection
with the most names. It evicts that connection's least recently requested name.
"""


class ServiceNames:
    """The service names that Redis Sentinel clients have looked up on this node or its peers, most
    recently requested last.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._names: dict[tuple[str, bytes], str] = {}
        """Maps each (service name, ACL user) pair to the ID of the connection that first looked up
        the name as that user.

        Above ``MAX_NAMES`` pairs, one is dropped from the user with the most names, and from the
        connection that added the most of them.
        """

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys(name for name, _ in self._names))

    def add(self, name: str, user: bytes, client: str) -> None:
        """Record that ``user`` looked up the Sentinel service ``name``.

        The first lookup of each name by each user is broadcast to the other nodes.

        Args:
            client: Cluster-wide unique ID of the client's connection.
        """
        if (name, user) not in self._names:
            broadcast(self._peers, SentinelNames([(name, user, client)]))
        self._store(name, user, self._names.pop((name, user), client))

    def _store(self, name: str, user: bytes, client: str) -> None:
        self._names.setdefault((name, user), client)
        if len(self._names) > MAX_NAMES:
            ((largest, _),) = Counter(owner for _, owner in self._names).most_common(1)
            candidates = {key: client for key, client in self._names.items() if key[1] == largest}
            counts = Counter(candidates.values())
            del self._names[max(candidates, key=lambda key: counts[candidates[key]])]

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        names = [(*key, client) for key, client in self._names.items()]
        self._peers.send(node, payload(SentinelNames(names)))

    @handles(SentinelNames)
    def on_update(self, node: str, message: SentinelNames) -> None:
        """Store the Redis Sentinel service names that a peer's clients have looked up."""
        for name, user, client in message.names:
            self._store(name, user, client)
