"""The list of problems, and the verdict on stopping a node."""

import errno
import os
import re
from random import Random

import pytest
from msgspec.structs import replace

from jepsen_like.faults.partitions import bidirectional_links
from raftcache.cache.ops import Set, Status
from raftcache.cluster.control.health import DEGRADED_S
from raftcache.cluster.messages import HealthProblem
from raftcache.cluster.problems import KINDS, MIN_FREE_DISK_BYTES
from raftcache.raft.replication.lag import MAX_LAG_S
from tests.support.cluster.stage import Stage
from tests.support.docs.pages import read
from tests.support.logs import discard_logs  # noqa: F401

EVERYONE = ("n1", "n2", "n3")


def listed(stage: Stage, via: str = "n1") -> set[tuple[str, str | None]]:
    return {(each.code, each.node) for each in stage.node(via).status().problems}


def broken_link(stage: Stage, end: str, via: str) -> HealthProblem:
    problems = stage.node(via).status().problems
    (problem,) = (each for each in problems if (each.code, each.node) == ("broken-link", end))
    return problem


def keep_writing(stage: Stage, seconds: float) -> None:
    end = stage.scheduler.now + seconds
    while stage.scheduler.now < end:
        for group in range(2):
            stage.write(Set(stage.key_of(group), bytes(2000)))
        stage.wait(0.2)


@pytest.fixture
def stage() -> Stage:
    started = Stage()
    started.until(lambda: not any(listed(started, name) for name in EVERYONE))
    return started


def test_guide_lists_every_kind_with_its_verdicts() -> None:
    section = read("docs/operate/monitoring.md").partition("## Problems")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `([a-z-]+)` \| (\w+) \| (Yes|No) \| (Yes|No) \|", section, re.MULTILINE)
    documented = {code: (level, sick == "Yes", risky == "Yes") for code, level, sick, risky in rows}
    assert documented == {
        code: (kind.severity, kind.unhealthy, kind.unsafe_to_stop) for code, kind in KINDS.items()
    }


def test_healthy_cluster_permits_any_stop(stage: Stage) -> None:
    assert stage.node().problems.stop_verdict() == (None, EVERYONE)


