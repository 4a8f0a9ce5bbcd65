"""Direct access to the keys of local replicas, for Lua scripts that run optimistically on this
node.

Such a script runs on copies of its keys, and commits its writes afterward (see
``cache.engine.draft``). This access gives no consistency guarantees. A copy of a key may be stale,
and a key reservation (``KeyHold``) is lost when the leader changes. If a key that the script used
has changed as a result, the script's writes are rejected at commit and the script runs again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftcache.cache.engine.draft import KeyCopy
from raftcache.cluster.replica.lock_table import KeyHold
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology


class LocalKeys:
    """Direct access to the keys of a node's replicas, for Lua scripts that run on the node.

    Args:
        replicas: The local replicas, by group.
    """

    def __init__(self, topology: Topology, replicas: Mapping[int, Replica]) -> None:
        self._topology, self._replicas = topology, replicas

    def _replica(self, key: bytes) -> Replica | None:
        replica = self._replicas.get(self._topology.slots.group_of(key))
        usable = replica is not None and (replica.raft.is_leader or replica.raft.nearly_caught_up)
        return replica if usable else None

    def has(self, key: bytes) -> bool:
        """Return whether this node has a usable replica of the group of ``key``: the leader, or a
        follower that has nearly caught up.
        """
        return self._replica(key) is not None

    def is_current(self, key: bytes) -> bool:
        """Return whether the local replica probably has the latest state of ``key``.

        This is the case if the replica is a leader that is ready to serve, and no transaction has
        locked the key. Otherwise, the caller should perform a linearizable read before calling
        ``copy``.
        """
        replica = self._replica(key)
        return (
            replica is not None
            and replica.raft.leader_ready
            and key not in replica.machine.participant.locks
        )

    def copy(self, key: bytes) -> KeyCopy | None:
        """Return a copy of ``key`` from the local replica of its group.

        Return None if this node has no such replica, or if the replica is a follower that lags too
        far behind the leader.
        """
        replica = self._replica(key)
        return None if replica is None else replica.copy(key)

    def hold(self, hold: KeyHold, keys: Sequence[bytes]) -> None:
        """Reserve ``keys`` for a Lua script, so that other writes to them wait until ``hold`` is
        released.

        Only keys in groups that this node leads are reserved.
        """
        for key in keys:
            replica = self._replica(key)
            if replica is not None and replica.raft.is_leader:
                hold.add(replica.locks, key)
