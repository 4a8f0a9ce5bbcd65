"""Tests that ``buggify`` never fires in production and is determined by the seed in simulations."""

from collections import Counter

import pytest

from jepsen_like.simulation.marks import MAX_FIRES_PER_S, Marks, all_marks
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.runtime.buggify import buggify, mark, simulated


def buggify_results(seed: int, share: float) -> list[bool]:
    marks = Marks(seed, share, lambda: 0.0)
    with simulated(marks):
        return [buggify(f"name {number % 20}") for number in range(2000)]


def test_buggify_never_fires_outside_simulation() -> None:
    assert not any(buggify("leader forgotten") for _ in range(1000))
    mark("leader forgotten")


def test_seed_determines_which_marks_fire() -> None:
    assert buggify_results(1, 0.5) == buggify_results(1, 0.5) != buggify_results(2, 0.5)
    assert any(buggify_results(1, 0.5)) and not any(buggify_results(1, 0.0))


def test_buggify_stops_when_faults_end() -> None:
    marks = Marks(1, 1.0, lambda: 0.0)
    marks.suspended = True
    with simulated(marks):
        assert not any(buggify("leader forgotten") for _ in range(1000))


def test_buggify_is_rate_limited() -> None:
    now = 0.0
    marks = Marks(1, 1.0, lambda: now)
    for second in range(1, 4):
        assert sum(marks.buggify("leader forgotten") for _ in range(10_000)) == MAX_FIRES_PER_S
        now = second


@pytest.mark.integration
def test_buggify_sites_fire_without_violating_guarantees() -> None:
    fired: Counter[str] = Counter()
    names = {name for name, kind in all_marks().items() if kind == "buggify"}
    for seed in range(3):
        outcome = run(seed, Options(seconds=2.0, families=(), buggify=1.0))
        assert outcome.violations == []
        fired.update(outcome.counts)
        if len(names & fired.keys()) > len(names) / 2:
            return
    pytest.fail(f"most buggify points never fired: {sorted(names - fired.keys())}")
