"""Mistakes that harm a client only after further coincidences are convicted when they are made."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants import crash_consistency
from jepsen_like.simulation.invariants.raft import InvariantChecker
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cache.ops import Set
from raftcache.cluster.routing.forwarder import Forwarder
from raftcache.raft.read_index import LeaderReads
from raftcache.runtime.disk import DataFile

QUIET = Options(seconds=1.0, groups=1, families=(), testers=())


def kinds(options: Options) -> set[str]:
    return {violation.kind for violation in run(1, options).violations}


def test_a_leader_that_asks_nobody_is_convicted_without_a_partition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LeaderReads, "lease_valid", lambda self: True)
    assert kinds(QUIET) == {"a leader reads without a majority"}


def test_a_write_without_a_sync_is_convicted_without_a_crash(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(crash_consistency, "CHANCE", 0.02)
    monkeypatch.setattr("jepsen_like.simulation.run.MOST_VIOLATIONS", None)
    assert kinds(QUIET) == set()
    monkeypatch.setattr(DataFile, "write_durably", DataFile.write)
    assert "a power failure would lose data" in kinds(QUIET)


def test_an_answer_to_an_earlier_process_is_convicted_though_nobody_takes_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answer = Forwarder._answer

    def to_whoever_is_there(self: Forwarder, node: str, _incarnation: int, *rest: Any) -> None:
        answer(self, node, self._peers.incarnation_of(node), *rest)

    monkeypatch.setattr(Forwarder, "_answer", to_whoever_is_there)
    cluster = Cluster(scheduler := Scheduler(1), 3, 1, durable_mode=True)
    InvariantChecker(cluster)
    cluster.start_all()
    scheduler.run(2.0)
    leader = cluster.nodes[cluster.leader(0) or ""]
    asker, third = (node for node in cluster.nodes.values() if node is not leader)
    third.process.pause()  # so the write waits until the asker is back
    log, before = leader.journals[0], leader.journals[0].last_index
    asker.process.call_soon(asker.write, Set(b"k", b"v"), asker.now() + 5.0)
    scheduler.run_until(lambda: log.last_index > before, 3.0)
    cluster.crash(asker.name, power=False)
    cluster.start(asker.name)
    scheduler.run(4.0)
    found = [violation.kind for violation in scheduler.violations]
    assert found == ["an answer reaches a process that has not asked"]
