"""Network partition topologies, as sets of directed links to cut.

The topologies follow ``jepsen.nemesis``. A *bridge* splits the cluster in half, except for one node
that stays connected to both halves. In a *majorities ring*, each node receives messages from a
different majority. With three nodes, that cuts one direction between every pair, which no TCP
connection survives.
"""

import enum
import random
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

Pair = tuple[str, str]
"""A directed link: source and target node."""


class CutMode(enum.Enum):
    STALL = "stall"
    """Packets are dropped silently."""
    REFUSE = "refuse"
    """Existing connections are reset and new ones are refused."""


class Partition(NamedTuple):
    """A network partition: the directed links that are cut, and a description for reports."""

    pairs: list[Pair]
    description: str


def bidirectional_links(nodes: Sequence[str], others: Sequence[str]) -> list[Pair]:
    """Return the links in both directions between two sets of nodes."""
    return [pair for a in nodes for b in others for pair in ((a, b), (b, a))]


def bridge(names: Sequence[str]) -> list[Pair]:
    """Return the links between the two halves of ``names``, excluding the middle node."""
    half = len(names) // 2
    return bidirectional_links(names[:half], names[half + 1 :])


def majorities_ring(names: Sequence[str]) -> list[Pair]:
    """Return the links to cut so that every node receives only from its nearest neighbors."""
    size = len(names)
    majority = size // 2 + 1
    cut = []
    for index, target in enumerate(names):
        reachable = {names[(index - majority // 2 + i) % size] for i in range(majority)}
        cut += [(source, target) for source in names if source not in reachable]
    return cut


def isolated(node: str, names: Sequence[str]) -> Partition:
    return Partition(bidirectional_links([node], [other for other in names if other != node]), node)


def one_way(node: str, names: Sequence[str], rng: random.Random) -> Partition:
    """Cut either the inbound or the outbound links between ``node`` and some of its peers."""
    others = [other for other in names if other != node]
    peers = rng.sample(others, rng.randint(1, len(others)))
    outbound = rng.random() < 0.5
    pairs = [(node, other) if outbound else (other, node) for other in peers]
    return Partition(pairs, f"{node} {'->' if outbound else '<-'} {' '.join(peers)}")


def _halves(names: Sequence[str], rng: random.Random) -> Partition:
    names = _shuffled(names, rng)
    one = names[: len(names) // 2]
    other = names[len(names) // 2 :]
    return Partition(bidirectional_links(one, other), f"{' '.join(one)} | {' '.join(other)}")


def _isolate_one(names: Sequence[str], rng: random.Random) -> Partition:
    return isolated(rng.choice(names), names)


def _bridge(names: Sequence[str], rng: random.Random) -> Partition:
    names = _shuffled(names, rng)
    return Partition(bridge(names), f"via {names[len(names) // 2]}")


def _ring(names: Sequence[str], rng: random.Random) -> Partition:
    names = _shuffled(names, rng)
    return Partition(majorities_ring(names), " ".join(names))


def _shuffled(names: Sequence[str], rng: random.Random) -> list[str]:
    shuffled = list(names)
    rng.shuffle(shuffled)
    return shuffled


SHAPES: Final[dict[str, Callable[[Sequence[str], random.Random], Partition]]] = {
    "partition-halves": _halves,
    "partition-one": _isolate_one,
    "partition-bridge": _bridge,
    "partition-ring": _ring,
}
"""Generators of the partitions that do not depend on the leader, by fault family."""
