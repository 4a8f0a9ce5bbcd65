"""Reply addressing and detection of unresponsive nodes in ``Forwarder``."""

import random
from functools import partial
from typing import Any, cast

import pytest
from msgspec import msgpack

from raftcache.cache.command_batch import CommandBatch, Results
from raftcache.cache.ops import Delete, Get, Result, Status
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind, Forward, ForwardReply, Fragment, payload
from raftcache.cluster.routing import forwarder
from raftcache.cluster.routing.client_memory import ClientMemory
from raftcache.cluster.routing.forwarder import REPLY_TIMEOUT_S, Forwarder
from raftcache.config.limits import Limits
from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from tests.support.cluster.stage import topology_of


class StubPeers:
    """Stub of ``raft.transport.peers.Peers``. ``incarnations`` holds the connected peers."""

    def __init__(self) -> None:
        self.incarnations = {"b": 7}
        self.sent: list[tuple[str, wire.Message]] = []
        self.silence = float("inf")
        self.slack_s = 0.0

    def silence_s(self, node: str) -> float:
        return self.silence

    def incarnation_of(self, node: str) -> int:
        return self.incarnations.get(node, 0)

    def congested(self, node: str) -> bool:
        return False

    def connected(self, node: str) -> bool:
        return node in self.incarnations

    def send(self, node: str, message: wire.Message) -> bool:
        self.sent.append((node, message))
        return True


class StubRuntime:
    """Stub of ``Runtime``. ``calls`` holds the callbacks scheduled with ``call_soon``."""

    def __init__(self) -> None:
        self.time = 100.0
        self.random = random.Random(0)
        self.calls: list[Any] = []

    def now(self) -> float:
        return self.time

    def call_soon(self, call: Any, *args: Any) -> None:
        self.calls.append(partial(call, *args))


class StubReplica:
    """Stub replica that records the submitted batches."""

    def __init__(self) -> None:
        self.submitted: list[Batch] = []

    def submit(self, batch: Batch) -> None:
        self.submitted.append(batch)


class StubLeaderHints:
    """Stub of ``LeaderHints`` that records the nodes reported as unresponsive."""

    def __init__(self) -> None:
        self.unresponsive: set[str] = set()
        self.deposed = False

    def on_unresponsive(self, nodes: set[str]) -> None:
        self.unresponsive = nodes

    def has_alternative_to(self, node: str, group: int) -> bool:
        return False

    def has_other_leader(self, node: str, group: int) -> bool:
        return False

    def position_of(self, group: int) -> tuple[int, int]:
        return 1, 0

    def is_deposed(self, node: str, group: int) -> bool:
        return self.deposed


class StubNode:
    """A forwarder wired to stubs."""

    def __init__(self) -> None:
        self.runtime = StubRuntime()
        self.peers = StubPeers()
        self.replica = StubReplica()
        self.leaders = StubLeaderHints()
        self.forwarder = Forwarder(
            cast(Any, self.runtime),
            cast(Any, self.peers),
            topology_of(("a", "b"), groups=1),
            cast(Any, {0: self.replica}),
            cast(Any, self.leaders),
            Limits(),
            ClientMemory(self.runtime.now, 2**27),
        )

    def unresponsive_after(self, seconds: float) -> set[str]:
        self.runtime.time += seconds
        self.forwarder.on_timer()
        return self.leaders.unresponsive


def forward_batch(node: StubNode, kind: BatchKind = BatchKind.READ) -> Batch:
    """Forward a batch from ``node`` to a peer and return it."""
    batch = Batch(0, kind, lambda *_: None, 200.0)
    batch.ops.extend([Get(b"k")])
    assert node.forwarder.send("b", batch)
    return batch


@pytest.mark.parametrize(("incarnation", "replied"), [(7, True), (8, False), (0, False)])
def test_reply_goes_only_to_requesting_incarnation(incarnation: int, replied: bool) -> None:
    """Each incarnation numbers its requests from 1, so a successor would match the reply to another
    request.

    It could then report a failed write as applied, or vice versa. Found by the simulator with seed
    300439.
    """
    node = StubNode()
    node.forwarder.on_forward(
        "b", Forward(1, 0, BatchKind.READ, CommandBatch([Get(b"k")]).encode())
    )
    node.peers.incarnations["b"] = incarnation
    node.replica.submitted[0].end_attempt(ProposalOutcome.APPLIED, Results([Result(Status.OK)]))
    assert bool(node.peers.sent) is replied


