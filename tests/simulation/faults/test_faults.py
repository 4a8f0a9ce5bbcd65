"""Tests that faults have their intended effect and that nodes handle them correctly."""

import random

import msgspec
import pytest

from jepsen_like.faults.partitions import bridge, majorities_ring
from jepsen_like.faults.schedule import FAMILIES, Fault, expand
from jepsen_like.simulation.cluster import Cluster, trace_logs
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.faults.atlas import CLUSTER_ID, FaultAtlas
from jepsen_like.simulation.faults.disk import flip_bit
from jepsen_like.simulation.faults.injector import Injector
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from jepsen_like.simulation.workloads.load import ClientLoad
from raftcache.cache.ops import Set
from raftcache.cluster.hint_file import MAGIC
from raftcache.cluster.metadata.users import UserTable
from raftcache.cluster.request_context import RequestContext

NAMES = ["n1", "n2", "n3", "n4", "n5"]


def reachable_sources(names: list[str], cut: list[tuple[str, str]]) -> dict[str, set[str]]:
    """Return, for each node, the nodes from which it can receive, including itself."""
    return {target: {source for source in names if (source, target) not in cut} for target in names}


def test_expand_selects_family_by_name_or_prefix() -> None:
    assert expand(["loss"]) == ("loss",)
    assert expand(["disk", "transfer-storm"])[0] == "transfer-storm"
    assert expand(["transfer"]) == ("transfer", "transfer-storm")
    assert len(expand(["partition"])) == 7
    assert expand(FAMILIES) == FAMILIES
    with pytest.raises(ValueError, match="earthquake"):
        expand(["earthquake"])


def test_bridge_partition_connects_one_node_to_both_sides() -> None:
    assert reachable_sources(NAMES, bridge(NAMES)) == {
        "n1": {"n1", "n2", "n3"},
        "n2": {"n1", "n2", "n3"},
        "n3": set(NAMES),
        "n4": {"n3", "n4", "n5"},
        "n5": {"n3", "n4", "n5"},
    }
    assert reachable_sources(NAMES[:3], bridge(NAMES[:3])) == {
        "n1": {"n1", "n2"},
        "n2": {"n1", "n2", "n3"},
        "n3": {"n2", "n3"},
    }


