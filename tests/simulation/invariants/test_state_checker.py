"""A mistake that all replicas make is convicted, too."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cache import Machine, Restoring
from raftcache.cache.engine.registry import OPERATIONS
from raftcache.cache.ops import Incr

pytestmark = pytest.mark.integration

WITHOUT_FAULTS = Options(seconds=2.0, families=())


def found() -> str:
    """The violations that the model has found in a run."""
    violations = run(1, WITHOUT_FAULTS).violations
    return " ".join(x.line for x in violations if x.kind == "not what the model says")


def test_a_wrong_result_of_every_replica_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    right = OPERATIONS[Incr]

    def doubled(cache: Any, op: Incr, *rest: Any) -> Any:
        return right.function(cache, Incr(op.key, 2 * op.by), *rest)

    monkeypatch.setitem(OPERATIONS, Incr, right._replace(function=doubled))
    assert "number=" in found()


def test_what_a_snapshot_leaves_out_is_found_without_a_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    whole = Restoring.finish

    def without_versions(self: Restoring) -> Machine:
        machine = whole(self)
        machine.cache.table.version = 1
        return machine

    monkeypatch.setattr(Restoring, "finish", without_versions)
    assert "after a snapshot was restored" in found()
