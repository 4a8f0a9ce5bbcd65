"""Reads of remote groups: the choice of a replica, its failures, and shared batches."""

from collections import Counter
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import PropertyMock, patch

import pytest
from msgspec.structs import replace

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import REVOKED, Get, Result, Status
from raftcache.cluster.batches import Batch, PartialResults
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.lock_table import LARGE_BATCH_OPERATIONS
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.forwarder import REPLY_TIMEOUT_S
from raftcache.cluster.routing.leader_hints import AVOID_S
from raftcache.cluster.routing.read_window import MAX_WAIT_S
from raftcache.raft.log.proposals import ProposalOutcome
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import leave_prepared

PROMPT_S = 0.03
"""Simulated time that exceeds a few round trips, but no timeout."""
READ = BatchKind.READ
STALE_READ = BatchKind.STALE_READ


class Pipeline:
    """One client's reads from the fast path. It is also its own ``Caller``."""

    disconnected = revoked = shielded = False

    def __init__(
        self,
        stage: Stage,
        via: str,
        keys: Sequence[bytes],
        timeout_s: float = 5.0,
        kind: BatchKind = READ,
        max_staleness_s: float | None = None,
    ) -> None:
        self._stage = stage
        self._ops = CommandBatch([*map(Get, keys)])
        node = stage.node(via)
        self.results: dict[int, Result] = {}
        callers: Any = SimpleNamespace(
            clients=lambda: [self] * len(keys), pipeline_lengths=lambda: [len(keys)]
        )
        callers.max_staleness_s = max_staleness_s
        arc = node.topology.slots.arcs[node.topology.slots.group_of(keys[0])]
        context = RequestContext(node.now() + timeout_s)
        node.submit_batch(context, arc, self._ops, callers, self._finish, kind)

    def _finish(self, results: Sequence[Result]) -> None:
        indexes = results.indexes if type(results) is PartialResults else range(len(self._ops))
        self.results.update(zip(indexes, results, strict=True))

    def values(self, limit_s: float = PROMPT_S) -> list[bytes | None]:
        self._stage.until(lambda: len(self.results) == len(self._ops), limit_s)
        return [self.results[index].value for index in range(len(self._ops))]


class Remote:
    """A cluster in which ``via`` has no replica of group 0, and reads it from a follower."""

    def __init__(self, size: int = 6, groups: int = 1, **options: Any) -> None:
        self.stage = stage = Stage(size=size, groups=groups, replication=3, **options)
        self.voters = stage.node().topology.placement[0]
        self.outsiders = [name for name in stage.cluster.names if name not in self.voters]
        self.leader = self.voters[0]
        self.key = stage.key_of(0)
        stage.lead(0, self.leader)
        stage.set(self.key, b"v")
        stage.wait(3.0)  # until all nodes have reported that they are ready
        self.via = next(x for x in self.outsiders if self.choice(x) != self.leader)
        self.follower = self.choice(self.via)
        self.router = stage.node(self.via).router
        self.sent: list[tuple[str, int]] = []
        """The recipient and the number of operations of each batch that ``via`` has forwarded."""
        send = self.router.forwarder.send

        def record(node: str, batch: Batch) -> bool:
            if batch.ops[0] == Get(self.key) or len(batch.ops) > 1:
                self.sent.append((node, len(batch.ops)))
            return send(node, batch)

        self.router.forwarder.send = record  # type: ignore[method-assign]

    def choice(self, via: str) -> str:
        return self.stage.node(via).router.leaders.select_read_replica(0) or ""

    def read(self, *keys: bytes, **options: Any) -> Pipeline:
        return Pipeline(self.stage, self.via, keys or [self.key], **options)

    def hold_next_batch(self) -> None:
        """Send a read that the follower never answers."""
        with patch.object(self.stage.node(self.follower).replicas[0], "submit") as submit:
            self.read()
            self.stage.until(lambda: submit.called)


@pytest.fixture
def remote() -> Remote:
    return Remote()


# -- choice of the replica


