"""Tests that known-incorrect systems fail the checks and known-correct systems pass.

Each run takes 10 to 30 s. A system must fail because of its responses, not because it was slow to
recover.
"""

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from jepsen_like.controls import comparison, etcd, redis_replicated
from jepsen_like.faults import schedule_files
from jepsen_like.faults.schedule import Fault
from jepsen_like.live.system import StartError
from jepsen_like.live.systems.namespaces import PROGRAMS, unavailable_reason
from tests.support.docs.pages import read
from tests.support.jepsen.fake_system import FakeSystem
from tests.support.programs import program

SCHEDULES = Path(redis_replicated.__file__).parent / "schedules"
MAX_ATTEMPTS = 6
"""Number of runs allowed for detecting a violation that depends on the timing of a fault."""


@pytest.fixture(scope="module")
def etcd_server(namespaces: None) -> None:
    for name, package in etcd.PROGRAMS.items():
        program(name, package)


@pytest.fixture(scope="module")
def redis(namespaces: None) -> None:
    for name, package in redis_replicated.PROGRAMS.items():
        program(name, package)


@pytest.fixture(scope="module")
def namespaces() -> None:
    for name, package in PROGRAMS.items():
        program(name, package)
    reason = unavailable_reason()
    if reason is not None:
        pytest.skip(reason)


@dataclass(frozen=True)
class RunResult:
    """The result of a completed run."""

    status: int
    verdict: dict[str, Any]
    output: str

    @property
    def kinds(self) -> set[str]:
        """The kinds of violations reported."""
        return {violation["kind"] for violation in self.verdict["violations"]}


def run(out: Path, system: str, *flags: str, seconds: float, seed: int = 1) -> RunResult:
    """Execute ``python -m jepsen_like run`` and return its result."""
    command = [sys.executable, "-m", "jepsen_like", "run", "--system", system, "--out", str(out)]
    command += ["--seconds", str(seconds), "--seed", str(seed), *flags]
    result = subprocess.run(command, capture_output=True, text=True, timeout=240)
    output = result.stdout + result.stderr
    path = out / "verdict.json"
    assert path.exists(), output
    return RunResult(result.returncode, json.loads(path.read_text()), output)


def schedule(name: str) -> list[str]:
    return ["--schedule", str(SCHEDULES / f"{name}.jsonl")]


def assert_valid(result: RunResult, operations: int) -> None:
    assert result.status == 0, result.output
    assert result.verdict["verdict"] == "valid" and result.verdict["operations"] > operations


def assert_not_linearizable(result: RunResult) -> None:
    """Assert that the run failed with linearizability violations and no others."""
    assert result.status == 1, result.output
    assert result.kinds == {"not linearizable"}, result.output


def run_until_violation(tmp_path: Path, system: str, *flags: str, seconds: float) -> RunResult:
    """Return the first of up to ``MAX_ATTEMPTS`` runs that finds a violation."""
    for seed in range(MAX_ATTEMPTS):
        result = run(tmp_path / str(seed), system, *flags, seconds=seconds, seed=seed)
        if result.status == 1:
            return result
        assert result.status == 0, result.output
    pytest.fail(f"no violation found in {MAX_ATTEMPTS} runs")


@pytest.mark.e2e
def test_etcd_passes_under_random_faults(etcd_server: None, tmp_path: Path) -> None:
    result = run(tmp_path / "out", "etcd", "--rate", "400", seconds=14.0, seed=3)
    assert_valid(result, operations=500)
    assert len(result.verdict["faults"]) >= 2
    assert set(result.verdict["workloads"]) == {"register", "counter", "set", "txn"}


@pytest.mark.e2e
def test_etcd_passes_with_isolated_leader(etcd_server: None, tmp_path: Path) -> None:
    result = run(tmp_path / "out", "etcd", *schedule("isolated-leader"), seconds=8.0)
    assert_valid(result, operations=500)
    assert result.verdict["faults"]["partition-leader"]["seconds"] > 4.0


@pytest.mark.e2e
def test_redis_sentinel_loses_writes_with_isolated_leader(redis: None, tmp_path: Path) -> None:
    faults = schedule("isolated-leader")
    result = run_until_violation(tmp_path, "redis-replicated", *faults, seconds=8.0)
    assert_not_linearizable(result)


@pytest.mark.e2e
def test_redis_passes_without_faults(redis: None, tmp_path: Path) -> None:
    """Sentinel's timeout is raised, since a 0.5 s stall of a busy host would cause a failover."""
    no_faults = ["--faults", "none", "--setting", "down_after_ms=60000"]
    result = run(tmp_path / "out", "redis-replicated", *no_faults, seconds=3.0)
    assert_valid(result, operations=500)


