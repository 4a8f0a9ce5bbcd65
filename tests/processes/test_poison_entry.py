"""The documented recovery from a log entry that fails on every replica, on real processes."""

import contextlib
import signal
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from raftcache.runtime.fatal import EXIT_STATUS
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status
from tests.support.paths import ROOT
from tests.support.processes.cluster import missing, write
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

INJECTION = """
import os, signal, sys
from raftcache.cache import Machine

apply_entry = Machine.apply_entry

def apply_or_fail(machine, entry, size, proposed):
    results = apply_entry(machine, entry, size, proposed)
    if b"poison" in entry[2].encode():
        if os.environ["KILLED_NODE"] in " ".join(sys.argv):
            os.kill(os.getpid(), signal.SIGKILL)
        raise MemoryError
    return results

Machine.apply_entry = apply_or_fail
"""
ELECTION_ERRORS = (
    "no stopped replica of group",
    "is not the leader",
    "is becoming leader",
    "fewer than a majority",
    "may have applied the entry",
)
"""Rejections of ``skip-entry`` until a leader has responses from all restarted followers."""


def raftcache(cluster: LocalCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftcache", *arguments, "--url", cluster.urls[0]]
    return subprocess.run(command, capture_output=True, text=True)


def run_with_leader(cluster: LocalCluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Repeat a command while it is rejected because of an election."""

    def attempt() -> subprocess.CompletedProcess[str] | None:
        result = raftcache(cluster, *arguments)
        print(result.stderr)
        if result.returncode == 1 and any(text in result.stderr for text in ELECTION_ERRORS):
            return None
        return result

    return wait_until(attempt, "the group has a stable leader")


@pytest.mark.parametrize("memory", [False, True])
def test_skip_entry_recovers_from_a_poison_entry(tmp_path: Path, memory: bool) -> None:
    """With disks, the entry kills n1 and raises ``MemoryError`` on the other nodes."""
    (tmp_path / "sitecustomize.py").write_text(INJECTION)
    plan = ClusterSpec(
        nodes=3,
        groups=2,
        port=0,
        directory=tmp_path / "data",
        memory=memory,
        environment={
            "PYTHONPATH": f"{tmp_path}:{ROOT}",
            "KILLED_NODE": "no node" if memory else "n1.",
        },
    )
    with LocalCluster(plan) as cluster:
        cluster.wait_until_ready()
        expected = write(cluster, "kept")
        address = urlsplit(cluster.urls[0]).netloc
        with (
            contextlib.suppress(OSError),
            contextlib.closing(HTTPConnection(address, timeout=20)) as connection,
        ):
            connection.request("PUT", "/v1/keys/bad", b"poison")
            connection.getresponse().read()
        exits: set[int] = set()

        def stopped() -> list[dict[str, int]] | None:
            for position, node in enumerate(cluster.nodes):
                if (status := node.process.poll()) is not None:  # act as the supervisor
                    exits.add(status)
                    cluster.restart(position)
            found = [
                x for url in cluster.urls for x in (cluster_status(url) or {}).get("stopped", ())
            ]
            return found if len(found) == 3 and any(x["leader"] for x in found) else None

        replica = wait_until(stopped, "all replicas are stopped")[0]
        group = replica["group"]
        index = replica["index"]
        assert exits == (set() if memory else {-signal.SIGKILL, EXIT_STATUS})
        if not memory:
            assert "terminated while applying" in cluster.nodes[0].log.read_text()
        problem = f"group {group} is stopped at entry {index}"
        wait_until(lambda: problem in raftcache(cluster, "status").stdout, "the stop is reported")

        skip = ["skip-entry", "--yes", f"--group={group}", *["--keep-partial"] * memory]
        wrong = run_with_leader(cluster, *skip, f"--index={index + 1}")
        assert wrong.returncode == 1 and f"stopped at entry {index}" in wrong.stderr
        done = run_with_leader(cluster, *skip, f"--index={index}")
        assert done.returncode == 0, done.stderr
        assert raftcache(cluster, "status", "--wait=30").returncode == 0
        expected |= write(cluster, "later")
        for url in cluster.urls:
            assert missing(url, expected) == []
            assert missing(url, {"bad": "poison"}) == ([] if memory else ["bad"])
