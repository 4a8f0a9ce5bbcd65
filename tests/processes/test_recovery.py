"""No data is lost silently when nodes lose their memory or restart from a stale directory."""

import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status, is_ready
from tests.support.processes.cluster import NODES, kill, missing, until_replicated, write
from tests.support.processes.tls import is_fully_replicated
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

ADVICE = r"(n1 and n2|n2 and n1).*raftcache force-recovery"


def until_ready(cluster: LocalCluster, urls: list[str] | None = None) -> None:
    wait_until(lambda: all(is_ready(url) for url in urls or cluster.urls), "all nodes are ready")


@pytest.mark.e2e
def test_back_to_back_rolling_restart_keeps_in_memory_data(
    memory_cluster: LocalCluster,
) -> None:
    """The test does not check readiness. Each node delays its own shutdown until that is safe."""
    expected = write(memory_cluster, "kept")
    for position in range(NODES):
        process = memory_cluster.nodes[position].process
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0
        memory_cluster.restart(position)
    until_ready(memory_cluster)
    assert missing(memory_cluster.urls[0], expected) == []


@pytest.mark.e2e
def test_restart_of_initial_member_during_scale_out_keeps_all_keys(tmp_path: Path) -> None:
    with LocalCluster(
        ClusterSpec(nodes=1, port=0, resp_port=0, directory=tmp_path, memory=True)
    ) as cluster:
        cluster.wait_until_ready()
        expected = write(cluster, "kept")
        cluster.add_node()
        cluster.add_node()
        url = cluster.urls[0]
        wait_until(
            lambda: len((cluster_status(url) or {})["members"]) == NODES, "both nodes have joined"
        )
        cluster.nodes[0].process.send_signal(signal.SIGTERM)
        assert cluster.nodes[0].process.wait(60) == 0
        cluster.restart(0)
        until_ready(cluster)
        assert missing(url, expected) == []