def test_batch_for_unknown_group_is_not_applied() -> None:
    """The sender may have learned of a split first."""
    node = StubNode()
    node.forwarder.on_forward(
        "b", Forward(1, 1, BatchKind.READ, CommandBatch([Get(b"k")]).encode())
    )
    assert node.peers.sent == [("b", payload(ForwardReply(1, ProposalOutcome.NOT_APPLIED.value)))]


@pytest.mark.parametrize(
    ("kind", "unresponsive"),
    [
        (BatchKind.READ, True),
        (BatchKind.WRITE, True),
        (BatchKind.SCAN, False),
        (BatchKind.TRANSFER, False),
    ],
)
def test_slow_batch_kinds_do_not_mark_node_unresponsive(
    kind: BatchKind, unresponsive: bool
) -> None:
    """Indexing 1 million keys takes a second, and a leadership transfer may take as long."""
    node = StubNode()
    forward_batch(node, kind)
    assert node.unresponsive_after(0.0) == set()
    assert node.unresponsive_after(REPLY_TIMEOUT_S) == ({"b"} if unresponsive else set())


def test_slow_node_that_sends_data_is_not_marked_unresponsive() -> None:
    """A node without a replica would otherwise reach only the followers of a slow leader."""
    node = StubNode()
    forward_batch(node, BatchKind.WRITE)
    node.peers.silence = REPLY_TIMEOUT_S / 2
    assert node.unresponsive_after(REPLY_TIMEOUT_S) == set()


@pytest.mark.parametrize("kind", [BatchKind.WRITE, BatchKind.SEQUENCE])
@pytest.mark.parametrize("silence_s", [0.0, REPLY_TIMEOUT_S])
def test_overdue_reply_is_canceled_once_its_leader_is_deposed(
    kind: BatchKind, silence_s: float
) -> None:
    node = StubNode()
    outcomes = []
    batch = Batch(0, kind, lambda _, outcome, __: outcomes.append(outcome), 200.0)
    batch.ops.extend([Delete(b"k")])
    assert node.forwarder.send("b", batch)
    node.peers.silence = silence_s
    node.unresponsive_after(1.0)
    assert outcomes == []
    node.leaders.deposed = True
    node.unresponsive_after(1.0)
    assert outcomes == [ProposalOutcome.UNKNOWN]


def test_abandoned_forward_frees_its_fragments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "FRAGMENT_BYTES", 1)
    monkeypatch.setattr(forwarder, "_MIN_FRAGMENTS", 1)
    sender = StubNode()
    receiver = StubNode()
    forward_batch(sender).finished = True
    while sender.runtime.calls:
        sender.runtime.calls.pop(0)()
    buffered = []
    for _, message in sender.peers.sent:
        receiver.forwarder.on_fragment("a", msgpack.decode(message.data, type=Fragment))
        buffered.append(receiver.forwarder._fragment_bytes())
    assert buffered == [1, 0]


def test_fragments_suspend_timeout_without_restarting_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "FRAGMENT_BYTES", 1)
    monkeypatch.setattr(forwarder, "_MIN_FRAGMENTS", 1)
    node = StubNode()
    sending_s = 0.0
    batch = forward_batch(node)
    while node.runtime.calls:
        node.runtime.calls.pop(0)()
    batch.deadline = node.runtime.time + 0.5
    batch.extensible_until = node.runtime.time + 100
    assert node.forwarder.send("b", batch)  # a retry, after most of the timeout has passed
    while node.runtime.calls:
        node.runtime.time += 0.25
        sending_s += 0.25
        node.runtime.calls.pop(0)()
    assert sending_s > 0.5
    assert 100.5 < batch.deadline <= node.runtime.time + 0.5


def test_finished_batch_does_not_mark_node_unresponsive() -> None:
    """Otherwise one lost reply would cause the node to be avoided for the life of its connection.

    Found by one hour of fault injection against real processes.
    """
    node = StubNode()
    batch = forward_batch(node)
    assert node.unresponsive_after(REPLY_TIMEOUT_S) == {"b"}
    batch.finished = True
    assert node.unresponsive_after(0.0) == set()
