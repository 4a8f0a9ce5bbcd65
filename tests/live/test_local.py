"""Tests of real raftcache processes under ``python -m jepsen_like run``."""

import asyncio
import json
import os
import signal
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.checkers.history import load
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.faults.partitions import CutMode
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.features import FeatureRounds
from jepsen_like.live.nemeses import FAMILIES, supported_families
from jepsen_like.live.system import HEALTHY, Link, SystemOptions
from jepsen_like.live.systems.raftcache_processes import RaftcacheSystem, local
from jepsen_like.workloads.registry import FEATURES
from tests.support.jepsen.runs import COMMAND, node_pids
from tests.support.jepsen.schedules import write_schedule

pytestmark = pytest.mark.e2e


def test_short_run_with_faults_is_valid(tmp_path: Path) -> None:
    out = tmp_path / "report"
    faults = [
        ("partition-leader", 1.0, 2.0),
        ("pause-leader", 4.0, 0.6),
        ("kill-one", 6.0, 1.0),
        ("reset", 9.5, 0.5),
        ("transfer-storm", 9.5, 1.0),
    ]
    schedule = write_schedule(tmp_path / "schedule.jsonl", faults)
    flags = ["--seconds", "12", "--rate", "300", *schedule, "--out", str(out)]
    result = subprocess.run([*COMMAND, *flags], capture_output=True, text=True, timeout=150)
    assert result.returncode == 0, result.stdout + result.stderr
    verdict: dict[str, Any] = json.loads((out / "verdict.json").read_text())
    assert verdict["verdict"] == "valid"
    assert set(verdict["faults"]) >= {"partition-leader", "pause-leader", "kill-one"}
    assert verdict["operations"] > 500
    assert verdict["near_cache_hits"] > 0
    assert len(load(out / "history.jsonl")) == verdict["operations_checked"]
    assert all((out / "nodes" / f"n{i}.log").stat().st_size for i in (1, 2, 3))
    assert (out / "report.html").read_text().startswith("<!doctype html>")
    assert node_pids(out) == []


def test_batches_pipelines_and_stale_reads_are_valid_on_all_protocols(tmp_path: Path) -> None:
    out = tmp_path / "report"
    faults = [("transfer-storm", 1.0, 2.0), ("partition-leader", 4.0, 1.0), ("kill-one", 6.0, 0.5)]
    schedule = write_schedule(tmp_path / "schedule.jsonl", faults)
    flags = ["--seconds", "8", "--rate", "200", "--workloads", "batch,stale", "--out", str(out)]
    flags += ["--setting", "readonly_staleness=250ms", *schedule]
    result = subprocess.run([*COMMAND, *flags], capture_output=True, text=True, timeout=150)
    assert result.returncode == 0, result.stdout + result.stderr
    verdict: dict[str, Any] = json.loads((out / "verdict.json").read_text())
    assert verdict["verdict"] == "valid"
    batched = {f"batched {op}" for op in ("get", "set", "incr", "del")}
    assert batched | {"stale"} <= set(verdict["by_operation"])
    history = load(out / "history.jsonl")
    successful = [x for x in history if x.ok]
    assert {x.args[0] for x in successful if x.op == "stale"} == {10, 100, 1000, 250}
    pipelines = Counter((x.pipeline, x.key) for x in successful if x.pipeline is not None)
    assert max(pipelines.values()) > 1
    concurrent = Counter((x.process % 24, x.start) for x in successful if x.pipeline is None)
    assert max(concurrent.values()) > 1


def test_lagging_node_installs_snapshot(tmp_path: Path) -> None:
    out = tmp_path / "report"
    schedule = write_schedule(tmp_path / "schedule.jsonl", [("lag", 1.0, 1.0)])
    flags = ["--seconds", "40", "--rate", "50", *schedule, "--out", str(out)]
    result = subprocess.run([*COMMAND, *flags], capture_output=True, text=True, timeout=200)
    assert result.returncode == 0, result.stdout + result.stderr
    (fault,) = json.loads((out / "verdict.json").read_text())["fault_log"]
    assert "snapshot installed" in (out / "nodes" / f"{fault['target']}.log").read_text()