@pytest.mark.parametrize("path", ["fast", "slow", "fast and stale", "slow and stale"])
def test_reads_are_divided_evenly_among_the_replicas(path: str) -> None:
    remote = Remote(size=9, durable=False)
    served = Counter[str]()
    stage = remote.stage
    for name in remote.voters:
        reader = stage.node(name).replicas[0].reader

        def serve(batch: Batch, now_ms: int, name: str = name, serve: Any = reader.serve) -> None:
            served[name] += batch.ops[0] == Get(remote.key)
            serve(batch, now_ms)

        reader.serve = serve  # type: ignore[method-assign]
    for via in remote.outsiders:
        if path.startswith("fast"):
            kind = STALE_READ if "stale" in path else READ
            assert Pipeline(stage, via, [remote.key], kind=kind).values() == [b"v"]
        elif "stale" in path:
            assert stage.stale(remote.key, via, 1.0).value == b"v"
        else:
            assert stage.read(remote.key, via).value == b"v"
    assert served == dict.fromkeys(remote.voters, 2)


@pytest.mark.parametrize("hosts", [False, True])
def test_read_replica_is_in_the_own_zone(hosts: bool) -> None:
    zones = {f"n{n + 1}": "abcbcacab"[n] for n in range(9)}
    remote = Remote(9, zones={x: f"{y}/{x}" if hosts else y for x, y in zones.items()})
    assert [zones[remote.choice(x)] for x in remote.outsiders] == [
        zones[x] for x in remote.outsiders
    ]


@pytest.mark.parametrize("change", [{"slow": True}, {"degraded": "starved"}, {"ready": False}])
def test_unhealthy_replica_is_not_chosen_unless_all_are(
    remote: Remote, change: dict[str, Any]
) -> None:
    leaders = remote.router.leaders
    unhealthy = {remote.follower}
    report_of = leaders._report_of
    leaders._report_of = lambda x: replace(report_of(x), **change if x in unhealthy else {})
    remote.stage.until(lambda: remote.choice(remote.via) not in ("", remote.follower))
    unhealthy.update(remote.voters)
    remote.stage.until(lambda: remote.choice(remote.via) == remote.follower)


def test_replica_that_is_being_removed_is_not_chosen(remote: Remote) -> None:
    listed = remote.stage.node(remote.via).topology.listed
    listed[remote.follower] = replace(listed[remote.follower], remove_up_to=1)
    remote.stage.until(lambda: remote.choice(remote.via) not in ("", remote.follower))


# -- failures of the replica


def _delay(remote: Remote, *others: str) -> None:
    for other in others:
        remote.stage.cluster.network.delay(remote.follower, other, 0.1)
        remote.stage.cluster.network.delay(other, remote.follower, 0.1)


def _block(remote: Remote, source: str, target: str) -> None:
    remote.stage.cluster.network.block(source, target)


def _fill_disk(remote: Remote) -> None:
    remote.stage.cluster.disks[remote.follower].free_bytes = 0
    remote.stage.set(remote.key, b"v", via=remote.leader)


LASTING_FAULTS: dict[str, Callable[[Remote], object]] = {
    "crash": lambda x: x.stage.cluster.crash(x.follower, power=True),
    "pause": lambda x: x.stage.node(x.follower).process.pause(),
    "isolation": lambda x: x.stage.isolate(x.follower),
    "cut from the leader": lambda x: _block(x, x.leader, x.follower),
    "cut to the leader": lambda x: _block(x, x.follower, x.leader),
    "cut to the sender": lambda x: _block(x, x.follower, x.via),
    "slow link to the leader": lambda x: _delay(x, x.leader),
    "slow link to the sender": lambda x: _delay(x, x.via),
    "full disk": _fill_disk,
    "slow node": lambda x: _delay(x, *x.stage.cluster.names),
}


@pytest.mark.parametrize("fault", LASTING_FAULTS)
def test_lasting_fault_fails_no_read_and_delays_only_the_first(remote: Remote, fault: str) -> None:
    LASTING_FAULTS[fault](remote)
    started = remote.stage.scheduler.now
    while (elapsed_s := remote.stage.scheduler.now - started) < 25.0:
        limit_s = REPLY_TIMEOUT_S + 0.3 if elapsed_s < 7.0 else PROMPT_S
        assert remote.read().values(limit_s) == [b"v"]
        remote.stage.wait(0.1)


@pytest.mark.parametrize("kind", [READ, STALE_READ])
def test_lagging_replica_is_avoided_until_it_has_caught_up(remote: Remote, kind: BatchKind) -> None:
    raft = remote.stage.node(remote.follower).replicas[0].raft
    with patch.object(type(raft), "nearly_caught_up", PropertyMock(return_value=False)):
        for _ in range(3):
            assert remote.read(kind=kind).values() == [b"v"]
    remote.stage.wait(AVOID_S)
    assert remote.read(kind=kind).values() == [b"v"]
    recipients = [node for node, _ in remote.sent]
    assert recipients == [remote.follower, *[remote.leader] * 3, remote.follower]


