"""Iterations over all keys while leaders change (guarantee 9)."""

from __future__ import annotations

from tests.support.cluster.stage import Stage
from tests.support.raft.scenario import scenario


@scenario("scan-index")
def test_an_iteration_goes_on_at_a_leader_that_has_iterated_before(guarded: bool) -> None:
    """Somebody iterates while the first node leads. Keys are written while the second one does, and
    another iteration begins there. It ends at the first one, which still has what it made for the
    other iteration: every key was there all the time, and is to be returned."""
    stage = Stage()
    first, second = stage.leader(0), stage.followers(0)[0]
    stage.set(stage.key_of(0), b"v")
    stage.scan(0)
    stage.lead(0, second)
    keys = {stage.key_of(0, number) for number in range(50)}
    for key in keys:
        stage.set(key, b"v")
    found, place = stage.page(0)
    stage.lead(0, first)
    found += stage.scan(0, place)
    assert (set(found) == keys) is guarded
