"""When groups split, and how the controller completes a split despite failures."""

from collections.abc import Callable

import pytest

from raftcache.cache.keyspace.store import Cache
from raftcache.cache.ops import Get, Idempotent, Set, Status
from raftcache.cluster.control.planner import hosted
from raftcache.cluster.control.splitter import automatic_target
from raftcache.cluster.request_context import RequestContext
from raftcache.config.memory import session_unit_bytes
from raftcache.raft.group import RaftGroup
from raftcache.raft.member_list import MemberList, SplitStage
from raftcache.storage.group_log import GroupLog
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow

KEYS = [b"key-%d" % number for number in range(40)]


def filled(stage: Stage) -> Stage:
    stage.batch([Set(key, key) for key in KEYS])
    return stage


def members(stage: Stage, name: str = "n1") -> MemberList:
    return stage.node(name).topology.member_list


def has_groups(stage: Stage, groups: int) -> bool:
    return {members(stage, name).owners for name in stage.cluster.nodes} == {groups}


def assert_reaches(stage: Stage, groups: int) -> None:
    stage.until(lambda: has_groups(stage, groups), 20.0)
    results = stage.batch([Get(key) for key in KEYS], min(stage.cluster.nodes))
    assert [each.value for each in results] == KEYS


def waiting_reason(stage: Stage) -> str:
    split = stage.node().status().split
    return (split and split.waiting_reason) or ""


def test_automatic_target_matches_sizing_guide() -> None:
    targets = [automatic_target(2, (2**28,) * n, 3) for n in (1, 3, 4, 5, 6, 9, 12, 24, 48)]
    assert targets == [2, 2, 4, 8, 2, 8, 4, 8, 16]


def test_automatic_target_is_limited_by_the_smallest_of_three_zones() -> None:
    layouts = {"aabbc": 2, "aabc": 2, "aaaabbbbcccc": 4, "aaabb": 8, "abcde": 8}
    assert {x: automatic_target(2, (2**28,) * len(x), 3, tuple(x)) for x in layouts} == layouts


def test_automatic_target_keeps_a_sufficient_count() -> None:
    assert automatic_target(1, (2**28, 2**28, 2**34), 3) == 1
    assert automatic_target(6, (2**28,) * 6, 3) == 6


def test_list_of_another_history_never_undoes_a_stage() -> None:
    stages = [(2, "FREEZE"), (3, "CREATE"), (3, "DETACH"), (3, "NONE"), (4, "CREATE")]
    lists = [MemberList(9 - n, groups=x, split=SplitStage[y]) for n, (x, y) in enumerate(stages)]
    for n, later in enumerate(lists):
        assert all(later.newer_than(x) and not x.newer_than(later) for x in lists[:n])


def test_split_keeps_nodes_ready_and_divides_memory_by_slots() -> None:
    stage = filled(Stage(groups=1))
    stage.cluster.raise_groups(3)
    capacity = stage.node().budgets.capacity("n1")
    reasons = set()

    def balanced() -> bool:
        reasons.update(node.not_ready_reason() for node in stage.cluster.nodes.values())
        budgets = [x.machine.settings.budget_bytes for x in stage.node().replicas.values()]
        return budgets == [capacity // 4, capacity // 2, capacity // 4]

    stage.until(balanced, 10.0)
    assert reasons == {None}
    assert_reaches(stage, 3)
    assert stage.node().status().split is None


def test_sweep_does_not_report_keys_as_protected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cache, "sweep", lambda self, background: None)
    stage = filled(Stage(size=4, groups=1))
    stage.batch([Set(b"lock:a", b"held")])
    stage.wait(2.0)
    protected = stage.node().status().placement[0].pinned_bytes
    stage.cluster.raise_groups(2)
    stage.until(lambda: stage.node().replicas[0].machine.cache.outgoing is not None)
    stage.wait(2.0)
    for node in stage.cluster.nodes.values():
        group = node.status().placement[0]
        assert group.pinned_bytes <= protected < group.bytes


@pytest.mark.parametrize("durable", [False, True])
def test_groups_are_raised_only_by_a_majority(durable: bool) -> None:
    stage = filled(Stage(durable=durable))
    for name, groups, expected in (("n2", 256, 2), ("n3", 3, 3), ("n2", 1, 3)):
        stage.cluster.crash(name, power=False)
        stage.cluster.setting_overrides[name]["groups"] = groups
        stage.cluster.start(name)
        stage.until(stage.ready, 10.0)
        stage.wait(3.0)
        assert_reaches(stage, expected)
        assert stage.node(name).status().pending_settings == ("groups",) * (groups > expected)


