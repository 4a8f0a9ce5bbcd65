"""Interfaces for a system under test.

A run accesses a system only through these protocols, so raftcache and the third-party systems face
the same workloads, faults and checkers. All methods run on the run's event loop.

``System`` defines how nodes are started and how clients connect. ``Network`` connects the nodes and
injects network faults. Any system can be combined with any network.
"""

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, Protocol, runtime_checkable

from jepsen_like.clients.target import Target
from jepsen_like.faults.partitions import CutMode


@dataclass(frozen=True, slots=True)
class Link:
    """The faults of a directed link. The default instance has none."""

    cut: CutMode | None = None
    delay_s: float = 0.0
    jitter_s: float = 0.0
    """Maximum random extra delay per chunk of data. Order is preserved within a connection."""
    loss: float = 0.0
    """Probability that a packet is lost. TCP retransmits it, so the nodes observe only a delay."""
    bytes_per_s: float | None = None


HEALTHY: Final = Link()


class FaultKind(enum.StrEnum):
    """Fault-injection capabilities, which nemeses require of a system."""

    KILL = "kill"
    PAUSE = "pause"
    RESTART = "restart"
    WIPE = "wipe"
    CUT = "cut"
    ONE_WAY = "one-way"
    """The link between two nodes can be cut in one direction while the other keeps working."""
    REFUSE = "refuse"
    """A cut link can reject connections instead of dropping packets (``CutMode.REFUSE``)."""
    RESET = "reset"
    ORPHAN = "orphan"
    """One end of a connection can be reset while the other stays open."""
    DELAY = "delay"
    LOSS = "loss"
    RATE = "rate"
    TRANSFER = "transfer"
    """Leadership can be transferred."""
    PRESSURE = "pressure"
    """The test can fill the system's memory to force evictions."""
    SLOW_DISK = "slow-disk"
    FULL_DISK = "full-disk"
    CLOCK = "clock"
    MEMBERS = "members"
    """Nodes can be added and removed. The system implements ``Elastic``."""
    UPGRADE = "upgrade"
    """Nodes can be upgraded and downgraded. The system implements ``Upgradable``."""


FEATURES: Final = "features"
"""The entry in ``System.operations`` that declares that the system is ``Featured``."""
ANY_NODE: Final = ""
"""The ``source`` for which ``Network.reach`` returns an address that every node can use."""


