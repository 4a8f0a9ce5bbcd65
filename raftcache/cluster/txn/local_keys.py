"""``LocalKeys``: the keys of this node's replicas, for jobs that run here (``cache.engine.draft``).

Nothing here promises anything. A copy may be old, and a hold may be lost with the leadership: then
the job's changes are refused, and it runs again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from raftcache.cache.engine.draft import Copy
from raftcache.cluster.batches import Batch
from raftcache.cluster.replica.lock_table import Hold
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.raft.proposals import Outcome


class LocalKeys:
    """``replicas``: the replicas on this node, by group."""

    def __init__(self, topology: Topology, replicas: Mapping[int, Replica]) -> None:
        self._topology, self._replicas = topology, replicas
        self.on_run: Callable[[Batch], None] = lambda batch: batch.end_attempt(Outcome.NOT_APPLIED)
        """Takes a batch with a ``Run`` for a group that this node leads. The Redis port sets it."""

    def _replica(self, key: bytes) -> Replica | None:
        replica = self._replicas.get(self._topology.slots.group_of(key))
        near = replica is not None and (replica.raft.is_leader or replica.raft.close_behind)
        return replica if near else None

    def has(self, key: bytes) -> bool:
        """Whether a replica here has the key's group, and is not far behind."""
        return self._replica(key) is not None

    def is_current(self, key: bytes) -> bool:
        """Whether a ``copy`` is probably the key's last state, without a read before."""
        replica = self._replica(key)
        return (
            replica is not None
            and replica.raft.leader_ready
            and key not in replica.machine.participant.locks
        )

    def copy(self, key: bytes) -> Copy | None:
        """The key as it is here; ``None`` unless this node ``has`` it."""
        replica = self._replica(key)
        return None if replica is None else replica.copy(key)

    def hold(self, hold: Hold, keys: Sequence[bytes]) -> None:
        """Let writes to these keys wait, too, in groups that this node leads."""
        for key in keys:
            replica = self._replica(key)
            if replica is not None and replica.raft.is_leader:
                hold.add(replica.locks, key)
