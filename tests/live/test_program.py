"""Tests of ``run --command`` and ``run --system package.module:function``."""

import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.live.verdict.outcome import InjectedFault, ProgramExit
from jepsen_like.live.verdict.results import describe_program_exit
from tests.support.jepsen.schedules import write_schedule
from tests.support.paths import ROOT
from tests.support.waiting import is_alive, wait_until

FAKE = ["run", "--system", "tests.support.jepsen.fake_system:system"]


def run(*arguments: str) -> int:
    return main([*FAKE, "--faults", "none", "--seconds", "30", *arguments])


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A temporary working directory, since reports are written to the current directory."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.integration
def test_command_receives_node_addresses(capfd: pytest.CaptureFixture[str]) -> None:
    assert run("--command", "echo nodes: $FAKE_NODES") == 0
    output = capfd.readouterr().out
    assert "nodes: n1,n2,n3\n" in output
    assert "valid: the program did not fail; the harness itself checked no reads" in output


@pytest.mark.integration
def test_command_failure_sets_exit_status(capfd: pytest.CaptureFixture[str]) -> None:
    assert run("--command", "exit 7") == 7
    assert run("--command", "no-such-program") == 127
    output = capfd.readouterr()
    assert "'exit 7' exited with status 7" in output.out
    assert "undecided: the program failed" in output.out
    assert "no-such-program" in output.err and "not found" in output.err


@pytest.mark.integration
def test_command_that_ends_before_the_first_fault_is_undecided(
    monkeypatch: pytest.MonkeyPatch, directory: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("jepsen_like.live.run.PROGRAM_HEAD_START_S", 20.0)
    schedule = write_schedule(directory / "schedule.jsonl", [("pause-leader", 20.0, 1.0)])
    assert run("--command", "true", *schedule) == 2
    assert "skipped faults: pause-leader\ntoo few cases: liveness\n" in capfd.readouterr().out


@pytest.mark.integration
def test_command_is_stopped_at_time_limit(capfd: pytest.CaptureFixture[str]) -> None:
    assert run("--command", "sleep 600", "--seconds", "0.2") == 0
    assert "'sleep 600' was stopped at" in capfd.readouterr().out


@pytest.mark.integration
def test_command_can_run_alongside_builtin_workloads(capfd: pytest.CaptureFixture[str]) -> None:
    options = ("--workloads", "register", "--setting", "defect=stale read")
    assert run("--command", "sleep 1", *options) == 1
    assert "NOT LINEARIZABLE" in capfd.readouterr().out


def test_command_failure_lists_preceding_faults() -> None:
    faults = [
        InjectedFault("kill-one", "n1", 1.0, 2.5),
        InjectedFault("pause-one", "n2", 4.0, 9.0),
        InjectedFault("partition-one", "n3", 6.0, 7.0),
    ]
    text = "\n".join(describe_program_exit(ProgramExit("pytest", 1, 5.0, None), faults, 0.0))
    assert "(5.0 s), after 2 faults" in text
    assert "(2.5 s): kill-one: n1" in text
    assert "to program exit: pause-one: n2" in text
    assert "n3" not in text
    assert len(describe_program_exit(ProgramExit("pytest", 0, 5.0, None), faults, 0.0)) == 1


@pytest.mark.integration
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL])
def test_command_processes_exit_when_run_is_stopped(
    signum: signal.Signals, directory: Path
) -> None:
    """Both the shell and its background job must exit."""
    command = "sleep 600 & echo $$ $! > pids.new; mv pids.new pids; wait"
    process = subprocess.Popen(
        [sys.executable, "-m", "jepsen_like", *FAKE, "--faults", "none", "--command", command],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
    )
    while not (directory / "pids").exists():
        assert process.poll() is None
        time.sleep(0.02)
    pids = [int(pid) for pid in (directory / "pids").read_text().split()]
    process.send_signal(signum)
    assert process.wait() == (130 if signum == signal.SIGINT else -signum)
    wait_until(lambda: not any(is_alive(pid) for pid in pids), "the program's processes to exit")


@pytest.mark.parametrize(
    ("system", "message"),
    [
        ("lokal", "expected package.module:function or one of docker, etcd, local"),
        ("no.such:system", "No module named 'no'"),
        ("tests.support.jepsen.fake_system:nothing", "has no attribute 'nothing'"),
        ("builtins:repr", "which lacks addresses, connect"),
    ],
)
def test_invalid_system_is_rejected(
    system: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", "--system", system]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.e2e
def test_examples_behave_as_documented(capfd: pytest.CaptureFixture[str]) -> None:
    examples = ROOT / "tests/live/examples"
    visits = shlex.join([sys.executable, str(examples / "visits.py")])
    assert main(["run", "--seconds", "600", "--command", visits]) == 0
    assert "2000 visits, 2000 counted" in capfd.readouterr().out
    forgetful = ["--system", "tests.live.examples.forgetful:system", "--seconds", "10"]
    assert main(["run", *forgetful, "--faults", "partition"]) == 1
    assert "NOT LINEARIZABLE" in capfd.readouterr().out
