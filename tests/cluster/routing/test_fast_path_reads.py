"""Reads from the fast path: their shared rounds, their limits, and what can delay them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import POOL_FULL, REVOKED, Get, Result, Status
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.raft import messages as wire
from raftcache.raft.reads.read_index import HEDGE_DELAY_S
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import leave_prepared


class Read:
    """A ``Get`` from the fast path. It is also its own ``Caller``."""

    disconnected = revoked = False

    def __init__(self, stage: Stage, via: str, key: bytes = b"k", timeout_s: float = 5.0) -> None:
        self._stage = stage
        self.results = list[Result]()
        node = stage.node(via)
        callers: Any = SimpleNamespace(clients=lambda: [self], max_staleness_s=None)
        callers.pipeline_lengths = lambda: [1]
        arc = node.topology.slots.arcs[node.topology.slots.group_of(key)]
        ops = CommandBatch([Get(key)])
        context = RequestContext(node.now() + timeout_s, extensible=True)
        node.submit_batch(context, arc, ops, callers, self.results.extend, BatchKind.READ)

    def result(self) -> Result:
        self._stage.until(lambda: bool(self.results))
        (result,) = self.results
        return result


@pytest.fixture
def stage() -> Stage:
    stage = Stage(groups=1, durable=False)
    stage.lead(0, "n1")
    stage.set(b"k", b"v")
    return stage


@contextmanager
def held_confirmation(stage: Stage, via: str, key: bytes = b"k") -> Iterator[Read]:
    """Start a read in group 0, and confirm it on exit."""
    node = stage.node(via)
    held = list[Callable[[bool], None]]()
    with patch.object(node.replicas[0].raft.reads, "confirm", held.append):
        read = Read(stage, via, key)
    yield read
    held[0](True)


@pytest.mark.parametrize("size", [3, 5])
def test_round_names_only_the_groups_being_read_and_waits_for_no_lost_one(size: int) -> None:
    stage = Stage(size=size, replication=size, groups=4, durable=False)
    for group in range(3):
        stage.lead(group, "n1")
    stage.node("n1").replicas[0].raft.ignored_peers = {*stage.cluster.names}
    rounds = stage.node("n2").peers.read_rounds
    with patch.object(rounds, "_send", wraps=rounds._send) as send:
        lost = [Read(stage, via, stage.key_of(0)) for via in ("n1", "n2")]
        reads = [Read(stage, via, stage.key_of(x)) for via in ("n1", "n2") for x in (1, 2)]
        assert stage.until(lambda: all(read.results for read in reads)) < HEDGE_DELAY_S
    (sent,) = [x.args[1] for x in send.call_args_list if type(x.args[1]) is wire.ReadRound]
    assert [group for group, _ in sent.requests] == [0, 1, 2]
    assert {read.result().status for read in reads} == {Status.NOT_FOUND}
    assert not any(read.results for read in lost)


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_read_is_counted_and_limited(via: str) -> None:
    stage = Stage(groups=1, durable=False)
    stage.lead(0, "n1")
    router = stage.node(via).router
    metrics = stage.node(via).group_metrics[0]
    router.limits = router.limits.model_copy(update={"max_queued_operations": 1})
    before = metrics.read_seconds.count
    read = Read(stage, via)
    assert Read(stage, via).results == [POOL_FULL]
    assert read.result().status is Status.NOT_FOUND
    assert (router.operations, router.bytes) == (0, 0)
    assert (metrics.read_seconds.count - before, metrics.follower_reads) == (1, via == "n2")


def test_declined_lease_read_counts_no_hit_or_miss() -> None:
    stage = Stage(groups=1, durable=False, reads="lease")
    follower = stage.followers(0)[0]
    replica = stage.node(follower).replicas[0]
    stage.set(b"k", b"v")
    stage.set(b"brief", b"v", ttl_ms=60_000)
    Read(stage, follower).result()
    stage.until(lambda: replica.raft.leases.valid)
    ops = CommandBatch([Get(b"k"), Get(b"brief")])
    before = replica.machine.stats
    with patch.object(replica.clock, "now_ms", return_value=replica.clock.now_ms() + 60_000):
        assert replica.reader.read_now(replica.arc, ops, BatchKind.READ, None) is None
    assert replica.machine.stats == before
    assert replica.reader.read_now(replica.arc, ops, BatchKind.READ, None)
    assert replica.machine.stats.hits == before.hits + 2


def test_read_ends_at_its_deadline(stage: Stage) -> None:
    with patch.object(stage.node().replicas[0].raft.reads, "confirm") as confirm:
        read = Read(stage, "n1", timeout_s=0.05)
    stage.wait(0.1)
    confirm.call_args.args[0](True)
    assert read.result().status is Status.UNAVAILABLE
    assert stage.node().router.operations == 0


def test_read_ends_at_shutdown(stage: Stage) -> None:
    read = Read(stage, "n1")
    stage.node().router.close()
    assert read.results == [Result(Status.UNAVAILABLE)]


def test_reads_of_a_revoked_client_are_dropped(stage: Stage) -> None:
    earlier = Read(stage, "n1")
    other = Read(stage, "n1")
    earlier.revoked = True
    stage.node().revocations.begin()
    assert (earlier.result(), other.result().value) == (REVOKED, b"v")
    with patch.object(Read, "revoked", True):
        assert Read(stage, "n1").result() == REVOKED


def test_read_is_not_served_after_a_failed_confirmation(stage: Stage) -> None:
    stage.isolate("n1")
    read = Read(stage, "n1", timeout_s=0.1)
    raft = stage.node().replicas[0].raft
    stage.node().replicas[0].clock.sync(raft.log.term, 1)
    raft.on_message("n2", wire.TermNotice(0, raft.log.term + 1))
    assert read.result().status is Status.UNAVAILABLE


def test_read_follows_its_key_to_the_child(stage: Stage) -> None:
    stage.slots = SlotMap(2)
    key = stage.key_of(1)
    with held_confirmation(stage, "n2", key) as read:
        stage.cluster.raise_groups(2)
        stage.until(lambda: stage.node().topology.member_list.owners == 2, 10.0)
        stage.set(key, b"new")
    assert read.result().value == b"new"


def test_read_waits_for_a_locked_key() -> None:
    stage = Stage(durable=False)
    with held_confirmation(stage, "n1", leave_prepared(stage)) as read:
        pass
    assert not read.results


def test_read_waits_for_a_partly_applied_entry(stage: Stage) -> None:
    replica = stage.node().replicas[0]
    with held_confirmation(stage, "n1") as read:
        replica.applying = True
    assert not read.results
    replica.applying = False
    replica.reader.release()
    assert read.result().value == b"v"


def test_read_leaves_a_stopped_replica(stage: Stage) -> None:
    with held_confirmation(stage, "n2") as read:
        stage.node("n2").replicas[0].raft.fail_stop.on_diverged()
    assert not read.results and read.result().value == b"v"


def test_read_does_not_use_the_clock_of_a_snapshot(stage: Stage) -> None:
    with held_confirmation(stage, "n2") as read:
        stage.node("n2").replicas[0].clock.rewind()
    assert not read.results and read.result().value == b"v"


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_read_does_not_reveal_an_uncommitted_expiration(stage: Stage, via: str) -> None:
    stage.set(b"k", b"v", ttl_ms=150)
    stage.wait(0.1)
    with held_confirmation(stage, via) as read:
        stage.isolate(via)
        stage.wait(0.1)
    assert not read.results
