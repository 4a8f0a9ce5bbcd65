"""The network and state machine interfaces on which a Raft group depends."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, Protocol

from raftcache.raft import messages as wire
from raftcache.raft.batching import Batching
from raftcache.raft.clock import GroupClock
from raftcache.runtime.effects import Runtime


class Network(Protocol):
    """The subset of ``peers.Peers`` that a group uses."""

    @property
    def node(self) -> str:
        """ID of this node."""
        ...

    @property
    def runtime(self) -> Runtime: ...

    @property
    def incarnations(self) -> dict[str, int]:
        """Latest known incarnation (process start ID) of each other node."""
        ...

    @property
    def incarnation_acked(self) -> bool:
        """Whether all running peers have recorded this node's incarnation (process start ID).

        While recording it, each peer checks whether this node has restarted from an older copy of
        its data. Once this is True, any such rollback has therefore been detected.
        """
        ...

    @property
    def connected_nodes(self) -> Collection[str]:
        """IDs of the connected peers."""
        ...

    @property
    def other_members(self) -> Collection[str]:
        """IDs of the other cluster members."""
        ...

    @property
    def may_bootstrap(self) -> bool:
        """Whether this node knows all cluster members, so that it may bootstrap a group with an
        empty log.

        A group is bootstrapped only if no member has data for it. That check is unsafe if the
        cluster may have members that are missing from ``other_members``.
        """
        ...

    @property
    def id_stored(self) -> bool:
        """Whether this node has a cluster ID and, if it has a disk, has persisted the ID."""
        ...

    @property
    def first_term(self) -> int:
        """Term that a newly bootstrapped group uses for its first election.

        The value comes from the wall clock, so a recreated group does not reuse earlier terms.
        """
        ...

    @property
    def batching(self) -> Batching: ...

    def send(self, node: str, message: wire.Message) -> bool:
        """Queue a message for ``node``. Return False if the node is not connected."""
        ...

    def connected(self, node: str) -> bool: ...

    def incarnation_of(self, node: str) -> int:
        """Return the incarnation (process start ID) of ``node``, or 0 if it is not connected."""
        ...

    def merge_incarnations(self, incarnations: dict[str, int]) -> None:
        """Add the incarnations (process start IDs) that a peer knows to ``self.incarnations``."""
        ...


class SnapshotReader(Protocol):
    """Incremental snapshot decoder. Its methods raise ``ValueError`` for invalid data."""

    def add(self, data: bytes) -> None:
        """Consume the next chunk."""
        ...

    def finish(self) -> Any:
        """Return the restored state. May be called from another thread."""
        ...


class StateMachine(Protocol):
    """The deterministic state machine that a group replicates.

    An exception from ``apply``, ``advance`` or ``install`` stops the replica (see ``fail_stop``).
    """

    @property
    def clock(self) -> GroupClock: ...

    def apply(self, index: int, payload: bytes | memoryview, decoded: Any) -> Any:
        """Apply the entry at ``index`` and return its result for the proposer.

        On the proposing node, ``decoded`` is the object passed to ``propose``. Elsewhere it is
        None.
        """
        ...

    @property
    def needs_steps(self) -> bool:
        """Whether the next log entry is so expensive that it must be applied in steps, with
        ``advance``.
        """
        ...

    @property
    def applying(self) -> bool:
        """Whether a log entry is partly applied: ``advance`` has been called for it, but not
        ``apply``.

        No snapshot may be taken in this state.
        """
        ...

    def advance(self, payload: bytes | memoryview, decoded: Any) -> bool:
        """Do a few milliseconds of the work of applying the next entry.

        Returns:
            Whether the work is complete, so that ``apply`` returns quickly.
        """
        ...

    def snapshot(self) -> Iterator[bytes]:
        """Return a snapshot of the current state, in chunks.

        Log entries may be applied during the iteration; they must not affect the snapshot.
        """
        ...

    def longest_apply_s(self) -> float:
        """Return an upper bound on how long applying one log entry blocks the event loop, in
        seconds.
        """
        ...

    def snapshot_reader(self) -> SnapshotReader:
        """Return a new snapshot reader. Reading does not modify the current state."""
        ...

    def install(self, restored: Any) -> None:
        """Replace the state with the result of ``SnapshotReader.finish``."""
        ...

    def discard(self) -> None:
        """Free the state. No entry is applied and no read is served until the next ``install``."""
        ...

    def on_leadership(self) -> None:
        """Handle a change in who leads the group or in whether this replica can serve requests.

        Called when the leader, the term or ``RaftGroup.leader_ready`` changes, and when the replica
        stops or resumes applying log entries.
        """
        ...
