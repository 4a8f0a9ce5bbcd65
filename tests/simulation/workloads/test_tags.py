"""Tests that the shop of ``workloads.tags`` accepts the client, and detects its likely bugs."""

from collections import Counter

import pytest

from jepsen_like.mutants.in_process import mutated_methods
from jepsen_like.mutants.mutant import load_mutants
from jepsen_like.simulation.options import options_for_seed
from jepsen_like.simulation.run import run

pytestmark = pytest.mark.slow

SEEDS = range(2, 8)
MUTANTS = [name for name, mutant in load_mutants().items() if mutant.subject == "tags"]
COUNTERS = "tags invalidated", "tags evicted", "tagged hits", "tagged near hits"


def run_shop(seed):
    return run(seed, options_for_seed(seed, {"focus": ("tags",), "seconds": 6.0}))


def test_no_result_survives_invalidation_in_full_cache_under_faults():
    counts = Counter()
    for seed in SEEDS:
        outcome = run_shop(seed)
        assert outcome.violations == []
        counts += outcome.counts
        if all(counts[name] for name in COUNTERS):
            break
    assert [name for name in COUNTERS if not counts[name]] == []


@pytest.mark.parametrize("name", MUTANTS)
def test_shop_detects_bug(name, monkeypatch):
    for method, code in mutated_methods(load_mutants()[name]):
        monkeypatch.setattr(method, "__code__", code)
    kinds = (each.kind for seed in SEEDS for each in run_shop(seed).violations)
    assert next(kinds, None) == "result survived the invalidation of its tag"