def test_nodes_exit_when_run_is_killed(tmp_path: Path) -> None:
    out = tmp_path / "report"
    flags = ["--seconds", "60", "--faults", "none", "--rate", "50", "--out", str(out)]
    run = subprocess.Popen([*COMMAND, *flags], stderr=subprocess.PIPE, text=True)
    assert run.stderr is not None
    lines = []
    for line in run.stderr:
        lines.append(line)
        if " s  load" in line:
            break
    assert len(node_pids(out)) == 3, lines
    os.kill(run.pid, signal.SIGKILL)
    run.wait()
    run.stderr.close()
    for _ in range(100):
        if not node_pids(out):
            return
        subprocess.run(["sleep", "0.05"], check=True)
    raise AssertionError(f"nodes still running: {node_pids(out)}")


def test_interrupted_soak_has_checked_every_feature_workload(tmp_path: Path) -> None:
    out = tmp_path / "report"
    flags = ["--soak", "--nodes", "3", "--seconds", "100", "--faults", "none", "--rate", "50"]
    run = subprocess.Popen([*COMMAND, *flags, "--out", str(out)], stderr=subprocess.PIPE, text=True)
    assert run.stderr is not None
    for line in run.stderr:
        if f"features: {len(FEATURES)} of" in line and "RSS" in line:
            break
    run.send_signal(signal.SIGINT)
    _, errors = run.communicate(timeout=120)
    verdict = json.loads((out / "verdict.json").read_text())
    assert run.returncode == 0, (errors, verdict["violations"])
    assert verdict["stopped_early"] is True and verdict["keys_checked"] > 0
    assert {name for name, count in verdict["feature_checks"].items() if count} == {*FEATURES}
    assert "| Verdict | valid, stopped early |" in (out / "soak.md").read_text()


def test_run_rejects_nonempty_output_directory(tmp_path: Path) -> None:
    (tmp_path / "precious").write_text("x")
    result = subprocess.run([*COMMAND, "--out", str(tmp_path)], capture_output=True, text=True)
    assert result.returncode == 2
    assert "is not empty" in result.stderr


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[RaftcacheSystem]:
    system = local(SystemOptions(nodes=3))
    try:
        await system.start(tmp_path)
        yield system
    finally:
        await system.stop()


async def test_clients_return_same_results_on_all_protocols(system: RaftcacheSystem) -> None:
    for protocol in system.protocols:
        client = system.connect("n2", protocol)

        async def invoke(op: str, *args: Any, key: str = f"k-{protocol}") -> Any:
            return await client.invoke(op, key, args, 5.0)  # noqa: B023

        assert await invoke("get") is None
        assert await invoke("cas", "1", "2") is False
        assert await invoke("cas", None, "1") is True
        assert await invoke("cas", None, "2") is False
        assert await invoke("cas", "0", "2") is False
        for old, new in (("1", "2"), ("2", "3"), ("3", "4"), ("4", "5")):
            assert await invoke("cas", old, new) is True
        assert await invoke("get") == "5"
        assert await invoke("set", "6") in (False, None)
        assert await invoke("ttl", "7", 60_000) in (False, None)
        assert await invoke("del") is True
        assert await invoke("del") is False
        assert await invoke("incr", 5) == 5
        if protocol == "memcached":  # no transactions or stale reads
            assert [await invoke("incr", 1) for _ in range(3)] == [6, 7, 8]
            parts: tuple[Any, ...] = (("set", "m", ("x",)), ("incr", "m", (1,)), ("get", "m", ()))
            assert await invoke("batch", *parts) == [None, None, "x"]
            await client.close()
            continue
        assert await invoke("incr", -7) == -2
        tag = f"t-{protocol}"
        a = f"{{{tag}}}a"
        n = f"{{{tag}}}n"
        parts = (("get", a), ("set", a, "x"), ("incr", n, 3), ("get", a), ("del", a), ("get", a))
        assert await invoke("txn", *parts, key=tag) == [None, None, 3, "x", None, None]
        assert await invoke("txn", ("incr", n, 3), key=tag) == [6]
        b = f"b-{protocol}"
        c = f"c-{protocol}"
        parts = (("set", b, ("1",)), ("incr", c, (5,)), ("get", c, ()), ("del", "nowhere", ()))
        written, *others = await invoke("batch", *parts)
        assert written in (True, None) and others == [5, "5", False]
        assert await invoke("batch", ("get", b, ()), ("incr", b, (1,))) == ["1", 2]
        assert await invoke("stale", *system.staleness_ms[protocol][:1], key="nowhere") is None
        await client.close()


