"""Tests that latent bugs are detected when they occur, before any client is affected."""

from dataclasses import replace
from typing import Any

import pytest

from jepsen_like.mutants.in_process import mutated_methods
from jepsen_like.mutants.mutant import load_mutants
from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants import crash_consistency
from jepsen_like.simulation.invariants.raft import InvariantChecker
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cache.ops import Set
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.forwarder import Forwarder
from raftcache.raft.reads.leases import ReadLeases
from raftcache.runtime.disk import DataFile

NO_FAULTS = Options(seconds=1.0, groups=1, families=(), testers=())


def violation_kinds(options: Options) -> set[str]:
    return {violation.kind for violation in run(1, options).violations}


def test_unconfirmed_leader_read_is_detected_without_partition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ReadLeases, "use", lambda self: True)
    options = replace(NO_FAULTS, settings=(("reads", "lease"),))
    assert "read served without a quorum" in violation_kinds(options)


def test_read_before_own_term_commit_is_detected_without_faults() -> None:
    """Unlike in ``tests/guards``, other conditions of a whole node can mask the missing guard."""
    options = replace(NO_FAULTS, groups=2, without=("own-term-reads",))
    assert "read index from an earlier term" in violation_kinds(options)


def test_missing_sync_is_detected_without_crash(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(crash_consistency, "PROBABILITY", 0.02)
    monkeypatch.setattr("jepsen_like.simulation.run.MAX_VIOLATIONS", None)
    assert violation_kinds(NO_FAULTS) == set()
    monkeypatch.setattr(DataFile, "write_durably", DataFile.write)
    assert "disk state not crash-consistent" in violation_kinds(NO_FAULTS)


def test_reply_to_wrong_incarnation_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original = Forwarder._send_reply

    def reply_to_current_incarnation(
        self: Forwarder, node: str, _incarnation: int, *rest: Any
    ) -> None:
        original(self, node, self._peers.incarnation_of(node), *rest)

    monkeypatch.setattr(Forwarder, "_send_reply", reply_to_current_incarnation)
    settings = (("restart_wait", 0.3),)
    cluster = Cluster(scheduler := Scheduler(1), 3, 1, durable_mode=True, settings=settings)
    InvariantChecker(cluster)
    cluster.start_all()
    scheduler.run(2.0)
    leader = cluster.nodes[cluster.leader(0) or ""]
    requester, third = (node for node in cluster.nodes.values() if node is not leader)
    third.process.pause()  # delays the write until the requester has restarted
    log = leader.raft_logs[0]
    before = leader.raft_logs[0].last_index
    requester.process.call_soon(
        requester.write, RequestContext(requester.now() + 5.0), Set(b"k", b"v")
    )
    scheduler.run_until(lambda: log.last_index > before, 3.0)
    cluster.crash(requester.name, power=False)
    cluster.start(requester.name)
    scheduler.run(4.0)
    found = [violation.kind for violation in scheduler.violations]
    assert found == ["reply delivered to wrong incarnation"]


def started_cluster(reads: str = "quorum") -> tuple[Cluster, SimNode]:
    """Return a checked cluster with one group, and its leader."""
    cluster = Cluster(Scheduler(1), 3, 1, durable_mode=True, settings=(("reads", reads),))
    InvariantChecker(cluster)
    cluster.start_all()
    cluster.scheduler.run(2.0)
    return cluster, cluster.nodes[cluster.leader(0) or ""]


def inject(monkeypatch: pytest.MonkeyPatch, mutant: str) -> None:
    for method, code in mutated_methods(load_mutants()[mutant]):
        monkeypatch.setattr(method, "__code__", code)


def kinds_after(cluster: Cluster, seconds: float) -> set[str]:
    cluster.scheduler.run(cluster.scheduler.now + seconds)
    return {violation.kind for violation in cluster.scheduler.violations}


@pytest.mark.parametrize("mutated", [False, True])
def test_commit_without_a_holder_is_detected_without_a_stale_read(
    monkeypatch: pytest.MonkeyPatch, mutated: bool
) -> None:
    if mutated:
        inject(monkeypatch, "lease-commit-without-holder")
    cluster, leader = started_cluster("lease")
    holder = next(node for node in cluster.nodes.values() if node is not leader)
    holder.hosted[0].raft.leases.use()
    assert kinds_after(cluster, 0.2) == set() and holder.hosted[0].raft.leases.valid
    holder.process.pause()
    leader.process.call_soon(leader.write, RequestContext(leader.now() + 5.0), Set(b"k", b"v"))
    assert kinds_after(cluster, 0.5) == ({"lease not honored"} if mutated else set())