@pytest.mark.parametrize("size", [3, 5])
def test_ring_partition_gives_each_node_distinct_majority(size: int) -> None:
    names = NAMES[:size]
    seen = reachable_sources(names, majorities_ring(names))
    assert all(name in sources and len(sources) == size // 2 + 1 for name, sources in seen.items())
    assert len({frozenset(sources) for sources in seen.values()}) == size


# -- disks ----------------------------------------------------------------------------------------


class ClusterWithSnapshots(Cluster):
    """A durable cluster that has run long enough to have snapshots on disk."""

    def __init__(self, seed: int) -> None:
        super().__init__(Scheduler(seed), 3, 1, durable_mode=True)
        self._snapshot_bytes = 2_000
        self.start_all()
        self.scheduler.run(1.0)
        for number in range(100):
            node = self.nodes[self.leader(0) or ""]
            node.process.call_soon(
                node.write, RequestContext(node.now() + 1.0), Set(b"k%d" % (number % 7), b"v" * 50)
            )
            self.scheduler.run(self.scheduler.now + 0.02)


@pytest.fixture(scope="module")
def disk() -> dict[str, bytes]:
    """Return the disk contents of a node that was killed under load."""
    before = trace_logs(None)
    cluster = ClusterWithSnapshots(1)
    cluster.crash("n2", power=False)
    import structlog

    structlog.configure(**before)
    assert not cluster.scheduler.violations
    contents = cluster.disks["n2"].contents()
    assert any("snapshot-" in path for path in contents)
    return contents


def test_bit_flip_is_detected_at_startup(disk: dict[str, bytes]) -> None:
    """A node never starts with data other than what it wrote.

    Bits are flipped in the identity file, the state file, the WAL except for its last block, and
    the snapshot header and body.
    """
    flipped = set()
    for seed in range(60):
        cluster = Cluster(Scheduler(seed), 3, 1, durable_mode=True)
        trace_logs(cluster)
        cluster.disks["n2"].restore(disk)
        path = flip_bit(cluster.disks["n2"], random.Random(seed))
        assert path is not None
        if path.endswith("/members"):
            continue  # stored twice, so the intact copy is used and any missing state is recovered
        if path.endswith("/placement"):
            continue  # only a routing hint
        if path.endswith("/users"):
            cluster.start("n2")
            cluster.scheduler.run(0.01)
            written = b"".join(msgspec.msgpack.decode(disk[path][len(MAGIC) :], type=list[bytes]))
            table = cluster.nodes["n2"].users.table
            assert table == UserTable() or table.encode() == written, f"seed {seed}"
            continue  # the damaged copy is discarded, or replaced by the one in the log
        flipped.add(path.rpartition("/")[2].partition("-")[0])
        cluster.damage("n2")
        cluster.start("n2")
        cluster.scheduler.run(0.5)
        assert not cluster.scheduler.violations, f"seed {seed}: {path}"
        assert cluster.counts["corrupt disks detected"] == 1, f"seed {seed}: {path}"
    assert flipped == {"identity.json", "state", "journal", "snapshot"}


def test_corrupt_disk_is_replaced_and_node_recovers() -> None:
    options = Options(seconds=6.0, groups=1, testers=())
    faults = [Fault(2.0 + seed / 4, 0.5, "disk-flip", seed) for seed in range(12)]
    for seed in range(1, 9):  # the seed determines which bits are flipped
        outcome = run(seed, options, faults=faults)
        assert outcome.violations == []
        if outcome.counts["corrupt disks detected"]:
            break
    assert outcome.counts["corrupt disks detected"] > 0
    assert outcome.counts["diskless recoveries"] > 0


@pytest.mark.parametrize("family", ["disk-flip", "disk-restore"])
def test_undetected_loss_of_writes_is_repaired(family: str) -> None:
    options = Options(seconds=6.0, groups=1, clients=1, testers=())
    faults = [Fault(1.5 + seed / 2, 0.5, family, seed) for seed in range(8)]
    for seed in range(2, 9):  # about 2 in 3 seeds reach an undetected rollback
        outcome = run(seed, options, faults=faults)
        assert outcome.violations == []
        if outcome.counts["undetected rollbacks repaired"]:
            break
    assert outcome.counts["undetected rollbacks repaired"] > 0


def test_disk_faults_damage_at_most_a_minority() -> None:
    """The limit holds even if many disk faults start at the same time."""
    cluster = ClusterWithSnapshots(2)
    faults = [Fault(cluster.scheduler.now, 1.0, "disk-wipe", seed) for seed in range(20)]
    Injector(cluster, faults, Marks(0, 0.0, lambda: 0.0))
    cluster.scheduler.run(cluster.scheduler.now)
    assert len(cluster.damaged()) == 1


def test_fault_atlas_protects_group_during_partial_bootstrap() -> None:
    """Group 0 has started on n2, n3 and n4, while group 1 is still waiting for n1.

    After n4 loses its disk, n3 must keep its own, or only n2 would have the data of group 0.
    """
    quorums = [(CLUSTER_ID, NAMES), (0, ("n2", "n3", "n4")), (1, ("n1", "n3", "n4"))]
    atlas = FaultAtlas(lambda: quorums)
    assert all(map(atlas.may_lose, NAMES)), "no node has data yet"
    for name in ("n2", "n3", "n4"):
        atlas.record(name, (CLUSTER_ID, 0))
    assert not atlas.may_lose("n3"), "n1 and n5 must learn the cluster ID from a majority"
    atlas.record("n5", (CLUSTER_ID,))
    assert all(map(atlas.may_lose, NAMES))
    atlas.record("n4", ())
    assert not atlas.may_lose("n3")
    assert not atlas.may_lose("n2")
    assert atlas.may_lose("n4"), "n4 has no data to lose"
    atlas.record("n4", (CLUSTER_ID, 0))
    assert atlas.may_lose("n3"), "all replicas of group 0 have data again"


# -- network faults that must be rejected or tolerated


def test_replayed_connection_is_rejected() -> None:
    faults = [Fault(1.0 + 0.1 * i, 0.1, "replay", i) for i in range(10)]
    outcome = run(1, Options(seconds=3.0, testers=()), faults=faults)
    assert outcome.violations == []
    assert outcome.counts["replayed peer connections rejected"] == 10


def test_reorder_delivers_old_data_after_reconnect() -> None:
    faults = [Fault(1.0 + i, 0.5, "reorder", i) for i in range(6)]
    outcome = run(1, Options(seconds=8.0, testers=()), faults=faults)
    assert outcome.violations == []
    assert outcome.counts["late packets of old connections"] > 6


def test_client_disconnects_cause_only_unknown_outcomes() -> None:
    """Some requests get no reply although all nodes are healthy, so their outcome is unknown."""
    faults = [Fault(1.0 + 0.2 * i, 0.5, "clients", i) for i in range(20)]
    outcome = run(1, Options(seconds=6.0, load=ClientLoad(rate=140.0), testers=()), faults=faults)
    assert outcome.violations == []
    assert outcome.counts["unknown outcomes"] > 0


def test_triggered_fault_fires_at_coverage_mark() -> None:
    faults = [Fault(0.5, 2.0, "triggered", 1), Fault(1.0, 0.5, "crash-all", 1)]
    lines: list[str] = []
    outcome = run(1, Options(seconds=3.0, testers=()), faults=faults, trace=lines.append)
    assert outcome.violations == []
    assert any(f"reached mark {mark!r}" in line for mark in outcome.counts for line in lines)
    assert any("triggered fault on" in line for line in lines)


@pytest.mark.parametrize(("seconds", "stalled"), [(8.0, False), (1000.0, True)])
def test_slow_recovery_is_a_violation_only_if_it_persists(
    seconds: float, stalled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_all = Cluster.start_all

    def start_and_lose_node(cluster: Cluster) -> None:
        start_all(cluster)
        cluster.scheduler.call_at(1.5, lambda: cluster.crash("n1", power=False))
        cluster.scheduler.call_at(seconds, cluster.start, "n1")

    monkeypatch.setattr(Cluster, "start_all", start_and_lose_node)
    options = Options(seconds=1.0, nodes=1, groups=1, clients=1, testers=())
    outcome = run(1, options, faults=[Fault(0.5, 0.1, "delay", 1)])
    assert outcome.failure == ("no recovery after faults ended" if stalled else "")
    assert outcome.counts["slow recoveries"] == (not stalled)