class Network(Protocol):
    """The network between the nodes, with fault injection.

    A *service* is a port that every node has, such as ``peer``, ``http`` or ``resp``. An address is
    a (host, port) tuple.
    """

    faults: frozenset[FaultKind]

    async def open(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        """Set up the network. Called once, before any node starts."""
        ...

    def listen(self, node: str, service: str) -> tuple[str, int]:
        """Return the address on which ``node`` must listen for ``service``."""
        ...

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        """Return the address that ``source`` uses to connect to ``target``.

        The address may differ for each source, so that a proxy can identify the sender.
        """
        ...

    def client(self, node: str, service: str) -> tuple[str, int]:
        """Return the address that clients use for ``node``, which has no network faults."""
        ...

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        """Wrap ``command`` so that it runs in the network environment of ``node``."""
        ...

    async def shape(self, source: str, target: str, link: Link) -> None:
        """Set the state of the link from ``source`` to ``target``, including existing connections.

        Stalled data is delivered when the link becomes healthy again.
        """
        ...

    async def reset(self, a: str, b: str) -> None:
        """Reset both ends of all connections between two nodes."""
        ...

    async def orphan(self, source: str, target: str, late_s: float) -> None:
        """Make the connections between ``source`` and ``target`` half-open.

        Only the ``source`` end is reset immediately. Data in flight still reaches ``target`` for up
        to ``late_s`` seconds, and then that end is reset too.
        """
        ...

    async def close(self) -> None:
        """Remove everything that ``open`` created."""
        ...


@dataclass(frozen=True, slots=True)
class SystemOptions:
    """The options of a run that affect the system under test."""

    nodes: int = 3
    groups: int | None = None
    """Number of Raft groups or shards, or None for the system's default."""
    durable: bool = True
    """Whether writes are persisted before they are acknowledged, or kept in memory if possible."""
    seed: int = 0
    small_memory: bool = False
    """Whether to give the nodes a low memory limit, so that a test can trigger evictions."""
    small_disks: bool = False
    """Whether to store data on file systems that can be filled (``FaultKind.FULL_DISK``)."""
    settings: Mapping[str, str] = field(default_factory=dict)
    """System-specific settings from ``--setting NAME=VALUE``."""
    spares: int = 0
    """Number of extra nodes that are started only when a membership fault adds them."""
    old_release: Path | None = None
    """Source checkout of the old release, which the nodes run at the start of an upgrade test."""
    tls: bool = False
    """Whether clients use TLS."""


class StartError(Exception):
    """The system cannot run on this host or failed to start. The message gives the cause."""


class System(Target, Protocol):
    """A cluster under test. An instance is used for one run, from ``start`` to ``stop``."""

    name: str
    faults: frozenset[FaultKind]
    """The supported fault kinds. The methods that inject other kinds are never called."""
    replicas: tuple[tuple[str, ...], ...]
    """For each Raft group or shard, the IDs of the nodes that hold its replicas.

    A group must stay available while a majority of these nodes is running and connected.
    """
    guarantees_liveness: bool
    """Whether the system guarantees that nodes recover after faults and never exit unexpectedly.

    If false, a node that exits or fails to recover is only logged, and the verdict depends on the
    clients' history alone.
    """
    tolerated_losses: int
    """Number of nodes that can lose their data at once without losing an acknowledged write.

    The nemeses never exceed it. In in-memory mode, killing a node destroys its data.
    """
    ttl_slack_ms: float
    """Time by which a key may expire early or a stale read may exceed its staleness bound."""
    ttl_drift: float
    """Allowed clock drift. The checkers widen each TTL and staleness bound by this fraction."""

    async def start(self, directory: Path) -> None:
        """Start all nodes and wait until they are ready.

        Args:
            directory: Existing absolute path for configuration, data, and each node's ``NODE.log``.

        Raises:
            StartError: The system failed to start.
        """
        ...

    async def stop(self) -> None:
        """Stop everything that was started, even after a failed start. Never raises."""
        ...

    def addresses(self) -> Mapping[str, str]:
        """Return the environment variables for ``--command``. Called once the nodes are ready."""
        ...

    # -- faults; each method is a no-op if the node is already in the requested state

    @property
    def network(self) -> Network: ...

    async def kill(self, node: str) -> None:
        """Send SIGKILL and wait for the node's processes to exit."""
        ...

    async def terminate(self, node: str) -> None:
        """Send SIGTERM, then SIGKILL after a timeout, and wait for the node to exit."""
        ...

    async def launch(self, node: str) -> None:
        """Start a stopped node with its existing data, without waiting for it to become ready."""
        ...

    def running(self, node: str) -> bool:
        """Return whether the node's processes exist, even if they are paused."""
        ...

    async def ready(self, node: str) -> bool:
        """Return whether the node is serving requests and its replicas have caught up.

        A node that had lost its data counts as recovered once this is true, so the nemeses may then
        destroy the data of another node.
        """
        ...

    async def pause(self, node: str) -> None:
        """Suspend the node with SIGSTOP."""
        ...

    async def resume(self, node: str) -> None:
        """Resume the node with SIGCONT."""
        ...

    async def wipe(self, node: str) -> None:
        """Delete the data of a stopped node."""
        ...

    async def leaders(self) -> list[str]:
        """Return the known leaders, starting with the node that leads the most groups."""
        ...

    async def transfer(self, group: int, target: str | None) -> None:
        """Transfer the leadership of a group to another node.

        Args:
            group: Any number, which is taken modulo the number of groups.
            target: The new leader, or None to let the system choose.
        """
        ...

    async def slow_disk(self, node: str, seconds: float) -> None:
        """Delay each disk sync of the node by ``seconds``. 0 removes the delay."""
        ...

    async def fill_disk(self, node: str, full: bool) -> None:
        """Fill the node's disk, or release the space if ``full`` is false."""
        ...

    async def shift_clock(self, node: str, seconds: float) -> None:
        """Offset the node's wall clock by ``seconds``. 0 restores the correct time."""
        ...


@dataclass(frozen=True, slots=True)
class MembershipView:
    """The cluster membership and the state of rebalancing, as one node reports them."""

    members: tuple[str, ...]
    leaving: tuple[str, ...] = ()
    """Members that are being removed."""
    busy: tuple[str, ...] = ()
    """Nodes that take part in the replica move in progress, such as its source and its target."""
    unfinished: str | None = None
    """Why the cluster is not stable yet, such as a pending move, or None if it is stable."""


class Elastic(Protocol):
    """A ``System`` with dynamic membership. A node joins the cluster when it is launched."""

    nodes: tuple[str, ...]
    """The nodes that are currently expected to serve. Membership nemeses add and remove entries."""
    initial_members: tuple[str, ...]
    """IDs of the nodes that formed the cluster at the start of the run."""
    machines: tuple[str, ...]
    """IDs of all nodes that can be launched: the current members and the spare nodes."""

    async def views(self) -> list[MembershipView]:
        """Return the membership as each ready node reports it, and update ``System.replicas``."""
        ...

    async def remove(self, node: str) -> str | None:
        """Request a removal, even if it evicts keys. Return the error, or None if accepted."""
        ...


class Upgradable(Protocol):
    """A ``System`` that can run either of two releases."""

    old_release_nodes: set[str]
    """Nodes that run the old release the next time they are launched."""
    bumps_cluster_version: bool
    """Whether the new release raises the cluster version, which eventually prevents a rollback."""


class Usage(NamedTuple):
    """The resources that a node uses, including its child processes."""

    memory_bytes: int
    """Resident memory."""
    descriptors: int
    """Number of open file descriptors."""
    disk_bytes: int
    """Allocated size of the files in the data directory."""


@runtime_checkable
class Measurable(Protocol):
    """A ``System`` whose resource usage can be sampled, which ``--soak`` requires."""

    async def usage(self, node: str) -> Usage | None:
        """Return the resources that ``node`` uses, or None if they cannot be measured now."""
        ...


class Featured(Protocol):
    """A ``System`` with all features of raftcache. Its ``operations`` include ``FEATURES``."""

    groups: int

    def address(self, node: str, protocol: str) -> tuple[str, int]:
        """Return the address at which clients reach ``node`` with ``protocol``."""
        ...

    def duration_setting(self, name: str) -> float:
        """Return the nodes' setting ``name``, which must be a duration, in seconds."""
        ...


class SystemFactory(Protocol):
    """A function that creates a system, as named by ``--system``."""

    def __call__(self, options: SystemOptions) -> System: ...
