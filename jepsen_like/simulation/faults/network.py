"""Faults of the network: partitions, resets, delays, losses, and replays of old connections.

The shapes of partitions are those of ``jepsen_like.faults.partitions``.
"""

from __future__ import annotations

import asyncio
import random
from typing import Final

from jepsen_like.faults.partitions import SHAPES, Cut, Partition, isolated, one_way
from jepsen_like.simulation.cluster import CLIENTS
from jepsen_like.simulation.env.network import Record
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.env.tls import has_data
from jepsen_like.simulation.faults.context import Action, FaultContext
from raftcache.raft.messages import LENGTH_BYTES

LONGEST_PAUSE_S: Final = 0.5
"""Longest time for which clients do not read."""
PATIENCE_S: Final = 30.0
"""Time after which a replayer gives up."""


def _cut(context: FaultContext, partition: Partition, cut: Cut, seconds: float) -> None:
    network = context.cluster.network
    context.log(f"partition {partition.what} {cut.value}")
    context.cluster.counts["partitions"] += 1
    network.block_all(partition.pairs, cut)
    context.after(seconds, lambda: network.unblock(*partition.pairs))


def _draw_cut(draw: random.Random) -> Cut:
    return draw.choice((Cut.STALL, Cut.STALL, Cut.REFUSE))


def _of_shape(family: str) -> Action:
    """A partition of one of ``SHAPES``."""

    def act(context: FaultContext, draw: random.Random, seconds: float) -> None:
        partition = SHAPES[family](context.cluster.names, draw)
        _cut(context, partition, _draw_cut(draw), seconds)

    return act


def _leader(context: FaultContext, draw: random.Random, seconds: float) -> None:
    leader = context.leader(draw) or draw.choice(context.cluster.names)
    _cut(context, isolated(leader, context.cluster.names), _draw_cut(draw), seconds)
    context.write_at(leader, draw)


def _one_way(context: FaultContext, draw: random.Random, seconds: float) -> None:
    partition = one_way(context.victim(draw), context.cluster.names, draw)
    _cut(context, partition, Cut.STALL, seconds)


def _reset(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Reset all connections between two nodes, once or several times."""
    a, b = draw.sample(context.cluster.names, 2)
    for number in range(draw.choice((1, 1, 4))):
        context.after(seconds * number / 4, lambda: reset(context, a, b))


def reset(context: FaultContext, a: str, b: str) -> None:
    """Reset all connections between two nodes."""
    context.log(f"reset {a} {b}")
    context.cluster.counts["resets"] += context.cluster.network.reset(a, b)


def _reorder(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Have bytes of an old connection arrive after a new one was accepted: the end that dialled is
    reset and dials again, while its old bytes are delayed and the other end knows nothing."""
    network = context.cluster.network
    dialer, acceptor = sorted(draw.sample(context.cluster.names, 2))
    late = draw.choice((0.1, 0.3, 1.0))
    network.delay(dialer, acceptor, late)

    def cut() -> None:
        context.log(f"connections {dialer}->{acceptor} orphaned, their bytes {late} s late")
        network.delay(dialer, acceptor, 0.0)
        network.orphan(dialer, acceptor)

    context.after(min(seconds, late / 2), cut)


def _replay(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Send the recorded bytes of an old connection to its listener once more."""
    del seconds
    records = [record for record in context.cluster.network.records if record.data]
    if records and context.cluster.settings(records[0].target[0]).knows_peers:
        Replayer(context, draw.choice(records)).start()


def _delay(context: FaultContext, draw: random.Random, seconds: float) -> None:
    network, victim = context.cluster.network, context.victim(draw)
    extra = draw.choice((0.01, 0.1, 0.5))
    pairs = [(victim, other) for other in context.others(victim)]
    if draw.random() < 0.7:
        pairs += [(b, a) for a, b in pairs]
    context.log(f"delay {extra} s {pairs}")

    def set_delay(value: float) -> None:
        for a, b in pairs:
            network.delay(a, b, value)

    set_delay(extra)
    context.after(seconds, lambda: set_delay(0.0))


def _loss(context: FaultContext, draw: random.Random, seconds: float) -> None:
    network = context.cluster.network
    network.loss = draw.choice((0.01, 0.1, 0.3))
    context.log(f"loss {network.loss}")
    context.after(seconds, lambda: setattr(network, "loss", 0.0))


def _clients(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Reset the clients' connections to a node, cut them off from it, or stop reading for a
    while."""
    network, host, node = context.cluster.network, CLIENTS, draw.choice(context.cluster.names)
    match draw.choice(("reset", "cut", "pause")):
        case "reset":
            context.log(f"clients lose their connections to {node}")
            network.reset(host, node)
        case "cut":
            pairs = draw.choice((((host, node),), ((node, host),), ((host, node), (node, host))))
            cut = _draw_cut(draw)
            context.log(f"clients are cut off: {pairs} {cut.value}")
            network.block_all(pairs, cut)
            context.after(seconds, lambda: network.unblock(*pairs))
        case _ if (process := context.cluster.clients) is not None:
            context.log("clients do not read")
            process.pause()
            context.scheduler.call_later(min(seconds, LONGEST_PAUSE_S), process.resume)


class Replayer(asyncio.Protocol):
    """A replay attack: the bytes of an old connection, sent to its listener again from another
    machine.

    The handshake must refuse the replay, since it answers another nonce than the one that the
    listener sends now. If it were accepted, the node would send data behind its hello and its
    handshake, which is how the intruder notices.
    """

    def __init__(self, context: FaultContext, record: Record) -> None:
        self._context = context
        self._record = record
        self._process = Process(context.scheduler, "replayer")
        self._received = bytearray()

    def start(self) -> None:
        self._context.log(f"{self._record.target} is sent {len(self._record.data)} old bytes again")
        self._context.cluster.network.attach(self._process)
        self._process.call_soon(lambda: self._process.loop.create_task(self._connect()))
        # The machine disappears in the end, whatever the listener does.
        self._context.scheduler.call_later(PATIENCE_S, self._process.crash, True)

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
                "a replayed connection was accepted", f"by {self._record.target}"
            )

    def connection_lost(self, exc: Exception | None) -> None:
        self._context.cluster.counts["replays refused"] += 1


ACTIONS: Final[dict[str, Action]] = {
    **{family: _of_shape(family) for family in SHAPES},
    "partition-leader": _leader,
    "partition-one-way": _one_way,
    "reset": _reset,
    "reorder": _reorder,
    "replay": _replay,
    "delay": _delay,
    "loss": _loss,
    "clients": _clients,
}
