"""A node that is loading its data keeps the restart checks of its peers waiting."""

import shutil
import signal
import time
from functools import partial
from types import SimpleNamespace
from urllib.request import Request, urlopen

import pytest

from raftcache.cli import loading
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status, is_ready
from tests.support.processes.cluster import NODES, kill, missing
from tests.support.waiting import wait_until

WAIT_S = 5
SLOW_LOAD = """
import os, time
from raftcache.node import Node

def open_slowly(node, original=Node.open):
    while os.path.exists(f"{node.settings.data_dir}.loading"):
        time.sleep(0.05)
    original(node)

Node.open = open_slowly
"""


def reason(url):
    return str((cluster_status(url) or {}).get("not_ready_reason"))


@pytest.mark.e2e
@pytest.mark.parametrize("outcome", ["loads", "freezes"])
def test_restart_check_waits_for_loading_holder(outcome, tmp_path):
    """Only n1 and n2 have a write. All nodes crash, n2 loses it, and n1 loads slowly."""
    (tmp_path / "sitecustomize.py").write_text(SLOW_LOAD)
    environment = {"RAFTCACHE_SECRET": "s" * 32}
    settings = {"restart_wait": WAIT_S}
    spec = ClusterSpec(
        NODES, 1, port=0, directory=tmp_path / "data", settings=settings, environment=environment
    )
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        data = cluster.directory / "n2"
        kill(cluster, 2)
        cluster.nodes[1].process.send_signal(signal.SIGSTOP)
        shutil.copytree(data, tmp_path / "copy")
        cluster.nodes[1].process.send_signal(signal.SIGCONT)
        with urlopen(Request(f"{cluster.urls[0]}/v1/keys/key", b"kept", method="PUT"), timeout=20):
            kill(cluster, 1)
        kill(cluster, 0)
        shutil.rmtree(data)
        (tmp_path / "copy").rename(data)

        gate = cluster.directory / "n1.loading"
        gate.touch()
        environment["PYTHONPATH"] = str(tmp_path)
        for position in range(NODES):
            cluster.restart(position)
        others = cluster.urls[1:]
        wait_until(lambda: all("n1 to finish loading" in reason(x) for x in others), "both wait")
        if outcome == "freezes":  # the kernel still accepts its connections
            cluster.nodes[0].process.send_signal(signal.SIGSTOP)
            wait_until(lambda: all(map(is_ready, others)), "two nodes serve without the third")
            kill(cluster, 0)
        else:
            time.sleep(2 * WAIT_S)
            assert not any(map(is_ready, others))
            gate.unlink()
            cluster.wait_until_ready()
            assert missing(others[0], {"key": "kept"}) == []


def test_load_without_cpu_time_counts_as_stalled(monkeypatch):
    clocks = {"monotonic": 0.0, "process_time": 5.0, "thread_time": 1.0}
    fake = SimpleNamespace(**{name: partial(clocks.get, name) for name in clocks})
    monkeypatch.setattr(loading, "time", fake)
    progress = loading._Progress()
    assert progress.continues()
    clocks |= {"monotonic": loading.STALL_S + 1, "process_time": 6.0, "thread_time": 2.0}
    assert not progress.continues()
    clocks["process_time"] += 1
    assert progress.continues()