@pytest.mark.e2e
@pytest.mark.parametrize("mode", ["--durable", "--memory"])
def test_pysyncobj_passes_without_faults(tmp_path: Path, mode: str) -> None:
    flags = [mode, "--faults", "none", "--concurrency", "40", "--rate", "0"]
    assert_valid(run(tmp_path / "out", "pysyncobj", *flags, seconds=3.0), operations=100)


@pytest.mark.e2e
def test_pysyncobj_local_reads_are_stale(tmp_path: Path) -> None:
    flags = ["--setting", "reads=local", "--faults", "none", "--concurrency", "40"]
    assert_not_linearizable(run(tmp_path / "out", "pysyncobj", *flags, seconds=3.0))


@pytest.mark.e2e
def test_pysyncobj_in_memory_loses_writes(tmp_path: Path) -> None:
    flags = ["--memory", "--concurrency", "40", "--rate", "0", *schedule("amnesia")]
    assert_not_linearizable(run_until_violation(tmp_path, "pysyncobj", *flags, seconds=15.5))


@pytest.mark.e2e
def test_raftcache_in_memory_passes_amnesia_schedule(tmp_path: Path) -> None:
    flags = ["--memory", "--rate", "400", *schedule("amnesia")]
    result = run(tmp_path / "out", "local", *flags, seconds=15.5)
    assert_valid(result, operations=500)
    assert result.verdict["faults"]["kill-one"]["times"] == 1


@pytest.mark.e2e
def test_pysyncobj_with_journal_loses_writes(tmp_path: Path) -> None:
    flags = ["--concurrency", "60", "--rate", "0", "--setting", "compaction=20"]
    faults = schedule("refused-leader")
    assert_not_linearizable(
        run_until_violation(tmp_path, "pysyncobj", *flags, *faults, seconds=16.0)
    )


@pytest.mark.e2e
def test_raftcache_passes_in_network_namespaces(namespaces: None, tmp_path: Path) -> None:
    lines = [
        {"start": start, "seconds": seconds, "family": family, "seed": index}
        for index, (family, start, seconds) in enumerate(
            [
                ("partition-one-way", 1.0, 1.0),
                ("reset", 2.5, 1.5),
                ("loss", 6.5, 1.0),
                ("kill-one", 9.0, 1.0),
            ]
        )
    ]
    path = tmp_path / "faults.jsonl"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    flags = ["--rate", "300", "--schedule", str(path)]
    result = run(tmp_path / "out", "netns", *flags, seconds=16.0)
    assert_valid(result, operations=500)
    assert set(result.verdict["faults"]) >= {"partition-one-way", "reset", "loss"}


def test_comparison_counts_a_lost_write_neither_as_stale_nor_as_recovery() -> None:
    acknowledged = {"a": 1.0, "lost": 3.0, "b": 6.0}
    assert comparison.evaluate(acknowledged, ["lost", "b", "b"], {"lost"}) == (3, 1, 2, 5.0)


@pytest.mark.parametrize(("leaders", "error"), [([], "no known leader"), (["n1"], "no write")])
async def test_comparison_rejects_a_trial_that_tested_nothing(
    leaders: list[str], error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = FakeSystem()
    system.down.update(system.nodes)
    monkeypatch.setattr(system, "leaders", AsyncMock(return_value=leaders))
    monkeypatch.setattr(comparison, "create_system", lambda *_: system)
    monkeypatch.setattr(comparison, "SECONDS", 0.0)
    monkeypatch.setattr(schedule_files, "load", lambda _: [Fault(0.0, 0.0, "pause-leader", 0)])
    with pytest.raises(StartError, match=error):
        await comparison.Trial(comparison.CONTENDERS[0])._load()


def test_comparison_replaces_its_table_in_the_readme() -> None:
    trials = [comparison.Result(1000, 1, 2, seconds) for seconds in (0.5, 9.0, 0.7)]
    table = comparison.render_table(
        [trials] * len(comparison.CONTENDERS), {"etcd": "3", "redis": "7"}
    )
    readme = comparison.render_readme(read("README.md"), table)
    assert "|3,000|3|6|0.7s|" in readme.replace(" ", "")
    assert comparison.render_readme(readme, table) == readme


@pytest.mark.e2e
def test_comparison_finds_losses_only_in_redis(namespaces: None) -> None:
    """Sentinel can miss a failover after a split vote, so one Redis configuration suffices."""
    command = [sys.executable, "-m", comparison.__name__, "--runs", "1"]
    lines = subprocess.check_output(command, text=True, timeout=600).splitlines()
    anomalies = [[int(cell) for cell in line.split("|")[4:6]] for line in lines[2:7]]
    assert anomalies[0] == anomalies[1] == [0, 0]
    assert all(anomalies[2]) or all(anomalies[3])
