"""Marks in the code: nothing happens in production, and a seed decides in simulations."""

from __future__ import annotations

from collections import Counter

import pytest

from jepsen_like.simulation.marks import MOST_PER_S, Marks, all_marks
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.runtime.buggify import buggify, mark, simulated


def asked(seed: int, share: float) -> list[bool]:
    marks = Marks(seed, share, lambda: 0.0)
    with simulated(marks):
        return [buggify(f"name {number % 20}") for number in range(2000)]


def test_nothing_rare_happens_outside_simulations() -> None:
    assert not any(buggify("leader forgotten") for _ in range(1000))
    mark("leader forgotten")


def test_the_seed_decides_which_marks_fire() -> None:
    assert asked(1, 0.5) == asked(1, 0.5) != asked(2, 0.5)
    assert any(asked(1, 0.5)) and not any(asked(1, 0.0))


def test_what_is_rare_ends_with_the_faults() -> None:
    marks = Marks(1, 1.0, lambda: 0.0)
    marks.over = True
    with simulated(marks):
        assert not any(buggify("leader forgotten") for _ in range(1000))


def test_no_mark_fires_all_the_time() -> None:
    now = 0.0
    marks = Marks(1, 1.0, lambda: now)
    for second in range(1, 4):
        assert sum(marks.buggify("leader forgotten") for _ in range(10_000)) == MOST_PER_S
        now = second


@pytest.mark.integration
def test_marks_of_the_code_fire_in_runs_and_every_promise_holds() -> None:
    fired: Counter[str] = Counter()
    for seed in range(3):
        outcome = run(seed, Options(seconds=2.0, families=(), buggify=1.0))
        assert outcome.violations == []
        fired.update(outcome.counts)
    names = [name for name, kind in all_marks().items() if kind == "buggify"]
    assert sum(name in fired for name in names) > len(names) / 2
