"""The restart check of whole nodes, with the default ``restart_wait``."""

import pytest

from raftcache.cluster.slots import SlotMap
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow

KEY = next(key for key in (b"a", b"b", b"c", b"d", b"e") if SlotMap(2).group_of(key) == 1)


def roll_back_n2(stage: Stage, copy: dict[str, bytes]) -> None:
    """Write ``KEY`` to n1 and n2 only. Stop n1, and restart n2 from ``copy``."""
    stage.isolate("n3")
    stage.set(KEY, b"kept")
    stage.cluster.crash("n1", power=True)
    stage.cluster.restore("n2", copy)
    stage.wait(5)  # n3 closes the connections that hold the write
    stage.cluster.network.heal()
    stage.cluster.start("n2")


def assert_kept_when_n1_returns(stage: Stage) -> None:
    stage.cluster.start("n1")
    stage.until(stage.ready, 10)
    assert stage.read(KEY, "n2").value == b"kept"


@also_busy
def test_node_reports_the_holder_that_it_waits_for() -> None:
    stage = Stage(groups=1, leader_placement="follow")
    roll_back_n2(stage, stage.cluster.disks["n2"].contents())
    stage.wait(9)
    assert "waits up to restart_wait (10 s) for n1" in str(stage.node("n2").not_ready_reason())
    assert stage.node("n2").reporter.can_become_ready()
    assert_kept_when_n1_returns(stage)


@also_busy
def test_copy_from_before_split_loses_no_write_of_child() -> None:
    stage = Stage(groups=1, leader_placement="follow")
    copy = stage.cluster.disks["n2"].contents()
    stage.cluster.raise_groups(2)
    stage.until(lambda: stage.node().topology.member_list.owners == 2 and stage.ready())
    stage.lead(1, "n1")
    roll_back_n2(stage, copy)
    stage.wait(3)
    assert stage.cluster.leader(1) is None
    assert_kept_when_n1_returns(stage)


@also_busy
def test_group_resumes_without_node_that_never_returns() -> None:
    stage = Stage(groups=1)
    for name in ("n2", "n3"):
        stage.cluster.crash(name, power=False)
    stage.cluster.start("n2")
    stage.wait(12)
    stage.set(KEY, b"new", "n2")
    assert stage.read(KEY).value == b"new" and stage.node("n2").not_ready_reason() is None
