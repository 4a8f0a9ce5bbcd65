"""A small sample of ``make sim`` that runs with the test suite.

The sample is bounded by seed count instead of time, so it is the same on every machine. Each
failure is printed with the command that replays it.
"""

from collections import Counter
from typing import Any

import pytest

from jepsen_like.faults.schedule import FAMILIES
from jepsen_like.simulation.cluster import SECRET
from jepsen_like.simulation.coverage import COUNTERS
from jepsen_like.simulation.options import DISASTERS, options_for_seed
from jepsen_like.simulation.run import RunResult, run
from jepsen_like.workloads import queues

INTEGRATION_SEEDS = range(2, 8)
MIXED_SEEDS = range(12, 27)
MAX_SEED = 100
MAX_DIRECTED = 20
DIRECTED = {"seconds": 4.0, "clients": 3, "testers": (), "settings": (("secret", SECRET),)}
RARE_EFFECTS = {
    "mismatched settings rejected": "misconfigure",
    "memory reductions": "reconfigure",
    "snapshots interrupted": "snapshot",
    "nodes removed": "leave",
    "automatic splits": "split-automatic",
    "splits interrupted": "split-interrupted",
    "corrupt disks detected": "disk-flip",
    "entries skipped": "state-poison",
    "replica states corrupted": "state-corruption",
    "replicas repaired": "state-corruption",
    "torn writes truncated": "disk-torn",
    "replayed peer connections rejected": "replay",
}
"""Counters that few default seeds increment, each with the fault family that does."""


def run_seed(seed: int, **overrides: Any) -> tuple[RunResult, list[str]]:
    """Run a seed, and return its result and one line per violation."""
    options = options_for_seed(seed, overrides)
    outcome = run(seed, options)
    found = [violation.line for violation in outcome.violations]
    found += ["undecided"] if outcome.undecided else []
    return outcome, [f"seed {seed}: {line}  [{options.command(seed)}]" for line in found]


@pytest.mark.nightly
def test_seeds_exercise_every_fault_and_counter() -> None:
    """Run default seeds. While counters are zero, target their causes, then run more seeds."""
    total: Counter[str] = Counter()
    scheduled: Counter[str] = Counter()
    failures = list[str]()

    def run_default(seed: int) -> None:
        options = options_for_seed(seed, {})
        if options.lasting:  # see test_lasting.py
            return
        outcome, found = run_seed(seed)
        total.update(outcome.counts)
        failures.extend(found)
        if not options.disaster:  # disasters make groups unavailable by design
            scheduled.update(outcome.counts)

    for seed in MIXED_SEEDS:
        run_default(seed)
    families = {f"fault {family}": family for family in FAMILIES} | RARE_EFFECTS
    causes = {counter: {"families": (family,)} for counter, family in families.items()}
    causes |= {counter: {"testers": ("queues",)} for counter in queues.COUNTERS.values()}
    for counter, cause in causes.items():
        for seed in range(MAX_DIRECTED):
            if total[counter]:
                break
            outcome, found = run_seed(seed, **DIRECTED | cause)
            total.update(outcome.counts)
            failures += found
    for seed in range(MIXED_SEEDS.stop, MAX_SEED):
        if not all(total[name] for name in COUNTERS):
            run_default(seed)
    assert not failures, "\n".join(failures)
    assert [name for name in (*COUNTERS, *causes) if not total[name]] == []
    assert scheduled["succeeded"] > 0.9 * scheduled["operations"]


@pytest.mark.parametrize(
    "seed",
    [0, 1, *(pytest.param(x, marks=pytest.mark.integration) for x in INTEGRATION_SEEDS)],
)
def test_seed_has_no_violations(seed: int) -> None:
    _, failures = run_seed(seed)
    assert not failures, "\n".join(failures)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "disaster"), [*enumerate(DISASTERS)])
def test_disaster_preserves_remaining_guarantees(seed: int, disaster: str) -> None:
    outcome, failures = run_seed(seed, disaster=disaster)
    assert not failures, "\n".join(failures)
    assert outcome.counts["requests after a revocation"]
    assert outcome.counts["succeeded"]


@pytest.mark.integration
def test_surge_of_python_client_reports_true_outcomes() -> None:
    outcome, failures = run_seed(1, focus=("surge",), nodes=3, groups=1, seconds=3.0)
    assert not failures, "\n".join(failures)
    assert outcome.counts["surge calls served"] and outcome.counts["surge calls shed"]
