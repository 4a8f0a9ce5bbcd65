"""Network faults: partitions, resets, delays, packet loss and replayed connections."""

import asyncio
import random
from functools import partial
from typing import Final

from jepsen_like.faults.partitions import SHAPES, CutMode, Partition, isolated, one_way
from jepsen_like.simulation.cluster import CLIENTS
from jepsen_like.simulation.env.network import ConnectionRecording
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.env.tls import has_data
from jepsen_like.simulation.faults.context import FaultAction, FaultContext
from raftcache.raft.messages import LENGTH_BYTES

MAX_PAUSE_S: Final = 0.5
"""Maximum time for which a fault makes clients stop reading from their connections."""
REPLAYER_LIFETIME_S: Final = 30.0
"""Seconds after which the simulated attacker that replays a recorded connection is powered off."""


def _partition(context: FaultContext, partition: Partition, cut: CutMode, seconds: float) -> None:
    network = context.cluster.network
    context.log(f"partition {partition.description} {cut.value}")
    context.cluster.counts["partitions"] += 1
    network.block_all(partition.pairs, cut)
    context.after(seconds, lambda: network.unblock(*partition.pairs))


def _random_cut(rng: random.Random) -> CutMode:
    return rng.choice((CutMode.STALL, CutMode.STALL, CutMode.REFUSE))


def _shape(family: str, context: FaultContext, rng: random.Random, seconds: float) -> None:
    _partition(context, SHAPES[family](context.cluster.names, rng), _random_cut(rng), seconds)


def _leader(context: FaultContext, rng: random.Random, seconds: float) -> None:
    leader = context.leader(rng) or rng.choice(context.cluster.names)
    _partition(context, isolated(leader, context.cluster.names), _random_cut(rng), seconds)
    context.inject_writes(leader, rng)


def _one_way(context: FaultContext, rng: random.Random, seconds: float) -> None:
    partition = one_way(context.victim(rng), context.cluster.names, rng)
    _partition(context, partition, CutMode.STALL, seconds)


def _reset(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Reset all connections between two nodes, once or several times."""
    a, b = rng.sample(context.cluster.names, 2)
    for number in range(rng.choice((1, 1, 4))):
        context.after(seconds * number / 4, lambda: reset(context, a, b))


def reset(context: FaultContext, a: str, b: str) -> None:
    context.log(f"reset {a} {b}")
    context.cluster.counts["connections reset"] += context.cluster.network.reset(a, b)


def _reorder(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Deliver data from an old connection between two nodes after a new one was accepted."""
    network = context.cluster.network
    dialer, acceptor = sorted(rng.sample(context.cluster.names, 2))
    delay_s = rng.choice((0.1, 0.3, 1.0))
    network.delay(dialer, acceptor, delay_s)

    def orphan() -> None:
        context.log(
            f"connections {dialer}->{acceptor} reset at the connecting end only, data delayed by"
            f" {delay_s} s"
        )
        network.delay(dialer, acceptor, 0.0)
        network.orphan(dialer, acceptor)

    context.after(min(seconds, delay_s / 2), orphan)


def _replay(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Replay the recorded bytes of an old connection to its listener."""
    del seconds
    records = [record for record in context.cluster.network.records if record.data]
    if records and context.cluster.settings(records[0].target[0]).authenticates_peers:
        Replayer(context, rng.choice(records)).start()


def _delay(context: FaultContext, rng: random.Random, seconds: float) -> None:
    network = context.cluster.network
    victim = context.victim(rng)
    extra = rng.choice((0.01, 0.1, 0.5))
    pairs = [(victim, other) for other in context.others(victim)]
    if rng.random() < 0.7:
        pairs += [(b, a) for a, b in pairs]
    context.log(f"delay {extra} s {pairs}")

    def set_delay(value: float) -> None:
        for a, b in pairs:
            network.delay(a, b, value)

    set_delay(extra)
    context.after(seconds, lambda: set_delay(0.0))


def _loss(context: FaultContext, rng: random.Random, seconds: float) -> None:
    network = context.cluster.network
    network.loss = rng.choice((0.01, 0.1, 0.3))
    context.log(f"loss {network.loss}")
    context.after(seconds, lambda: setattr(network, "loss", 0.0))


def _clients(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Reset or cut the clients' connections to a node, or pause the clients."""
    network = context.cluster.network
    host = CLIENTS
    node = rng.choice(context.cluster.names)
    match rng.choice(("reset", "cut", "pause")):
        case "reset":
            context.log(f"client connections to {node} reset")
            network.reset(host, node)
        case "cut":
            pairs = rng.choice((((host, node),), ((node, host),), ((host, node), (node, host))))
            cut = _random_cut(rng)
            context.log(f"clients partitioned: {pairs} {cut.value}")
            network.block_all(pairs, cut)
            context.after(seconds, lambda: network.unblock(*pairs))
        case _ if (process := context.cluster.clients) is not None:
            context.log("clients paused")
            process.pause()
            context.scheduler.call_later(min(seconds, MAX_PAUSE_S), process.resume)


class Replayer(asyncio.Protocol):
    """An attacker that replays the bytes of an old connection from another machine.

    The handshake must fail, because the nonce differs. Receiving application data is a violation.
    """

    def __init__(self, context: FaultContext, record: ConnectionRecording) -> None:
        self._context = context
        self._record = record
        self._process = Process(context.scheduler, "replayer")
        self._received = bytearray()

    def start(self) -> None:
        self._context.log(f"replaying {len(self._record.data)} bytes to {self._record.target}")
        self._context.cluster.network.attach(self._process)
        self._process.call_soon(lambda: self._process.loop.create_task(self._connect()))
        # Power off the attacker eventually, regardless of what the listener does.
        self._context.scheduler.call_later(REPLAYER_LIFETIME_S, self._process.crash, True)

    async def _connect(self) -> None:
        host, port = self._record.target
        try:
            await self._context.cluster.network.connect(self._process, host, port, lambda: self)
        except OSError:
            self._process.crash()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.write(bytes(self._record.data))

    def data_received(self, data: bytes) -> None:
        self._received += data
        hello = LENGTH_BYTES + int.from_bytes(self._received[:LENGTH_BYTES], "little")
        if has_data(bytes(self._received[hello:])):
            self._context.scheduler.violation(
                "replayed connection accepted", f"by {self._record.target}"
            )

    def connection_lost(self, exc: Exception | None) -> None:
        self._context.cluster.counts["replayed peer connections rejected"] += 1


ACTIONS: Final[dict[str, FaultAction]] = {
    **{family: partial(_shape, family) for family in SHAPES},
    "partition-leader": _leader,
    "partition-one-way": _one_way,
    "reset": _reset,
    "reorder": _reorder,
    "replay": _replay,
    "delay": _delay,
    "loss": _loss,
    "clients": _clients,
}