def test_bootstrap_ignores_groups_of_a_minority() -> None:
    stage = Stage(durable=False, fixed_membership=True)
    stage.cluster.setting_overrides["n1"]["groups"] = 8
    for name in (names := [*stage.cluster.nodes]):
        stage.cluster.crash(name, power=False)
    for name in names:
        stage.cluster.start(name)
    stage.until(stage.ready, 20.0)
    assert has_groups(stage, 2)


STEPS: dict[str, Callable[[Stage], bool]] = {
    "sweep": lambda stage: members(stage).split is SplitStage.SWEEP,
    "freeze": lambda stage: members(stage).split is SplitStage.FREEZE,
    "create": lambda stage: any(x.topology.groups == 2 for x in stage.cluster.nodes.values()),
    "order": lambda stage: members(stage).split is SplitStage.DETACH,
    "detach": lambda stage: stage.node().topology.slots.groups == 2,
}


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("victim", ["n1", "n3"], ids=["controller", "follower"])
def test_split_finishes_without_a_lost_voter(step: str, victim: str) -> None:
    stage = filled(Stage(groups=1))
    stage.cluster.raise_groups(2)
    stage.until(lambda: STEPS[step](stage))
    stage.cluster.lose_permanently(victim, power=True)
    assert_reaches(stage, 2)


@pytest.mark.parametrize("step", STEPS)
def test_split_resumes_after_power_failure(step: str) -> None:
    stage = filled(Stage(groups=1))
    stage.cluster.raise_groups(2)
    stage.until(lambda: STEPS[step](stage))
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=True)
    stage.cluster.start_all()
    assert_reaches(stage, 2)


