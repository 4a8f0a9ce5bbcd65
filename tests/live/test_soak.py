"""Tests of the feature workload selection, and of the checks and the report of a soak test."""

import argparse
import asyncio
import inspect
import os
import pkgutil
import random
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from unittest.mock import patch
from xml.etree import ElementTree

import pytest

from jepsen_like import workloads
from jepsen_like.__main__ import main
from jepsen_like.clients.measurements import Measurements
from jepsen_like.faults.schedule import Fault
from jepsen_like.live.command import UsageError, select_workloads
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.features import LiveHost
from jepsen_like.live.injector import Injector
from jepsen_like.live.large import cgroup
from jepsen_like.live.lasting_command import SoakCluster, SoakRun
from jepsen_like.live.run import LiveRun
from jepsen_like.live.system import SystemOptions, Usage
from jepsen_like.live.systems import raftcache_containers, usage_probe
from jepsen_like.live.systems.raftcache_processes import local
from jepsen_like.live.verdict import results, soak_report
from jepsen_like.live.verdict.history_checker import HistoryChecker, tolerance_of
from jepsen_like.live.verdict.outcome import InjectedFault, RunOutcome, RunPlan
from jepsen_like.live.verdict.usage import MIB, UsageLog
from jepsen_like.workloads.registry import FEATURES
from jepsen_like.workloads.self_checking import Filler
from jepsen_like.workloads.strict import StrictClient
from raftcache.config.settings import Settings
from tests.support.jepsen.fake_system import FakeSystem
from tests.support.jepsen.runs import COMMAND

HOUR_S = 3600


def test_every_feature_workload_can_be_selected_for_real_clusters() -> None:
    names = (
        each.name for each in pkgutil.iter_modules(workloads.__path__, "jepsen_like.workloads.")
    )
    classes = {
        each
        for name in names
        for _, each in inspect.getmembers(import_module(name), inspect.isclass)
        if each.__module__ == name and hasattr(each, "start") and hasattr(each, "stop")
    }
    # A StrictClient is part of a workload, and a real run has its own filler.
    bases = {base for each in classes for base in each.__bases__}
    found = {x for x in classes - bases - {Filler} if not issubclass(x, StrictClient)}
    found = {x for x in found if not getattr(x, "_is_protocol", False)}
    assert found == {feature.create for feature in FEATURES.values()}
    assert {name for x in FEATURES.values() for name in x.settings} <= Settings.model_fields.keys()
    system = local(SystemOptions())
    assert select_workloads("features", system) == tuple(FEATURES)
    assert select_workloads("all", system) == (*select_workloads("keys", system), *FEATURES)


@pytest.mark.parametrize("name", ["queues", "features"])
def test_feature_workloads_are_rejected_for_other_systems(name: str) -> None:
    with pytest.raises(UsageError, match="does not support workload"):
        select_workloads(name, FakeSystem())


def sampled(memory_mib: Callable[[float], float], seconds: int = HOUR_S) -> UsageLog:
    """Return the samples of one node whose memory is a function of the time in minutes."""
    log = UsageLog(seconds)
    rng = random.Random(0)
    for at_s in range(1, seconds, int(log.interval_s)):
        memory = int((memory_mib(at_s / 60) + rng.uniform(-1, 1)) * MIB)
        log.add(at_s, "n1", Usage(memory, rng.randint(50, 90), rng.randint(8, 40) * MIB))
    return log


@pytest.mark.parametrize(
    ("memory_mib", "phases"),
    [
        pytest.param(lambda t: 100, [], id="constant"),
        pytest.param(lambda t: 100 + 4 * min(t, 9), [], id="warm-up"),
        pytest.param(lambda t: 100 + 10 * (t % 7), [], id="sawtooth"),
        pytest.param(lambda t: 100 + 3 * (t > 50) + 25 * (t > 55), [], id="step"),
        pytest.param(lambda t: 100 + max(0, t - 40), ["without restarts"], id="leak"),
        pytest.param(lambda t: 100 + 23 * (t % 3 < 1), [], id="script workers"),
        pytest.param(
            lambda t: 100 + 0.8 * max(0, t - 40) + 23 * (t % 3 < 1),
            ["without restarts"],
            id="leak with script workers",
        ),
        pytest.param(lambda t: 100 + min(t, 40), ["with restarts"], id="leak per restart"),
    ],
)
def test_usage_check_reports_only_sustained_growth(
    memory_mib: Callable[[float], float], phases: list[str]
) -> None:
    trends = [*sampled(memory_mib).trends()]
    assert [each.grows is None for each in trends] == [False] * 6
    growing = [(each.phase, each.resource.name) for each in trends if each.grows]
    assert growing == [(phase, "resident memory") for phase in phases]