@pytest.mark.parametrize(
    ("number", "code"),
    [(errno.ENOSPC, "disk-full"), (errno.EDQUOT, "disk-full"), (errno.EROFS, "disk-failing")],
)
def test_disk_is_full_only_if_it_lacks_space(
    number: int, code: str, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(stage.node("n2").runtime.disk._calls, "pwrite", fail)
    stage.set(b"key", b"value")
    stage.until(lambda: (code, "n2") in listed(stage, "n1"))
    (problem,) = (x for x in stage.node("n1").status().problems if x.code.startswith("disk"))
    cause = "full" if code == "disk-full" else f"failing: {os.strerror(number)}"
    assert problem.message == f"The disk of n2 is {cause}"
    assert stage.node("n1").problems.stop_verdict().stoppable == ("n2",)


def fall_behind(stage: Stage) -> None:
    """Write about 40 s of data for the narrow links to n3, in a few entries."""
    for group in range(2):
        stage.lead(group, "n1")
    stage.cluster.network.narrow_links_to("n3", EVERYONE, 50_000)
    for number in range(20):
        stage.set(b"{%b}%d" % (stage.key_of(1), number), Random(number).randbytes(100_000))
    stage.wait(MAX_LAG_S + 2)


@pytest.mark.slow
def test_replica_behind_narrow_link_prevents_other_stops() -> None:
    stage = Stage(leader_placement="follow")
    stage.until(lambda: not any(listed(stage, name) for name in EVERYONE))
    fall_behind(stage)
    for _ in range(25):
        for name in ("n1", "n2"):
            assert {*stage.node(name).problems.stop_verdict().stoppable} <= {"n3"}
        messages = [each.message for each in stage.node("n2").status().problems]
        assert "n3 is over 3 s behind n1 in group 1" in messages
        assert "clock-skew" not in dict(listed(stage, "n3"))
        stage.wait(1)
    stage.until(lambda: stage.node().problems.stop_verdict() == (None, EVERYONE), 60)


def test_new_leader_knows_that_replica_lags(stage: Stage) -> None:
    fall_behind(stage)
    stage.lead(1, "n2")
    stage.wait(1)
    assert "n3" not in stage.node("n2").reports.live(1)


def test_steady_writes_permit_any_stop(stage: Stage) -> None:
    for _ in range(8):
        keep_writing(stage, 1)
        assert stage.node().problems.stop_verdict() == (None, EVERYONE)


def test_full_disk_permits_only_its_own_stop(stage: Stage) -> None:
    stage.cluster.disks["n2"].free_bytes = MIN_FREE_DISK_BYTES - 1
    stage.wait(2)
    for name in EVERYONE:
        assert listed(stage, name) == {("disk-full", "n2"), ("under-replicated", "n2")}
        verdict = stage.node(name).problems.stop_verdict()
        assert verdict == ("no usable replica on n2 for groups 0, 1", ("n2",))
        assert stage.node(name).not_ready_reason() is None
    assert stage.node().status().under_replicated == (0, 1)
    sample = 'code="disk-full",group="",member="n2",severity="critical",unhealthy="true"'
    assert sample.encode() in stage.node().metrics.render()[0]
    stage.cluster.disks["n2"].heal()
    stage.until(lambda: not listed(stage))


def test_several_full_disks_permit_their_restarts(stage: Stage) -> None:
    for name in "n2", "n3":
        stage.cluster.disks[name].free_bytes = 1
    stage.wait(2)
    assert stage.node().problems.stop_verdict().stoppable == ("n2", "n3")
    stage.node("n3").reports._disk_writable = lambda: False  # writes now depend on n2
    stage.wait(2)
    assert stage.node().problems.stop_verdict().stoppable == ("n3",)


def test_full_disk_beside_a_dead_node_is_reported_as_an_outage(stage: Stage) -> None:
    stage.cluster.crash("n3", power=False)
    stage.wait(5)
    for _ in range(1000):
        stage.cluster.disks["n2"].free_bytes = 0
        if stage.write(Set(stage.key_of(0), bytes(2000))).status is Status.STORAGE_FULL:
            break
    stage.wait(2)
    assert stage.node().status().problems[0].code == "no-write-quorum"
    assert {("disk-full", "n2"), ("unreachable", "n3")} <= listed(stage)
    assert stage.node().problems.stop_verdict().stoppable == ()


def test_slow_disk_is_a_warning_on_every_node(stage: Stage) -> None:
    stage.cluster.disks["n3"].sync_seconds = (0.3, 0.3)
    keep_writing(stage, 15)
    (problem,) = stage.node().status().problems
    assert (problem.code, problem.node, problem.unhealthy) == ("disk-slow", "n3", False)
    assert stage.node().problems.stop_verdict().reason is None
    slow_syncs = stage.node("n3").metrics.render()[0]
    assert re.search(rb"raftcache_disk_sync_duration_seconds_sum \d\d", slow_syncs)
    stage.cluster.disks["n3"].heal()
    keep_writing(stage, 15)
    assert not listed(stage)


def test_unresponsive_disk_makes_a_stop_unsafe(stage: Stage) -> None:
    stage.cluster.disks["n3"].sync_seconds = (3.0, 3.0)
    keep_writing(stage, 8)
    assert ("disk-unresponsive", "n3") in listed(stage)
    assert stage.node().problems.stop_verdict().stoppable == ("n3",)
    stage.cluster.disks["n3"].heal()
    stage.until(lambda: not listed(stage), 2 * DEGRADED_S)


def test_broken_link_is_not_blamed_on_one_end(stage: Stage) -> None:
    stage.cluster.network.block_all(bidirectional_links(["n1"], ["n2"]))
    stage.wait(10)
    for name in EVERYONE:
        ends = {node for code, node in listed(stage, name) if code == "broken-link"}
        assert ends == ({"n1", "n2"} if name == "n3" else {name})
        assert "unreachable" not in dict(listed(stage, name))
        # The previous release's rollout controller looks for this phrase.
        reason, stoppable = stage.node(name).problems.stop_verdict()
        assert str(reason).startswith("the link between") and not stoppable


@pytest.mark.parametrize(("end", "other"), [("n1", "n2"), ("n2", "n1")])
def test_broken_link_keeps_its_connection_error(stage: Stage, end: str, other: str) -> None:
    stage.cluster.network.block_all(bidirectional_links(["n1"], ["n2"]))
    stage.wait(10)
    error = stage.node(end).peers.disconnect_reason(other)
    assert error
    own = broken_link(stage, end, via=end)
    assert own.remedy == f"Resolve the connection error on {end}: {error}"
    assert error not in str(stage.node(end).problems.stop_verdict().reason)
    # The status command prefers the reporter's own view.
    assert broken_link(stage, end, via="n3").reporter == end


def test_broken_link_does_not_hide_an_unresponsive_disk(stage: Stage) -> None:
    stage.cluster.network.block_all(bidirectional_links(["n1"], ["n2"]))
    stage.wait(10)
    stage.cluster.disks["n2"].sync_seconds = (3.0, 3.0)
    keep_writing(stage, 8)
    for name in "n2", "n3":
        assert {("broken-link", "n2"), ("disk-unresponsive", "n2")} <= listed(stage, name)


def test_node_cut_off_from_a_group_reports_the_connection_error() -> None:
    stage = Stage(groups=3, replication=1)
    stage.cluster.network.block_all(bidirectional_links(["n1"], ["n2"]))
    stage.wait(10)
    error = stage.node().peers.disconnect_reason("n2")
    reason = str(stage.node().not_ready_reason())
    assert reason.endswith(f"the link to n2 is broken; unreachable: n2 ({error})")


@pytest.mark.parametrize(("size", "remedy"), [(3, "add a replacement and run"), (4, "run")])
def test_unreachable_member_has_a_remedy(size: int, remedy: str) -> None:
    stage = Stage(size=size, replication=3)
    stage.cluster.crash("n2", power=False)
    stage.wait(5)
    (problem,) = (each for each in stage.node().status().problems if each.code == "unreachable")
    assert problem.remedy == f"Restart or reconnect n2, or {remedy} `raftcache remove-node n2`"
    assert problem.message == "n2 is unreachable from n1: connection to n2:7000 refused"


def test_local_problems_reach_the_peers(stage: Stage) -> None:
    stage.cluster.step_clock("n2", -30.0)
    stage.node("n3").memory_pressure.resident = lambda: (2048, 1024)
    stage.wait(5)
    assert [each.message for each in stage.node().status().problems] == [
        "n3 exceeds its memory limit: 2.0 KB of 1.0 KB",
        "n2 has clock skew: 30.0 s behind cluster time",
    ]


def test_unknown_problem_of_a_newer_peer_keeps_its_verdict(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    newer = stage.node("n2").problems
    problem = replace(newer._problem("disk-full", "/secret", "n2"), code="new")
    monkeypatch.setattr(newer, "measure", lambda: (problem,))
    stage.wait(3)
    assert listed(stage) == {("new", "n2")}
    assert stage.node().problems.stop_verdict() == ("n2 is faulty", ("n2",))


@pytest.mark.parametrize("size", [1, 2])
def test_small_cluster_is_healthy_with_a_notice(size: int) -> None:
    stage = Stage(size=size)
    stage.wait(3)
    problems = stage.node().status().problems
    assert "no-redundancy" in {each.code for each in problems}
    assert not any(each.unhealthy for each in problems)
