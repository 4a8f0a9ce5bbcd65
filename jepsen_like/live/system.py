"""The system under test: nodes that can be given faults, and clients that can send requests.

A run knows a system through these protocols only. So raftcache and the controls meet the same
workloads, the same faults and the same judge. Everything runs on the event loop of the run.

A system has two halves: ``System`` says how its nodes are started and how its clients speak, and
``Network`` connects the nodes and breaks these connections. Any system can use any network.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from jepsen_like.clients.target import Target
from jepsen_like.faults.partitions import Cut


@dataclass(frozen=True, slots=True)
class Link:
    """The state of one direction between two nodes. The default is healthy."""

    cut: Cut | None = None
    delay_s: float = 0.0
    jitter_s: float = 0.0
    """Largest additional delay, drawn for each piece of data. One connection keeps its order."""
    loss: float = 0.0
    """Probability that a packet is lost, which TCP turns into a delay."""
    bytes_per_s: float | None = None


HEALTHY: Final = Link()


class FaultKind(enum.StrEnum):
    """Kinds of faults that a system or a network supports. A nemesis says which it needs."""

    KILL = "kill"
    PAUSE = "pause"
    RESTART = "restart"
    WIPE = "wipe"
    CUT = "cut"
    ONE_WAY = "one-way"
    """One direction of a link can be cut alone."""
    REFUSE = "refuse"
    """``Cut.REFUSE``."""
    RESET = "reset"
    ORPHAN = "orphan"
    """One end of a connection can be reset alone."""
    DELAY = "delay"
    LOSS = "loss"
    RATE = "rate"
    TRANSFER = "transfer"
    """Leadership can be handed over."""
    PRESSURE = "pressure"
    """Memory can be filled until it evicts."""
    SLOW_DISK = "slow-disk"
    FULL_DISK = "full-disk"
    CLOCK = "clock"
    MEMBERS = "members"
    """The system is ``Elastic``."""
    UPGRADE = "upgrade"
    """The system is ``Upgradable``."""


ANYBODY: Final = ""
"""As the source in ``Network.reach``: an address that all nodes can use."""


class Network(Protocol):
    """The links between nodes, and their faults. A *service* is a port that every node has
    (``peer``, ``http``, ``resp``...). An address is a host and a port."""

    faults: frozenset[FaultKind]
    """Faults that it supports."""

    async def open(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        """Prepare for nodes of these names with these services. Called once, before any node is
        started."""
        ...

    def listen(self, node: str, service: str) -> tuple[str, int]:
        """The address at which a node's process has to listen."""
        ...

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        """The address at which the processes of ``source`` reach ``target``. It may differ for each
        source, so that a proxy knows who connects."""
        ...

    def client(self, node: str, service: str) -> tuple[str, int]:
        """The address at which clients reach a node. Their connections have no faults."""
        ...

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        """The command that runs ``command`` in the node's part of the network."""
        ...

    async def shape(self, source: str, target: str, link: Link) -> None:
        """Set the state of a direction, also for connections that exist. Data that was stalled goes
        on when the direction is healthy again."""
        ...

    async def reset(self, a: str, b: str) -> None:
        """Reset both ends of all connections between two nodes."""
        ...

    async def orphan(self, source: str, target: str, late_s: float) -> None:
        """Make connections half-open: reset only ``source``'s ends of its connections to
        ``target``. Bytes on their way still arrive, up to ``late_s`` later; then ``target`` learns
        of the end, too."""
        ...

    async def close(self) -> None:
        """Remove everything that ``open`` has created."""
        ...


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a run that a system has to know."""

    nodes: int = 3
    groups: int | None = None
    """Number of Raft groups or shards; ``None``: the system's choice."""
    durable: bool = True
    """Whether writes are on disk when they are acknowledged; otherwise in memory only, if the
    system can do that."""
    seed: int = 0
    small_memory: bool = False
    """Whether nodes get so little memory that one part of the keys can be made to evict."""
    small_disks: bool = False
    """Whether data is placed where a disk can be filled (``FaultKind.FULL_DISK``)."""
    settings: Mapping[str, str] = field(default_factory=dict)
    """Settings of the system itself (``--setting NAME=VALUE``)."""
    spares: int = 0
    """Machines for further nodes (``FaultKind.MEMBERS``)."""
    old: Path | None = None
    """A checkout of the release with which nodes begin (``FaultKind.UPGRADE``)."""
    tls: bool = False
    """Clients speak TLS."""


class StartError(Exception):
    """The system cannot run here, or does not start. The message says why, and what to do."""