async def test_feature_round_deletes_only_keys_and_users_of_rounds(system: RaftcacheSystem) -> None:
    client = system.connect("n1", "resp")
    assert isinstance(client, RespClient)
    setup = [("MSET", "a~7~1", "x", "other", "x"), ("ACL", "SETUSER", "user~7~1")]
    assert await client.send(setup, 5.0) == ["OK", "OK"]
    faults = FaultContext(system, time.monotonic, print, pytest.fail, durable=True)
    rounds = FeatureRounds(faults, print, time.monotonic_ns, 0, ["scan"])
    rounds.start()
    await rounds.finish()
    assert await client.send([("KEYS", "*"), ("ACL", "USERS")], 5.0) == [["other"], ["default"]]
    await client.close()


@pytest.mark.parametrize("protocol", ["http", "resp"])
async def test_node_without_quorum_serves_stale_reads(protocol: str, tmp_path: Path) -> None:
    system = local(SystemOptions(nodes=3, settings={"readonly_staleness": "10m"}))
    assert system.staleness_ms["resp"] == (600_000,)
    try:
        await system.start(tmp_path)
        client = system.connect("n1", protocol)
        await client.invoke("set", "k", ("1",), 5.0)
        # The first read contacts the leader, so the replica learns the age of its state.
        assert await client.invoke("stale", "k", (600_000,), 5.0) == "1"
        await system.pause("n2")
        await system.pause("n3")
        assert await client.invoke("stale", "k", (600_000,), 5.0) == "1"
        with pytest.raises((Rejected, OutcomeUnknown)):
            await client.invoke("get", "k", (), 1.0)
        await client.close()
    finally:
        await system.stop()


async def test_isolated_node_rejects_requests_and_recovers(system: RaftcacheSystem) -> None:
    pairs = [pair for other in ("n2", "n3") for pair in (("n1", other), (other, "n1"))]
    for pair in pairs:
        await system.network.shape(*pair, Link(cut=CutMode.STALL))
    client = system.connect("n1", "http")
    for op, args in (("set", ("1",)), ("get", ())):
        with pytest.raises((Rejected, OutcomeUnknown)):
            await client.invoke(op, "k", args, 1.0)
    other = system.connect("n2", "http")
    async with asyncio.timeout(20):
        while True:
            try:
                assert await other.invoke("get", "k", (), 1.0) is None
                break
            except Rejected, OutcomeUnknown:
                continue
        for pair in pairs:
            await system.network.shape(*pair, HEALTHY)
        while not await system.ready("n1"):
            await asyncio.sleep(0.05)
    await client.close()
    await other.close()


async def test_wiped_node_recovers_all_data(system: RaftcacheSystem) -> None:
    client = system.connect("n1", "resp")
    await client.invoke("set", "k", ("1",), 5.0)
    await system.kill("n3")
    assert not system.running("n3")
    await system.wipe("n3")
    await system.launch("n3")
    async with asyncio.timeout(30):
        while not await system.ready("n3"):
            await asyncio.sleep(0.05)
    other = system.connect("n3", "resp")
    assert await other.invoke("get", "k", (), 5.0) == "1"
    await client.close()
    await other.close()


def test_supported_faults_depend_on_storage_mode() -> None:
    durable = local(SystemOptions(nodes=5))
    memory = local(SystemOptions(nodes=5, durable=False))
    assert set(FAMILIES) - set(supported_families(durable, durable=True)) >= {"pressure"}
    assert "pressure" in supported_families(local(SystemOptions(small_memory=True)), durable=True)
    single_group = local(SystemOptions(groups=1, small_memory=True))
    assert "pressure" not in supported_families(single_group, durable=True)
    assert not single_group.evicts("k")
    assert {"wipe", "kill-all"}.isdisjoint(supported_families(memory, durable=False))
    assert {"wipe", "kill-all", "kill-one"} <= set(supported_families(durable, durable=True))
    assert durable.tolerated_losses == 1
    assert local(SystemOptions(nodes=5, settings={"replication": "5"})).tolerated_losses == 2