@pytest.mark.parametrize(
    ("log_mib", "grows"),
    [
        pytest.param(lambda t: 30 * ((t - 45) % 14), False, id="rare compaction"),
        pytest.param(lambda t: 10 * t, True, id="no compaction"),
        pytest.param(lambda t: 30 * (t % 5) + 20 * t, True, id="leak despite compaction"),
    ],
)
def test_disk_check_of_full_cache_allows_for_compaction(
    log_mib: Callable[[float], float], grows: bool
) -> None:
    log = UsageLog(HOUR_S, expands=True)
    for at_s in range(1, HOUR_S, int(log.interval_s)):
        snapshots_mib = 800 + 400 * (at_s % 300 < 30)
        log.add(at_s, "n1", Usage(MIB, 50, int((snapshots_mib + log_mib(at_s / 60)) * MIB)))
    assert [each.grows for each in log.trends()] == [False, False, grows]


def test_usage_of_short_soak_is_not_checked() -> None:
    assert {each.grows for each in sampled(lambda t: 100 * t, 120).trends()} == {None}


def test_usage_probe_counts_descriptors_and_files(tmp_path: Path) -> None:
    with (tmp_path / "data").open("wb") as file:
        file.write(os.urandom(MIB))
        os.fsync(file.fileno())
    memory, descriptors, disk = usage_probe.measure([os.getpid()], str(tmp_path)) or (0, 0, 0)
    assert memory > MIB and descriptors >= 3 and MIB <= disk < 2 * MIB
    assert usage_probe.measure([], str(tmp_path)) is None


async def test_injector_skips_restarts_after_their_deadline() -> None:
    context = FaultContext(FakeSystem(), lambda: 0.0, print, print, durable=True)
    faults = [Fault(0.0, 0.0, "kill-one", 1), Fault(0.0, 0.0, "pause-one", 2)]
    await Injector(context, faults, restarts_until=0.0).run(0.0)
    assert [fault.family for fault in context.faults] == ["pause-one"]


@pytest.mark.parametrize(
    ("duty_cycle", "think_s", "slept_s"),
    [(0.25, 0.5, 0.5), (0.25, 1.0, 3.0), (0.25, 3.5, 3.5), (0.25, 4.0, 6.0), (1.0, 2.9, 2.9)],
)
async def test_duty_cycle_delays_requests_until_the_next_cycle(
    duty_cycle: float, think_s: float, slept_s: float
) -> None:
    context = FaultContext(local(SystemOptions()), lambda: 0.0, print, print, durable=True)
    host = LiveHost(context, print, lambda: 0, 0, 1, Counter(), duty_cycle)
    with patch("asyncio.sleep") as sleep:
        await host.think(think_s)
    sleep.assert_awaited_once_with(slept_s)


async def test_container_is_not_paused_during_a_usage_probe() -> None:
    system = raftcache_containers.DockerRaftcache(SystemOptions())
    events = []

    async def docker(command: str, *_: str) -> str:
        events.append(f"{command} started")
        await asyncio.sleep(0)
        events.append(f"{command} ended")
        return "1 2 3"

    with patch.object(raftcache_containers, "docker", docker), patch.object(system, "running"):
        await asyncio.gather(system.usage("n1"), system.pause("n1"), system.usage("n1"))
    assert events == ["exec started", "exec ended", "pause started", "pause ended"]


def test_soak_report_of_an_hour_is_small_and_names_the_leak(tmp_path: Path) -> None:
    system = FakeSystem()
    measurements = Measurements()
    for second in range(HOUR_S):
        measurements.add(second, second + 0.01, second % 60 > 0)
    faults = [InjectedFault("kill-one", "n1", at, at + 3.0) for at in range(0, HOUR_S, 60)]
    checker = HistoryChecker(tmp_path / "history.jsonl", tolerance_of(system))
    outcome = RunOutcome([], [], measurements, checker, faults, [], (0.0, HOUR_S), {})
    outcome.usage = sampled(lambda t: 100 + max(0, t - 40))
    plan = RunPlan(HOUR_S, 0, True, ("register",), (), soak=True)
    soak_report.write(tmp_path, results.summarize("fake", system, plan, outcome, 0.0), outcome, [])
    report = (tmp_path / "soak.md").read_text()
    image = (tmp_path / "soak.svg").read_text()
    assert "| Resource usage | keeps growing |" in report
    assert "| Too few cases | protocol |" in report
    assert report.count("**Keeps growing**") == 1 and "| `kill-one` | 60 |" in report
    assert ElementTree.fromstring(image).tag == "{http://www.w3.org/2000/svg}svg"
    assert "60 min" in image and len(image) < 100_000
    header, _, second_sample, *_ = (tmp_path / "usage.csv").read_text().splitlines()
    assert header == "node,time_s,memory_bytes,descriptors,disk_bytes"
    assert second_sample.startswith(f"n1,10.0,{outcome.usage.samples['n1'][1].memory_bytes},")


