"""The service names under which Redis Sentinel clients address the cluster.

Any name is accepted. A client may look up a name on one node and subscribe to its events on
another, so nodes share the names.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import SentinelNames, broadcast, payload
from raftcache.raft.transport.peers import Peers

MAX_NAMES: Final = 64
"""Maximum number of stored service names.

Beyond it, the user with the most names loses one, from its connection that added the most.
"""


class ServiceNames:
    """The service names that clients of any node have looked up, most recent last."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._names: dict[tuple[str, bytes], str] = {}
        """The connection that first looked up each (service name, user) pair."""

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys(name for name, _ in self._names))

    def add(self, name: str, user: bytes, client: str) -> None:
        """Record a lookup and broadcast it if new. ``client`` must be unique in the cluster."""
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
        for name, user, client in message.names:
            self._store(name, user, client)