def test_replicas_move_only_after_a_majority_has_stored_the_child(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = filled(Stage(groups=1))
    monkeypatch.setattr(stage.node("n2").reports, "_stored_child", lambda: None)
    stage.cluster.raise_groups(2)
    stage.until(lambda: STEPS["order"](stage))
    stage.cluster.lose_permanently("n3", power=False)
    stage.cluster.join("n4")
    stage.wait(2.0)
    assert members(stage).child == 1 and not stage.node("n4").hosted
    monkeypatch.undo()
    stage.until(lambda: hosted(stage.node().topology.placement) == {"n1": 2, "n2": 2, "n4": 2})
    assert_reaches(stage, 2)


def test_group_count_survives_loss_of_group_zero() -> None:
    stage = filled(Stage(durable=False, size=3, groups=2, replication=1))
    stage.cluster.join("n4")
    stage.cluster.raise_groups(3)
    stage.until(lambda: has_groups(stage, 3))
    stage.cluster.raise_groups(2)
    before = members(stage).revision
    for name in ("n4", stage.leader(0)):
        stage.cluster.crash(name, power=False)
        stage.cluster.start(name)
    stage.until(lambda: stage.ready() and members(stage).revision > before, 10.0)
    assert has_groups(stage, 3) and stage.node().topology.slots.groups == 3
    assert {each.profile.groups for each in members(stage).members} == {2}


def test_split_waits_for_memory_and_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = filled(Stage(groups=1))
    node = stage.node("n3")
    monkeypatch.setattr(node.runtime.disk, "available_bytes", lambda path: 100)
    node.memory_pressure.resident = lambda: (2**30, 2**30)
    stage.wait(1.5)
    stage.cluster.raise_groups(2)
    stage.wait(2.0)
    assert waiting_reason(stage).startswith("n3 needs 1 MB of free memory")
    node.memory_pressure.resident = lambda: (2**29, 2**30)
    stage.wait(2.0)
    assert waiting_reason(stage) == "n3 needs 1 MB of free disk space"
    assert members(stage).groups == 1
    monkeypatch.undo()
    assert_reaches(stage, 2)


def test_growth_splits_after_timeout_but_replacement_does_not() -> None:
    stage = filled(Stage(durable=False, dead_node_timeout=4.0))
    stage.wait(4.0)
    stage.cluster.lose_permanently("n3", power=True)
    stage.cluster.join("n4")
    stage.until(lambda: "n3" not in stage.node().topology.listed, 15.0)
    stage.cluster.join("n5")
    stage.wait(3.0)
    assert members(stage).groups == 2 and "has not been stable" in waiting_reason(stage)
    assert_reaches(stage, 4)


def test_nodes_of_one_machine_never_share_a_group() -> None:
    """Each of the 12 nodes ends with one whole group, which is 4 times the capacity of 3 nodes."""
    zones = {f"n{n + 1}": "abc"[n // 4] for n in range(12)}
    stage = filled(Stage(durable=False, size=12, replication=3, zones=zones))
    node = stage.node()
    placement = node.topology.placement
    assert {each.version for each in node.topology.configurations} == {1}
    stage.cluster.raise_groups(4)

    def balanced() -> bool:
        assert all({zones[x] for x in voters} == {*"abc"} for voters in placement)
        budgets = [grant.budget for grant in node.budgets.allocation.grants]
        return budgets == [node.budgets.capacity("n1")] * 4

    stage.until(balanced, 30.0)
    assert hosted(placement) == dict.fromkeys(zones, 1)
    assert_reaches(stage, 4)


def test_split_leaves_room_for_idempotency_keys() -> None:
    stage = Stage(groups=1, real_retention=True, max_memory="8mb", idempotency_key_ttl=8.0)
    replicas = stage.node().replicas
    names = (b"%01000d" % n for n in range(10_000))

    def write() -> None:
        node = stage.node()
        writes = [
            node.write(RequestContext(node.now() + 5), Idempotent(next(names), 1, Set(x, x)))
            for x in KEYS
        ]
        assert {stage.result(each).status for each in writes} <= {Status.OK, Status.CREATED}

    while replicas[0].machine.sessions.plain.usage < 0.6:
        write()
    share = replicas[0].machine.settings.share_bytes
    stage.cluster.raise_groups(2)
    assert_reaches(stage, 2)
    stage.wait(1.0)
    write()
    stage.until(
        lambda: {x.machine.settings.share_bytes for x in replicas.values()} == {share // 2}, 10.0
    )
    units = {x.machine.settings.session_unit_bytes for x in replicas.values()}
    assert units == {session_unit_bytes(share) // 2}


@pytest.mark.parametrize("list_stored", [False, True])
def test_founders_resume_after_power_failure_without_a_member(
    list_stored: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = filled(Stage(groups=1))
    monkeypatch.setattr(GroupLog, "end_recovery", lambda _: False)
    stage.cluster.raise_groups(2)
    for node in () if list_stored else stage.cluster.nodes.values():
        monkeypatch.setattr(node.peers.membership, "_on_change", lambda _: None)
    stage.until(lambda: STEPS["create"](stage))
    stage.wait(0.3)
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=True)
    monkeypatch.undo()
    stage.cluster.start("n1")
    stage.cluster.start("n2")
    assert_reaches(stage, 2)


def test_founder_that_lost_its_disk_must_recover(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = filled(Stage(groups=1, leader_placement="follow"))
    monkeypatch.setattr(stage.node().budgets, "is_settled", lambda _: False)
    stage.cluster.raise_groups(2)
    stage.until(lambda: STEPS["create"](stage))
    stage.wait(1.0)
    stage.cluster.wipe("n3")
    end_recovery = GroupLog.end_recovery
    monkeypatch.setattr(GroupLog, "end_recovery", lambda log: not log.group and end_recovery(log))
    stage.cluster.start("n3")
    stage.wait(2.0)
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=True)
    monkeypatch.undo()
    stage.cluster.start("n3")
    stage.wait(2.0)
    replicas = stage.node("n3").replica_manager.replicas
    assert [replicas[group].raft.recovery.active for group in (0, 1)] == [False, True]


def test_founder_retries_after_disk_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(group: int) -> None:
        raise OSError("injected")

    stage = filled(Stage(groups=1))
    monkeypatch.setattr(stage.node("n2"), "make_replica", fail)
    stage.cluster.raise_groups(2)
    stage.until(lambda: stage.node("n2").topology.groups == 2)
    stage.cluster.lose_permanently("n3", power=True)
    monkeypatch.undo()
    assert_reaches(stage, 2)


def test_new_child_does_not_cause_advice_to_force_recovery() -> None:
    stage = filled(Stage(groups=1))
    node = stage.node(stage.followers(0)[0])
    stage.until(lambda: node.not_ready_reason() is None)
    stage.cluster.raise_groups(2)
    stage.until(lambda: node.topology.member_list.child == 1)
    assert node.reports.leader_report(1) is None
    for name, report in node.reports.nodes.items():  # only one founder has reported the child
        report.with_data = (0, 1) if name == "n1" else (0,)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RaftGroup, "has_leader", False)
        assert node.not_ready_reason() == "group 0 has no known leader"
