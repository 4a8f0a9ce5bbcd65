"""Tests that the pipeline workload runs, and that its checker detects anomalies."""

from typing import Any

import pytest

from jepsen_like.checkers.history import Operation
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from jepsen_like.workloads.pipelines import KeySet


def unit(pipeline: int, *accesses: tuple[str, str, str]) -> Operation:
    """Return an applied unit. Each access is a name, a key, and the token or the value read."""
    args = tuple(each if each[0] == "append" else each[:2] for each in accesses)
    results: Any = [None if name == "append" else value for name, _, value in accesses]
    return Operation(0, "txn", "", args, results, 0, 10, True, -1, pipeline)


def kind_of_violation(*history: Operation) -> str | None:
    problem = KeySet([], history=[*history]).find_violation()
    return problem and problem[0]


def test_checker_detects_stale_read_set() -> None:
    first = unit(1, ("get", "a", ""), ("append", "b", "<1>"))
    fresh = unit(2, ("get", "b", "<1>"), ("append", "a", "<2>"))
    stale = unit(2, ("get", "b", ""), ("append", "a", "<2>"))
    final = unit(3, ("get", "a", "<2>"), ("get", "b", "<1>"))
    assert kind_of_violation(first, fresh, final) is None
    assert kind_of_violation(first, stale, final) == "pipelined units not serializable"


@pytest.mark.parametrize("second", [("append", "a", "<2>"), ("get", "a", "<2>")])
def test_checker_detects_reordered_pipeline(second: tuple[str, str, str]) -> None:
    others = [] if second[0] == "append" else [unit(0, ("append", "a", "<2>"))]
    first = unit(1, ("append", "a", "<1>"))
    final = unit(3, ("get", "a", "<2><1>"))
    assert kind_of_violation(*others, first, unit(2, second), final) is None
    assert kind_of_violation(*others, first, unit(1, second), final) == "pipeline reordered"


def test_pipeline_workload_passes() -> None:
    outcome = run(1, Options(seconds=2.0, groups=3, clients=1, testers=("pipelines",)))
    assert outcome.violations == []
    assert outcome.counts["pipelined units"] > 30