def test_stalled_replica_is_avoided_even_if_the_clients_time_out_first(remote: Remote) -> None:
    with patch.object(remote.stage.node(remote.follower).replicas[0], "submit"):
        assert remote.read(timeout_s=0.1).values(0.2) == [None]
        remote.stage.wait(REPLY_TIMEOUT_S + 2 * AVOID_S)
        assert remote.read().values() == [b"v"]


def test_late_batch_does_not_displace_a_replica_that_serves_others(remote: Remote) -> None:
    remote.hold_next_batch()
    for _ in range(10):
        remote.stage.wait(REPLY_TIMEOUT_S / 4)
        assert remote.read().values() == [b"v"]
    assert {node for node, _ in remote.sent} == {remote.follower}


def test_rejection_by_the_read_replica_does_not_change_the_leader_hint(remote: Remote) -> None:
    node = remote.stage.node(remote.follower)
    (third,) = {*remote.voters} - {remote.leader, remote.follower}

    def reject(batch: Batch) -> None:
        with patch.object(node.topology, "leaders", [third]):
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)

    with patch.object(node.replicas[0], "submit", reject):
        assert remote.read().values() == [b"v"]
    assert remote.sent == [(remote.follower, 1), (remote.leader, 1)]
    assert remote.stage.node(remote.via).topology.leaders[0] == remote.leader


def test_expired_key_is_read_at_the_leader_and_later_keys_are_not(remote: Remote) -> None:
    remote.stage.set(remote.key, b"v", ttl_ms=100)
    replica = remote.stage.node(remote.leader).replicas[0]
    with patch.object(replica.proposer, "submit"):  # no entry records the time
        remote.stage.wait(0.101)
    assert remote.read().values() == [None]
    assert remote.sent == [(remote.follower, 1), (remote.leader, 1)]
    assert remote.choice(remote.via) == remote.follower


@pytest.mark.parametrize("delay_s", [0.0, 0.1, 0.2, 0.3])
def test_paused_leader_delays_a_read_only_until_it_is_replaced(
    remote: Remote, delay_s: float
) -> None:
    remote.stage.node(remote.leader).process.pause()
    remote.stage.wait(delay_s)
    read = remote.read()
    leaders = remote.stage.node(remote.via).topology.leaders
    remote.stage.until(lambda: leaders[0] not in (None, remote.leader))
    assert read.values(0.1) == [b"v"]


def test_distant_replica_serves_stale_reads_without_a_leader(remote: Remote) -> None:
    for name in {*remote.voters} - {remote.follower}:
        remote.stage.node(name).process.pause()
    _delay(remote, remote.via)
    remote.stage.wait(2.0)
    assert remote.read(kind=STALE_READ).values(1.0) == [b"v"]


# -- shared batches


@pytest.mark.parametrize("kind", [READ, STALE_READ])
def test_reads_share_the_batch_after_an_unanswered_one(remote: Remote, kind: BatchKind) -> None:
    remote.stage.set(b"other", b"w")
    remote.stage.wait(0.5)  # for the stale reads
    keys = [[remote.key], [remote.key, b"other"], [b"missing"], [b"other", remote.key]]
    with patch("raftcache.cluster.routing.read_window.MAX_WAIT_S", 1.0):
        reads = [remote.read(*each, kind=kind) for each in keys]
    assert [each.values() for each in reads] == [[b"v"], [b"v", b"w"], [None], [b"w", b"v"]]
    assert remote.sent == [(remote.follower, 1), (remote.follower, 5)]
    assert (remote.router.operations, remote.router.bytes) == (0, 0)
    remote.read(kind=kind)
    assert len(remote.sent) == 3


def test_read_does_not_join_a_batch_that_began_before_a_write(remote: Remote) -> None:
    remote.stage.cluster.network.delay(remote.follower, remote.via, 0.05)
    first = remote.read()
    remote.stage.wait(0.01)
    remote.stage.set(remote.key, b"new", via=remote.leader)
    assert not first.results
    assert remote.read().values(0.3) == [b"new"]


