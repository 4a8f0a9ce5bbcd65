"""A minimal simulation of processes that each have a disk and share a network."""

import asyncio

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler


class World:
    """A scheduler, a network, and simulated processes such as ``a``, ``b`` and ``c``."""

    def __init__(self, seed: int = 1) -> None:
        self.scheduler = Scheduler(seed)
        self.network = Network(self.scheduler)
        self.disks: dict[str, SimDisk] = {}
        self.nodes: dict[str, SimRuntime] = {}

    def start(self, name: str) -> SimRuntime:
        disk = self.disks.get(name)
        if disk is None:
            disk = self.disks[name] = SimDisk(self.scheduler.make_rng(f"disk/{name}"))
        node = self.nodes[name] = SimRuntime(self.scheduler, self.network, disk, name)
        return node

    def run(self, seconds: float) -> None:
        self.scheduler.run(self.scheduler.now + seconds)


class Recorder(asyncio.Protocol):
    """A protocol that records all of its events."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.data = b""
        self.chunks = 0
        self.events: list[str] = []
        self.error: Exception | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.events.append("made")

    def data_received(self, data: bytes) -> None:
        self.data += data
        self.chunks += 1

    def eof_received(self) -> None:
        self.events.append("eof")

    def pause_writing(self) -> None:
        self.events.append("pause")

    def resume_writing(self) -> None:
        self.events.append("resume")

    def connection_lost(self, exc: Exception | None) -> None:
        self.events.append("lost")
        self.error = exc


def link(world: World, client: str = "a", server: str = "b") -> tuple[Recorder, Recorder]:
    """Connect ``client`` to ``server`` and return the protocols of both ends."""
    accepted: list[Recorder] = []
    opened: list[Recorder] = []

    def accept() -> Recorder:
        accepted.append(Recorder())
        return accepted[-1]

    async def run() -> None:
        listener = await world.nodes[server].listen("0.0.0.0", 0, accept)
        protocol = Recorder()
        await world.nodes[client].connect(server, listener.port, lambda: protocol)
        opened.append(protocol)

    # This task uses another process's runtime, which only tests may do.
    world.nodes[client].spawn(run(), "link")
    assert world.scheduler.run_until(lambda: bool(opened and accepted), world.scheduler.now + 20)
    return opened[0], accepted[0]
