"""Tests of iteration and sorting in runs, and of the pauses of a meter."""

from operator import itemgetter
from random import Random

import pytest

from raftcache.cache.types import runs
from raftcache.cache.types.meter import (
    PAUSE_WORK,
    STEP_WORK,
    Meter,
    charge,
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


def test_meter_pauses_once_enough_work_has_been_charged() -> None:
    random = Random(0)
    pauses = list[int]()
    expected = []
    meter = Meter(lambda: pauses.append(index))
    unpaused = 0
    for index in range(40):
        steps = random.randrange(PAUSE_WORK // STEP_WORK // 2)
        meter.run(charge, steps, 999)
        unpaused += STEP_WORK * steps + 999
        if unpaused >= PAUSE_WORK:
            expected.append(index)
            unpaused = 0
    assert pauses == expected and 5 < len(pauses) < 12