@pytest.mark.integration
@pytest.mark.usefixtures("_cgroups")
async def test_soak_fails_only_for_kills_by_the_kernel(tmp_path: Path) -> None:
    arguments = argparse.Namespace(seconds=60, size=64 * MIB, checkout=None, settings={})
    system = SoakCluster(arguments)
    run = SoakRun(system, RunPlan(60, 0, True, (), (), soak=True), tmp_path, reads=0)

    async def kill_two_processes() -> None:
        for node, code in ("n1", "os.kill(os.getpid(), 9)"), ("n6", "os.urandom(2**28)"):
            command = system.cgroups.command(node, [sys.executable, "-c", f"import os; {code}"])
            process = await asyncio.create_subprocess_exec(*command)
            assert await process.wait() == -9

    with (
        patch.object(system, "launch"),
        patch.object(system, "wait_until_ready"),
        patch.object(run, "_load", kill_two_processes),
    ):
        outcome = await run.execute()
    found = [(each.kind, each.description) for each in outcome.violations]
    assert found == [("killed for memory", "a process in the cgroup of n6")]


@pytest.mark.integration
@pytest.mark.usefixtures("_cgroups")
async def test_margin_is_that_of_the_fullest_cgroup() -> None:
    cgroups = cgroup.NodeCgroups(["n1", "n2"], 256 * MIB)
    pids: dict[str, list[int]] = {"n1": [], "n2": []}
    cgroups.open(pids.__getitem__, 0.01)
    command = [sys.executable, "-c", "import os; os.urandom(2**27); os.read(0, 1)"]
    process = await asyncio.create_subprocess_exec(
        *cgroups.command("n2", command), stdin=subprocess.PIPE
    )
    pids["n2"].append(process.pid)
    try:
        async with asyncio.timeout(30):
            while cgroups.margin > 0.5:
                await asyncio.sleep(0.01)
    finally:
        await process.communicate(b"")
        await cgroups.close()
    assert cgroups.margin > 0.25


def test_lasting_soak_reports_memory_and_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def execute(run: SoakRun) -> RunOutcome:
        run.usage = sampled(lambda t: 100)
        status = {"capacity_bytes": 593 * MIB, "groups": [{"bytes": 500 * MIB}]}
        with patch.object(run.system, "status", return_value=status):
            assert not await run._is_full()
        run.system.cgroups.peak = cgroup.Usage(768 * MIB)
        run.measurements.add(0.0, 0.01, ok=True)
        faults = run.faults.faults = [InjectedFault("kill-all", "all", 100.0, 168.0)]
        spans = run.faults.no_quorum_spans = [(1.0, 3.0), (100.0, 154.0), (300.0, 301.0)]
        load_s = (0.0, HOUR_S)
        return RunOutcome(
            [], [], run.measurements, run.checker, faults, spans, load_s, {}, usage=run.usage
        )

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(LiveRun, "execute", execute)
    main(["lasting", "--soak", "--size", "1gb"])
    (path,) = tmp_path.glob("*/soak.md")
    report = path.read_text()
    assert "| Container limit | 1024 MiB per node |" in report
    assert "| Capacity | 593 MiB per node |" in report
    assert "| Smallest margin | 25.0%, at a peak of 768 MiB |" in report
    assert "| 54 s without a quorum, with a restart after 30 s |" in report


@pytest.mark.integration
def test_soak_without_cgroups_names_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(cgroup, "Cgroup", partial(cgroup.Cgroup, root=tmp_path))
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/\n")
    assert main(["lasting", "--soak"]) == 2
    assert "cannot create a memory cgroup, which needs root" in capsys.readouterr().err


@pytest.mark.nightly
def test_soak_with_faults_and_several_rounds_is_valid(tmp_path: Path) -> None:
    flags = ["--soak", "--seconds", "140", "--out", str(tmp_path / "report")]
    result = subprocess.run([*COMMAND, *flags], capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stdout + result.stderr
