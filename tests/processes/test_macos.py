"""Tests for the demo and the pytest fixture's cluster on an emulated macOS."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.e2e
WRITE = f"{shlex.quote(sys.executable)} -c 'import raftcache; raftcache.Client().incr(\"a\")'"
DEMO = ["demo", "--nodes", "1", "--port", "0", "--data-dir", "data", "--run", WRITE]
FIXTURE = """
from raftcache.testing import cluster, ports

ports.free_ports(ports.MAX_RESERVED)  # as after many tests
with cluster.Cluster(1, tls=True) as running:
    running.client().set("a", "1")
    running.kill(1)
    running.heal()
    assert running.client().get("a") == b"1"
"""


@pytest.mark.parametrize(
    "arguments", [["-m", "raftcache", *DEMO], ["-c", FIXTURE]], ids=["demo", "fixture"]
)
def test_local_cluster_runs_without_linux_calls(arguments: list[str], tmp_path: Path) -> None:
    environment = os.environ | {"PYTHONPATH": str(ROOT / "tests/client/hosts/macos")}
    subprocess.run(
        [sys.executable, *arguments], env=environment, cwd=tmp_path, check=True, timeout=180
    )
