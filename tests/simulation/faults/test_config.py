"""Tests for runs that vary settings and limits."""

from collections import Counter
from itertools import chain

import pytest

from jepsen_like.faults.schedule import Fault
from jepsen_like.simulation.faults.config import FIXED, MUST_MATCH, VARIED
from jepsen_like.simulation.knobs import NATIVE_KNOBS
from jepsen_like.simulation.options import TESTERS, Options
from jepsen_like.simulation.run import run
from raftcache.config import Settings
from raftcache.native import core
from tests.support.repetitions import nightly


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


def test_native_knob_rejects_out_of_range_values() -> None:
    for name, value in (
        ("chunk_slots", 501),
        ("removal_cells", 5),
        ("max_operations", 0),
        ("x", 1),
    ):
        with pytest.raises(ValueError, match="unknown knob"):
            core.set_knob(name, value)
    for name, values in NATIVE_KNOBS.items():
        for value in values:
            assert core.set_knob(name, core.set_knob(name, value)) == value
