"""Tests for runs that vary settings, limits and timeouts."""

from __future__ import annotations

from collections import Counter
from itertools import chain

import pytest

from jepsen_like.faults.schedule import Fault
from jepsen_like.simulation.faults.config import FIXED, MUST_MATCH, VARIED
from jepsen_like.simulation.knobs import NATIVE_KNOBS, randomized_knobs
from jepsen_like.simulation.options import TESTERS, Options
from jepsen_like.simulation.run import run
from raftcache.cluster.txn import coordinator
from raftcache.config import Settings
from raftcache.native import ENABLED, core
from tests.support.repetitions import nightly

DEFAULT_LIFETIME_MS = coordinator.LIFETIME_MS


def test_every_setting_is_classified() -> None:
    assert Counter(chain(VARIED, MUST_MATCH, *FIXED.values())) == Counter(
        list(Settings.model_fields)
    )


@pytest.mark.parametrize(
    "testers",
    [pytest.param(("users",), marks=pytest.mark.integration), nightly(tuple(TESTERS))],
    ids=["one tester", "all testers"],
)
@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize(
    ("family", "counter"),
    [
        ("reconfigure", "restarts with changed settings"),
        ("misconfigure", "mismatched settings rejected"),
        ("force-recovery", "forced recoveries"),
    ],
)
def test_operator_actions_cause_no_violations(
    family: str, counter: str, durable: bool, testers: tuple[str, ...]
) -> None:
    faults = [Fault(1.0 + number, 1.0, family, number) for number in range(3)]
    outcome = run(1, Options(seconds=4.0, durable=durable, testers=testers), faults=faults)
    assert outcome.violations == []
    assert outcome.counts[counter] > 0


def has_short_timeouts(seed: int) -> bool:
    """Return whether ``seed`` shortens the transaction timeouts."""
    with randomized_knobs(seed, 0.0):
        return coordinator.LIFETIME_MS < DEFAULT_LIFETIME_MS


@pytest.mark.integration
def test_sessions_and_votes_expire_within_run() -> None:
    options = Options(seconds=3.0, groups=3, settings=(("max_idempotency_keys", 1),))
    counts: Counter[str] = Counter()
    expected = (
        "idempotency sessions dropped",
        "dated writes rejected",
        "plain idempotency keys rejected",
        "transaction votes expired",
    )
    for seed in [*filter(has_short_timeouts, range(20))][:3]:
        outcome = run(seed, options, faults=[])
        assert outcome.violations == []
        counts += outcome.counts
        if all(counts[name] for name in expected):
            break
    assert [name for name in expected if not counts[name]] == []
    assert coordinator.LIFETIME_MS == DEFAULT_LIFETIME_MS


@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_native_knob_rejects_out_of_range_values() -> None:
    for name, value in (
        ("chunk_slots", 501),
        ("min_index_slots", 5),
        ("max_operations", 0),
        ("x", 1),
    ):
        with pytest.raises(ValueError, match="unknown knob"):
            core.set_knob(name, value)
    for name, values in NATIVE_KNOBS.items():
        for value in values:
            assert core.set_knob(name, core.set_knob(name, value)) == value
