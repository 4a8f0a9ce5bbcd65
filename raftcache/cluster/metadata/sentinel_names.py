"""``ServiceNames``: the names by which clients of Redis Sentinel call the cluster. Any will do, and
a client may ask one node for a name and hear at another what happens to it. So the nodes tell each
other."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftcache.cluster.messages import Names, tell_all
from raftcache.raft.transport.peers import Peers

MOST_NAMES: Final = 64
"""Beyond that the one that was asked for longest ago is forgotten."""


class ServiceNames:
    """The names that one node knows, the latest last."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._names: dict[str, None] = {}

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def add(self, name: str) -> None:
        """A client has asked for this name."""
        if name not in self._names:
            tell_all(self._peers, Names([name]))
        self._names.pop(name, None)
        self._keep(name)

    def _keep(self, name: str) -> None:
        self._names[name] = None
        if len(self._names) > MOST_NAMES:
            del self._names[next(iter(self._names))]

    def everything(self) -> Names:
        """All names, for a node that has just connected."""
        return Names([*self._names])

    def hear(self, message: Names) -> None:
        """Clients have asked another node for these names."""
        for name in message.names:
            self._keep(name)
