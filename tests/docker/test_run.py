"""Tests of ``python -m jepsen_like run --system docker``, which injects faults through Docker."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.clients.target import Rejected
from jepsen_like.faults.partitions import CutMode
from jepsen_like.live.nemeses import supported_families
from jepsen_like.live.system import HEALTHY, Link, SystemOptions
from jepsen_like.live.systems.raftcache_containers import DockerRaftcache
from tests.support.deploy.compose import ComposeCluster
from tests.support.jepsen.schedules import write_schedule
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

COMMAND = [sys.executable, "-m", "jepsen_like", "run", "--system", "docker"]


def environment(cluster: ComposeCluster) -> dict[str, str]:
    """Return the engine's environment, with the prebuilt image selected."""
    image = cluster.environment["RAFTCACHE_IMAGE"]
    return cluster.engine.environment | {"RAFTCACHE_IMAGE": image}


def run_resources(cluster: ComposeCluster) -> list[str]:
    """Return the containers, networks and volumes that belong to harness runs."""
    listed = [
        cluster.engine.docker("ps", "--all", "--format", "{{.Names}}"),
        cluster.engine.docker("network", "ls", "--format", "{{.Name}}"),
        cluster.engine.docker("volume", "ls", "--quiet"),
    ]
    return [name for name in "\n".join(listed).split() if name.startswith("raftcache-run-")]


def test_short_run_with_faults_is_valid(cluster: ComposeCluster, tmp_path: Path) -> None:
    out = tmp_path / "report"
    faults = [
        ("partition-leader", 1.0, 2.0),
        ("pause-leader", 6.0, 0.6),
        ("wipe", 9.0, 1.0),
        ("transfer-storm", 9.0, 1.0),
    ]
    schedule_args = write_schedule(tmp_path / "schedule.jsonl", faults)
    extra_args = ["--seconds", "12", "--rate", "200", *schedule_args, "--out", str(out)]
    result = cluster.engine.run(
        [*COMMAND, *extra_args], extra_env=environment(cluster), directory=ROOT, timeout_s=180
    )
    assert result.returncode == 0, result.stdout + result.stderr
    verdict: dict[str, Any] = json.loads((out / "verdict.json").read_text())
    assert verdict["verdict"] == "valid"
    assert set(verdict["faults"]) == {family for family, _, _ in faults}
    assert verdict["operations"] > 300
    for node in ("n1", "n2", "n3"):
        log = (out / "nodes" / f"{node}.log").read_text().splitlines()
        assert all(json.loads(line)["node"] == node for line in log)
    assert run_resources(cluster) == []


def test_killed_run_leaves_no_containers(cluster: ComposeCluster, tmp_path: Path) -> None:
    extra_args = [
        "--seconds",
        "60",
        "--faults",
        "none",
        "--rate",
        "50",
        "--out",
        str(tmp_path / "out"),
    ]
    with subprocess.Popen(
        [*COMMAND, *extra_args],
        cwd=ROOT,
        env=environment(cluster),
        stderr=subprocess.PIPE,
        text=True,
    ) as run:
        assert run.stderr is not None
        for line in run.stderr:
            if " s  load" in line:
                break
        assert len(run_resources(cluster)) > 6
        run.kill()
    wait_until(lambda: run_resources(cluster) == [], "all resources of the run are removed")


def test_link_stays_cut_until_both_directions_heal(
    cluster: ComposeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in environment(cluster).items():
        monkeypatch.setenv(name, value)
    asyncio.run(cut_and_heal(tmp_path))


async def cut_and_heal(directory: Path) -> None:
    system = DockerRaftcache(SystemOptions(nodes=3))
    assert {"partition-halves", "kill-all", "wipe"} <= set(supported_families(system, durable=True))
    assert not {"partition-one-way", "clock", "disk-full"} & set(
        supported_families(system, durable=True)
    )

    async def connected(node: str) -> dict[str, bool]:
        status = await system.connect(node, "http").request("GET", "/v1/cluster", 3.0)  # type: ignore[attr-defined]
        return {each["id"]: each["connected"] for each in json.loads(status.body)["members"]}

    async def wait_for(node: str, expected: dict[str, bool]) -> None:
        async with asyncio.timeout(60):
            while await connected(node) != expected:
                await asyncio.sleep(0.1)

    try:
        await system.start(directory)
        shape = system.network.shape
        await shape("n1", "n2", Link(cut=CutMode.STALL))
        await shape("n2", "n1", Link(cut=CutMode.STALL))
        await wait_for("n1", {"n1": True, "n2": False, "n3": True})
        await wait_for("n3", {"n1": True, "n2": True, "n3": True})
        await shape("n1", "n2", HEALTHY)
        await asyncio.sleep(1)
        assert not (await connected("n2"))["n1"]
        await shape("n2", "n1", HEALTHY)
        await wait_for("n1", {"n1": True, "n2": True, "n3": True})
        await system.pause("n3")
        await system.kill("n3")
        await system.kill("n3")
        assert not system.running("n3")
        with pytest.raises(Rejected):
            await system.connect("n3", "http").invoke("get", "key", (), 2.0)
        await system.wipe("n3")
        await system.launch("n3")
        async with asyncio.timeout(60):
            while not await system.ready("n3"):
                await asyncio.sleep(0.1)
    finally:
        await system.stop()
