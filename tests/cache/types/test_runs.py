"""Tests of iteration and sorting in runs, and of the pauses of a meter."""

from __future__ import annotations

from operator import itemgetter
from random import Random

import pytest

from raftcache.cache.types import runs
from raftcache.cache.types.meter import (
    PAUSE_WORK,
    STEP_WORK,
    Meter,
    PythonMeter,
    charge,
    charge_in_python,
)


@pytest.mark.parametrize("run_items", [4, 256])
@pytest.mark.parametrize("distinct", [1, 7, 10**6])
@pytest.mark.parametrize("reverse", [False, True])
def test_sort_in_runs_equals_stable_sort(
    monkeypatch: pytest.MonkeyPatch, run_items: int, distinct: int, reverse: bool
) -> None:
    monkeypatch.setattr(runs, "RUN_ITEMS", run_items)
    random = Random(distinct)
    key = itemgetter(0)
    items = [(random.randrange(distinct), index) for index in range(9 * run_items + 1)]
    assert runs.sort_in_runs(items, key, reverse) == sorted(items, key=key, reverse=reverse)
    assert runs.sort_in_runs(items, None, reverse) == sorted(items, reverse=reverse)


def test_meter_pauses_at_same_charges_as_python() -> None:
    random = Random(0)
    costs = [(random.randrange(PAUSE_WORK // STEP_WORK // 2), 999) for _ in range(40)]
    c_pauses = list[int]()
    python_pauses = list[int]()
    in_c = Meter(lambda: c_pauses.append(index))
    in_python = PythonMeter(lambda: python_pauses.append(index))
    for index, cost in enumerate(costs):  # noqa: B007
        in_c.run(charge, *cost)
        in_python.run(charge_in_python, *cost)
    assert c_pauses == python_pauses and 5 < len(c_pauses) < 12