def test_unanswered_batch_delays_only_the_next_one_and_briefly(remote: Remote) -> None:
    remote.hold_next_batch()
    read = remote.read()
    assert len(remote.sent) == 1
    remote.stage.until(lambda: len(remote.sent) == 2, 1.2 * MAX_WAIT_S)
    assert read.values() == [b"v"]
    remote.read()
    assert len(remote.sent) == 3


def test_batch_that_times_out_delays_no_later_one(remote: Remote) -> None:
    with patch.object(remote.stage.node(remote.follower).replicas[0], "submit"):
        assert remote.read(timeout_s=0.05).values(0.2) == [None]
    remote.read()
    assert len(remote.sent) == 2


@pytest.mark.parametrize("timeouts_s", [(0.1, 5.0), (5.0, 0.1)])
def test_waiting_reads_keep_their_own_deadlines(remote: Remote, timeouts_s: list[float]) -> None:
    remote.stage.node(remote.follower).process.pause()
    remote.read()
    reads = {each: remote.read(timeout_s=each) for each in timeouts_s}
    assert reads[0.1].values(0.2) == [None] and not reads[5.0].results
    assert reads[5.0].values(1.0) == [b"v"]


def test_waiting_reads_keep_their_own_staleness_bounds(remote: Remote) -> None:
    remote.stage.cluster.network.block(remote.leader, remote.follower)
    remote.stage.set(remote.key, b"new", via=remote.leader)
    remote.stage.wait(0.02)
    reads = [remote.read(kind=STALE_READ, max_staleness_s=each) for each in (None, None, 0.01)]
    assert [each.values(1.0) for each in reads] == [[b"v"], [b"v"], [b"new"]]


def test_shared_batch_stays_too_small_to_wait_for_a_lock_as_a_whole(remote: Remote) -> None:
    reads = [remote.read() for _ in range(2 * LARGE_BATCH_OPERATIONS)]
    assert all(each.values() == [b"v"] for each in reads)
    assert max(count for _, count in remote.sent) == LARGE_BATCH_OPERATIONS - 1


def test_locked_key_delays_only_its_own_pipeline() -> None:
    remote = Remote(groups=2)
    locked = leave_prepared(remote.stage)
    free = remote.stage.key_of(0, 1)
    remote.stage.set(free, b"w")
    remote.read(free)
    before = remote.read(free)
    blocked = remote.read(locked, free)
    after = remote.read(free, free)
    assert (before.values(), after.values()) == ([b"w"], [b"w", b"w"])
    assert (remote.follower, 5) in remote.sent and not blocked.results
    assert remote.read(free).values() == [b"w"]


@pytest.mark.parametrize("is_waiting", [True, False])
def test_revocation_fails_only_its_own_reads_in_a_shared_batch(
    remote: Remote, is_waiting: bool
) -> None:
    remote.hold_next_batch()
    kept = remote.read()
    revoked = remote.read()
    if not is_waiting:
        remote.stage.until(lambda: len(remote.sent) == 2)
    revoked.revoked = True
    remote.router._cancel_revoked(give_up=False)
    assert kept.values() == [b"v"] and revoked.results == {0: REVOKED}
    remote.stage.wait(PROMPT_S)
    assert not remote.router._reads.unanswered


def test_abandoned_read_is_dropped_from_a_parked_shared_batch(remote: Remote) -> None:
    remote.hold_next_batch()
    kept = remote.read()
    abandoned = remote.read()
    abandoned.disconnected = True
    with patch.object(remote.router.forwarder, "send", return_value=False):
        remote.stage.wait(2 * MAX_WAIT_S)
    assert kept.values(0.2) == [b"v"] and abandoned.results[0].status is Status.UNAVAILABLE


def test_shared_batch_is_rerouted_after_a_split(remote: Remote) -> None:
    stage = remote.stage
    keys = [b"key-%d" % number for number in range(8)]
    for key in keys:
        stage.set(key, key)
    with patch("raftcache.cluster.routing.read_window.MAX_WAIT_S", 100.0):
        with patch.object(remote.router.forwarder, "send", return_value=True):
            remote.read(timeout_s=100.0)
        reads = [remote.read(*keys[at : at + 2], timeout_s=100.0) for at in range(0, 8, 2)]
    stage.cluster.raise_groups(2)
    stage.until(lambda: stage.node(remote.via).topology.slots.groups == 2, 90.0)
    assert not any(each.results for each in reads)
    remote.router._reads._release((0, READ))
    assert [value for each in reads for value in each.values(5.0)] == keys
