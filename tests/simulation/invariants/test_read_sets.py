"""Tests of the waiver for keys that are removed during an evaluation."""

from unittest.mock import Mock

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.read_sets import ReadSetChecker
from jepsen_like.simulation.invariants.timeline import KeyState, Timeline


@pytest.mark.parametrize(
    ("version", "lapsed", "waived"), [(2, True, True), (1, True, False), (2, False, False)]
)
def test_removal_waives_only_the_removed_version(version: int, lapsed: bool, waived: bool) -> None:
    cluster = Cluster(scheduler := Scheduler("read sets"), 3, 1, durable_mode=False)
    timeline = Timeline(scheduler, Mock(), [])
    old, new, other = (Mock(version=x, deadline=0) for x in (1, 2, 3))
    timeline._times = [1.0, 2.0, 3.0]
    timeline.states = {
        b"a": [KeyState(old), KeyState(new, 1), KeyState(None, 2, lapsed=lapsed)],
        b"b": [KeyState(None), KeyState(other, 3)],
    }
    ReadSetChecker(cluster, timeline)._check("n1", "script", [{b"a": version, b"b": 3}], 0.0)
    assert len(scheduler.violations) == (not waived)
    assert cluster.counts["waived: key removed during an evaluation"] == waived
