"""Tests that the writers and observers of the common keys report only real violations."""

from typing import Any
from unittest.mock import patch

import pytest

from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import RunResult, SimRun, run
from jepsen_like.simulation.workloads.writes import Writers
from raftcache.client.near.cache import NearCache

pytestmark = pytest.mark.integration


def observe(seed: int = 1, **options: Any) -> RunResult:
    """Run only the clients, at their full rate, until the first violation."""

    def execute(sim: SimRun) -> None:
        sim.cluster.start_all()
        sim.scheduler.run_until(sim.cluster.all_ready, 5.0)
        for participant in sim.participants:
            participant.start()
        sim.scheduler.run_until(lambda: bool(sim.scheduler.violations), sim.options.seconds)

    options = {"seconds": 2.5, "nodes": 1, "durable": False, "clients": 0, **options}
    with patch.object(SimRun, "execute", execute), patch.object(Writers, "calm", False):
        return run(seed, Options(testers=("observers",), **options))


def test_observers_accept_a_correct_cluster() -> None:
    outcome = observe()
    assert outcome.violations == []
    counters = "writes under a refresh lease", "near cache hits", "locks acquired", "watch events"
    assert all(outcome.counts[name] for name in counters)


def test_observers_detect_an_ignored_revocation() -> None:
    with patch.object(NearCache, "_revoke"):
        violations = (each for seed in range(1, 9) for each in observe(seed).violations)
        assert "near cache" in next(violations).kind


def test_writers_detect_a_write_without_effect() -> None:
    with patch.object(Writers, "_send_resp"):
        kind = observe().violations[0].kind
    assert kind in ("acknowledged write had no effect", "refresh lease survived a write")
