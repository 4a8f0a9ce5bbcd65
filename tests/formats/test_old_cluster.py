"""A stopped cluster of version 6 starts on this release, in virtual time."""

import re

import pytest

from raftcache.cache import version_6
from raftcache.cache.engine.sessions import fingerprint
from raftcache.cache.keyspace.ring import arc_of
from raftcache.cache.ops import Atomic, Get, Idempotent, Incr, Set, Status
from raftcache.cluster import topology
from raftcache.cluster.replica import settings_writer
from raftcache.runtime import cluster_version
from raftcache.runtime.cluster_version import CLUSTER_VERSION, MIN_CLUSTER_VERSION
from raftcache.storage import paging
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import run_transaction

NAMES = "n1", "n2", "n3"
VALUE = bytes(20_000)


class OldCluster(Stage):
    def __init__(self, patch, **settings):
        self._patch = patch
        patch.setattr(cluster_version, "CLUSTER_VERSION", 6)
        for module in cluster_version, topology:
            patch.setattr(module, "MIN_CLUSTER_VERSION", 6)
        super().__init__(**settings)
        assert self.versions() == {6}

    def kill(self):
        for name in NAMES:
            self.cluster.crash(name, power=False)
        self._patch.undo()

    def start(self, *names, **settings):
        for name in names:
            self.cluster.setting_overrides[name] = settings
            self.cluster.start(name)

    def upgrade(self, **settings):
        self.start(*NAMES, **settings)
        self.until(lambda: self.versions() == {CLUSTER_VERSION} and self.ready(), 30)

    def needed_memory(self):
        """Return the ``max_memory`` that n1 names when it starts with too little."""
        self.start("n1", max_memory="4mb")
        self.scheduler.run(self.scheduler.now + 1)
        self.cluster.crash("n1", power=False)
        failure = str(self.scheduler.violations.pop())
        return re.search(r"would evict keys.* at least (\d+mb)", failure)[1]

    def machines(self):
        return [x.machine for node in self.cluster.nodes.values() for x in node.hosted.values()]

    def versions(self):
        return {machine.settings.cluster_version for machine in self.machines()}

    def entries(self):
        return sum(machine.stats.entries for machine in self.machines())


@pytest.fixture
def patch():
    with pytest.MonkeyPatch.context() as patch:
        yield patch


def old_fingerprint(op):
    return fingerprint(version_6.as_fingerprinted(op))


def test_idle_groups_leave_version_6_with_a_majority(patch):
    stage = OldCluster(patch)
    stage.set(b"key", b"value")
    stage.kill()
    stage.start("n1")
    stage.wait(5)
    stage.start("n2")
    stage.until(lambda: stage.versions() == {MIN_CLUSTER_VERSION}, 30)
    assert stage.read(b"key").value == b"value"
    stage.upgrade()


@pytest.mark.parametrize("resident_bytes", [0, 2**30], ids=["paged", "resident"])
def test_upgrade_names_the_memory_that_evicts_nothing(patch, monkeypatch, resident_bytes):
    monkeypatch.setattr(paging, "RESIDENT_BYTES", resident_bytes)
    stage = OldCluster(patch, max_memory="8mb")
    for number in range(150):  # the groups differ in size
        stage.set(stage.key_of(int(number % 4 == 0), number), VALUE)
    stage.wait(1)
    stored = stage.entries()
    assert stored == 3 * 150
    stage.kill()
    assert stage.needed_memory() == "6mb"
    stage.upgrade(max_memory="6mb")
    stage.wait(10)
    assert stage.node().budgets.capacity("n1") == 3 * 2**20
    assert stage.entries() == stored


@pytest.mark.parametrize("group", [0, 1], ids=["detached", "adopted"])
def test_interrupted_split_counts_each_key_once(patch, group):
    def has_half():
        replica = stage.node().hosted.get(group)
        return replica is not None and replica.machine.cache.arc == arc_of(group, 2)

    stage = OldCluster(patch, groups=1, max_memory="8mb")
    for number in range(150):
        stage.set(b"%d" % number, VALUE)
    stage.cluster.raise_groups(2)
    stage.until(has_half, 60)
    stage.kill()
    assert stage.needed_memory() == "6mb"
    stage.upgrade(max_memory="6mb")
    stage.wait(10)
    assert stage.entries() == 3 * 150


def test_confirm_max_memory_accepts_the_eviction(patch):
    stage = OldCluster(patch, max_memory="8mb")
    for number in range(150):
        stage.set(b"%d" % number, VALUE)
    stage.kill()
    stage.upgrade(max_memory="4mb", confirm_max_memory="4mb")
    stage.until(lambda: stage.entries() < 3 * 105, 30)


@pytest.mark.parametrize("other_group", [0, 1])
def test_transaction_with_a_read_is_applied_once(patch, other_group):
    def submit(by=1):
        op = Atomic((Get(stage.key_of(0)), Incr(stage.key_of(other_group, 1), by)))
        return run_transaction(stage, Idempotent(b"session", 0, op))

    stage = OldCluster(patch)
    with pytest.MonkeyPatch.context() as coordinator:
        coordinator.setattr("raftcache.cluster.txn.coordinator.fingerprint", old_fingerprint)
        first = submit()
    assert first.parts[1].number == 1
    stage.kill()
    stage.upgrade()
    assert submit() == first
    assert submit(by=2).status is Status.SESSION_MISMATCH


def test_large_results_outlive_the_smaller_tables(patch, monkeypatch):
    monkeypatch.setattr(settings_writer, "CLIENT_TTL_MS", 0)
    stage = OldCluster(patch, max_memory="64mb", idempotency_key_ttl=30)
    key = stage.key_of(0)
    stage.set(key, VALUE)
    ops = [Idempotent(b"%d" % n, 0, Set(key, VALUE, get=True)) for n in range(8)]
    assert [stage.write(op).value for op in ops] == [VALUE] * 8
    stage.kill()
    stage.upgrade()
    stage.wait(5)
    assert [stage.write(op).value for op in ops] == [VALUE] * 8
    kept_bytes = stage.node().replicas[0].machine.settings.session_unit_bytes
    stage.wait(35)
    assert stage.node().replicas[0].machine.settings.session_unit_bytes < kept_bytes / 2
