"""The network and state machine interfaces on which a Raft group depends."""

from collections.abc import Collection, Iterator
from typing import Any, Protocol

from raftcache.raft import messages as wire
from raftcache.raft.clock import GroupClock
from raftcache.raft.reads.rounds import ReadRounds
from raftcache.raft.replication.batching import DispatchWindow
from raftcache.runtime.effects import Runtime


class Network(Protocol):
    """The subset of ``peers.Peers`` that a group uses."""

    @property
    def node(self) -> str: ...

    @property
    def runtime(self) -> Runtime: ...

    @property
    def slack_s(self) -> float:
        """See ``PeerOptions.slack_s``."""
        ...

    @property
    def incarnations(self) -> dict[str, int]:
        """Latest known incarnation of each other node."""
        ...

    @property
    def incarnation_acked(self) -> bool:
        """Whether all running peers have recorded this node's incarnation.

        Once this is True, any rollback of this node's data has been detected.
        """
        ...

    @property
    def connected_nodes(self) -> Collection[str]: ...

    @property
    def other_members(self) -> Collection[str]: ...

    @property
    def may_bootstrap(self) -> bool:
        """Whether ``other_members`` is complete, so that a group may be bootstrapped."""
        ...

    @property
    def id_stored(self) -> bool:
        """Whether this node has a cluster ID and, if it has a disk, has persisted the ID."""
        ...

    @property
    def first_term(self) -> int:
        """First term of a new group, from the wall clock so that terms are never reused."""
        ...

    @property
    def batching(self) -> DispatchWindow: ...

    @property
    def read_rounds(self) -> ReadRounds: ...

    def send(self, node: str, message: wire.Message) -> bool:
        """Queue a message for ``node``. Return False if the node is not connected."""
        ...

    def connected(self, node: str) -> bool: ...

    def is_loading(self, node: str) -> bool:
        """Return whether the last attempt to connect to ``node`` found it loading its data."""
        ...

    def incarnation_of(self, node: str) -> int:
        """Return the incarnation of ``node``, or 0 if it is not connected."""
        ...

    def merge_incarnations(self, incarnations: dict[str, int]) -> None:
        """Add the incarnations that a peer knows to ``self.incarnations``."""
        ...


class SnapshotReader(Protocol):
    """Incremental snapshot decoder. Its methods raise ``ValueError`` for invalid data."""

    def add(self, data: bytes) -> None:
        """Consume the next chunk."""
        ...

    def finish(self) -> Any:
        """Return the restored state. May be called from another thread."""
        ...


class StateGate:
    """Restrictions on a replica whose state comes from, or passes to, another group.

    This base class imposes none. ``cluster.replica.split`` describes the rules.
    """

    empty = False
    """Whether the replica has yet to get its initial state, so ``may_apply`` must be called."""

    @property
    def generation(self) -> int:
        """A label for a snapshot of the current state."""
        return 0

    @property
    def has_state(self) -> bool:
        """Whether the replica can reach the end of its log without another group."""
        return True

    def may_apply(self, index: int) -> bool:
        """Return whether the entry at ``index`` can be applied now."""
        return True

    def may_compact(self, generation: int) -> bool:
        """Return whether a snapshot of ``generation`` may replace the log."""
        return True

    def may_receive(self, generation: int) -> bool:
        """Like ``may_compact``, for a snapshot that the leader has started to send."""
        return True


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
    def applying(self) -> bool:
        """Whether an entry is between ``advance`` and ``apply``, which forbids snapshots."""
        ...

    def advance(self, payload: bytes | memoryview, decoded: Any) -> bool:
        """Work on the next entry for a few milliseconds. Return whether ``apply`` may follow.

        Expensive work belongs here, because only this call counts toward ``Log.applying_s``.
        """
        ...

    def snapshot(self) -> Iterator[bytes]:
        """Return the current state in chunks, unaffected by entries applied meanwhile."""
        ...

    def derived_state(self) -> bytes:
        """Return what must be equal on all replicas, but is not stored in a snapshot."""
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
        """Handle a change of leader, term or ``leader_ready``, or a stop or resumption."""
        ...
