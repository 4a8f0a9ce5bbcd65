"""Runs in which more changes than the state: settings, the size of limits, the age of things."""

from __future__ import annotations

from collections import Counter
from itertools import chain

import pytest

from jepsen_like.faults.schedule import Fault
from jepsen_like.simulation.faults.config import AGREED, FIXED, VARIED
from jepsen_like.simulation.knobs import NATIVE_KNOBS, small_knobs
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cluster.txn import coordinator
from raftcache.config import Settings
from raftcache.native import ENABLED, core

pytestmark = pytest.mark.integration

USUAL_LIFETIME_MS = coordinator.LIFETIME_MS


def test_every_setting_is_varied_or_has_to_be_agreed_on_or_has_a_reason_to_stay() -> None:
    assert Counter(chain(VARIED, AGREED, *FIXED.values())) == Counter(list(Settings.model_fields))


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize(
    ("family", "counter"),
    [
        ("reconfigure", "restarts with other settings"),
        ("misconfigure", "wrong settings refused"),
        ("force-recovery", "forced recoveries"),
    ],
)
def test_what_operators_do_breaks_no_promise(family: str, counter: str, durable: bool) -> None:
    faults = [Fault(1.0 + number, 1.0, family, number) for number in range(3)]
    outcome = run(1, Options(seconds=4.0, durable=durable), faults=faults)
    assert outcome.violations == []
    assert outcome.counts[counter] > 0


def is_short(seed: int) -> bool:
    """Whether transactions have short times in the runs of a seed."""
    with small_knobs(seed, 0.0):
        return coordinator.LIFETIME_MS < USUAL_LIFETIME_MS


def test_sessions_and_votes_grow_old_within_seconds() -> None:
    options = Options(seconds=3.0, groups=3, settings=(("session_ttl", 1.0),))
    counts: Counter[str] = Counter()
    for seed in [*filter(is_short, range(20))][:3]:
        outcome = run(seed, options, faults=[])
        assert outcome.violations == []
        counts += outcome.counts
    assert counts["sessions forgotten"] and counts["retries after their session"]
    assert counts["votes forgotten"]
    assert coordinator.LIFETIME_MS == USUAL_LIFETIME_MS


@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_a_knob_in_c_cannot_be_turned_beyond_the_room_that_there_is() -> None:
    for name, value in (("chunk_slots", 501), ("least_slots", 5), ("most_operations", 0), ("x", 1)):
        with pytest.raises(ValueError, match="no knob"):
            core.set_knob(name, value)
    for name, values in NATIVE_KNOBS.items():
        for value in values:
            assert core.set_knob(name, core.set_knob(name, value)) == value
