"""Upgrades and rollbacks in a simulated cluster."""

from typing import Any

import pytest
from msgspec.structs import replace

from jepsen_like.simulation.cluster import Observer, SimNode
from raftcache import __version__
from raftcache.cache.keyspace import store
from raftcache.raft.messages import StateDigest
from raftcache.raft.repair import state_check
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow

OLD = __version__
GOOD = "98.0.0"
BAD = "99.0.0"
TRIAL_S = 3.0
BOTH_MODES = pytest.mark.parametrize("durable", [True, False], ids=["disk", "memory"])


@pytest.fixture(autouse=True)
def short_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_check, "TRIAL_S", TRIAL_S)


class Rollout(Stage, Observer):
    """A cluster in which release ``BAD`` changes the eviction order when it applies ``trigger``."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.cluster.observer = self
        self.releases: dict[str, str] = {}
        self.set(self.key_of(1), b"first")

    def on_node(self, node: SimNode) -> None:
        node.topology.me = replace(node.topology.me, release=self.releases.get(node.name, OLD))

    def on_applied(self, node: SimNode, group: int, index: int, data: bytes | memoryview) -> None:
        if node.topology.me.release == BAD and b"trigger" in bytes(data):
            node.hosted[group].machine.cache.touch([self.key_of(1)])

    def trigger(self) -> None:
        self.set(self.key_of(1, 1), b"trigger")

    def install(self, name: str, release: str) -> None:
        before = self.node(name)
        self.releases[name] = release
        self.cluster.stop(name, 5.0, self.cluster.start)
        self.until(lambda: self.cluster.nodes.get(name, before) is not before and self.ready(), 30)

    def blocked(self) -> list[str | None]:
        return [x.reporter.upgrade_blocked_reason() for x in self.cluster.nodes.values()]

    def differs(self) -> bool:
        return all(
            x.upgrades.differing_releases() == (OLD, BAD) for x in self.cluster.nodes.values()
        )

    def passes(self, limit_s: float = 5 * TRIAL_S) -> bool:
        """Wait for the result as an operator would, at any node."""
        self.until(lambda: self.differs() or not all(self.blocked()), limit_s)
        return not self.differs()

    def states(self) -> int:
        return len({b"".join(x.machine.snapshot()) for _, x in self.cluster.replicas(1)})


@BOTH_MODES
def test_compatible_release_passes_after_each_node(durable: bool) -> None:
    stage = Rollout(durable=durable)
    stage.install("n1", OLD)
    assert not any(stage.blocked())
    for name in stage.cluster.names:
        stage.install(name, GOOD)
        assert all(stage.blocked())
        stage.trigger()
        assert stage.passes()
        assert all(x.raft.state_check.verified for x in stage.node(name).hosted.values())


@BOTH_MODES
@pytest.mark.parametrize("leads", [False, True])
def test_difference_is_reported_until_rollback(durable: bool, leads: bool) -> None:
    stage = Rollout(durable=durable)
    stage.install("n2", BAD)
    stage.wait(TRIAL_S - 1)
    for group in range(2 * leads):
        stage.result(stage.node().balancer.transfer(group, "n2", stage.node().now() + 5))
    stage.trigger()
    assert not stage.passes()
    stage.wait(2 * TRIAL_S)
    assert (stage.ready(), stage.differs(), stage.states()) == (True, True, 1)
    assert stage.leader(1) != "n2"

    for name in stage.cluster.names:
        stage.install(name, stage.releases.get(name, OLD))
    if durable:
        for name in stage.cluster.names:
            stage.cluster.crash(name, power=True)
        stage.cluster.start_all()
        stage.until(stage.ready, 30)
    assert stage.differs()

    stage.install("n2", OLD)
    assert stage.passes()
    stage.until(lambda: stage.leader(1) == "n2", 60)
    stage.install("n2", BAD)
    assert stage.passes(), "another attempt starts without the earlier report"


def test_rollback_repairs_state_that_was_stored_before_any_check() -> None:
    stage = Rollout()
    stage.install("n2", BAD)
    stage.trigger()
    stage.wait(0.2)
    raft = stage.node("n2").replicas[1].raft
    raft.runtime.spawn(raft.snapshots.store(), "store the diverged state")
    stage.wait(0.2)
    stage.install("n2", OLD)
    assert stage.states() == 2
    assert stage.passes()
    stage.until(lambda: stage.states() == 1)


def test_late_difference_is_reported_although_the_new_release_has_a_majority() -> None:
    stage = Rollout(state_check_interval=4)
    for name in "n1", "n2":
        stage.install(name, BAD)
        assert stage.passes()
    stage.trigger()
    stage.until(stage.differs, 10)


@BOTH_MODES
def test_two_replicas_report_a_difference_and_keep_serving(durable: bool) -> None:
    stage = Rollout(size=2, durable=durable)
    stage.install("n2", BAD)
    stage.trigger()
    assert not stage.passes()
    assert stage.ready()


def test_new_member_is_compared_after_it_has_received_replicas() -> None:
    stage = Rollout(size=2, replication=3)
    stage.releases["n3"] = BAD
    stage.cluster.join("n3")
    stage.until(lambda: len(stage.cluster.committed(1).voters) == 3, 30)
    stage.trigger()
    assert not stage.passes()


def test_different_entry_cost_is_found_without_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Rollout(durable=False)
    replicas = [x for name in ("n1", "n3") for x in stage.node(name).replicas.values()]
    configure = store.Cache.configure

    def configure_with_higher_cost(cache: store.Cache, settings) -> None:
        configure(cache, settings)
        if all(cache is not each.machine.cache for each in replicas):
            cache.table.entry_bytes += 12

    monkeypatch.setattr(store.Cache, "configure", configure_with_higher_cost)
    stage.install("n2", BAD)
    assert not stage.passes()


def test_entry_that_fails_in_one_release_is_a_difference() -> None:
    stage = Rollout(durable=False)
    stage.install("n2", BAD)
    stage.cluster.apply_faults.append(lambda node, *_: node.name == "n2")
    stage.set(b"key", b"value")
    stage.wait(0.1)
    stage.cluster.apply_faults.clear()
    assert not stage.passes()


def test_entry_that_crashes_one_release_in_the_replay_is_a_difference() -> None:
    stage = Rollout()
    entry = "n2", 1, stage.node(stage.leader(1)).replicas[1].raft.applied_index
    stage.set(stage.key_of(1), b"second")
    stage.wait(1.0)
    stage.cluster.apply_faults.append(lambda node, *at: (node.name, *at) == entry)
    stage.install("n2", BAD)
    assert not stage.passes()


def test_trial_waits_for_a_slow_voter(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Rollout()
    stage.install("n2", GOOD)
    raft = stage.node(next(x for x in stage.followers(1) if x != "n2")).replicas[1].raft
    send = raft.network.send
    delay_s = 1.5 * TRIAL_S

    def delayed(node: str, message: Any) -> object:
        if type(message) is StateDigest and message.group == 1:
            return raft.runtime.call_later(delay_s, send, node, message)
        return send(node, message)

    monkeypatch.setattr(raft.network, "send", delayed)
    stage.wait(2 * TRIAL_S)
    assert all(stage.blocked())
    assert stage.passes()


@pytest.mark.parametrize("options", [{"state_check_interval": 0}, {"replication": 1}], ids=str)
def test_trial_ends_at_once_if_no_check_is_possible(options: dict[str, Any]) -> None:
    stage = Rollout(**options)
    stage.install("n2", BAD)
    assert stage.passes(TRIAL_S - 1)