class System(Target, Protocol):
    """A cluster under test. It is used once: ``start``, then faults and clients, then ``stop``."""

    name: str
    faults: frozenset[FaultKind]
    """Faults that it supports, with those of its network. No other method for faults is called."""
    replicas: tuple[tuple[str, ...], ...]
    """The nodes of each group or shard. It has to work while a majority of them runs and is
    connected."""
    promises_liveness: bool
    """Whether every node has to serve again when all faults are over, and none may end by itself.
    Otherwise only answers are judged."""
    tolerated_losses: int
    """Number of nodes that may lose their data at the same time (in memory mode: their process)
    without the loss of an acknowledged write. No more are taken."""
    ttl_slack_ms: float
    """Time by which a key may expire too early, and a stale read be too old."""
    ttl_drift: float
    """The same tolerance as a share of the time: the drift of clocks that the system allows."""

    async def start(self, directory: Path) -> None:
        """Start all nodes, and wait until they serve. Settings, data and a ``NODE.log`` for each
        node are written to ``directory``, an absolute path that exists. ``StartError``."""
        ...

    async def stop(self) -> None:
        """End everything that was started, also after a failed start. Never raises."""
        ...

    def addresses(self) -> Mapping[str, str]:
        """Environment variables that tell the program of ``--command`` where the nodes are. Called
        when they serve."""
        ...

    # -- faults. None raises if the node is already as it should become.

    @property
    def network(self) -> Network:
        """The links between the nodes."""
        ...

    async def kill(self, node: str) -> None:
        """SIGKILL. Returns when the node's processes are gone."""
        ...

    async def terminate(self, node: str) -> None:
        """SIGTERM, and SIGKILL if that takes too long. Returns when the node has ended."""
        ...

    async def launch(self, node: str) -> None:
        """Start a node that is down, with the data that it has. Does not wait until it serves."""
        ...

    def running(self, node: str) -> bool:
        """Whether the node's processes exist. Those of a paused node do."""
        ...

    async def ready(self, node: str) -> bool:
        """Whether the node serves and has all data that it should have, so that another node may
        lose its own."""
        ...

    async def pause(self, node: str) -> None:
        """SIGSTOP."""
        ...

    async def resume(self, node: str) -> None:
        """SIGCONT."""
        ...

    async def wipe(self, node: str) -> None:
        """Delete the data of a node that is down."""
        ...

    async def leaders(self) -> list[str]:
        """The nodes that lead a group, those with most groups first; empty when that is unknown."""
        ...

    async def transfer(self, group: int, target: str | None) -> None:
        """Transfer the leadership of a group (modulo their number) to ``target``, or to any
        node."""
        ...

    async def slow_disk(self, node: str, seconds: float) -> None:
        """Let each sync of the node's disk take this much longer; 0 ends it."""
        ...

    async def fill_disk(self, node: str, full: bool) -> None:
        """Leave no free space on the node's disk, or give it back."""
        ...

    async def shift_clock(self, node: str, seconds: float) -> None:
        """Move the node's wall clock this far away from the true time; 0 ends it."""
        ...


@dataclass(frozen=True, slots=True)
class View:
    """A cluster, as one of its nodes sees it."""

    members: tuple[str, ...]
    leaving: tuple[str, ...] = ()
    """Members that are being removed."""
    busy: tuple[str, ...] = ()
    """Nodes that take part in the move that is under way."""
    unfinished: str | None = None
    """What moves, is waited for, or has too few copies, in words."""
    lacks_room: bool = False
    """Whether a dead member stays because the others would have to evict."""


class Elastic(Protocol):
    """A ``System`` whose members change. A node joins when it is launched."""

    nodes: tuple[str, ...]
    """Those that should serve now. Faults change that."""
    founders: tuple[str, ...]
    """The first ``nodes``."""
    machines: tuple[str, ...]
    """All nodes that can be launched."""

    async def views(self) -> list[View]:
        """The views of those ``nodes`` that are ready. Also renews ``System.replicas``."""
        ...

    async def remove(self, node: str) -> str | None:
        """Ask that a member leaves, even if keys are evicted. Returns why that is not granted."""
        ...


class Upgradable(Protocol):
    """A ``System`` that has two releases."""

    on_old: set[str]
    """Nodes that get the old release when they are launched."""
    level_rises: bool
    """Whether there is no way back once all nodes have run the new one."""


class Factory(Protocol):
    """Creates a system: the type of the functions that ``--system`` names."""

    def __call__(self, options: Options) -> System: ...