def test_force_recovery_restores_data_of_last_node(memory_cluster: LocalCluster) -> None:
    """Two of three nodes lose their data at once. The cluster waits and reports why."""
    expected = write(memory_cluster, "kept")
    survivor = memory_cluster.urls[2]
    # Writes that only the other two nodes have would legitimately be lost.
    until_replicated(expected, survivor)
    for position in (0, 1):
        kill(memory_cluster, position)
    for position in (0, 1):
        memory_cluster.restart(position)
    wait_until(lambda: re.search(ADVICE, _not_ready(survivor)), "the reason names both other nodes")
    command = [sys.executable, "-m", "raftcache", "force-recovery"]
    declined = subprocess.run([*command, survivor], input=b"n\n", capture_output=True)
    assert declined.returncode == 1 and b"Continue? [y/N]" in declined.stderr
    done = subprocess.run([*command, "--yes", survivor], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    until_ready(memory_cluster)
    for url in memory_cluster.urls:
        assert missing(url, expected) == []
    unnecessary = subprocess.run([*command, "--yes", survivor], capture_output=True, text=True)
    assert unnecessary.returncode == 1 and "has a leader" in unnecessary.stderr


def _not_ready(url: str) -> str:
    status = cluster_status(url)
    return "" if status is None else str(status["not_ready_reason"])


def test_stale_data_directory_loses_no_writes(
    durable_cluster: LocalCluster, tmp_path: Path
) -> None:
    """A node restarts from a copy of its directory that predates its last start.

    At most one node is down while writes are made, so those that it acknowledged survive on one
    other node.
    """
    cluster = durable_cluster
    copy = tmp_path / "copy"
    data = cluster.directory / "n1"
    kill(cluster, 0)
    shutil.copytree(data, copy)
    cluster.restart(0)
    until_ready(cluster)
    kill(cluster, 2)
    expected = write(cluster, "kept")
    kill(cluster, 0)
    shutil.rmtree(data)
    shutil.copytree(copy, data)
    cluster.restart(0)
    cluster.restart(2)
    until_ready(cluster)
    kill(cluster, 1)
    for url in (cluster.urls[0], cluster.urls[2]):
        assert missing(url, expected) == []
    assert "data directory is stale" in cluster.nodes[0].log.read_text()


@pytest.mark.parametrize("fault", ["flipped bit", "older copy"])
@pytest.mark.e2e
def test_undetected_disk_fault_loses_no_write_if_holder_is_late(fault: str, tmp_path: Path) -> None:
    """Only n1 and n2 have a write. All nodes crash, n2 loses it, and n1 starts last."""
    settings = {"restart_wait": "60s"}  # a busy machine may start n1 slowly
    spec = ClusterSpec(NODES, groups=1, port=0, directory=tmp_path / "data", settings=settings)
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        data = cluster.directory / "n2"
        copy = tmp_path / "copy"
        value = b"acknowledged"
        kill(cluster, 2)
        write(cluster, "earlier")
        cluster.nodes[1].process.send_signal(signal.SIGSTOP)
        shutil.copytree(data, copy)
        cluster.nodes[1].process.send_signal(signal.SIGCONT)
        with urlopen(Request(f"{cluster.urls[0]}/v1/keys/key", value, method="PUT"), timeout=20):
            kill(cluster, 1)
        kill(cluster, 0)
        if fault == "older copy":
            shutil.rmtree(data)
            copy.rename(data)
        else:
            segment = next(x for x in data.rglob("journal-*") if value in x.read_bytes())
            before, _, after = segment.read_bytes().rpartition(value)
            # Zeros ensure that no later block reveals the corruption.
            segment.write_bytes(before + value.capitalize() + bytes(len(after)))
        for position in (1, 2):
            cluster.restart(position)
        wait_until(lambda: all(map(cluster_status, cluster.urls[1:])), "n2 and n3 have started")
        time.sleep(3)
        cluster.restart(0)
        until_ready(cluster)
        assert missing(cluster.urls[1], {"key": value.decode()}) == []


def test_node_is_ready_only_after_peers_record_its_start(
    durable_cluster: LocalCluster, tmp_path: Path
) -> None:
    """n2 crashes as soon as n3 is ready, and n3 later restarts from a directory that predates that
    start.

    Only n1 has the writes made in between, so n2 and n3 must wait for it.
    """
    cluster = durable_cluster
    copy = tmp_path / "copy"
    data = cluster.directory / "n3"
    kill(cluster, 2)
    shutil.copytree(data, copy)
    cluster.restart(2)
    while not is_ready(cluster.urls[2]):
        time.sleep(0.001)
    kill(cluster, 1)
    expected = write(cluster, "kept")
    kill(cluster, 2)
    shutil.rmtree(data)
    shutil.copytree(copy, data)
    kill(cluster, 0)
    for position in (1, 2):
        cluster.restart(position)
    while "data directory is stale" not in cluster.nodes[2].log.read_text():
        time.sleep(0.05)
    cluster.restart(0)
    until_ready(cluster)
    for url in cluster.urls:
        assert missing(url, expected) == []


@pytest.mark.e2e
def test_blank_initial_member_waits_for_unreachable_cluster() -> None:
    with LocalCluster(ClusterSpec(nodes=1, groups=1, port=0, memory=True)) as cluster:
        others = [cluster.add_node(), cluster.add_node()]
        cluster_id = cluster.wait_until_ready()["cluster_id"]
        wait_until(lambda: is_fully_replicated(cluster), "all nodes have the group")
        expected = write(cluster, "kept")
        kill(cluster, 0)
        for node in others:
            node.process.send_signal(signal.SIGSTOP)
        cluster.nodes[0].log.write_text("")
        cluster.restart(0)
        wait_until(lambda: "raftcache bootstrap" in cluster.nodes[0].log.read_text(), "n1 waits")
        assert not is_ready(cluster.urls[0])
        for node in others:
            node.process.send_signal(signal.SIGCONT)
        assert cluster.wait_until_ready()["cluster_id"] == cluster_id
        assert missing(cluster.urls[0], expected) == []


@pytest.mark.e2e
def test_clusters_from_same_template_stay_separate(tmp_path: Path) -> None:
    """The names, ids and secrets are identical, and one peer address points into the other
    cluster.
    """
    template = {"secret": "the secret of a template"}
    one, other = (
        LocalCluster(
            ClusterSpec(nodes=NODES, groups=2, port=0, directory=tmp_path / name, settings=template)
        )
        for name in "ab"
    )
    with one, other:
        one.wait_until_ready(90)
        other.wait_until_ready(90)
        ours, theirs = write(one, "ours"), write(other, "theirs")
        for position in (0, 1):
            kill(other, position)
            settings = other.nodes[position].config
            wrong = settings.read_text().replace(_peer_of(other, 2), _peer_of(one, 2))
            settings.write_text(wrong)
        for position in (0, 1):
            other.restart(position)
        until_ready(other, other.urls[:2])
        assert missing(other.urls[0], theirs) == []
        assert missing(other.urls[0], ours) == list(ours)
        assert missing(one.urls[2], ours) == []
        assert missing(one.urls[2], theirs) == list(theirs)
        assert "another cluster with the same name" in other.nodes[0].log.read_text()


def _peer_of(cluster: LocalCluster, position: int) -> str:
    status = cluster_status(cluster.urls[2])
    assert status is not None
    return str(status["members"][position]["peer"])
